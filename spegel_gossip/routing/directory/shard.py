"""Stores which nodes have which content, for the keys that the hash ring assigns to this node.

Records are indexed by key, for lookups. They are also grouped by holder (the node that has the content), so
that all of a node's records can be hidden at once when it dies, and restored if it returns. Missing records
are resent by their holder, never copied from another node's table.
"""

import heapq
from collections import Counter
from collections.abc import Collection, Iterable, Iterator
from dataclasses import dataclass, field
from itertools import islice
from typing import Final

from msgspec.structs import replace

from spegel_gossip.interfaces.keys import PackedKey, room_for, token_of
from spegel_gossip.ring.ring import Ring
from spegel_gossip.routing.directory.membership import RingChange
from spegel_gossip.routing.directory.messages import (
    Advertise,
    EndOfSync,
    ReceiptStatus,
    Record,
    RecordKind,
    Summary,
)
from spegel_gossip.util.multimap import MultiMap

MAX_RECORDS: Final = 1_000_000
"""Maximum number of directory records stored on one node.

Each record is stored on three nodes, so a node typically stores three times as many as it advertises.
"""

MAX_RECORDS_PER_HOLDER: Final = 200_000
"""Maximum number of records from one member, so that a broken member cannot fill the table.

At the limit, its blobs are refused, and counted in `directory_records_refused_total`. Tags and facts have
twice the room.
"""

MAX_RECORDED_HOLDERS: Final = 10_000
"""Maximum number of members, live or not, whose records are stored.

At the limit, lookups miss further members.
"""

FORMER_OWNER_INTERVAL: Final = 60.0
"""Seconds for which a node still answers lookups of a key after the hash ring reassigns the key."""

TOMBSTONE_INTERVAL: Final = 60.0
"""Seconds to remember that a record was withdrawn, so that a delayed packet cannot restore it."""

GONE_HOLDER_INTERVAL: Final = 600.0
"""Seconds to keep the records of a member that died or left, in case it returns."""


@dataclass(slots=True)
class Holder:
    """The records that one member has advertised to this node, and whether the member is alive."""

    name: str
    boot: int
    zone: str = ""
    is_live: bool = False
    has_synced: bool = False
    records: dict[PackedKey, Record] = field(default_factory=dict)
    rounds: dict[PackedKey, int] = field(default_factory=dict)
    """The number of the last resync that included each record, if any has.

    In a resync, a member resends all its records. Records that still have an older number are stale.
    """
    summary: Summary = field(default_factory=Summary)
    """A checksum of the records received from this member, used to detect missing or stale records.

    It covers only the keys that the current hash ring assigns to this node.
    """


class Shard:
    def __init__(self, name: str) -> None:
        self._name = name
        self._holders: dict[str, Holder] = {}
        self._by_key: MultiMap[PackedKey, str] = MultiMap()
        # Both are ordered by expiry, because new entries always expire last.
        self._foreign: dict[PackedKey, float] = {}
        self._gone: dict[str, float] = {}
        self._tombstones: list[tuple[float, str, PackedKey, int]] = []
        self._records = 0
        self._kinds: Counter[int] = Counter()
        self.refused = 0
        """Number of records rejected because the table was full."""
        self._ring = Ring()

    def member_alive(self, name: str, boot: int, zone: str, now: float) -> None:
        """Mark a member as alive, so that lookups return the records of the content that it holds.

        A higher `boot` number than before means that the member restarted, so its old records are dropped.
        """
        holder = self._holder(name, boot, now)
        if holder is not None and holder.boot == boot:
            holder.zone, holder.is_live = zone, True
            self._gone.pop(name, None)

    def member_gone(self, name: str, now: float) -> None:
        """Exclude a member from lookup results. Its records are kept for a while in case it returns."""
        holder = self._holders.get(name)
        if holder is not None and holder.is_live:
            holder.is_live = False
            self._gone[name] = now + GONE_HOLDER_INTERVAL

    def ring_changed(self, change: RingChange, now: float) -> None:
        """Switch to a new ring.

        The records of keys that move to other members are still served for `FORMER_OWNER_INTERVAL` seconds.
        """
        self._ring = change.after
        for key, handover in change.handovers_for(self.keys):
            is_foreign = self._name in handover.lost
            if is_foreign == (key in self._foreign) or (not is_foreign and self._name not in handover.gained):
                continue
            if is_foreign:
                self._foreign[key] = now + FORMER_OWNER_INTERVAL
            else:
                del self._foreign[key]
            for holder, record in self._records_of(key):
                old, new = (record, None) if is_foreign else (None, record)
                self._update_summary(holder, old=old, new=new)

    def advertised(self, name: str, message: Advertise, now: float) -> ReceiptStatus:
        """Store the records that a member advertises. Reordered and duplicate messages are harmless."""
        holder = self._holder(name, message.boot, now)
        if holder is None or message.boot < holder.boot:
            # This is a delayed packet from before the sender restarted, or the holder table is full.
            return ReceiptStatus.OK
        for record in message.records:
            self._put(holder, record, message.round, now)
        if message.end_of_sync is None:
            return ReceiptStatus.OK
        return self._end_sync(holder, message.end_of_sync, message.round)

    def has_record(self, name: str, key: PackedKey) -> bool:
        """Return whether the named member currently advertises a key."""
        record = self._record(name, key)
        return record is not None and not record.is_withdrawn

    def summary_of(self, name: str, boot: int | None = None) -> Summary:
        """Return the checksum of a member's records for the keys that this node currently owns.

        `boot` identifies one run of the member's process. If it is given, records of other runs are ignored.
        """
        holder = self._holders.get(name)
        return Summary() if holder is None or boot not in {None, holder.boot} else holder.summary

    def has_synced(self, name: str, boot: int) -> bool:
        """Return whether a member has sent its full set of records since it started with boot ID `boot`."""
        holder = self._holders.get(name)
        return holder is not None and holder.boot == boot and holder.has_synced

    def live_records(self, key: PackedKey) -> Iterator[tuple[Holder, Record]]:
        """Yield each live node that advertises `key`, together with its record."""
        for holder, record in self._records_of(key):
            if holder.is_live and not record.is_withdrawn:
                yield holder, record

    @property
    def keys(self) -> Collection[PackedKey]:
        """The keys of all records; a live view."""
        return self._by_key.keys()

    def owns(self, key: PackedKey) -> bool:
        """Return whether the current hash ring assigns `key` to this node."""
        return key not in self._foreign if key in self._by_key else self._owns(key)

    def counts(self) -> dict[str, int]:
        """Return the number of records by kind. Kinds from newer releases are counted as `unknown`."""
        counts = {kind.name.lower(): self._kinds[kind] for kind in RecordKind}
        return {**counts, "unknown": self._records - sum(counts.values())}

    def next_timer_at(self) -> float | None:
        """Return when `handle_timer` next has expired records to remove, or None."""
        ends = [self._tombstones[0][0]] if self._tombstones else []
        for kept in (self._foreign, self._gone):
            ends += list(islice(kept.values(), 1))
        return min(ends, default=None)

    def handle_timer(self, now: float) -> None:
        """Remove the expired records of withdrawn keys, reassigned keys and members that died or left."""
        while self._tombstones and self._tombstones[0][0] <= now:
            _, name, key, sequence = heapq.heappop(self._tombstones)
            record = self._record(name, key)
            if record is not None and record.is_withdrawn and record.sequence == sequence:
                self._drop(self._holders[name], key)
        for key in [key for key, until in self._foreign.items() if until <= now]:
            for name in list(self._by_key.get(key)):
                self._drop(self._holders[name], key)
        for name in [name for name, until in self._gone.items() if until <= now]:
            holder = self._holders.pop(name)
            self._drop_all(holder, list(holder.records))
            del self._gone[name]

    def _record(self, name: str, key: PackedKey) -> Record | None:
        holder = self._holders.get(name)
        return None if holder is None else holder.records.get(key)

    def _records_of(self, key: PackedKey) -> Iterator[tuple[Holder, Record]]:
        for name in self._by_key.get(key):
            holder = self._holders[name]
            yield holder, holder.records[key]

    def _holder(self, name: str, boot: int, now: float) -> Holder | None:
        holder = self._holders.get(name)
        if holder is None:
            if len(self._holders) >= MAX_RECORDED_HOLDERS:
                return None
            holder = self._holders[name] = Holder(name, boot)
            # The holder is not a live member yet, or not any more.
            self._gone[name] = now + GONE_HOLDER_INTERVAL
        elif boot > holder.boot:
            self._drop_all(holder, list(holder.records))
            holder.boot, holder.has_synced = boot, False
        return holder

    def _put(self, holder: Holder, record: Record, round_: int, now: float) -> None:
        old = holder.records.get(record.key)
        if old is None and (
            self._records >= room_for(record.key, MAX_RECORDS)
            or len(holder.records) >= room_for(record.key, MAX_RECORDS_PER_HOLDER)
        ):
            self.refused += 1
            return
        if known := next(self._records_of(record.key), None):
            # This node's own records are in memory anyway.
            if holder.name != self._name:
                record = _sharing_fields(record, known[1])
        elif not self._owns(record.key):
            # The sender may have a newer ring than we do.
            self._foreign[record.key] = now + FORMER_OWNER_INTERVAL
        if round_ > holder.rounds.get(record.key, 0):
            holder.rounds[record.key] = round_
        if old is None:
            self._by_key.add(record.key, holder.name)
            self._records += 1
        elif record.sequence > old.sequence:
            self._kinds[old.kind] -= 1
        else:
            return
        holder.records[record.key] = record
        if record.key not in self._foreign:
            self._update_summary(holder, old=old, new=record)
        self._kinds[record.kind] += 1
        if record.is_withdrawn:
            ends_at = now + TOMBSTONE_INTERVAL
            heapq.heappush(self._tombstones, (ends_at, holder.name, record.key, record.sequence))

    def _end_sync(self, holder: Holder, end_of_sync: EndOfSync, round_: int) -> ReceiptStatus:
        holder.has_synced = True
        if round_ > 0:
            self._drop_stale(holder, end_of_sync, round_)
        if end_of_sync.epoch == self._ring.epoch and end_of_sync.summary != holder.summary:
            return ReceiptStatus.DIFFERS
        return ReceiptStatus.OK

    def _drop_stale(self, holder: Holder, end_of_sync: EndOfSync, round_: int) -> None:
        # Keep tombstones: they are never resent, and must still override a delayed older record.
        stale = [
            key
            for key, record in holder.records.items()
            if holder.rounds.get(key, 0) < round_
            and not record.is_withdrawn
            and record.sequence <= end_of_sync.last_sequence
            and key not in self._foreign
        ]
        self._drop_all(holder, stale)

    def _drop_all(self, holder: Holder, keys: Iterable[PackedKey]) -> None:
        for key in keys:
            self._drop(holder, key)

    def _drop(self, holder: Holder, key: PackedKey) -> None:
        record = holder.records.pop(key)
        holder.rounds.pop(key, None)
        if key not in self._foreign:
            self._update_summary(holder, old=record, new=None)
        self._by_key.discard(key, holder.name)
        if key not in self._by_key:
            self._foreign.pop(key, None)
        self._records -= 1
        self._kinds[record.kind] -= 1

    def _update_summary(self, holder: Holder, *, old: Record | None, new: Record | None) -> None:
        holder.summary = holder.summary.with_change(old=old, new=new, boot=holder.boot)

    def _owns(self, key: PackedKey) -> bool:
        return self._name in self._ring.preference_list(token_of(key))


def _sharing_fields(record: Record, other: Record) -> Record:
    """Return `record` with the objects of another holder's record for the same key, where they are equal."""
    if (record.size, record.digest) == (other.size, other.digest):
        return replace(record, key=other.key, size=other.size, digest=other.digest)
    return record
