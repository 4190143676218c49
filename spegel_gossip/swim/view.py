"""The local member's view of the cluster.

Membership updates come from gossip, table exchanges and local probes. All are merged here by one rule,
`claims.supersedes`.
"""

import random
from collections.abc import Iterator
from dataclasses import replace

from spegel_gossip.swim import codec
from spegel_gossip.swim.claims import INCARNATION_LIMIT, Claim, supersedes
from spegel_gossip.swim.config import SwimConfig
from spegel_gossip.swim.conflicts import Conflicts
from spegel_gossip.swim.dissemination import DisseminationQueue
from spegel_gossip.swim.events import (
    BootRaised,
    MemberDied,
    MemberJoined,
    MemberLeft,
    MemberRefuted,
    MembershipEvent,
    MemberSuspected,
    MemberUpdated,
    NameConflicted,
)
from spegel_gossip.swim.introspection import NameConflict, SwimCounters
from spegel_gossip.swim.local_health import LocalHealth
from spegel_gossip.swim.member import Member, MemberRecord, MemberState
from spegel_gossip.swim.member_order import MemberOrder
from spegel_gossip.swim.members import Entry, MemberTable
from spegel_gossip.swim.outbox import Datagram, Outbox
from spegel_gossip.swim.suspicion import Suspicions

REAP_INTERVAL = 60.0
"""Seconds between scans for expired entries of members that died or left."""


class View:
    """The membership table, together with the suspicion timers and the queue of changes to gossip."""

    def __init__(
        self, record: MemberRecord, config: SwimConfig, rng: random.Random, outbox: Outbox,
        counters: SwimCounters,
    ) -> None:  # fmt: skip
        self._config = config
        self._outbox = outbox
        self._counters = counters
        self.suspicions = Suspicions(config)
        self._conflicts = Conflicts()
        self._reap_at: float | None = None
        self.name = record.name
        own = Claim(record, record.boot, MemberState.ALIVE)
        self.table = MemberTable(own, max_members=config.max_members)
        self.probe_order = MemberOrder(self.table.is_live_other, rng=rng)
        self.gossip_order = MemberOrder(self.table.is_live_other, rng=rng)
        self.queue = DisseminationQueue(max_claim_bytes=config.max_datagram_bytes)
        self.health = LocalHealth(max_multiplier=config.max_local_health)
        self.own: Entry = self.table.own

    @property
    def conflicts(self) -> tuple[NameConflict, ...]:
        return self._conflicts.shown()

    def hear(self, claim: Claim, now: float) -> Claim | None:
        """Merge a gossiped update about a member into the table. Return a correction to send back, or None.

        A sender that missed some gossip may still report a member as suspect or dead. The correction is this
        node's newer entry, which stops the sender from wrongly declaring the member dead. An entry that
        itself says DEAD is never sent back, because the member may be about to announce that it is alive.
        """
        known = self.table.get(claim.name)
        if known is not None and supersedes(known.member, claim):
            is_accusation = claim.state in {MemberState.SUSPECT, MemberState.DEAD}
            return known.claim(now) if is_accusation and known.state is not MemberState.DEAD else None
        self._merge(claim, now, spread=True)
        return None

    def hear_push_pull(self, claim: Claim, peer: str, now: float, *, spread: bool) -> None:
        """Merge an entry of `peer`'s membership table into the local table, and gossip it if `spread` is set.

        A joining member learns the whole table this way, and need not gossip it back to the cluster.
        """
        if claim.state is MemberState.DEAD and self.table.is_live_other(claim.name):
            # If the death counted, both sides of a healed partition would remove each other's live members.
            claim = replace(claim, state=MemberState.SUSPECT, accuser=peer, age=0.0)
        self._merge(claim, now, spread=spread)

    def suspect(self, name: str, now: float) -> None:
        """Suspect a member after a failed probe."""
        entry = self.table.get(name)
        if entry is None or not entry.member.is_live:
            return
        accusation = replace(entry.claim(now), state=MemberState.SUSPECT, accuser=self.name)
        self._merge(accusation, now, spread=True)

    def leave(self, now: float) -> None:
        self._announce(replace(self.own.claim(now), state=MemberState.LEFT), now)

    def change_record(self, record: MemberRecord, now: float) -> None:
        """Announce the local member's new addresses, zone or version. `record.boot` is ignored."""
        claim = self.own.claim(now)
        record = replace(record, boot=claim.record.boot)
        # Peers would reject every ping and ack that carried a higher number.
        incarnation = min(claim.incarnation + 1, INCARNATION_LIMIT - 1)
        self._announce(replace(claim, record=record, incarnation=incarnation), now)

    def introduce(self, now: float) -> None:
        """Queue the local member's record and state to be gossiped to the cluster."""
        self._disseminate(self.own, now)

    def postpone(self, seconds: float) -> None:
        self.suspicions.postpone(seconds)

    def next_timer_at(self) -> float | None:
        times = (self.suspicions.next_end_at(), self._reap_at, self._conflicts.next_timer_at())
        return min((at for at in times if at is not None), default=None)

    def handle_timer(self, now: float) -> None:
        """Declare timed-out suspects dead, and expire name conflicts and dead or departed members."""
        self._conflicts.handle_timer(now)
        for name in self.suspicions.ended(now):
            self._counters.deaths_declared += 1
            death = replace(self.table[name].claim(now), state=MemberState.DEAD, accuser=self.name)
            self._merge(death, now, spread=True)
        if self._reap_at is not None and self._reap_at <= now:
            for entry in self.table.ex_members:
                if now - entry.since_at >= self._config.tombstone_drop_age:
                    self.table.remove(entry.name)
            self._reap_at = now + REAP_INTERVAL if self.table.has_ex_members else None

    def _merge(self, claim: Claim, now: float, *, spread: bool) -> None:
        if claim.name == self.name:
            self._handle_claim_about_self(claim, now)
            return
        entry = self.table.get(claim.name)
        if entry is None:
            accepted = claim.age < self._config.tombstone_silent_age
        else:
            accepted = supersedes(claim, entry.member)
            if _same_suspicion(claim, entry.member):
                # Gossip another member's confirmation only if it shortened the timeout (Lifeguard, IV-B).
                accepted = spread = self.suspicions.confirm(claim.name, claim.accuser)
                self._counters.confirmations += accepted
        if accepted:
            self._accept(claim, None if entry is None else entry.member, now, spread=spread)

    def _disseminate(self, entry: Entry, now: float) -> None:
        self.queue.add(entry.name, codec.encode_packed_claim(entry.packed, entry.age(now)))

    def _accept(self, claim: Claim, old: Member | None, now: float, *, spread: bool) -> None:
        was_alone = self.table.n == 1
        if old is None and not self._make_room():
            self._counters.members_refused += 1
            return
        entry = self.table.put(claim, now)
        self._counters.claims_accepted += 1
        self._update_suspicion_timer(claim, old, now)
        for event in _events(old, entry.member, claim.accuser):
            self._outbox.tell(event)
        if entry.member.is_live:
            self.probe_order.insert(claim.name)
            self.gossip_order.insert(claim.name)
            if was_alone:
                self.introduce(now)
        elif self._reap_at is None:
            self._reap_at = now + REAP_INTERVAL
        if spread:
            self._disseminate(entry, now)

    def _make_room(self) -> bool:
        """Return whether a member can be added, evicting the oldest dead or departed member if needed."""
        if not self.table.is_full:
            return True
        oldest = min(self.table.ex_members, key=lambda entry: entry.since_at, default=None)
        if oldest is None:
            return False
        self.table.remove(oldest.name)
        self.queue.discard(oldest.name)
        return True

    def _update_suspicion_timer(self, claim: Claim, old: Member | None, now: float) -> None:
        if claim.state is not MemberState.SUSPECT:
            self.suspicions.end(claim.name)
        elif claim.name not in self.suspicions or old is None or old.incarnation != claim.incarnation:
            self._counters.suspicions += 1
            self.suspicions.begin(claim.name, accuser=claim.accuser, n=self.table.n, now=now)

    def _handle_claim_about_self(self, claim: Claim, now: float) -> None:
        if not supersedes(claim, self.own.member):
            return
        if self._is_namesake(claim.record) and claim.state in {MemberState.ALIVE, MemberState.SUSPECT}:
            # Report the conflict without refuting the claim. We reclaim the name once the other process is
            # gone. See deviation 2 in the package docstring.
            self._report_conflict(claim.record, now)
            address = claim.record.addresses[0]
            self._outbox.send(Datagram(codec.encode_packed_claim(self.own.packed, 0.0), address, self.name))
            return
        self._conflicts.ended(claim.record.addresses[0])
        local = self.own.claim(now)
        is_other_boot = claim.record.boot != local.record.boot
        incarnation = max(claim.incarnation, local.incarnation) + 1
        boot = max(local.record.boot, claim.record.boot + 1) if is_other_boot else local.record.boot
        if incarnation >= INCARNATION_LIMIT or boot >= INCARNATION_LIMIT:
            return  # the claim is forged, and peers would reject the higher number needed to refute it
        self._counters.refutations += 1
        if not is_other_boot:
            self.health.change(1)
        if boot != local.record.boot:
            self._outbox.tell(BootRaised(boot))
        self._announce(replace(local, record=replace(local.record, boot=boot), incarnation=incarnation), now)

    def hear_namesake(self, claim: Claim, now: float) -> None:
        """Report a name conflict if `claim` describes another process with the local member's name.

        When two processes share a name, peers gossip only the newer one's updates, so only the older one
        notices the conflict. It sends `claim` directly to the newer process, which handles it here.
        """
        if claim.name == self.name and self._is_namesake(claim.record):
            self._report_conflict(claim.record, now)

    def _is_namesake(self, record: MemberRecord) -> bool:
        """Return whether a record with the local member's name describes another process."""
        local = self.own.member.record
        return record.boot != local.boot and set(record.addresses).isdisjoint(local.addresses)

    def _report_conflict(self, record: MemberRecord, now: float) -> None:
        conflict = NameConflict(record.addresses[0], record.boot)
        if self._conflicts.hear(conflict, now):
            self._counters.name_conflicts += 1
            self._outbox.tell(NameConflicted(self.name, conflict.address, conflict.boot))

    def _announce(self, claim: Claim, now: float) -> None:
        self._disseminate(self.table.put(claim, now), now)


def _same_suspicion(claim: Claim, member: Member) -> bool:
    return (
        claim.state is MemberState.SUSPECT
        and member.state is MemberState.SUSPECT
        and claim.incarnation == member.incarnation
        and claim.record == member.record
    )


def _events(old: Member | None, new: Member, accuser: str) -> Iterator[MembershipEvent]:
    if not new.is_live:
        if old is not None and old.is_live:
            yield MemberLeft(new) if new.state is MemberState.LEFT else MemberDied(new)
        return
    if old is None or not old.is_live or old.record.boot != new.record.boot:
        old = None  # a member that joins has no earlier state
        yield MemberJoined(new)
    elif old.record != new.record:
        yield MemberUpdated(new)
    if new.state is MemberState.SUSPECT:
        if old is None or (old.state, old.incarnation) != (new.state, new.incarnation):
            yield MemberSuspected(new, accuser)
    elif old is not None and old.state is MemberState.SUSPECT:
        yield MemberRefuted(new)
