"""Decides which node fetches a blob from the registry, and which peer each other node downloads it from.

This code runs on the node that owns the blob's key on the hash ring.

The right to fetch from the registry is a lease, which progress reports renew. A lease ends when the reports
stop or its holder releases it (see `downloads`).
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Final

from spegel_gossip.interfaces.keys import PackedKey, token_of
from spegel_gossip.routing.directory.messages import (
    MAX_DOWNLOADS_LISTED,
    Advice,
    DownloadProgress,
    SwarmState,
)
from spegel_gossip.routing.swarm.downloads import REPORT_INTERVAL, STEP_BYTES
from spegel_gossip.routing.swarm.messages import (
    FetchNeed,
    FetchRequest,
    FetchResponse,
    Progress,
    ProgressItem,
    ProgressState,
    Verdict,
)
from spegel_gossip.routing.swarm.placement import Offer, Placement, Placements
from spegel_gossip.routing.swarm.rollout import NO_NODE, SILENCE_TIMEOUT, BlobRecord, ReceivingNode, Rollout
from spegel_gossip.swim.names import name_hash
from spegel_gossip.util.backoff import backoff
from spegel_gossip.util.bounded import BoundedTable

FAILED_PAUSE: Final = 1.0
"""Seconds before any node may request a blob from the registry again, if the last attempt got no data.

The delay doubles with each failure, up to four times this value. Without it, a brief registry outage would
fail the pull on every node in quick succession.
"""

TEST_HEAD_START: Final = 0.05
"""Seconds that other nodes delay their speed tests while the first node to request a blob runs its test.

One node fetches the blob from the registry for the whole cluster, so that node needs a fast link. If the
first node passes the test in this time, it fetches the blob, and the others skip their tests.
"""

TEST_TIMEOUT: Final = 0.8
"""Seconds that a node has to pass a speed test, including one retry, before it is assumed to be slow."""

TURN_COST: Final = 0.000_1
"""Sets the pause between two rounds of assigning peers to the nodes that wait for a blob.

The pause in seconds is this value times the number of nodes downloading the blob: 0.1 s for 1,000 nodes.
Rounds with more nodes take more CPU time, so they run less often.
"""

MAX_UNBATCHED: Final = 64
"""If more nodes than this are downloading one blob, their requests for a peer are handled in batches.

Choosing a peer requires a scan of all these nodes. A batch needs only one scan, whereas a scan for every
request would take quadratic time.
"""

MAX_ROLLOUTS: Final = 4_096
"""The maximum number of blobs whose downloads one node coordinates. The least recently used is evicted."""

MAX_RECEIVERS: Final = 4_096
"""The maximum number of downloading nodes tracked per blob. Further nodes fetch from the registry."""


@dataclass(frozen=True, slots=True)
class LeaseView:
    """A snapshot of one node's lease to fetch a blob from the registry, for diagnostics."""

    key: PackedKey
    holder: str
    offset: int
    total: int
    age: float
    receivers: int


class Owner:
    """Grants fetch leases and assigns download sources for the blobs that this node owns on the ring."""

    def __init__(
        self,
        lookup_record: Callable[[PackedKey, str], BlobRecord],
        zones: Mapping[str, str],
        first_token: int,
        name_of: Callable[[int], str | None],
    ) -> None:
        """Create a download coordinator that tracks no blobs yet.

        Args:
            lookup_record: takes a blob's key and a requester's name, and returns which nodes have the blob
            zones: a live mapping from member name to zone
            first_token: the number from which lease IDs count up. It must differ after each restart.
            name_of: takes the hash of a live member's name, and returns the name
        """
        self._lookup_record = lookup_record
        self._zones = zones
        self._token = first_token
        self._name_of = name_of
        self.rollouts: BoundedTable[PackedKey, Rollout] = BoundedTable(MAX_ROLLOUTS)
        self._check_at = 0.0
        self._outbox: list[tuple[str, FetchResponse]] = []
        self.counts: Counter[str] = Counter()
        """Event counters, by event name.

        `granted` counts all leases (permissions to fetch a blob from the registry). Of those, `stood_in`
        counts the ones that this node granted because the blob's primary owner did not respond. `bypassed`
        counts the ones granted because all peers were slower than the registry.
        """

    # -- requests -------------------------------------------------------------------------------

    def handle_request(
        self,
        requester: str,
        request: FetchRequest,
        failed: Sequence[str],
        stalled: Sequence[str],
        now: float,
        unix_ms: int,
        *,
        may_batch: bool = True,
    ) -> FetchResponse:
        """Tell a node whether to download a blob from a peer, fetch it from the registry, or wait.

        If the node must wait, `drain_responses` returns its final response later. `failed` and `stalled` name
        the peers from which the node's earlier download attempts failed or stalled.
        """
        rollout, need = self._rollout(request.key), request.need
        record = self._record_of(rollout, requester)
        if requester not in rollout.receivers and len(rollout.receivers) >= MAX_RECEIVERS:
            self.counts["refused"] += 1
            return FetchResponse(
                request.id,
                Verdict.REFUSED,
                why="too many nodes are downloading this blob to coordinate another",
            )
        receiver = self._receiver(rollout, requester, now, unix_ms)
        receiver.reported_at = now
        if receiver.pending_id == request.id:
            return FetchResponse(request.id, Verdict.WAIT)  # a resend of the pending request
        receiver.offset, receiver.total = need.offset, need.total or receiver.total or record.size
        receiver.can_serve_partial, receiver.is_done, receiver.has_released_lease = (
            need.can_serve_partial,
            False,
            False,
        )
        receiver.parent, receiver.grew_at, receiver.pending_id = None, -math.inf, None
        # An interrupted fetch keeps its lease, unless another node is ahead by now.
        token, receiver.token = receiver.token, 0
        rollout.missing_bytes = max(rollout.missing_bytes, need.missing_bytes)
        receiver.failed.update(dict.fromkeys(failed))
        receiver.failed.update(
            dict.fromkeys(
                name for name in stalled if _had_more_bytes(rollout, name, receiver, record.holders)
            )
        )
        receiver.is_slow, receiver.role, receiver.requested_at = need.is_slow, need.role, now
        receiver.stalled = stalled
        receiver.is_untested = need.is_untested and not token
        receiver.slow, receiver.slower_than_registry = (
            self._names(need.slow),
            self._names(need.slower_than_registry),
        )
        # A member that joined after a ring change cannot know the former owner, and tries each in turn.
        may_grant = request.must_decide or record.is_former or (record.is_first and not record.is_young)
        is_crowded = may_batch and len(rollout.receivers) > MAX_UNBATCHED
        if is_crowded and may_grant and not (token or need.is_lease_only):
            receiver.pending_id = request.id
            rollout.turn_at = min(rollout.turn_at, max(now, rollout.next_turn_at))
            return FetchResponse(request.id, Verdict.WAIT)
        placements = Placements(rollout, record, self._zones, now)
        response = self._decide(
            placements, receiver, request.id, token, may_grant=may_grant, is_lease_only=need.is_lease_only
        )
        if token and not receiver.token:
            self.counts["lost_ended"] += 1
        if response.verdict == Verdict.WAIT:
            receiver.pending_id = None if need.is_lease_only else request.id
            self._schedule_pending(rollout, now)
        return response

    def _names(self, hashes: Sequence[int]) -> frozenset[str]:
        return frozenset(filter(None, map(self._name_of, hashes)))

    def _decide(
        self,
        placements: Placements,
        receiver: ReceivingNode,
        id_: int,
        token: int = 0,
        *,
        may_grant: bool = True,
        is_lease_only: bool = False,
    ) -> FetchResponse:
        rollout, now = placements.rollout, placements.now
        sources = placements.fast(receiver)
        if sources is None:
            sources = placements.all(receiver)
            if sources.connected and may_grant and _may_bypass(rollout, receiver):
                self.counts["bypassed"] += rollout.bypasser != receiver.name
                rollout.bypasser = receiver.name
                return self._grant(
                    placements, receiver, id_, token, why="all peers are slower than the registry"
                )
        source = sources.best_for(receiver)
        if source is not None and not is_lease_only:
            return self._attach(placements, sources, receiver, id_, source)
        if source is None and not may_grant:
            return FetchResponse(id_, Verdict.YOUNG)
        if now < rollout.paused_until:
            return FetchResponse(
                id_, Verdict.WAIT, why="the last fetch from the registry failed; retrying in a few seconds"
            )
        if source is not None or _will_have_source(placements, sources, receiver, had_lease=bool(token)):
            return FetchResponse(
                id_, Verdict.WAIT, why="waiting for a peer that is downloading the blob to serve it"
            )
        if receiver.is_untested and (deferral := _defer_for_speed_test(rollout, receiver, id_, now)):
            return deferral
        return self._grant(
            placements,
            receiver,
            id_,
            token,
            why="no peer has the blob, so this node fetches it for the cluster",
        )

    def _grant(
        self, placements: Placements, receiver: ReceivingNode, id_: int, token: int, *, why: str
    ) -> FetchResponse:
        if not token:
            self._token = token = self._token + 1
            self.counts["granted"] += 1
            self.counts["stood_in"] += not (placements.record.is_first or placements.record.is_former)
        receiver.token, receiver.depth = token, 1
        receiver.leased_at, receiver.leased_with = placements.now, receiver.offset
        placements.changed()
        return FetchResponse(id_, Verdict.LEASE, token=token, why=why)

    def _attach(
        self, placements: Placements, sources: Placement, receiver: ReceivingNode, id_: int, source: Offer
    ) -> FetchResponse:
        rollout, record = placements.rollout, placements.record
        parent = rollout.receivers.get(source.name)
        # A child sorts after its parent. If it returns to a stalled parent, it keeps its own children.
        if not (source.name in receiver.stalled and parent is not None and parent.stamp < receiver.stamp):
            receiver.stamp = rollout.last_stamp = rollout.last_stamp + 1
        sources.attach(receiver, source)
        placements.changed(by=sources)
        self.counts["attached"] += 1
        is_complete = source.name in record.holders
        return FetchResponse(
            id_,
            Verdict.READ if is_complete else Verdict.ATTACH,
            (name_hash(source.name),),
            size=max(record.size, receiver.total),
            stamp=receiver.stamp,
            depth=0 if is_complete else receiver.depth,
            why="a peer has a complete copy"
            if is_complete
            else "streaming from a peer that is still downloading",
        )

    # -- reports --------------------------------------------------------------------------------

    def progress(self, sender: str, report: Progress, now: float, unix_ms: int) -> None:
        """Update the recorded state of a node's blob downloads from its progress report."""
        for item in report.items:
            if item.key not in self.rollouts and item.state != ProgressState.ARRIVING:
                continue
            rollout = self._rollout(item.key)
            if item.state == ProgressState.ENDED:
                self._remove_receiver(rollout, sender, now, has_failed=True)
            elif item.state == ProgressState.IDLE:
                self._mark_idle(rollout, sender, item.token)
            elif sender in rollout.receivers or len(rollout.receivers) < MAX_RECEIVERS:
                self._record_progress(rollout, self._receiver(rollout, sender, now, unix_ms), item, now)
            self._schedule_pending(rollout, now)

    def _record_progress(self, rollout: Rollout, node: ReceivingNode, item: ProgressItem, now: float) -> None:
        node.reported_at = now
        if item.offset > node.offset:
            node.grew_at = now
        node.offset, node.total = item.offset, item.total or node.total
        if item.state == ProgressState.DONE:
            self._mark_done(rollout, node)
        elif item.token:
            if not node.token:
                # Another owner granted the lease, and may be gone when this owner has to decide.
                node.leased_at, node.leased_with, node.parent, node.depth = now, node.offset, None, 1
            node.token, node.has_released_lease = item.token, False
            if node.offset > node.leased_with:
                rollout.failures = 0
        elif item.parent and not (node.token or node.is_done or node.pending_id):
            node.parent = self._name_of(item.parent) or NO_NODE  # another owner may have assigned it

    def holder_added(self, key: PackedKey, name: str, now: float) -> None:
        """Record that the member `name` has the whole blob `key`, and offer it to waiting nodes."""
        rollout = self.rollouts.get(key)
        if rollout is None:
            return
        if (node := rollout.receivers.get(name)) is not None:
            node.reported_at = now
            self._mark_done(rollout, node)
        self._schedule_pending(rollout, now)

    def _mark_done(self, rollout: Rollout, node: ReceivingNode) -> None:
        node.offset = max(node.offset, node.total)
        node.token, node.is_done, node.parent, node.depth, node.pending_id = 0, True, None, 1, None
        rollout.failures, rollout.paused_until = 0, 0.0

    def _mark_idle(self, rollout: Rollout, name: str, token: int) -> None:
        """Record that a node paused its download, and withdraw its assigned peer or its registry lease.

        `token` is the lease ID in the node's report, or 0 for no lease. A report with an outdated lease ID is
        ignored.
        """
        node = rollout.receivers.get(name)
        if node is None or node.token != token:
            return  # the node has sent a newer request
        if token:
            self.counts["lost_stalled"] += 1
            node.token, node.has_released_lease = 0, True
        node.parent, node.pending_id = None, None
        node.grew_at = -math.inf

    def _remove_receiver(self, rollout: Rollout, name: str, now: float, *, has_failed: bool) -> None:
        """Remove a node from a blob's distribution tree, leaving its children without a source."""
        node = rollout.receivers.pop(name, None)
        if node is not None and node.token:
            self.counts["lost_ended"] += 1
            if has_failed and node.offset <= node.leased_with:
                pause = backoff(rollout.failures, first=FAILED_PAUSE, longest=4 * FAILED_PAUSE)
                rollout.failures, rollout.paused_until = rollout.failures + 1, now + pause
        for child in rollout.receivers.values():
            if child.parent == name and (node is not None or not has_failed):
                child.parent = NO_NODE

    # -- time ---------------------------------------------------------------------------------

    def member_gone(self, name: str, now: float) -> None:
        """Remove a member that failed or left the cluster from every blob's distribution tree."""
        for rollout in self.rollouts.values():
            self._remove_receiver(rollout, name, now, has_failed=False)
            self._schedule_pending(rollout, now)

    def next_timer_at(self) -> float | None:
        """Return the time at which to call `handle_timer`, or None if no blob is tracked."""
        if not self.rollouts:
            return None
        return min(self._check_at, *(rollout.turn_at for rollout in self.rollouts.values()), math.inf)

    def handle_timer(self, now: float) -> None:
        """Reconsider pending requests, and forget nodes that have stopped reporting progress."""
        for rollout in self.rollouts.values():
            if rollout.turn_at <= now:
                self._decide_pending(rollout, now)
        if now < self._check_at:
            return
        self._check_at = now + REPORT_INTERVAL / 2
        for rollout in list(self.rollouts.values()):
            for node in list(rollout.receivers.values()):
                if node.reported_at + SILENCE_TIMEOUT <= now:
                    self.counts["lost_silent"] += bool(node.token)
                    del rollout.receivers[node.name]
            self._decide_pending(rollout, now)
            if not rollout.receivers:
                del self.rollouts[rollout.key]

    def drain_responses(self) -> list[tuple[str, FetchResponse]]:
        """Return and clear the queued responses to waiting requests, as (recipient, response) pairs."""
        outbox, self._outbox = self._outbox, []
        return outbox

    def views(self, now: float) -> list[LeaseView]:
        """Return a snapshot of the active leases: which node is fetching which blob from upstream."""
        return [
            LeaseView(
                rollout.key, node.name, node.offset, node.total, now - node.leased_at, len(rollout.receivers)
            )
            for rollout in self.rollouts.values()
            for node in rollout.receivers.values()
            if node.token
        ]

    def describe(self, key: PackedKey, requester: str, now: float, unix_ms: int) -> SwarmState:
        """Return which nodes are downloading a blob, and where `requester` would be told to get it."""
        rollout = self.rollouts.get(key) or Rollout(key)
        receivers = [node for node in rollout.receivers.values() if not node.is_done]
        receivers.sort(key=lambda node: (not node.token, -node.offset, node.name))
        downloads = tuple(
            DownloadProgress(
                name_hash(node.name),
                node.offset,
                node.total,
                max(0, round((now - node.leased_at) * 1000)) if node.token else None,
                name_hash(node.parent) if node.parent else 0,
            )
            for node in receivers[:MAX_DOWNLOADS_LISTED]
        )
        response = self._preview(requester, rollout, now, unix_ms)
        advice = Advice(response.sources, response.verdict == Verdict.WAIT, response.why)
        return SwarmState(downloads, len(receivers), len(rollout.waiting), advice)

    def _preview(self, requester: str, rollout: Rollout, now: float, unix_ms: int) -> FetchResponse:
        """Return the response that `requester` would get, computed on a copy of the state."""
        receivers = {name: replace(node) for name, node in rollout.receivers.items()}
        scratch = Owner(self._lookup_record, self._zones, 0, self._name_of)
        scratch.rollouts[rollout.key] = replace(rollout, receivers=receivers, served=rollout.served.copy())
        offset = receivers[requester].offset if requester in receivers else 0
        need = FetchNeed(offset, max((node.total for node in receivers.values()), default=0))
        return scratch.handle_request(
            requester,
            FetchRequest(0, rollout.key, 0, need, must_decide=True),
            (),
            (),
            now,
            unix_ms,
            may_batch=False,
        )

    def waiting(self) -> int:
        """Return the number of requests that are waiting to be assigned a download source."""
        return sum(len(rollout.waiting) for rollout in self.rollouts.values())

    def _schedule_pending(self, rollout: Rollout, now: float) -> None:
        """Assign download sources to the nodes waiting for a blob, as soon as the rate limit allows."""
        if rollout.next_turn_at <= now:
            self._decide_pending(rollout, now)
        else:
            rollout.turn_at = min(rollout.turn_at, rollout.next_turn_at)

    def _decide_pending(self, rollout: Rollout, now: float) -> None:
        rollout.turn_at = math.inf
        waiting = rollout.waiting
        if waiting or len(rollout.receivers) > MAX_UNBATCHED:
            rollout.next_turn_at = now + len(rollout.receivers) * TURN_COST
        if not waiting:
            return
        placements = Placements(rollout, self._record_of(rollout), self._zones, now)
        for node in waiting:
            response = self._decide(placements, node, node.pending_id or 0)
            if response.verdict != Verdict.WAIT:
                node.pending_id = None
                self._outbox.append((node.name, response))
        if (resume_at := max(rollout.paused_until, rollout.others_test_at)) > now and rollout.waiting:
            rollout.turn_at = resume_at

    def _record_of(self, rollout: Rollout, requester: str = NO_NODE) -> BlobRecord:
        """Look up which nodes have the whole blob.

        A node that is downloading the blob is left out, even if the directory still lists it as having a
        copy.
        """
        record = self._lookup_record(rollout.key, requester)
        receivers = rollout.receivers
        holders = (name for name in record.holders if name not in receivers or receivers[name].is_done)
        return replace(record, holders=tuple(holders))

    def _rollout(self, key: PackedKey) -> Rollout:
        rollout = self.rollouts[key] = self.rollouts.get(key) or Rollout(key)
        return rollout

    def _receiver(self, rollout: Rollout, name: str, now: float, unix_ms: int) -> ReceivingNode:
        node = rollout.receivers.get(name)
        if node is None:
            # Wall-clock stamps are comparable between owners. They increase even if the clock does not.
            rollout.last_stamp = max(rollout.last_stamp + 1, unix_ms)
            rank = name_hash(name) ^ token_of(rollout.key)
            node = rollout.receivers[name] = ReceivingNode(name, rollout.last_stamp, rank, now)
        return node


def _defer_for_speed_test(
    rollout: Rollout, receiver: ReceivingNode, id_: int, now: float
) -> FetchResponse | None:
    """Return a response that tells a node to run a speed test or wait, or None if it may fetch the blob.

    One node fetches a blob from the registry for the whole cluster, so that node must first pass a speed
    test. If no node passes, the node that asked first fetches the blob anyway.
    """
    if rollout.first_tester not in rollout.receivers:
        rollout.first_tester, rollout.others_test_at = receiver.name, now + TEST_HEAD_START
        rollout.others_fail_at = math.inf
    if receiver.name == rollout.first_tester:
        return FetchResponse(id_, Verdict.TEST) if now < rollout.others_fail_at else None
    if now < rollout.others_test_at:
        return FetchResponse(id_, Verdict.WAIT)
    rollout.others_fail_at = min(rollout.others_fail_at, now + TEST_TIMEOUT)
    return FetchResponse(id_, Verdict.TEST, stamp=receiver.stamp)


def _may_bypass(rollout: Rollout, receiver: ReceivingNode) -> bool:
    """Return whether `receiver` may fetch a blob from the registry instead of from slow peers.

    One node per blob may do so. If that node turns out to be slow too, a fast node may replace it.
    """
    is_replacement = rollout.bypasser in receiver.slower_than_registry and not receiver.is_slow
    return is_replacement or rollout.bypasser in {NO_NODE, receiver.name}


def _will_have_source(
    placements: Placements, sources: Placement, receiver: ReceivingNode, *, had_lease: bool
) -> bool:
    """Return whether `receiver` should wait for another node that has the blob or is downloading it.

    `had_lease` means that `receiver` was fetching the blob from the registry. In that case it waits only for
    a node that has more of the blob than it does.
    """
    rollout = placements.rollout
    return any(
        name != receiver.name and name not in receiver.failed for name in placements.record.holders
    ) or any(
        node is not receiver
        and node.name not in receiver.failed
        and (not had_lease or node.offset > receiver.offset)
        and (node.name in sources.connected or rollout.has_untracked_source(node, placements.now))
        for node in rollout.receivers.values()
    )


def _had_more_bytes(rollout: Rollout, name: str, receiver: ReceivingNode, holders: Collection[str]) -> bool:
    """Return whether the peer `name` had more of the blob than `receiver`, whose download from it stalled.

    If not, the peer had nothing to send, and is not blamed for the stall.
    """
    node = rollout.receivers.get(name)
    return node is None or name in holders or node.is_done or node.offset > receiver.offset + STEP_BYTES
