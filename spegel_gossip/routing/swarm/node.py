"""The state machine that coordinates one node's blob downloads with the rest of the cluster.

It does no I/O. The caller passes in messages, events and the time, and sends the messages that result. Each
blob request from containerd gets a `NextAction`.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from itertools import count
from typing import Final

from spegel_gossip.interfaces.keys import PackedKey
from spegel_gossip.oci.digest import Digest
from spegel_gossip.routing.directory.engine import Directory
from spegel_gossip.routing.directory.hedged_lookup import view_of
from spegel_gossip.routing.directory.messages import SwarmState
from spegel_gossip.routing.swarm.downloads import REPORT_INTERVAL, Downloads
from spegel_gossip.routing.swarm.lease_request import RESEND_INTERVAL, LeaseRequest
from spegel_gossip.routing.swarm.link_checks import LinkChecks
from spegel_gossip.routing.swarm.messages import (
    MAX_FAILED_SOURCES,
    MAX_PROGRESS_ITEMS,
    DownloadReport,
    FetchMessage,
    FetchRequest,
    FetchResponse,
    LinkReport,
    Progress,
    ProgressItem,
    ProgressState,
    SlowNotice,
    Verdict,
)
from spegel_gossip.routing.swarm.owner import Owner
from spegel_gossip.routing.swarm.request import NextAction, Source, SwarmRequest
from spegel_gossip.routing.swarm.rollout import BlobRecord
from spegel_gossip.routing.swarm.slots import HOLD_TIMEOUT, Slots
from spegel_gossip.routing.swarm.stalls import partial_stall_timeout
from spegel_gossip.routing.swarm.steering import Steering

PROGRESS_OWNERS: Final = 2
"""Number of a blob's ring owners to which a node reports its download progress: a primary and a backup."""


class SwarmNode:
    """Coordinates one node's blob downloads with the rest of the cluster.

    The hash ring assigns each blob to a few nodes, its ring owners, which decide where other nodes download
    the blob from. This class queries the ring owners for each local download. It also answers such queries
    for the blobs that this node owns.
    """

    def __init__(
        self,
        directory: Directory,
        *,
        first_id: int,
        can_yield: bool = True,
        can_reach: Callable[[str], bool] = lambda _name: True,
        can_test_with: Callable[[str], bool] = lambda _name: False,
    ) -> None:
        """Create the download coordinator for the local node.

        Args:
            directory: tracks the cluster's members and which blobs they have.
            first_id: the starting value for message and lease ids. It must differ after each restart.
            can_yield: whether a waiting blob request may be ended with an empty response, to make room for
                another download. This requires a client that then retries, as containerd does.
            can_reach: returns whether the named member is believed to be reachable.
            can_test_with: returns whether the named member supports speed tests.
        """
        self._directory = directory
        self._can_reach = can_reach
        self._now = 0.0
        self._unix_ms = 0
        self._ids = count(first_id + 1)
        self._silent_until: dict[str, float] = {}
        self._lease_requests: dict[SwarmRequest, LeaseRequest] = {}
        self._decided: list[SwarmRequest] = []
        self._outbox: list[tuple[str, FetchMessage]] = []
        self.downloads = Downloads()
        self.slots = Slots(self.downloads, can_yield=can_yield)
        self._checks = LinkChecks(
            directory.name, directory.members, lambda name: can_test_with(name) and can_reach(name)
        )
        self.speed_tests = self._checks.tests
        self.steering = Steering(
            directory.name,
            self.downloads,
            self._checks,
            zones=directory.members,
            ids=self._ids,
            send=self._send,
        )
        self.owner = Owner(self._blob_record, directory.members, first_id, directory.name_of)
        self.verdicts: Counter[str] = Counter()
        """How often this node received each answer (verdict) when it asked where to download a blob from.

        A request that had to wait counts once under `wait`, and once under its final verdict.
        """

    # -- requests -----------------------------------------------------------------------------

    def pull_started(self, parts: Mapping[Digest, int]) -> None:
        """Record the sizes of the blobs that a starting pull needs."""
        position = sum(name < self._directory.name for name in self._directory.members)
        # A blob that the registry is already sending stays with the pull that tracks that download.
        leased = {download.digest for download in self.downloads.leases()}
        parts = {digest: size for digest, size in parts.items() if digest not in leased}
        self.steering.pulls.add(parts, position=position)

    def ingest_changed(self, digest: Digest, *, offset: int, total: int, now: float) -> None:
        """Record how much of a blob containerd has written."""
        download = self.downloads.get(digest)
        if download is not None and offset > download.offset:
            self.steering.received(download, offset - download.offset, now)
        self.downloads.changed(digest, offset=offset, total=total, now=now)
        if download is not None and download.is_whole:
            self.steering.completed(digest)
            self._resume_deferred(now)

    def ingest_ended(self, digest: Digest, *, is_done: bool, now: float) -> None:
        """Record that containerd's download of a blob completed (`is_done`) or was abandoned."""
        download = self.downloads.get(digest)
        if download is not None and download.is_open and not download.is_whole:
            if is_done:
                self.ingest_changed(digest, offset=max(download.offset, download.total), total=0, now=now)
            elif download.token and (pull := self.steering.pulls.of(digest)).has_bypassed:
                pull.upstream.failed(now)
        self.downloads.ended(digest, is_done=is_done)

    def watch_slot(self, request: SwarmRequest, now: float) -> None:
        """Schedule the first check of whether a waiting blob request should be ended (see `must_yield`).

        containerd runs only a few downloads at once, so a waiting request can block a more urgent download.
        """
        request.is_lease_only = self.slots.is_lease_only(request.digest, now)
        request.check_at = now + HOLD_TIMEOUT

    def request_source(self, request: SwarmRequest, now: float, unix_ms: int) -> None:
        """Start asking a blob's ring owners where to download the blob from.

        Once the answer is known, `request.next_action` is set and the request appears in `decided()`.
        """
        self._set_time(now, unix_ms)
        if request.has_bytes and request.registry and self.slots.must_end_midway(request.digest, now):
            # Slow or stalled responses could hold every slot, and keep the lease from starting.
            request.next_action = NextAction.YIELD_SLOT
            self._decided.append(request)
            return
        if not request.is_lease_only:
            self._track_download(request)
        key, need = request.key, self.steering.prepare(request, now)
        lease_request = self._lease_requests[request] = request.lease_request = LeaseRequest(
            key,
            need,
            self._directory.live_owners(key),
            former=self._directory.former_owner(key, now),
            silent_until=self._silent_until,
            ids=self._ids,
            now=now,
        )
        request.next_action = None
        lease_request.next_timer_at = max(request.next_request_at, now)
        request.next_request_at = lease_request.next_timer_at + RESEND_INTERVAL
        self._advance(request, lease_request)

    def cancel(self, request: SwarmRequest) -> None:
        """Stop asking the blob's ring owners which peer to download the blob from."""
        self._lease_requests.pop(request, None)

    def must_yield(self, request: SwarmRequest, now: float) -> bool:
        """Return whether to end a blob request that is still waiting for its first byte.

        containerd runs only a few downloads at once, so a waiting request can block a more urgent download.
        If the result is False, call this method again at the time `request.check_at`.
        """
        if now < request.check_at:
            return False
        request.check_at = now + RESEND_INTERVAL
        must_yield = self.slots.must_yield(request.digest, now)
        if must_yield and request.is_deferred and not self.slots.has_retries_left(request.digest, now):
            # Deferred requests that cannot free their slots would block the lease that they wait for.
            self._checks.lift_restrictions(now)
        return must_yield

    def first_byte_received(self, request: SwarmRequest) -> None:
        request.is_lease_only, request.has_bytes = False, True
        self.slots.began(request.digest)

    def must_end_midway(self, request: SwarmRequest, now: float, *, is_read: bool) -> bool:
        """Return whether to end a blob response early, to make room for a download from the registry.

        containerd runs only a few downloads at once. The result is always False for a resumed download. It is
        also False if `is_read` is set, which means that a peer is reading this blob from this node.
        """
        may_end = request.can_serve_partial and not (is_read or request.offset)
        return may_end and self.slots.must_end_midway(request.digest, now)

    def decided(self) -> list[SwarmRequest]:
        """Return the blob requests whose `next_action` has been decided since the last call."""
        decided, self._decided = self._decided, []
        return decided

    def waiting(self) -> int:
        """Return how many of this node's blob requests are waiting for a ring owner to assign a peer."""
        return sum(lease_request.is_waiting for lease_request in self._lease_requests.values())

    # -- messages and time --------------------------------------------------------------------

    def receive(self, message: FetchMessage, sender: str, now: float, unix_ms: int) -> FetchResponse | None:
        """Dispatch a peer's message by its type, and return the response to send, if any."""
        self._set_time(now, unix_ms)
        reply = None
        match message:
            case FetchResponse():
                self._handle_response(sender, message)
            case FetchRequest() if sender in self._directory.members:
                reply = self._handle_request(sender, message)
            case Progress() if sender in self._directory.members:
                self.owner.progress(sender, message, now, unix_ms)
            case LinkReport():
                self.steering.link_reported(sender, message, now)
            case DownloadReport():
                self.steering.download_reported(sender, message.rate, now)
            case SlowNotice():
                self.steering.notice_received(sender, message, now)
            case _:
                pass  # the sender is no longer a member
        self._send_queued_responses()
        return reply

    def holder_added(self, key: PackedKey, name: str, now: float) -> None:
        """Record that the member `name` has the whole blob `key`, and offer it to waiting nodes."""
        self._now = now
        self.owner.holder_added(key, name, now)
        self._send_queued_responses()

    def describe(self, key: PackedKey, requester: str, now: float, unix_ms: int) -> SwarmState:
        """Return which nodes are downloading a blob, and where node `requester` would be told to get it."""
        self._set_time(now, unix_ms)
        return self.owner.describe(key, requester, now, unix_ms)

    def member_gone(self, name: str, now: float, unix_ms: int) -> None:
        """Forget a member that failed or left, and redirect the requests that were sent to it."""
        self._set_time(now, unix_ms)
        self._silent_until.pop(name, None)
        self.owner.member_gone(name, now)
        for request, lease_request in list(self._lease_requests.items()):
            lease_request.gone(name)
            self._advance(request, lease_request)
        self._send_queued_responses()

    def next_timer_at(self) -> float | None:
        """Return the time at which to call `handle_timer` (possibly in the past), or None if idle."""
        timers = [
            self.owner.next_timer_at(),
            self.downloads.next_report_at(),
            self.steering.uplink.next_sample_at(),
            self.speed_tests.deadline,
        ]
        timers += [lease_request.next_timer_at for lease_request in self._lease_requests.values()]
        return min((at for at in timers if at is not None and at < math.inf), default=None)

    def handle_timer(self, now: float, unix_ms: int) -> None:
        """Run the timers that are due."""
        self._set_time(now, unix_ms)
        self.owner.handle_timer(now)
        self.speed_tests.handle_timer(now)
        self.steering.handle_timer(now)
        for request, lease_request in list(self._lease_requests.items()):
            self._advance(request, lease_request)
        self._report()
        self._send_queued_responses()

    def messages_to_send(self) -> list[tuple[str, FetchMessage]]:
        """Return and clear the queued outgoing messages, as (recipient, message) pairs."""
        outbox, self._outbox = self._outbox, []
        return outbox

    # -- responses ------------------------------------------------------------------------------

    def _advance(self, request: SwarmRequest, lease_request: LeaseRequest) -> None:
        """Send `lease_request` if it is due, or act on its result if it has finished.

        `lease_request` asks the blob's ring owner where this node should download the blob from.
        """
        if lease_request.must_send(self._now):
            message = lease_request.message(view_of(self._directory.owners(lease_request.key)))
            if lease_request.owner == self._directory.name:
                self._handle_response(lease_request.owner, self._handle_request(lease_request.owner, message))
            else:
                self._outbox.append((lease_request.owner, message))
        elif lease_request.is_over and self._lease_requests.pop(request, None) is not None:
            self._decide(request, lease_request)

    def _handle_response(self, owner: str, response: FetchResponse) -> None:
        # Prefer this owner again. All requesters should use the same owner, because the other owners learn of
        # its leases only from progress reports.
        self._silent_until.pop(owner, None)
        for request, lease_request in list(self._lease_requests.items()):
            was_waiting = lease_request.is_waiting
            if lease_request.handle_response(owner, response):
                self.verdicts["wait"] += lease_request.is_waiting and not was_waiting
                self._advance(request, lease_request)

    def _decide(self, request: SwarmRequest, lease_request: LeaseRequest) -> None:
        """Decide how to serve a blob request, given the response from the blob's ring owner.

        The decision is stored in `request.next_action`. If no decision is possible yet, the ring owner is
        asked again.
        """
        self._count(lease_request.response)
        request.next_action = self._next_action(request, lease_request.response, lease_request.owner)
        if request.next_action is None:
            self.request_source(request, self._now, self._unix_ms)
        else:
            self._decided.append(request)

    def _next_action(
        self, request: SwarmRequest, response: FetchResponse | None, owner: str
    ) -> NextAction | None:
        if response is None:
            return NextAction.SEARCH
        if response.verdict == Verdict.TEST and not request.may_lease:
            return self._defer_lease(request, is_first=not response.stamp)
        if response.verdict == Verdict.LEASE and request.is_deferred:
            self._checks.lift_restrictions(self._now)  # the other nodes failed their speed tests too
        request.is_deferred = False
        was_lease_only, request.is_lease_only = request.is_lease_only, False
        if response.verdict == Verdict.WAIT:
            return NextAction.YIELD_SLOT if self.slots.may_yield(request.digest, self._now) else None
        if was_lease_only:
            self._track_download(request)
        if response.verdict == Verdict.LEASE:
            self.downloads.leased(request.digest, response.token, owner, now=self._now)
            self.steering.leased(request)
            return NextAction.FETCH
        if response.verdict not in {Verdict.READ, Verdict.ATTACH}:
            return NextAction.FETCH_UNLEASED
        candidates = [hashed for hashed in response.sources if hashed not in request.failed]
        name = next((name for name in self._names(candidates) if self._can_reach(name)), None)
        if name is None:  # the owner named only sources that failed
            request.failed |= dict.fromkeys(candidates)
            return (
                None if candidates and len(request.failed) < MAX_FAILED_SOURCES else NextAction.FETCH_UNLEASED
            )
        stall_timeout = partial_stall_timeout(response.depth) if response.verdict == Verdict.ATTACH else None
        request.source = Source(name, response.size, response.stamp, stall_timeout)
        request.trickle_detector.source_changed()
        self.downloads.attached(request.digest, response.stamp, owner, name)
        return NextAction.READ

    def _defer_lease(self, request: SwarmRequest, *, is_first: bool) -> NextAction | None:
        """Postpone fetching a blob from the registry until this node passes a speed test or a delay ends.

        One node fetches each blob for the whole cluster, so that node should have a fast link. `is_first` is
        True if this node was the first to ask for the blob.

        Return YIELD_SLOT if the request must end, because it blocks another registry download in containerd's
        queue. Return None if the caller should ask the blob's ring owner again.
        """
        digest, now = request.digest, self._now
        pull = self.steering.pulls.of(digest)
        self._checks.check_before_lease(
            request, pull, now, may_retry=not is_first, on_pass=self._resume_deferred
        )
        is_busy = self.downloads.is_link_busy() or any(other.may_lease for other in self._lease_requests)
        if is_busy and not self.slots.has_retries_left(digest, now):
            self._checks.lift_restrictions(now)
        # A blob's first requester has precedence, because split leases compete for download slots.
        lease_at = self._checks.first_lease_at if is_first and not is_busy else self._checks.unrestricted_at
        request.may_lease, request.is_deferred = now >= lease_at, now < lease_at
        request.next_request_at = min(lease_at, now + REPORT_INTERVAL)
        blocks_lease = is_busy and request.is_deferred and request.is_lease_only
        return NextAction.YIELD_SLOT if blocks_lease and self.slots.must_yield(digest, now) else None

    def _resume_deferred(self, now: float) -> None:
        """Ask again for permission to fetch the blobs whose download from the registry was postponed.

        A node postpones these downloads while its network link is untested or busy. This method is called
        when the node passes a speed test or finishes a download.
        """
        is_untested = now < self._checks.unrestricted_at
        for request, lease_request in self._lease_requests.items():
            if request.is_deferred and lease_request.is_unsent:
                lease_request.need = replace(lease_request.need, is_untested=is_untested)
                lease_request.next_timer_at = request.next_request_at = now

    def _count(self, response: FetchResponse | None) -> None:
        names = {int(verdict): verdict.name.lower() for verdict in Verdict}
        self.verdicts["silent" if response is None else names.get(response.verdict, "unknown")] += 1

    def _track_download(self, request: SwarmRequest) -> None:
        self.downloads.requested(request.digest, offset=request.offset, total=request.total, now=self._now)

    # -- reports --------------------------------------------------------------------------------

    def _report(self) -> None:
        """Send each download's progress to the blob's ring owners.

        The member that told this node where to download from gets a report too, even if the ring has changed.
        """
        report = self.downloads.report(self._now)
        if report is None:
            return
        by_owner: dict[str, list[ProgressItem]] = {}
        for download in report.downloads:
            item = download.item
            owners = dict.fromkeys(self._directory.live_owners(item.key)[:PROGRESS_OWNERS])
            if download.decider in self._directory.members:
                owners[download.decider] = None
            for owner in owners:
                if not self._is_implied_by_advertisement(item, owner):
                    by_owner.setdefault(owner, []).append(item)
        for owner, items in by_owner.items():
            for start in range(0, len(items), MAX_PROGRESS_ITEMS):
                batch = tuple(items[start : start + MAX_PROGRESS_ITEMS])
                progress = Progress(next(self._ids), report.sharing, report.is_growing, batch)
                if owner == self._directory.name:
                    self.owner.progress(owner, progress, self._now, self._unix_ms)
                else:
                    self._outbox.append((owner, progress))

    def _is_implied_by_advertisement(self, item: ProgressItem, owner: str) -> bool:
        """Return whether the progress report `item` is redundant and need not be sent to `owner`.

        Advertising a blob already tells the ring owner that the download has finished, and lost
        advertisements are resent within a second.

        A download from the registry is always reported. Without the report, a ring owner that runs release
        0.1.0 would count the download as failed.
        """
        is_read = item.state == ProgressState.DONE and not item.token
        return is_read and self._directory.has_advertised(item.key, to=owner)

    # -- as an owner --------------------------------------------------------------------------

    def _handle_request(self, requester: str, request: FetchRequest) -> FetchResponse:
        failed, stalled = self._names(request.need.failed), self._names(request.need.stalled)
        return self.owner.handle_request(requester, request, failed, stalled, self._now, self._unix_ms)

    def _send_queued_responses(self) -> None:
        """Send the queued responses to the nodes that asked this node where to download a blob from.

        Responses to this node's own requests are handled directly, which can queue further responses.
        """
        while responses := self.owner.drain_responses():
            for requester, response in responses:
                if requester == self._directory.name:
                    self._handle_response(requester, response)
                else:
                    self._outbox.append((requester, response))

    def _blob_record(self, key: PackedKey, requester: str) -> BlobRecord:
        directory = self._directory
        record = directory.lookup_locally(key, self._now, self._unix_ms)
        holders = self._names(record.holders)
        if directory.has_advertised(key):
            holders = (directory.name, *holders)
        is_first = directory.live_owners(key)[:1] == (directory.name,)
        return BlobRecord(
            holders=tuple(name for name in holders if name != requester),
            size=record.size,
            is_young=record.is_young,
            is_first=is_first,
            is_former=not is_first and directory.former_owner(key, self._now) == directory.name,
        )

    def _names(self, hashes: Sequence[int]) -> tuple[str, ...]:
        names = (self._directory.name_of(hashed) for hashed in hashes)
        return tuple(name for name in names if name is not None)

    def _send(self, to: str, message: FetchMessage) -> None:
        self._outbox.append((to, message))

    def _set_time(self, now: float, unix_ms: int) -> None:
        self._now, self._unix_ms = now, unix_ms
