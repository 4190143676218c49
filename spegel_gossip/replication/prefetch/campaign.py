"""Coordinates a prefetch: selects the nodes, limits concurrency and polls their progress."""

import os
import random
from collections.abc import Callable, Sequence
from dataclasses import KW_ONLY, dataclass
from functools import partial
from operator import attrgetter
from typing import Final

import trio

from spegel_gossip.errors import DecodeError, SpegelGossipError
from spegel_gossip.interfaces.messages import decode_untrusted, encode
from spegel_gossip.interfaces.pulling import PullLogin, PullProblem
from spegel_gossip.interfaces.routing import Peer
from spegel_gossip.net.wire.client import PeerClient
from spegel_gossip.net.wire.response import PeerRefusedError, WireError
from spegel_gossip.oci.reference import Reference
from spegel_gossip.replication.prefetch.jobs import Jobs
from spegel_gossip.replication.prefetch.messages import (
    COPY_PATH,
    ID_BYTES,
    PULL_PATH,
    CopyRequest,
    PrefetchRequest,
    PullState,
    PullStatus,
)
from spegel_gossip.util.concurrency import map_concurrently

ALL_NODES = "all"
OWN_ZONE = "zone"

MAX_CAMPAIGNS: Final = 8
"""Maximum number of prefetches that a node remembers. The oldest finished prefetch is evicted first."""

MAX_AT_ONCE: Final = 256
"""Maximum number of nodes that pull an image concurrently."""

POLL_INTERVAL: Final = 0.5
"""Minimum seconds between two requests for a node's pull progress."""

POLLS_PER_SECOND: Final = 64
"""Maximum rate of repeated progress requests for one prefetch, summed over the nodes that are pulling."""

UNREACHABLE_TIMEOUT: Final = 20.0
"""Seconds without a response before a node counts as unreachable."""

CLIENT_TIMEOUT: Final = 60.0
"""Seconds without a status request from the CLI before a prefetch is cancelled."""


@dataclass(slots=True)
class Campaign:
    """The prefetch of one image onto a set of nodes."""

    request: PrefetchRequest | CopyRequest
    at_once: int
    nodes: dict[str, PullStatus]
    zones: dict[str, str]
    scope: trio.CancelScope
    """Cancels the prefetch if the CLI sends no status request for `CLIENT_TIMEOUT` seconds."""

    logins: Sequence[PullLogin] = ()
    """If there are any, this node pulls with them, and the others copy the image afterwards."""

    @property
    def has_ended(self) -> bool:
        return all(status.has_ended for status in self.nodes.values())

    def stop(self) -> None:
        """Pulls that have already started time out once this node stops polling them."""
        self.scope.cancel()


@dataclass(eq=False)
class Campaigns:
    """Runs and tracks the multi-node prefetches (campaigns) that were started on this node."""

    jobs: Jobs
    client: PeerClient
    _: KW_ONLY
    own_name: str
    peer: Callable[[str], Peer | None]
    """Returns the live cluster member with the given name, or None if there is none."""

    def __post_init__(self) -> None:
        self._campaigns: dict[bytes, Campaign] = {}
        self._new_send, self._new = trio.open_memory_channel[Campaign](MAX_CAMPAIGNS)

    def begin(
        self,
        image: Reference,
        nodes: Sequence[Peer],
        *,
        at_once: int,
        logins: Sequence[PullLogin] = (),
        is_forced: bool = False,
    ) -> Campaign:
        """Start a prefetch. With `logins`, this node must be one of the `nodes`."""
        if len(self._campaigns) >= MAX_CAMPAIGNS:
            ended = [id_ for id_, campaign in self._campaigns.items() if campaign.has_ended]
            if not ended:
                raise TooManyCampaignsError(
                    f"{MAX_CAMPAIGNS} prefetches are already running: wait for one to finish"
                )
            del self._campaigns[ended[0]]
        campaign = Campaign(
            PrefetchRequest(os.urandom(ID_BYTES), str(image), is_forced),
            min(at_once, MAX_AT_ONCE),
            {node.name: PullStatus(state=PullState.WAITING) for node in nodes},
            {node.name: node.zone for node in nodes},
            trio.CancelScope(deadline=trio.current_time() + CLIENT_TIMEOUT),
            logins,
        )
        self._new_send.send_nowait(campaign)
        self._campaigns[campaign.request.id] = campaign
        return campaign

    def get(self, id_: bytes) -> Campaign | None:
        """Return the prefetch with this id, or None. Each call postpones the prefetch's idle timeout."""
        campaign = self._campaigns.get(id_)
        if campaign is not None:
            campaign.scope.deadline = trio.current_time() + CLIENT_TIMEOUT
        return campaign

    async def run(self) -> None:
        async with trio.open_nursery() as nursery:
            async for campaign in self._new:
                nursery.start_soon(self._run, campaign)

    async def _run(self, campaign: Campaign) -> None:
        with campaign.scope:
            if campaign.logins:
                await self._pull_first(campaign)
            waiting = [name for name, status in campaign.nodes.items() if not status.has_ended]
            await map_concurrently(partial(self._poll_until_done, campaign), waiting, limit=campaign.at_once)
        campaign.logins = ()
        for name, status in campaign.nodes.items():
            if not status.has_ended:
                campaign.nodes[name] = PullStatus.failed(PullProblem.STOPPED, "the prefetch was stopped")

    async def _pull_first(self, campaign: Campaign) -> None:
        """Pull on this node. If that fails, no other node takes part, so the failure is reported once."""
        request = campaign.request
        await self._poll_until_done(campaign, self.own_name)
        campaign.logins = ()
        if (root := self.jobs.pulled_root(request.id)) is None:
            campaign.nodes = {self.own_name: campaign.nodes[self.own_name]}
        else:
            campaign.request = CopyRequest(request.id, request.name, str(root), request.is_forced)

    async def _poll_until_done(self, campaign: Campaign, name: str) -> None:
        interval = max(POLL_INTERVAL, min(campaign.at_once, len(campaign.nodes)) / POLLS_PER_SECOND)
        responded_at = trio.current_time()
        while True:
            status, now = await self._poll(campaign, name), trio.current_time()
            if status.problem is not PullProblem.UNREACHABLE or now >= responded_at + UNREACHABLE_TIMEOUT:
                responded_at, campaign.nodes[name] = now, status
                if status.has_ended:
                    return
            await trio.sleep(interval)

    async def _poll(self, campaign: Campaign, name: str) -> PullStatus:
        if name == self.own_name:
            return self.jobs.poll(campaign.request, campaign.logins)
        return await self._poll_peer(campaign.request, name)

    async def _poll_peer(self, request: PrefetchRequest | CopyRequest, name: str) -> PullStatus:
        path = COPY_PATH if isinstance(request, CopyRequest) else PULL_PATH
        peer = self.peer(name)
        if peer is None:
            return PullStatus.failed(
                PullProblem.UNREACHABLE, "the node has left the cluster, is dead or runs no mirror"
            )
        try:
            response = await self.client.call(peer, "POST", path, body=encode(request))
        except PeerRefusedError as exc:
            return PullStatus.failed(PullProblem.FAILED, f"the node rejected the request: {exc.reason}")
        except WireError as exc:
            return PullStatus.failed(PullProblem.UNREACHABLE, str(exc))
        return _status_of(response.status, response.body)


def _status_of(code: int, body: bytes) -> PullStatus:
    if code != 200:
        return PullStatus.failed(PullProblem.FAILED, f"the node returned HTTP {code}: check its log")
    try:
        return decode_untrusted(body, PullStatus, what="prefetch status")
    except DecodeError as exc:
        return PullStatus.failed(PullProblem.FAILED, f"the node sent a {exc}")


class TooManyCampaignsError(SpegelGossipError):
    """This node is already coordinating the maximum number of prefetches."""


class SelectionError(SpegelGossipError, ValueError):
    """The value of `--nodes` is invalid."""


def restrict(members: Sequence[Peer], names: Sequence[str], selection: str) -> list[Peer]:
    """Return the candidates among the named nodes.

    If all of them should get the image, those that are no members stay in, to be reported as failed.
    """
    known = {peer.name: peer for peer in members}
    return [known.get(name, Peer(name, "", ())) for name in names if name in known or selection == ALL_NODES]


def choose(
    candidates: Sequence[Peer], selection: str, *, own_zone: str, rng: random.Random, first: str = ""
) -> list[Peer]:
    """Return the members that the value of `--nodes` selects, sorted by name.

    `all` selects every candidate, and `zone` selects the candidates in this node's zone. A number selects
    that many at random, spread evenly over the zones, and beginning with the node called `first`.

    Raises:
        SelectionError: the selection is invalid.
    """
    by_name = attrgetter("name")
    if selection == ALL_NODES:
        return sorted(candidates, key=by_name)
    if selection == OWN_ZONE:
        if not own_zone:
            raise SelectionError("this node has no zone (--zone): give --nodes all, or a number")
        return sorted((peer for peer in candidates if peer.zone == own_zone), key=by_name)
    if not (selection.isascii() and selection.isdigit()) or int(selection) < 1:
        raise SelectionError(f"--nodes {selection[:40]} is invalid: give all, zone, or a positive number")
    zones: dict[str, list[Peer]] = {}
    for peer in sorted(candidates, key=by_name):
        zones.setdefault(peer.zone, []).append(peer)
    for members in zones.values():
        rng.shuffle(members)
        members.sort(key=lambda peer: peer.name != first)
    # Round-robin over the zones.
    ranked = [(rank, zone, peer) for zone, members in zones.items() for rank, peer in enumerate(members)]
    ranked.sort(key=lambda entry: (entry[0], entry[2].name != first, entry[1]))
    return sorted((peer for _, _, peer in ranked[: int(selection)]), key=by_name)
