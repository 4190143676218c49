"""Advertises this node's blobs and tags to their ring owners, which track the nodes that have them.

For each owner, this node keeps the unacknowledged keys and a checksum of all records that the owner should
have. Only changes are sent, and a ring change sends records only to their new owners. All records are resent
only if the owner's checksum differs, so an idle cluster sends nothing.
"""

import random
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field
from typing import Final

from msgspec.structs import replace

from spegel_gossip.interfaces.keys import PackedKey, room_for, token_of
from spegel_gossip.ring.ring import Ring
from spegel_gossip.routing.directory.codec import (
    ADVERTISE_OVERHEAD,
    MAX_ADVERTISE_BYTES,
    record_bytes,
)
from spegel_gossip.routing.directory.membership import RingChange
from spegel_gossip.routing.directory.messages import (
    MAX_BATCH_RECORDS,
    Advertise,
    EndOfSync,
    ReceiptStatus,
    Record,
    RecordKind,
    Summary,
    encode_note,
)
from spegel_gossip.util.backoff import Timers, backoff

RESYNC_INTERVAL: Final = 5.0
"""Minimum seconds between two full resends of the records to one peer. Doubles until the peer is in sync."""

MAX_RESYNC_INTERVAL: Final = 300.0

COALESCE_INTERVAL: Final = 0.01
"""Seconds to batch changes before sending them, since a pull stores several blobs in quick succession."""

SPREAD_INTERVAL: Final = 2.0
"""Maximum random delay in seconds before sending records to a new ring owner, to avoid a burst."""

REPEAT_END_INTERVAL: Final = 10.0
"""Seconds for which this node repeats `EndOfSync` ("all records sent") to a new member.

The member can verify its records only when both nodes have the same hash ring. Their rings often differ just
after a join, so the message is repeated after each ring change.
"""

ACK_TIMEOUT: Final = 0.5
"""Seconds to wait for an acknowledgement of a datagram."""

BATCH_TIMEOUT: Final = 20.0
"""Seconds to wait for the acknowledgement of records sent over TCP.

This is only a backstop: the HTTP request that carries the records times out sooner.
"""

RETRY_INTERVAL: Final = 0.5
"""Initial retry delay in seconds, doubled after each failure."""

MAX_RETRY_INTERVAL: Final = 30.0

STREAM_AFTER_FAILURES: Final = 2
"""Consecutive lost datagrams before falling back to TCP, in case UDP is blocked."""

MAX_OWN_RECORDS: Final = 200_000
"""Maximum number of keys that this node advertises. Equal to the receiver's `MAX_RECORDS_PER_HOLDER`.

A blob has one key for its digest, and one for each of its repositories. Tags and facts are advertised up to
twice this limit. Beyond that number, other nodes may not learn that a tag has moved.
"""


@dataclass(frozen=True, slots=True)
class OutgoingAdvertise:
    owner: str
    message: Advertise
    by_stream: bool
    """Whether to use TCP, because the message is too large or UDP is failing."""


class Advertisement:
    """The directory records that this node advertises, and their delivery state for each ring owner."""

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
        self._deliveries: dict[str, OwnerDelivery] = {}
        self._timers = Timers()
        self._ring = Ring()
        self._sequence = 0
        self._next_id = rng.getrandbits(32)
        self._stale_notes: dict[str, None] = {}
        self.refused = 0
        """Number of keys not advertised because this node had reached `MAX_OWN_RECORDS`."""
        self.moved = 0
        """Number of records sent to new owners after ring changes."""
        self.held = 0
        """Number of keys that this node currently advertises."""

    @property
    def records(self) -> Mapping[PackedKey, Record]:
        """A live view of this node's records, by key.

        The record of deleted content remains until the ring owners acknowledge the deletion.
        """
        return self._own

    def held_record(self, key: PackedKey) -> Record | None:
        """Return the record that this node advertises for `key`, or None if there is none."""
        record = self._own.get(key)
        return None if record is None or record.is_withdrawn else record

    def put(
        self, key: PackedKey, now: float, *, size: int = 0, digest: PackedKey | None = None,
        observed_at_ms: int = 0,
    ) -> None:  # fmt: skip
        """Advertise a blob or tag that this node has. An unchanged record is not resent."""
        old = self._own.get(key)
        record = Record(key, RecordKind.COMPLETE, self._sequence + 1, size, digest, observed_at_ms)
        if old is None and len(self._own) >= room_for(key, MAX_OWN_RECORDS):
            self.refused += 1
        elif old is None or old != replace(record, sequence=old.sequence):
            self._publish(record, now)

    def withdraw(self, key: PackedKey, now: float) -> None:
        """Stop advertising a key. Unknown keys are ignored."""
        if self.held_record(key) is not None:
            self._publish(Record(key, RecordKind.WITHDRAWN, self._sequence + 1), now)

    def boot_raised(self, boot: int, now: float) -> None:
        """Change this node's boot number (the ID of this process run), and resend all records.

        Peers treat a higher boot number as a restart, and discard this node's old records.
        """
        self._boot = boot
        for name in self._deliveries:
            self._timers.clear(name)
        self._deliveries = {}
        self.ring_changed(RingChange(Ring(), self._ring), now)

    def ring_changed(self, change: RingChange, now: float) -> None:
        """Queue records for their new ring owners after a ring change, and stop sending to the old ones."""
        self._ring, zones = change.after, change.after.zones
        for name in [name for name in self._deliveries if name not in zones]:
            del self._deliveries[name]
            self._timers.clear(name)
        until = now + REPEAT_END_INTERVAL
        new = {name: OwnerDelivery(repeat_end_until=until) for name in zones if name not in self._deliveries}
        # Always include this member: summaries are compared through pings, and it never pings itself.
        touched = dict.fromkeys([*new, self._name])
        touched.update(
            (name, None) for name, delivery in self._deliveries.items() if delivery.repeat_end_until > now
        )
        self._deliveries.update(new)
        for key, handover in change.handovers_for(self._own):
            touched.update(dict.fromkeys(handover.gained))
            # A newly added owner has no records to remove.
            lost = [name for name in handover.lost if name not in new]
            self._hand_over(key, gained=handover.gained, lost=lost)
        for name in touched:
            self._schedule_with_jitter(name, now)
        self._drop_acknowledged_withdrawals(self._own)
        self._stale_notes = dict.fromkeys(self._deliveries)

    def restarted(self, owners: Collection[str], now: float) -> None:
        """Schedule a resend of all records to ring owners that restarted and lost their state."""
        owners = [name for name in owners if name in self._deliveries]
        for name in owners:
            self._timers.clear(name)
            until = now + REPEAT_END_INTERVAL
            self._deliveries[name] = OwnerDelivery(
                summary=self._deliveries[name].summary, repeat_end_until=until
            )
        if owners:
            self._queue_all(owners)
        for name in owners:
            self._schedule_with_jitter(name, now)
            self._stale_notes[name] = None

    def acknowledged(self, owner: str, id_: int, status: int, now: float) -> None:
        """Mark message `id_` as delivered, and resend all records if `owner` reports being out of sync."""
        delivery = self._deliveries.get(owner)
        if delivery is None or delivery.in_flight is None or delivery.in_flight.id != id_:
            return
        sent, delivery.in_flight, delivery.failures = delivery.in_flight, None, 0
        if status == ReceiptStatus.DIFFERS:
            self.resync(owner, now)
            # If the resync was rate-limited, repeat the end-of-sync marker until it is allowed.
            delivery.must_end_sync = True
        elif sent.ends_sync and delivery.is_in_sync:
            delivery.resync_interval = RESYNC_INTERVAL
        self._drop_acknowledged_withdrawals(sent.keys)
        self._reschedule(owner, delivery, now)

    def failed(self, owner: str, id_: int, now: float) -> None:
        """Schedule a retry, with backoff, of the records in the undelivered message `id_`."""
        delivery = self._deliveries.get(owner)
        if delivery is None or delivery.in_flight is None or delivery.in_flight.id != id_:
            return
        sent, delivery.in_flight = delivery.in_flight, None
        delivery.failures += 1
        delivery.must_end_sync |= sent.ends_sync
        delivery.pending.update((key, None) for key in sent.keys if key in self._own)
        pause = backoff(delivery.failures - 1, first=RETRY_INTERVAL, longest=MAX_RETRY_INTERVAL)
        self._schedule_at(owner, now + pause * self._rng.uniform(0.8, 1.2))

    def resync(self, owner: str, now: float) -> None:
        """Resend to a ring owner all the records that it should have, subject to a rate limit."""
        delivery = self._deliveries.get(owner)
        if delivery is None or now < delivery.resync_at:
            return
        delivery.resync_at = now + delivery.resync_interval
        delivery.resync_interval = min(delivery.resync_interval * 2.0, MAX_RESYNC_INTERVAL)
        delivery.round += 1
        delivery.round_sequence = self._sequence
        delivery.must_end_sync = True
        self._queue_all((owner,))
        self._schedule_soon(owner, now)

    def next_timer_at(self) -> float | None:
        """Return the time of the next send or acknowledgement timeout."""
        return self._timers.next_at()

    def handle_timer(self, now: float) -> list[OutgoingAdvertise]:
        """Process timeouts and return the advertisements that are due."""
        outgoing = []
        for owner in self._timers.due(now):
            delivery = self._deliveries[owner]
            if delivery.in_flight is not None:
                self.failed(owner, delivery.in_flight.id, now)
            elif not delivery.is_in_sync:
                outgoing.append(self._build_message(owner, delivery, now))
        return outgoing

    def notes(self) -> list[tuple[str, bytes]]:
        """Return the notes to attach to SWIM pings, as (recipient, note) pairs.

        A note is a checksum of the records sent to the recipient, which uses it to detect missing records.
        The note is empty while records are in transit, to avoid a false mismatch. Only notes that may have
        changed since the last call are returned.
        """
        stale, self._stale_notes = self._stale_notes, {}
        epoch = self._ring.epoch
        notes = []
        for owner in stale:
            delivery = self._deliveries.get(owner)
            if delivery is not None and owner != self._name:
                notes.append((owner, encode_note(epoch, delivery.summary) if delivery.is_in_sync else b""))
        return notes

    def _publish(self, record: Record, now: float) -> None:
        self._sequence = record.sequence
        old = self.held_record(record.key)
        self._own[record.key] = record
        if old is not None:
            self.held -= 1
        if not record.is_withdrawn:
            self.held += 1
        for owner in self._ring.preference_list(token_of(record.key)):
            delivery = self._deliveries[owner]
            delivery.summary = delivery.summary.with_change(old=old, new=record, boot=self._boot)
            delivery.pending[record.key] = None
            self._schedule_soon(owner, now)
        if not self._deliveries:
            self._drop_acknowledged_withdrawals([record.key])

    def _hand_over(self, key: PackedKey, *, gained: Iterable[str], lost: Iterable[str]) -> None:
        record = self._own[key]
        for name in lost:
            if name in self._deliveries:
                self._deliveries[name].remove_record(record, self._boot)
        for name in gained:
            if not record.is_withdrawn:
                self._deliveries[name].add_record(record, self._boot)
                if name != self._name:
                    self.moved += 1

    def _queue_all(self, owners: Collection[str]) -> None:
        for key in self._own:
            for name in self._ring.preference_list(token_of(key)):
                if name in owners:
                    self._deliveries[name].pending[key] = None

    def _build_message(self, owner: str, delivery: OwnerDelivery, now: float) -> OutgoingAdvertise:
        self._next_id += 1
        batch = delivery.next_batch(self._next_id, self._own)
        records = tuple(self._own[key] for key in batch.keys)
        end_of_sync = None
        if batch.ends_sync:
            end_of_sync = EndOfSync.of(self._ring.epoch, delivery.summary, delivery.round_sequence)
        is_long = sum(map(record_bytes, records)) > self._max_records_bytes
        by_stream = is_long or delivery.failures >= STREAM_AFTER_FAILURES
        self._schedule_at(owner, now + (BATCH_TIMEOUT if by_stream else ACK_TIMEOUT))
        return OutgoingAdvertise(
            owner, Advertise(self._next_id, self._boot, delivery.round, records, end_of_sync), by_stream
        )

    def _drop_acknowledged_withdrawals(self, keys: Iterable[PackedKey]) -> None:
        for key in list(keys):
            record = self._own.get(key)
            if record is None or not record.is_withdrawn:
                continue
            owners = [self._deliveries[name] for name in self._ring.preference_list(token_of(key))]
            if not any(delivery.is_unacknowledged(key) for delivery in owners):
                del self._own[key]

    def _schedule_with_jitter(self, owner: str, now: float) -> None:
        """Schedule sending the queued records to `owner` after a random delay.

        The last message will carry `EndOfSync`, which tells `owner` that all records have been sent.
        """
        delivery = self._deliveries[owner]
        delivery.must_end_sync = True
        if delivery.in_flight is None:
            pause = 0.0 if owner == self._name else self._rng.uniform(0.0, self._spread_interval)
            self._timers.set_earlier(owner, now + pause)

    def _schedule_soon(self, owner: str, now: float) -> None:
        """Send the queued records to `owner` soon, unless an acknowledgement or retry is pending.

        No random delay applies, because peers cannot find this node's new blobs until the records arrive.
        """
        delivery = self._deliveries[owner]
        # A retry that found nothing to send leaves failures above 0 but no timer.
        is_waiting = delivery.in_flight is not None or (delivery.failures > 0 and self._timers.has(owner))
        if not is_waiting:
            self._timers.set_earlier(owner, now + COALESCE_INTERVAL)
        self._stale_notes[owner] = None

    def _reschedule(self, owner: str, delivery: OwnerDelivery, now: float) -> None:
        self._timers.clear(owner)
        self._stale_notes[owner] = None
        if delivery.pending:
            self._schedule_at(owner, now + COALESCE_INTERVAL)
        elif delivery.must_end_sync:
            self._schedule_at(owner, max(now + COALESCE_INTERVAL, delivery.resync_at))

    def _schedule_at(self, owner: str, at: float) -> None:
        self._timers.set(owner, at)
        self._stale_notes[owner] = None


@dataclass(slots=True)
class InFlightMessage:
    """A message that is not acknowledged yet."""

    id: int
    keys: dict[PackedKey, None]
    ends_sync: bool


@dataclass(slots=True)
class OwnerDelivery:
    """The records that are queued for one ring owner, or sent to it but not yet acknowledged."""

    pending: dict[PackedKey, None] = field(default_factory=dict)
    must_end_sync: bool = False
    """Whether the recipient still has to be told, with `EndOfSync`, that all records have been sent."""
    repeat_end_until: float = 0.0
    """The monotonic time until which `EndOfSync` ("all records sent") is resent after each ring change."""
    in_flight: InFlightMessage | None = None
    failures: int = 0
    round: int = 0
    round_sequence: int = 0
    """This node's latest record sequence number at the start of the last full resend.

    The recipient uses this number as a cutoff: a record at or below it is deleted unless it was resent.
    """
    resync_at: float = 0.0
    """The earliest monotonic time, in seconds, at which all records may be resent to this member again."""
    resync_interval: float = RESYNC_INTERVAL
    summary: Summary = field(default_factory=Summary)
    """The checksum of all records that the ring owner should have, including undelivered ones."""

    @property
    def is_in_sync(self) -> bool:
        """Whether the ring owner has acknowledged all records, and nothing remains to be sent."""
        return not self.pending and not self.must_end_sync and self.in_flight is None

    def is_unacknowledged(self, key: PackedKey) -> bool:
        return key in self.pending or (self.in_flight is not None and key in self.in_flight.keys)

    def add_record(self, record: Record, boot: int) -> None:
        """Queue a record for this ring owner, which has just become responsible for the record's key."""
        self.summary = self.summary.with_change(old=None, new=record, boot=boot)
        self.pending[record.key] = None

    def remove_record(self, record: Record, boot: int) -> None:
        """Stop tracking a record for this ring owner, which is no longer responsible for the record's key."""
        self.summary = self.summary.with_change(old=record, new=None, boot=boot)
        self.pending.pop(record.key, None)
        if self.in_flight is not None:
            self.in_flight.keys.pop(record.key, None)

    def next_batch(self, id_: int, own: Mapping[PackedKey, Record]) -> InFlightMessage:
        """Move as many queued keys as fit in one message to `in_flight`, and return that message.

        If this empties the queue and `must_end_sync` is set, the message also carries `EndOfSync`.
        """
        keys: dict[PackedKey, None] = {}
        size = 0
        for key in self.pending:
            size += record_bytes(own[key])
            if len(keys) == MAX_BATCH_RECORDS or size > MAX_ADVERTISE_BYTES:
                break
            keys[key] = None
        is_last = len(keys) == len(self.pending)
        for key in keys:
            del self.pending[key]
        self.in_flight = InFlightMessage(id_, keys, self.must_end_sync and is_last)
        self.must_end_sync = self.must_end_sync and not is_last
        return self.in_flight
