"""What this member advertises, and what each owner has yet to hear of it.

Each owner has an account: the keys that it has not acknowledged, and a summary of all
that it should hold. Only changes are sent. After a change of the ring only new owners
are told. Everything is sent again only if the two summaries differ, so a cluster in
which nothing changes sends nothing.
"""

from __future__ import annotations

import random
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field, replace
from typing import Final

from spegel_gossip.ring.ring import Ring
from spegel_gossip.routing.directory.codec import (
    ADVERTISE_OVERHEAD,
    MAX_BATCH_BYTES,
    MAX_BATCH_RECORDS,
    record_bytes,
)
from spegel_gossip.routing.directory.keys import PackedKey, token_of
from spegel_gossip.routing.directory.membership import RingChange
from spegel_gossip.routing.directory.messages import (
    Advertise,
    Closing,
    ReceiptStatus,
    Record,
    RecordKind,
    Summary,
    encode_note,
)
from spegel_gossip.util.backoff import Timers, backoff

RESYNC_INTERVAL: Final = 5.0
"""Seconds between two resyncs with one owner, at least. Doubles while they do not help."""

MAX_RESYNC_INTERVAL: Final = 300.0

COALESCE_INTERVAL: Final = 0.01
"""Seconds a change waits for others: a pull commits manifest, config and layers in a row."""

SPREAD_INTERVAL: Final = 2.0
"""Seconds over which members tell a new owner, so that a thousand do not at once."""

CLOSE_AGAIN_INTERVAL: Final = 10.0
"""Seconds after a member joined in which it and others may still see rings that differ."""

ACK_TIMEOUT: Final = 0.5
"""Seconds to wait for an acknowledgement of a datagram."""

BATCH_TIMEOUT: Final = 20.0
"""Seconds to wait for the answer to a batch; the shell gives up earlier and says so."""

RETRY_INTERVAL: Final = 0.5
"""First pause after a failure; doubles with each, up to the largest."""

MAX_RETRY_INTERVAL: Final = 30.0

STREAM_AFTER_FAILURES: Final = 2
"""Datagrams lost in a row from which on an owner is told over TCP: UDP may be blocked."""

MAX_OWN_RECORDS: Final = 100_000
"""Keys advertised at once: what an owner takes of one holder."""


@dataclass(frozen=True, slots=True)
class Telling:
    """A message for an owner."""

    owner: str
    message: Advertise
    by_stream: bool
    """Too long for a datagram, or datagrams do not arrive."""


class Advertisement:
    """The records of one holder, and what each owner has of them."""

    def __init__(
        self,
        name: str,
        boot: int,
        *,
        max_datagram: int,
        rng: random.Random,
        spread_interval: float = SPREAD_INTERVAL,
    ) -> None:
        self._spread_interval = spread_interval
        self._name = name
        self._boot = boot
        self._max_records_bytes = max_datagram - ADVERTISE_OVERHEAD
        self._rng = rng
        self._own: dict[PackedKey, Record] = {}
        self._accounts: dict[str, OwnerAccount] = {}
        self._timers = Timers()
        self._ring = Ring()
        self._sequence = 0
        self._next_id = rng.getrandbits(32)
        self._stale_notes: dict[str, None] = {}
        self.refused = 0
        """Keys not advertised, as too many are already."""
        self.moved = 0
        """Records sent because the ring has new owners, not because something changed here."""
        self.held = 0
        """Keys advertised, without those being withdrawn."""

    @property
    def records(self) -> Mapping[PackedKey, Record]:
        """What is advertised, withdrawals under way included; a live view."""
        return self._own

    def held_record(self, key: PackedKey) -> Record | None:
        """Return what is advertised of a key that is not under withdrawal."""
        record = self._own.get(key)
        return None if record is None or record.is_withdrawn else record

    def tells(self, owner: str, key: PackedKey) -> bool:
        """Return whether an owner knows that this holder has a key, or will in a moment."""
        is_told = self.held_record(key) is not None and owner in self._ring.preference_list(token_of(key))
        return is_told and self._accounts[owner].tells(key)

    def put(
        self, key: PackedKey, now: float, *, size: int = 0, digest: PackedKey | None = None,
        observed_at_ms: int = 0,
    ) -> None:  # fmt: skip
        """Advertise a key that is whole here. An unchanged record is not sent again."""
        old = self._own.get(key)
        record = Record(key, RecordKind.COMPLETE, self._sequence + 1, size, digest, observed_at_ms)
        if old is None and len(self._own) >= MAX_OWN_RECORDS:
            self.refused += 1
        elif old is None or old != replace(record, sequence=old.sequence):
            self._say(record, now)

    def withdraw(self, key: PackedKey, now: float) -> None:
        """Stop advertising a key; an unknown one is no error."""
        old = self._own.get(key)
        if old is not None and not old.is_withdrawn:
            self._say(Record(key, RecordKind.WITHDRAWN, self._sequence + 1), now)

    def repeat(self, key: PackedKey, now: float) -> None:
        """Advertise a record again under a new number, so that owners no longer hide it."""
        old = self._own.get(key)
        if old is not None and not old.is_withdrawn:
            self._say(replace(old, sequence=self._sequence + 1), now)

    def boot_raised(self, boot: int, now: float) -> None:
        """Use another boot for all records. Every owner is then told everything anew."""
        self._boot = boot
        for name in self._accounts:
            self._timers.clear(name)
        self._accounts = {}
        self.ring_changed(RingChange(Ring(), self._ring), now)

    def ring_changed(self, change: RingChange, now: float) -> None:
        """Tell those who became owners, spread from `now` on, and forget those who are owners no more."""
        self._ring, zones = change.after, change.after.zones
        for name in [name for name in self._accounts if name not in zones]:
            del self._accounts[name]
            self._timers.clear(name)
        until = now + CLOSE_AGAIN_INTERVAL
        new = {name: OwnerAccount(closes_again_until=until) for name in zones if name not in self._accounts}
        # Always ourselves too: notes ride on pings, and nobody pings itself.
        touched = dict.fromkeys([*new, self._name])
        touched.update(
            (name, None) for name, account in self._accounts.items() if account.closes_again_until > now
        )
        self._accounts.update(new)
        for key, handover in change.among(self._own):
            touched.update(dict.fromkeys(handover.gained))
            # A new account has nothing to give back.
            lost = [name for name in handover.lost if name not in new]
            self._hand_over(key, gained=handover.gained, lost=lost)
        for name in touched:
            self._spread(name, now)
        self._drop_told_withdrawals(self._own)
        self._stale_notes = dict.fromkeys(self._accounts)

    def renewed(self, owners: Collection[str], now: float) -> None:
        """Tell everything again, spread from `now` on, to owners who live a new life and so know nothing."""
        owners = [name for name in owners if name in self._accounts]
        for name in owners:
            self._timers.clear(name)
            until = now + CLOSE_AGAIN_INTERVAL
            self._accounts[name] = OwnerAccount(
                summary=self._accounts[name].summary, closes_again_until=until
            )
        if owners:
            self._owe_all(owners)
        for name in owners:
            self._spread(name, now)
            self._stale_notes[name] = None

    def acknowledged(self, owner: str, id_: int, status: int, now: float) -> None:
        """Take in that an owner has what it was told."""
        account = self._accounts.get(owner)
        if account is None or account.in_flight is None or account.in_flight.id != id_:
            return
        flight, account.in_flight, account.failures = account.in_flight, None, 0
        if status == ReceiptStatus.DIFFERS:
            self.resync(owner, now)
            # Where that came too soon after the last one, the closing is repeated until it may be.
            account.must_close = True
        elif flight.has_closing and account.is_clean:
            account.resync_interval = RESYNC_INTERVAL
        self._drop_told_withdrawals(flight.keys)
        self._reschedule(owner, account, now)

    def failed(self, owner: str, id_: int, now: float) -> None:
        """Take in that a message did not reach an owner; it is told later."""
        account = self._accounts.get(owner)
        if account is None or account.in_flight is None or account.in_flight.id != id_:
            return
        account.take_back(self._own)
        pause = backoff(account.failures - 1, first=RETRY_INTERVAL, longest=MAX_RETRY_INTERVAL)
        self._due(owner, now + pause * self._rng.uniform(0.8, 1.2))

    def resync(self, owner: str, now: float) -> None:
        """Send an owner everything again, unless that was done a moment ago."""
        account = self._accounts.get(owner)
        if account is None or now < account.resync_at:
            return
        account.resync_at = now + account.resync_interval
        account.resync_interval = min(account.resync_interval * 2.0, MAX_RESYNC_INTERVAL)
        account.round += 1
        account.round_sequence = self._sequence
        account.must_close = True
        self._owe_all((owner,))
        self._mark(owner, now)

    def next_timer_at(self) -> float | None:
        """Return when something is to be told or is late."""
        return self._timers.next_at()

    def handle_timer(self, now: float) -> list[Telling]:
        """Return what is due to be told by now."""
        tellings = []
        for owner in self._timers.due(now):
            account = self._accounts[owner]
            if account.in_flight is not None:
                self.failed(owner, account.in_flight.id, now)
                continue
            if not account.is_clean:
                tellings.append(self._tell(owner, account, now))
        return tellings

    def notes(self) -> list[tuple[str, bytes]]:
        """Return the notes that changed since the last call; empty ones say nothing.

        A note is held back while something is on its way to the owner, who would
        find a difference that is about to vanish.
        """
        stale, self._stale_notes = self._stale_notes, {}
        epoch = self._ring.epoch
        notes = []
        for owner in stale:
            account = self._accounts.get(owner)
            if account is not None and owner != self._name:
                notes.append((owner, encode_note(epoch, account.summary) if account.is_clean else b""))
        return notes

    def _say(self, record: Record, now: float) -> None:
        self._sequence = record.sequence
        old = self._own.get(record.key)
        self._own[record.key] = record
        was_held = old is not None and not old.is_withdrawn
        self.held += (not record.is_withdrawn) - was_held
        for owner in self._ring.preference_list(token_of(record.key)):
            account = self._accounts[owner]
            account.summary = account.summary.with_change(old=old, new=record, boot=self._boot)
            account.pending[record.key] = None
            self._mark(owner, now)
        if not self._accounts:
            self._drop_told_withdrawals([record.key])

    def _hand_over(self, key: PackedKey, *, gained: Iterable[str], lost: Iterable[str]) -> None:
        record = self._own[key]
        for name in lost:
            if name in self._accounts:
                self._accounts[name].forget(record, self._boot)
        for name in gained:
            if not record.is_withdrawn:
                self._accounts[name].learn(record, self._boot)
                self.moved += name != self._name

    def _owe_all(self, owners: Collection[str]) -> None:
        for key in self._own:
            for name in self._ring.preference_list(token_of(key)):
                if name in owners:
                    self._accounts[name].pending[key] = None

    def _tell(self, owner: str, account: OwnerAccount, now: float) -> Telling:
        self._next_id += 1
        keys = account.take_off(self._next_id, self._own)
        records = tuple(self._own[key] for key in keys)
        closing = None
        if account.in_flight is not None and account.in_flight.has_closing:
            closing = Closing(self._ring.epoch, account.summary, account.round_sequence)
        is_long = sum(map(record_bytes, records)) > self._max_records_bytes
        by_stream = is_long or account.failures >= STREAM_AFTER_FAILURES
        if account.in_flight is not None:
            account.in_flight.by_stream = by_stream
        self._due(owner, now + (BATCH_TIMEOUT if by_stream else ACK_TIMEOUT))
        return Telling(
            owner, Advertise(self._next_id, self._boot, account.round, records, closing), by_stream
        )

    def _drop_told_withdrawals(self, keys: Iterable[PackedKey]) -> None:
        for key in list(keys):
            record = self._own.get(key)
            if record is None or not record.is_withdrawn:
                continue
            owners = [self._accounts[name] for name in self._ring.preference_list(token_of(key))]
            if not any(account.owes(key) for account in owners):
                del self._own[key]

    def _spread(self, owner: str, now: float) -> None:
        """Have a new owner told, and told that this was all, at some moment of the spread."""
        account = self._accounts[owner]
        account.must_close = True
        if account.in_flight is None:
            pause = 0.0 if owner == self._name else self._rng.uniform(0.0, self._spread_interval)
            self._timers.set_earlier(owner, now + pause)

    def _mark(self, owner: str, now: float) -> None:
        """Have an owner told soon; what waits for an answer or for a retry stays where it is.

        A spread does not hold news back: whoever pulled a moment ago may be the only
        holder, and an owner that has had our closing already says "nobody" until told.
        """
        account = self._accounts[owner]
        # A retry may have found nothing left to tell: then none waits, whatever failed before.
        is_waiting = account.in_flight is not None or (account.failures > 0 and self._timers.has(owner))
        if not is_waiting:
            self._timers.set_earlier(owner, now + COALESCE_INTERVAL)
        self._stale_notes[owner] = None

    def _reschedule(self, owner: str, account: OwnerAccount, now: float) -> None:
        self._timers.clear(owner)
        self._stale_notes[owner] = None
        if account.pending:
            self._due(owner, now + COALESCE_INTERVAL)
        elif account.must_close:
            self._due(owner, max(now + COALESCE_INTERVAL, account.resync_at))

    def _due(self, owner: str, at: float) -> None:
        self._timers.set(owner, at)
        self._stale_notes[owner] = None


@dataclass(slots=True)
class Flight:
    """A message that is not acknowledged yet."""

    id: int
    keys: dict[PackedKey, None]
    has_closing: bool
    by_stream: bool = False
    """Sent by TCP: it may be long under way."""


@dataclass(slots=True)
class OwnerAccount:
    """What one owner was told, what is under way to it, and what is left to tell."""

    pending: dict[PackedKey, None] = field(default_factory=dict)
    must_close: bool = False
    """Whether the owner waits to hear that this was all."""
    closes_again_until: float = 0.0
    """Until when each change of the ring is closed anew: an owner believes closings by its own ring only."""
    in_flight: Flight | None = None
    failures: int = 0
    round: int = 0
    round_sequence: int = 0
    """The holder's sequence as the round began."""
    resync_at: float = 0.0
    """When the next resync may begin."""
    resync_interval: float = RESYNC_INTERVAL
    summary: Summary = field(default_factory=Summary)
    """Of all that the owner should hold, told or not."""

    @property
    def is_clean(self) -> bool:
        """Whether the owner has acknowledged all."""
        return not self.pending and not self.must_close and self.in_flight is None

    def owes(self, key: PackedKey) -> bool:
        """Return whether the owner has not acknowledged the latest word about a key."""
        return key in self.pending or (self.in_flight is not None and key in self.in_flight.keys)

    def tells(self, key: PackedKey) -> bool:
        """Return whether the owner knows the latest word about a key, or will in a moment if nothing is lost.

        What waits for an acknowledgement goes out with it, a round trip later.
        """
        is_prompt = self.failures == 0 and (self.in_flight is None or not self.in_flight.by_stream)
        return is_prompt or not self.owes(key)

    def learn(self, record: Record, boot: int) -> None:
        """Owe the owner a record that it did not own before."""
        self.summary = self.summary.with_change(old=None, new=record, boot=boot)
        self.pending[record.key] = None

    def forget(self, record: Record, boot: int) -> None:
        """Owe the owner nothing of a record that it owns no more."""
        self.summary = self.summary.with_change(old=record, new=None, boot=boot)
        self.pending.pop(record.key, None)
        if self.in_flight is not None:
            self.in_flight.keys.pop(record.key, None)

    def take_off(self, id_: int, own: Mapping[PackedKey, Record]) -> list[PackedKey]:
        """Put as much as one message takes in flight, with the closing if it is the last; return its keys."""
        keys: dict[PackedKey, None] = {}
        size = 0
        for key in self.pending:
            size += record_bytes(own[key])
            if len(keys) == MAX_BATCH_RECORDS or size > MAX_BATCH_BYTES:
                break
            keys[key] = None
        is_last = len(keys) == len(self.pending)
        for key in keys:
            del self.pending[key]
        self.in_flight = Flight(id_, keys, self.must_close and is_last)
        self.must_close = self.must_close and not is_last
        return list(keys)

    def take_back(self, own: Mapping[PackedKey, Record]) -> None:
        """Owe again what was in flight and did not arrive."""
        flight = self.in_flight
        if flight is not None:
            self.in_flight = None
            self.failures += 1
            self.must_close = self.must_close or flight.has_closing
            self.pending.update((key, None) for key in flight.keys if key in own)
