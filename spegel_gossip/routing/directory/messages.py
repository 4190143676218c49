"""Directory records, summaries and messages, and the engine's output types.

Only a holder writes records about itself. Records are versioned by (boot, sequence) and the highest version
wins, so they may arrive in any order. A reply carries the `id` of its request.
"""

from __future__ import annotations

import hashlib
import struct
from collections.abc import Iterable
from dataclasses import dataclass
from enum import IntEnum
from typing import Final, Self

from spegel_gossip.routing.directory.keys import PackedKey

MAX_U64: Final = (1 << 64) - 1


class RecordKind(IntEnum):
    """How much of a key's content the holder has.

    Values are append-only. An owner stores and counts unknown kinds, but leaves them out of answers.
    """

    WITHDRAWN = 0
    COMPLETE = 1
    PARTIAL = 2
    """Reserved. No release sends it."""


@dataclass(frozen=True, slots=True)
class Record:
    """A holder's latest statement about one key."""

    key: PackedKey
    kind: int
    """A `RecordKind`, or an unknown value from a newer release."""
    sequence: int
    size: int = 0
    """Bytes of the blob; for a tag, of the manifest; 0 if unknown."""
    digest: PackedKey | None = None
    """For a tag, the digest that it points to."""
    observed_at_ms: int = 0
    """For a tag, when the registry last confirmed the digest, in Unix milliseconds. 0 if unknown."""

    @property
    def is_withdrawn(self) -> bool:
        return self.kind == RecordKind.WITHDRAWN


_HASHED = struct.Struct(">QQQ")


def record_hash(record: Record, boot: int) -> int:
    """Return the 64-bit hash of (key, kind, boot, sequence) that goes into a `Summary`."""
    numbers = _HASHED.pack(record.kind, boot, record.sequence)
    return int.from_bytes(hashlib.blake2b(numbers + record.key, digest_size=8).digest(), "big")


@dataclass(frozen=True, slots=True)
class Summary:
    """A checksum of a set of records: their count and the XOR of their hashes."""

    count: int = 0
    xor: int = 0

    @classmethod
    def of(cls, records: Iterable[Record], boot: int) -> Self:
        """Summarise a holder's records, ignoring withdrawals."""
        count, xor = 0, 0
        for record in records:
            if not record.is_withdrawn:
                count += 1
                xor ^= record_hash(record, boot)
        return cls(count, xor)

    def with_change(self, *, old: Record | None, new: Record | None, boot: int) -> Summary:
        """Return the summary after `old` has become `new`."""
        count, xor = self.count, self.xor
        if old is not None and not old.is_withdrawn:
            count, xor = count - 1, xor ^ record_hash(old, boot)
        if new is not None and not new.is_withdrawn:
            count, xor = count + 1, xor ^ record_hash(new, boot)
        return Summary(count, xor)


_NOTE = struct.Struct(">IIQ")
_LOW_EPOCH = 0xFFFFFFFF


@dataclass(frozen=True, slots=True)
class Note:
    """The summary of all records that a holder advertises to one owner, piggybacked on SWIM pings.

    It reveals lost records without any extra packets.
    """

    epoch_low: int
    """The low 32 bits of the sender's ring epoch. A note from a different ring is ignored."""
    summary: Summary

    def is_of(self, epoch: int) -> bool:
        """Return whether the note was computed for the ring with this epoch."""
        return self.epoch_low == epoch & _LOW_EPOCH

    @classmethod
    def decode_untrusted(cls, data: bytes) -> Self | None:
        """Parse a note. Return None if it is empty or too short, which means "do not compare"."""
        if len(data) < _NOTE.size:
            return None
        epoch_low, count, xor = _NOTE.unpack_from(data)
        return cls(epoch_low, Summary(count, xor))


def encode_note(epoch: int, summary: Summary) -> bytes:
    """Encode a 16-byte note.

    This skips building a `Note`, because every ring change encodes one for each member.
    """
    return _NOTE.pack(epoch & _LOW_EPOCH, min(summary.count, _LOW_EPOCH), summary.xor)


MAX_HOLDERS_ANSWERED: Final = 64
"""Maximum holders per answer. They take 512 bytes, and no requester tries that many."""

MAX_NAMINGS: Final = 8
"""Maximum digests per tag in an `EXPLAIN` answer."""

MAX_NAMING_HOLDERS: Final = 4
"""Maximum holders per digest of a tag in an `EXPLAIN` answer."""

MAX_ARRIVALS_TOLD: Final = 12
"""Maximum downloading nodes per blob in an `EXPLAIN` answer, including lease holders."""

MAX_WHY: Final = 200
"""Maximum length of `Advice.why`."""

MAX_PURGES_TOLD: Final = 512
"""Maximum purges per message."""

MAX_QUESTION_KEYS: Final = 24
"""Maximum keys per request, so that a one-datagram answer still fits a few holders for each."""


class DirectoryKind(IntEnum):
    """The first field of every message. Values are append-only."""

    ADVERTISE = 1
    ACK = 2
    RESYNC = 3
    QUESTION = 4
    ANSWER = 5
    MISS = 6
    RECHECK = 7
    PURGE = 8


class AskedFor(IntEnum):
    """The purpose of a lookup. Values are append-only."""

    READ = 0
    FETCH = 1
    """Every release treats this like `READ`. This one no longer sends it."""

    EXPLAIN = 2


@dataclass(frozen=True, slots=True)
class Closing:
    """Marks the end of a holder's advertisements, with a summary of what the owner should now have."""

    epoch: int
    """The holder's ring epoch. An owner with a different ring skips the comparison."""
    summary: Summary
    last_sequence: int
    """The holder's sequence number when the resync began. Older records that were not resent are deleted."""


@dataclass(frozen=True, slots=True)
class Advertise:
    """Holder to owner: new or changed records for keys that the recipient owns."""

    id: int
    boot: int
    """The holder's boot number. A record's version is (boot, sequence)."""
    round: int
    """How many resyncs the holder has begun with this owner; 0 at first."""
    records: tuple[Record, ...]
    closing: Closing | None = None


class ReceiptStatus(IntEnum):
    """The result reported in a `Receipt`. Values are append-only."""

    OK = 0
    DIFFERS = 1
    REFUSED = 2
    """A purge has expired by the receiver's clock. Older builds always reply OK."""


@dataclass(frozen=True, slots=True)
class Receipt:
    """Acknowledges an `Advertise` or `Purge`. `DIFFERS` means that the closing summary did not match."""

    id: int
    status: int


@dataclass(frozen=True, slots=True)
class Resync:
    """Owner to holder: the summaries differ, so resend all records."""

    id: int
    boot: int
    """The holder's boot as known to the owner. A request for another boot is ignored."""


@dataclass(frozen=True, slots=True)
class QuestionKey:
    """One key in a lookup request."""

    key: PackedKey
    view: int
    """The hash of the key's preference list on the requester's ring."""


@dataclass(frozen=True, slots=True)
class OwnerQuestion:
    """Requester to owner: look up the holders of these keys."""

    id: int
    purpose: int
    """An `AskedFor`, or an unknown value from a newer release."""
    keys: tuple[QuestionKey, ...]


@dataclass(frozen=True, slots=True)
class Naming:
    """One digest that holders report for a tag."""

    digest: PackedKey
    observed_at_ms: int
    """The latest observation of this digest, in Unix milliseconds. 0 if unknown."""
    holders: tuple[int, ...]
    """Name hashes of some holders that report this digest."""


@dataclass(frozen=True, slots=True)
class Arrival:
    """A node that is downloading a blob."""

    holder: int
    """The node's name hash."""
    offset: int
    total: int
    """The blob's size in bytes, or 0 if unknown."""
    lease_age_ms: int | None = None
    """How long the node has held the fetch lease, or None if it has no lease."""
    parent: int = 0
    """The name hash of the peer that it reads from, or 0 if none."""


@dataclass(frozen=True, slots=True)
class Advice:
    """The decision that this owner would make if the requester pulled the blob now."""

    sources: tuple[int, ...]
    """Name hashes of the peers to read from."""
    must_wait: bool
    """Whether to wait for a source. With no sources and no wait, the pull goes to the registry."""
    why: str


@dataclass(frozen=True, slots=True)
class Spreading:
    """An owner's view of a blob's downloads in progress."""

    arrivals: tuple[Arrival, ...] = ()
    """Lease holders first, then the nodes with the most progress."""
    receivers: int = 0
    """Total number of downloading nodes, including those omitted from `arrivals`."""
    waiting: int = 0
    """Number of nodes waiting for the owner to assign a source."""
    advice: Advice | None = None
    """None from older releases."""


@dataclass(frozen=True, slots=True)
class KeyAnswer:
    """An owner's answer for one key. It is a miss if there are no holders and no digest."""

    is_young: bool
    """Whether the owner may still be missing some holders' advertisements."""
    has_same_view: bool
    """The responder has the same preference list as the requester, and is on it."""
    holders: tuple[int, ...] = ()
    """Name hashes of live holders other than the requester, those in its zone first."""
    size: int = 0
    digest: PackedKey | None = None
    """For a tag, the most recently observed digest."""
    observed_at_ms: int = 0
    namings: tuple[Naming, ...] = ()
    """`EXPLAIN` only: all digests reported for the tag, newest first."""
    hidden: tuple[int, ...] = ()
    """`EXPLAIN` only: name hashes of holders that are hidden after a reported miss."""
    purged_at_ms: int = 0
    """`EXPLAIN` only: when the tag was purged, or 0."""
    spreading: Spreading | None = None
    """`EXPLAIN` only: the blob's current or recent downloads."""

    @property
    def is_nobody(self) -> bool:
        """Whether the owner knows of no complete copy."""
        return not self.holders and self.digest is None

    @property
    def is_authoritative(self) -> bool:
        """Whether a miss can be trusted without asking another owner."""
        return self.has_same_view and not self.is_young


@dataclass(frozen=True, slots=True)
class OwnerAnswer:
    """Owner to requester: one answer per requested key, in order. Trailing answers may be omitted."""

    id: int
    epoch: int
    answers: tuple[KeyAnswer, ...]


@dataclass(frozen=True, slots=True)
class Miss:
    """Requester to owner: this holder returned 404 for a key that it advertises."""

    id: int
    key: PackedKey
    holder: int


@dataclass(frozen=True, slots=True)
class Recheck:
    """Owner to holder: a peer got a 404 for this key, so check the store and withdraw or readvertise it."""

    id: int
    key: PackedKey


@dataclass(frozen=True, slots=True)
class PurgeItem:
    """A tag, and the time up to which its observations are invalid."""

    key: PackedKey
    at_ms: int


@dataclass(frozen=True, slots=True)
class Purge:
    """Any member to all others: withdraw and ignore earlier observations of these tags."""

    id: int
    items: tuple[PurgeItem, ...]


Message = Advertise | Receipt | Resync | OwnerQuestion | OwnerAnswer | Miss | Recheck | Purge


@dataclass(frozen=True, slots=True)
class Outgoing:
    """A message for a member."""

    to: str
    id: int
    body: bytes
    by_stream: bool
    """Whether to use `POST /directory/batch` instead of UDP. Its response is handled like a datagram."""


@dataclass(frozen=True, slots=True)
class Answered:
    """An owner's response to one of this member's lookups."""

    owner: str
    id: int
    answers: tuple[KeyAnswer, ...]


@dataclass(frozen=True, slots=True)
class EngineCounts:
    records: dict[str, int]
    """Records kept as an owner, by kind."""

    advertised: int
    """Keys advertised as a holder."""

    moved: int
    """Records queued for new owners after ring changes."""

    refused: int
    """Records not stored or not advertised because a table was full."""

    resyncs: int
    """Resyncs requested because a ping note revealed differing records."""
