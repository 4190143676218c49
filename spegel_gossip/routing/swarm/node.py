"""One node in the swarm: what its requests do next, what its owners hear, and what it says as an owner.

Messages, events and the time go in. Messages come out, and each request says what it does
(`SwarmRequest.next_action`).
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from itertools import count
from typing import Final

from spegel_gossip.oci.digest import Digest
from spegel_gossip.routing.directory.engine import Directory
from spegel_gossip.routing.directory.hedged_lookup import view_of
from spegel_gossip.routing.directory.keys import PackedKey
from spegel_gossip.routing.directory.messages import Spreading
from spegel_gossip.routing.swarm.downloads import Downloads
from spegel_gossip.routing.swarm.lease_request import RESEND_INTERVAL, LeaseRequest
from spegel_gossip.routing.swarm.messages import (
    MAX_FAILED_SOURCES,
    MAX_PROGRESS_ITEMS,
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
from spegel_gossip.routing.swarm.request import NextAction, Source, SwarmRequest, stall_patience
from spegel_gossip.routing.swarm.rollout import BlobRecord
from spegel_gossip.routing.swarm.slots import HOLD_TIMEOUT, Slots
from spegel_gossip.routing.swarm.steering import Steering

PROGRESS_OWNERS: Final = 2
"""Owners that hear how far a blob is: the one that decides, and the one that would after it."""


class SwarmNode:
    """One member's part in the swarm."""

    def __init__(
        self,
        directory: Directory,
        *,
        first_id: int,
        can_yield: bool = True,
        can_reach: Callable[[str], bool] = lambda _name: True,
    ) -> None:
        """Begin with nothing.

        Args:
            directory: the others, and who has what; a simulation has one of its own
            first_id: ids and tokens count up from here; of another boot they must be others
            can_yield: whether whoever pulls here bears answers without a byte, as containerd does
            can_reach: whether a member can be read from, as far as this node knows
        """
        self._directory = directory
        self._can_reach = can_reach
        self._now = 0.0
        self._unix_ms = 0
        self._ids = count(first_id + 1)
        self._silent_until: dict[str, float] = {}
        self._asking: dict[SwarmRequest, LeaseRequest] = {}
        self._decided: list[SwarmRequest] = []
        self._outbox: list[tuple[str, FetchMessage]] = []
        self.downloads = Downloads()
        self.slots = Slots(self.downloads, can_yield=can_yield)
        self.steering = Steering(directory.name, self.downloads, ids=self._ids, send=self._send)
        self.owner = Owner(self._known, directory.members, first_id, directory.name_of)
        self.verdicts: Counter[str] = Counter()
        """What owners said since the start; `wait` once a request, before what they said in the end."""

    # -- requests -----------------------------------------------------------------------------

    def lacks(self, parts: Mapping[Digest, int]) -> None:
        """Record the sizes of the blobs that a starting pull needs."""
        position = sum(name < self._directory.name for name in self._directory.members)
        self.steering.pulls.add(parts, position=position)

    def ingest_changed(self, digest: Digest, *, offset: int, total: int, now: float) -> None:
        """Record how much of a blob containerd has written."""
        download = self.downloads.get(digest)
        if download is not None and offset > download.offset:
            self.steering.received(digest, offset - download.offset, now, is_leased=bool(download.token))
        self.downloads.changed(digest, offset=offset, total=total, now=now)

    def ingest_ended(self, digest: Digest, *, is_done: bool, now: float) -> None:
        """Record that containerd committed a blob, or abandoned it."""
        download = self.downloads.get(digest)
        if download is not None and download.is_open and not download.is_whole:
            if is_done:
                self.ingest_changed(digest, offset=max(download.offset, download.total), total=0, now=now)
            elif download.token:
                self.steering.pulls.of(digest).upstream.failed(now)
        self.downloads.ended(digest, is_done=is_done)

    def watch_slot(self, request: SwarmRequest, now: float) -> None:
        """Begin to look whether a request is to give its slot back.

        Args:
            request: it has no byte yet
            now: the time
        """
        request.is_lease_only = self.slots.is_lease_only(request.digest, now)
        request.check_at = now + HOLD_TIMEOUT

    def ask(self, request: SwarmRequest, now: float, unix_ms: int) -> None:
        """Have the owners asked from whom a request reads next; `decided` says when that is known."""
        self._set_time(now, unix_ms)
        if request.has_bytes and request.registry and self.slots.must_end_midway(request.digest, now):
            # Slow or stalled responses could hold every slot, and keep the lease from starting.
            request.next_action = NextAction.YIELD_SLOT
            self._decided.append(request)
            return
        if not request.is_lease_only:
            self._follow(request)
        key = request.key
        asking = self._asking[request] = request.lease_request = LeaseRequest(
            key,
            self.steering.prepare(request, now),
            self._directory.live_owners(key),
            former=self._directory.former_owner(key, now),
            silent_until=self._silent_until,
            ids=self._ids,
            now=now,
        )
        request.next_action = None
        asking.next_timer_at = max(request.may_ask_at, now)
        request.may_ask_at = asking.next_timer_at + RESEND_INTERVAL
        self._go_on(request, asking)

    def cancel(self, request: SwarmRequest) -> None:
        """Forget a question: nobody waits for its answer."""
        self._asking.pop(request, None)

    def must_yield(self, request: SwarmRequest, now: float) -> bool:
        """Return whether a request without a byte gives its slot back; look again at its `check_at`."""
        if now < request.check_at:
            return False
        request.check_at = now + RESEND_INTERVAL
        return self.slots.must_yield(request.digest, now)

    def first_byte_received(self, request: SwarmRequest) -> None:
        """Take in the first byte of a request."""
        request.is_lease_only, request.has_bytes = False, True
        self.slots.began(request.digest)

    def must_end_midway(self, request: SwarmRequest, now: float, *, is_read: bool) -> bool:
        """Return whether an answer from a whole copy ends in its middle, for a lease that waits long.

        Args:
            request: it has bytes
            now: the time
            is_read: whether another node reads what arrives here of it
        """
        may_end = request.can_serve_partial and not (is_read or request.offset)  # a resumed one goes on
        return may_end and self.slots.must_end_midway(request.digest, now)

    def decided(self) -> list[SwarmRequest]:
        """Drain the requests that know what to do next."""
        decided, self._decided = self._decided, []
        return decided

    def held(self) -> int:
        """Return how many requests wait, because their owner said so."""
        return sum(asking.is_held for asking in self._asking.values())

    # -- messages and time --------------------------------------------------------------------

    def receive(self, message: FetchMessage, sender: str, now: float, unix_ms: int) -> FetchResponse | None:
        """Take in a message of a member; return the answer for it, if it wants one."""
        self._set_time(now, unix_ms)
        reply = None
        match message:
            case FetchResponse():
                self._told(sender, message)
            case FetchRequest() if sender in self._directory.members:
                reply = self._answer(sender, message)
            case Progress() if sender in self._directory.members:
                self.owner.progress(sender, message, now, unix_ms)
            case LinkReport():
                self.steering.link_reported(sender, message, now)
            case SlowNotice():
                self.steering.notice_received(sender, message, now)
            case _:
                pass  # of a member that is gone
        self._tell_who_waited()
        return reply

    def holder_added(self, key: PackedKey, name: str, now: float) -> None:
        """Take in that the directory has a member's record of a blob."""
        self._now = now
        self.owner.noted_holder(key, name, now)
        self._tell_who_waited()

    def describe(self, key: PackedKey, asker: str, now: float, unix_ms: int) -> Spreading:
        """Return how a blob spreads, as far as this owner knows, and what the asker would be told."""
        self._set_time(now, unix_ms)
        return self.owner.describe(key, asker, now, unix_ms)

    def member_gone(self, name: str, now: float, unix_ms: int) -> None:
        """Take in that a member is dead or left."""
        self._set_time(now, unix_ms)
        self._silent_until.pop(name, None)
        self.owner.member_gone(name, now)
        for request, asking in list(self._asking.items()):
            asking.gone(name)
            self._go_on(request, asking)
        self._tell_who_waited()

    def next_timer_at(self) -> float | None:
        """Return when `handle_timer` is due, in the past for at once."""
        timers = [
            self.owner.next_timer_at(),
            self.downloads.next_report_at(),
            self.steering.uplink.next_sample_at(),
        ]
        timers += [asking.next_timer_at for asking in self._asking.values()]
        return min((at for at in timers if at is not None and at < math.inf), default=None)

    def handle_timer(self, now: float, unix_ms: int) -> None:
        """Do all that was due by `now`."""
        self._set_time(now, unix_ms)
        self.owner.handle_timer(now)
        self.steering.handle_timer(now)
        for request, asking in list(self._asking.items()):
            self._go_on(request, asking)
        self._report()
        self._tell_who_waited()

    def messages_to_send(self) -> list[tuple[str, FetchMessage]]:
        """Drain what is to be sent, in order, with whom it is for."""
        outbox, self._outbox = self._outbox, []
        return outbox

    # -- what an owner says -------------------------------------------------------------------

    def _go_on(self, request: SwarmRequest, asking: LeaseRequest) -> None:
        """Send a question if it is due, or do what came of it."""
        if asking.must_send(self._now):
            ask = asking.message(view_of(self._directory.owners(asking.key)))
            if asking.owner == self._directory.name:
                self._told(asking.owner, self._answer(asking.owner, ask))
            else:
                self._outbox.append((asking.owner, ask))
        elif asking.is_over and self._asking.pop(request, None) is not None:
            self._decide(request, asking)

    def _told(self, owner: str, told: FetchResponse) -> None:
        # All askers had better ask the same one: another knows of its leases by reports alone.
        self._silent_until.pop(owner, None)
        for request, asking in list(self._asking.items()):
            was_held = asking.is_held
            if asking.told(owner, told):
                self.verdicts["wait"] += asking.is_held and not was_held
                self._go_on(request, asking)

    def _decide(self, request: SwarmRequest, asking: LeaseRequest) -> None:
        """Have a request do what an owner said; if it cannot, it asks again."""
        self._count(asking.answer)
        request.next_action = self._then(request, asking.answer, asking.owner)
        if request.next_action is None:
            self.ask(request, self._now, self._unix_ms)
        else:
            self._decided.append(request)

    def _then(self, request: SwarmRequest, told: FetchResponse | None, owner: str) -> NextAction | None:
        if told is None:
            return NextAction.SEARCH
        gave_way, request.is_lease_only = request.is_lease_only, False
        if told.verdict == Verdict.WAIT:
            return NextAction.YIELD_SLOT if self.slots.may_yield(request.digest, self._now) else None
        if gave_way:
            self._follow(request)
        if told.verdict == Verdict.LEASE:
            self.downloads.leased(request.digest, told.token, owner, now=self._now)
            self.steering.leased(request, self._now)
            return NextAction.FETCH
        if told.verdict not in {Verdict.READ, Verdict.ATTACH}:
            return NextAction.FETCH_UNLEASED
        named = [one for one in told.sources if one not in request.failed]
        name = next((name for name in self._names(named) if self._can_reach(name)), None)
        if name is None:  # an owner that names only those who failed knows of nobody else
            request.failed |= dict.fromkeys(named)
            return None if named and len(request.failed) < MAX_FAILED_SOURCES else NextAction.FETCH_UNLEASED
        patience = stall_patience(told.depth) if told.verdict == Verdict.ATTACH else None
        request.source = Source(name, told.size, told.stamp, patience)
        request.drip.begin()
        self.downloads.attached(request.digest, told.stamp, owner, name)
        return NextAction.READ

    def _count(self, told: FetchResponse | None) -> None:
        names = {int(one): one.name.lower() for one in Verdict}
        self.verdicts["silent" if told is None else names.get(told.verdict, "unknown")] += 1

    def _follow(self, request: SwarmRequest) -> None:
        self.downloads.asked(request.digest, offset=request.offset, total=request.total, now=self._now)

    # -- what the owners hear -----------------------------------------------------------------

    def _report(self) -> None:
        """Tell the owners of each blob that arrives how far it is, and who named its source."""
        report = self.downloads.report(self._now)
        if report is None:
            return
        by_owner: dict[str, list[ProgressItem]] = {}
        for one in report.downloads:
            item = one.item
            owners = dict.fromkeys(self._directory.live_owners(item.key)[:PROGRESS_OWNERS])
            if one.decider in self._directory.members:
                owners[one.decider] = None
            for owner in owners:
                if not self._is_told_by_record(item, owner):
                    by_owner.setdefault(owner, []).append(item)
        for owner, items in by_owner.items():
            for start in range(0, len(items), MAX_PROGRESS_ITEMS):
                some = tuple(items[start : start + MAX_PROGRESS_ITEMS])
                progress = Progress(next(self._ids), report.sharing, report.is_growing, some)
                if owner == self._directory.name:
                    self.owner.progress(owner, progress, self._now, self._unix_ms)
                else:
                    self._outbox.append((owner, progress))

    def _is_told_by_record(self, item: ProgressItem, owner: str) -> bool:
        """Return whether an owner hears from a node's record, and as soon, that it has a blob.

        A record that is lost is told again within a second, and all that waits for it meanwhile is a slot of
        the source that was read. Releases that take no DONE from a record forget a reader after 5 s without
        one, and name it as a holder all the time; a lease would be counted as lost there, so its end is told.
        """
        is_read = item.state == ProgressState.DONE and not item.token
        return is_read and self._directory.has_advertised(item.key, to=owner)

    # -- as an owner --------------------------------------------------------------------------

    def _answer(self, asker: str, ask: FetchRequest) -> FetchResponse:
        failed, stalled = self._names(ask.need.failed), self._names(ask.need.stalled)
        return self.owner.ask(asker, ask, failed, stalled, self._now, self._unix_ms)

    def _tell_who_waited(self) -> None:
        """Send the answers to questions that waited; one of this node's own may bring up others."""
        while answers := self.owner.told():
            for asker, told in answers:
                if asker == self._directory.name:
                    self._told(asker, told)
                else:
                    self._outbox.append((asker, told))

    def _known(self, key: PackedKey, asker: str) -> BlobRecord:
        directory = self._directory
        answer = directory.ask_self(key, self._now, self._unix_ms)
        holders = self._names(answer.holders)
        if directory.has_advertised(key):
            holders = (directory.name, *holders)
        is_first = directory.live_owners(key)[:1] == (directory.name,)
        return BlobRecord(
            holders=tuple(name for name in holders if name != asker),
            size=answer.size,
            is_young=answer.is_young,
            is_first=is_first,
            is_former=not is_first and directory.former_owner(key, self._now) == directory.name,
        )

    def _names(self, hashes: Sequence[int]) -> tuple[str, ...]:
        names = (self._directory.name_of(one) for one in hashes)
        return tuple(name for name in names if name is not None)

    def _send(self, to: str, message: FetchMessage) -> None:
        self._outbox.append((to, message))

    def _set_time(self, now: float, unix_ms: int) -> None:
        self._now, self._unix_ms = now, unix_ms
