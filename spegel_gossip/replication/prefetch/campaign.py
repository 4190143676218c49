"""Has many nodes pull one image: which of them, a bounded number at a time, and how each stands."""

from __future__ import annotations

import os
import random
from collections import OrderedDict
from collections.abc import Callable, Sequence
from dataclasses import KW_ONLY, dataclass
from operator import attrgetter
from typing import Final

import trio

from spegel_gossip.errors import DecodeError, SpegelGossipError
from spegel_gossip.net.wire.client import PeerClient
from spegel_gossip.net.wire.response import PeerRefusedError, WireError
from spegel_gossip.oci.reference import Reference
from spegel_gossip.replication.prefetch.jobs import Jobs
from spegel_gossip.replication.prefetch.messages import (
    ID_BYTES,
    PULL_PATH,
    PullAsk,
    PullState,
    PullStatus,
    decode_status_untrusted,
    encode_ask,
)
from spegel_gossip.routing.interface import Peer
from spegel_gossip.stores.pulling import PullProblem

ALL_NODES = "all"
OWN_ZONE = "zone"

MAX_CAMPAIGNS: Final = 8
"""Known at once, the ended among them: the oldest ended one gives way."""

MAX_AT_ONCE: Final = 256
"""Nodes that are asked at the same time; the others wait for one of them to end."""

POLL_INTERVAL: Final = 0.5
"""Seconds between two questions to one node while few are asked; with many, each is asked more rarely."""

POLLS_PER_SECOND: Final = 64
"""Questions to all nodes together."""

SILENCE_TIMEOUT: Final = 20.0
"""Seconds without an answer after which a node is given up."""

WATCHER_TIMEOUT: Final = 60.0
"""Seconds without a look at it after which a campaign ends: nobody waits for it."""


@dataclass(slots=True)
class Campaign:
    """One image, and the nodes that are to have it."""

    ask: PullAsk
    at_once: int
    nodes: dict[str, PullStatus]
    zones: dict[str, str]
    scope: trio.CancelScope
    """Its deadline is when nobody counts as waiting for it."""

    @property
    def has_ended(self) -> bool:
        """Whether every node has ended, one way or the other."""
        return all(status.has_ended for status in self.nodes.values())


@dataclass(eq=False)
class Campaigns:
    """The campaigns that this node's operator began here."""

    jobs: Jobs
    client: PeerClient
    _: KW_ONLY
    own_name: str
    peer: Callable[[str], Peer | None]
    """A live member by its name."""

    def __post_init__(self) -> None:
        """Ask nobody before `run`."""
        self._campaigns: OrderedDict[bytes, Campaign] = OrderedDict()
        self._new_send, self._new = trio.open_memory_channel[Campaign](MAX_CAMPAIGNS)

    def begin(self, image: Reference, nodes: Sequence[Peer], *, at_once: int) -> bytes:
        """Begin one; return its id."""
        ended = [id_ for id_, campaign in self._campaigns.items() if campaign.has_ended]
        if len(self._campaigns) >= MAX_CAMPAIGNS and not ended:
            raise TooManyCampaignsError(f"{MAX_CAMPAIGNS} prefetches are under way from here: wait for one")
        if len(self._campaigns) >= MAX_CAMPAIGNS:
            del self._campaigns[ended[0]]
        campaign = Campaign(
            PullAsk(os.urandom(ID_BYTES), image),
            min(at_once, MAX_AT_ONCE),
            {node.name: PullStatus(state=PullState.WAITING) for node in nodes},
            {node.name: node.zone for node in nodes},
            trio.CancelScope(deadline=trio.current_time() + WATCHER_TIMEOUT),
        )
        self._new_send.send_nowait(campaign)
        self._campaigns[campaign.ask.id] = campaign
        return campaign.ask.id

    def get(self, id_: bytes) -> Campaign | None:
        """Return one that is known; looking at it keeps it going."""
        campaign = self._campaigns.get(id_)
        if campaign is not None:
            campaign.scope.deadline = trio.current_time() + WATCHER_TIMEOUT
        return campaign

    def stop(self, id_: bytes) -> None:
        """End one: no further node is asked, and those that pull give it up once nobody asks after it."""
        campaign = self._campaigns.get(id_)
        if campaign is not None:
            campaign.scope.cancel()

    async def run(self) -> None:
        """Run what is begun, until cancelled."""
        async with trio.open_nursery() as nursery:
            async for campaign in self._new:
                nursery.start_soon(self._run, campaign)

    async def _run(self, campaign: Campaign) -> None:
        limiter = trio.CapacityLimiter(campaign.at_once)
        with campaign.scope:
            async with trio.open_nursery() as nursery:
                for name in campaign.nodes:
                    nursery.start_soon(self._follow, campaign, name, limiter)
        for name, status in campaign.nodes.items():
            if not status.has_ended:
                campaign.nodes[name] = PullStatus.failed(PullProblem.STOPPED, "the prefetch was stopped")

    async def _follow(self, campaign: Campaign, name: str, limiter: trio.CapacityLimiter) -> None:
        async with limiter:
            heard_at = trio.current_time()
            while True:
                status, now = await self._ask(campaign.ask, name), trio.current_time()
                if status.problem is not PullProblem.UNREACHABLE or now >= heard_at + SILENCE_TIMEOUT:
                    heard_at, campaign.nodes[name] = now, status
                    if status.has_ended:
                        return
                await trio.sleep(max(POLL_INTERVAL, len(campaign.nodes) / POLLS_PER_SECOND))

    async def _ask(self, ask: PullAsk, name: str) -> PullStatus:
        if name == self.own_name:
            return self.jobs.ask(ask)
        peer = self.peer(name)
        if peer is None:
            return PullStatus.failed(PullProblem.UNREACHABLE, "it has left the cluster, or is held dead")
        try:
            answer = await self.client.call(peer, "POST", PULL_PATH, body=encode_ask(ask))
        except PeerRefusedError as exc:
            return PullStatus.failed(PullProblem.FAILED, f"it does not accept this node: {exc.reason}")
        except WireError as exc:
            return PullStatus.failed(PullProblem.UNREACHABLE, str(exc))
        if answer.status == 404:
            return PullStatus.failed(
                PullProblem.UNSUPPORTED, "its release knows no prefetch: bring it up to date"
            )
        if answer.status != 200:
            return PullStatus.failed(PullProblem.FAILED, f"it answered {answer.status}: its log says why")
        try:
            return decode_status_untrusted(answer.body)
        except DecodeError as exc:
            return PullStatus.failed(PullProblem.FAILED, f"its answer makes no sense: {exc}")


class TooManyCampaignsError(SpegelGossipError):
    """As many as may run are under way."""


class SelectionError(SpegelGossipError, ValueError):
    """No node can be meant by that."""


def choose(candidates: Sequence[Peer], selection: str, *, own_zone: str, rng: random.Random) -> list[Peer]:
    """Return the members meant by `all`, `zone` (this node's), or a number, which is spread over the zones.

    Raises:
        SelectionError: it is none of these, or nobody is meant.
    """
    by_name = attrgetter("name")
    if selection == ALL_NODES:
        return sorted(candidates, key=by_name)
    if selection == OWN_ZONE:
        if not own_zone:
            raise SelectionError("this node has no zone (--zone): give --nodes all, or a number")
        return sorted((one for one in candidates if one.zone == own_zone), key=by_name)
    if not (selection.isascii() and selection.isdigit()) or int(selection) < 1:
        raise SelectionError(f"--nodes {selection[:40]}: give all, zone, or a number of nodes from 1")
    zones: dict[str, list[Peer]] = {}
    for one in sorted(candidates, key=by_name):
        zones.setdefault(one.zone, []).append(one)
    for members in zones.values():
        rng.shuffle(members)
    # One of each zone, then the next of each: rank first, so that no zone is drawn from twice before all.
    ranked = [(rank, zone, one) for zone, members in zones.items() for rank, one in enumerate(members)]
    ranked.sort(key=lambda entry: entry[:2])
    return sorted((one for _, _, one in ranked[: int(selection)]), key=by_name)
