"""What members tell each other about keys: records, summaries of them, and the messages that carry both.

Only the holder writes records about itself. Each is numbered by its boot and its own
sequence. The highest number wins, so records may arrive in any order.

Every message has an `id` of its sender's choosing, by which the answer is known.
At the end stands what the engine hands to its driver.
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
    """How much of the key its holder has.

    The numbers are on the wire: only append. An owner keeps and counts kinds that
    it does not know, and names them to nobody.
    """

    WITHDRAWN = 0
    COMPLETE = 1
    PARTIAL = 2
    """Said by no release."""


@dataclass(frozen=True, slots=True)
class Record:
    """One holder's latest word about one key."""

    key: PackedKey
    kind: int
    """A RecordKind, or the number of a later release."""
    sequence: int
    size: int = 0
    """Bytes of the blob; for a tag, of the manifest; 0 if unknown."""
    digest: PackedKey | None = None
    """For a tag: what it names."""
    observed_at_ms: int = 0
    """For a tag: when upstream last said so, unix milliseconds; 0 if nobody knows."""

    @property
    def is_withdrawn(self) -> bool:
        """Whether the holder says that it has the key no more."""
        return self.kind == RecordKind.WITHDRAWN


_HASHED = struct.Struct(">QQQ")


def record_hash(record: Record, boot: int) -> int:
    """Return the 64-bit hash of (key, kind, boot, sequence): what a summary adds up."""
    numbers = _HASHED.pack(record.kind, boot, record.sequence)
    return int.from_bytes(hashlib.blake2b(numbers + record.key, digest_size=8).digest(), "big")


@dataclass(frozen=True, slots=True)
class Summary:
    """How many records, and the xor of their hashes: equal summaries mean equal records."""

    count: int = 0
    xor: int = 0

    @classmethod
    def of(cls, records: Iterable[Record], boot: int) -> Self:
        """Add up the records of one holder that are not withdrawals."""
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
    """What rides on pings: the summary of all that its sender advertises to the member it is sent to.

    A holder and an owner that disagree find out by it, without a packet of the
    directory's own.
    """

    epoch_low: int
    """The low 32 bits of the sender's ring epoch; notes of another ring say nothing."""
    summary: Summary

    def is_of(self, epoch: int) -> bool:
        """Return whether it was made under the ring of this epoch."""
        return self.epoch_low == epoch & _LOW_EPOCH

    @classmethod
    def decode_untrusted(cls, data: bytes) -> Self | None:
        """Parse a note; None for one too short, as the empty one: its sender has nothing to compare."""
        if len(data) < _NOTE.size:
            return None
        epoch_low, count, xor = _NOTE.unpack_from(data)
        return cls(epoch_low, Summary(count, xor))


def encode_note(epoch: int, summary: Summary) -> bytes:
    """Return the note for a summary under the ring of this epoch, as 16 bytes.

    Without a `Note` in between: after a change of the ring each of a thousand members gets a new one.
    """
    return _NOTE.pack(epoch & _LOW_EPOCH, min(summary.count, _LOW_EPOCH), summary.xor)


MAX_HOLDERS_ANSWERED: Final = 64
"""Holders named in one answer: 512 bytes, and more than any asker tries."""

MAX_NAMINGS: Final = 8
"""Digests told of one tag to whoever wants it explained."""

MAX_NAMING_HOLDERS: Final = 4
"""Holders told of each of these."""

MAX_ARRIVALS_TOLD: Final = 12
"""Nodes told at which a blob is still arriving, those that fetch it from upstream among them."""

MAX_WHY: Final = 200
"""Characters of the reason that an owner gives."""

MAX_PURGES_TOLD: Final = 512
"""Purges in one message."""

MAX_QUESTION_KEYS: Final = 24
"""Keys in one question, so that each still gets a few holders in one datagram of answer."""


class DirectoryKind(IntEnum):
    """The first field of a message. The numbers are on the wire: only append."""

    ADVERTISE = 1
    ACK = 2
    RESYNC = 3
    QUESTION = 4
    ANSWER = 5
    MISS = 6
    RECHECK = 7
    PURGE = 8


class AskedFor(IntEnum):
    """What an asker is going to do. The numbers are on the wire: only append."""

    READ = 0
    FETCH = 1
    """The same to all releases; this one does not say it."""

    EXPLAIN = 2


@dataclass(frozen=True, slots=True)
class Closing:
    """The end of what a holder has to tell: what an owner should now hold of it."""

    epoch: int
    """The holder's ring; owners of another ring do not compare."""
    summary: Summary
    last_sequence: int
    """The holder's sequence as the round began; older records not told again in a resync are gone."""


@dataclass(frozen=True, slots=True)
class Advertise:
    """Holder to owner: records of mine, whose owner you are."""

    id: int
    boot: int
    """The holder's boot, with which `sequence` of the records forms their number."""
    round: int
    """How many resyncs the holder has begun with this owner; 0 at first."""
    records: tuple[Record, ...]
    closing: Closing | None = None


class ReceiptStatus(IntEnum):
    """What an owner made of an advertisement. The numbers are on the wire: only append."""

    OK = 0
    DIFFERS = 1
    REFUSED = 2
    """Of a purge: it is too old by the receiver's clock. Nodes of older builds say OK to all."""


@dataclass(frozen=True, slots=True)
class Receipt:
    """Owner to holder: your records are in; `DIFFERS` if the closing summary is not mine."""

    id: int
    status: int


@dataclass(frozen=True, slots=True)
class Resync:
    """Owner to holder: your note is not what I hold of you; tell me everything again."""

    id: int
    boot: int
    """The holder's boot that the owner speaks of; of an earlier one, it is no news."""


@dataclass(frozen=True, slots=True)
class QuestionKey:
    """A key somebody asks for."""

    key: PackedKey
    view: int
    """Hash of the key's preference list as the asker sees it."""


@dataclass(frozen=True, slots=True)
class OwnerQuestion:
    """Asker to owner: who has these?"""

    id: int
    purpose: int
    """An AskedFor, or the number of a later release."""
    keys: tuple[QuestionKey, ...]


@dataclass(frozen=True, slots=True)
class Naming:
    """That a tag names a digest, by somebody's observation."""

    digest: PackedKey
    observed_at_ms: int
    """The newest observation of it, unix milliseconds; 0 if nobody knows."""
    holders: tuple[int, ...]
    """Name hashes of some who say so."""


@dataclass(frozen=True, slots=True)
class Arrival:
    """A node at which a blob is still arriving."""

    holder: int
    """Hash of its name."""
    offset: int
    total: int
    """Bytes in all; 0 if unknown."""
    lease_age_ms: int | None = None
    """For how long it has had the lease to fetch it from upstream; None where it has none."""
    parent: int = 0
    """Name hash of whom it reads from; 0 where that is nobody."""


@dataclass(frozen=True, slots=True)
class Advice:
    """What the asker would be told if its containerd wanted the blob now, and this owner decided."""

    sources: tuple[int, ...]
    """Name hashes of whom it would read from."""
    must_wait: bool
    """Whether it would wait for a source. Who has none and need not wait asks the registry."""
    why: str


@dataclass(frozen=True, slots=True)
class Spreading:
    """How a blob spreads, as far as an owner knows."""

    arrivals: tuple[Arrival, ...] = ()
    """Those that fetch from upstream in front, then those that are furthest."""
    receivers: int = 0
    """Nodes at which it arrives, those not named above too."""
    waiting: int = 0
    """Nodes that wait for the owner's word whom to read from."""
    advice: Advice | None = None
    """None from older releases."""


@dataclass(frozen=True, slots=True)
class KeyAnswer:
    """What an owner says of one key; nobody if `holders` is empty and `digest` missing."""

    is_young: bool
    """The owner may not have heard from all holders yet."""
    has_same_view: bool
    """The owner sees the asker's preference list, and itself in it."""
    holders: tuple[int, ...] = ()
    """Name hashes of live complete holders, the asker's zone in front; never the asker."""
    size: int = 0
    digest: PackedKey | None = None
    """For a tag: what the newest observation says it names."""
    observed_at_ms: int = 0
    namings: tuple[Naming, ...] = ()
    """To an `EXPLAIN` about a tag: all that it is said to name, newest first."""
    hidden: tuple[int, ...] = ()
    """To an `EXPLAIN`: name hashes of holders that are named to nobody after a miss was reported."""
    purged_at_ms: int = 0
    """To an `EXPLAIN` about a tag: up to when observations of it count no more; 0 if it was not purged."""
    spreading: Spreading | None = None
    """To an `EXPLAIN` about a blob that is fetched, or was a moment ago."""

    @property
    def is_nobody(self) -> bool:
        """Whether the owner knows of no whole copy."""
        return not self.holders and self.digest is None

    @property
    def is_authoritative(self) -> bool:
        """Whether its "nobody" may be believed without asking another owner."""
        return self.has_same_view and not self.is_young


@dataclass(frozen=True, slots=True)
class OwnerAnswer:
    """Owner to asker: one answer for each key of the question, in its order; the last may be missing."""

    id: int
    epoch: int
    answers: tuple[KeyAnswer, ...]


@dataclass(frozen=True, slots=True)
class Miss:
    """Asker to owner: this holder answered 404 for what its record promised."""

    id: int
    key: PackedKey
    holder: int


@dataclass(frozen=True, slots=True)
class Recheck:
    """Owner to holder: somebody missed this at you; look, and withdraw or advertise it again."""

    id: int
    key: PackedKey


@dataclass(frozen=True, slots=True)
class PurgeItem:
    """A tag, and up to when observations of it count no more."""

    key: PackedKey
    at_ms: int


@dataclass(frozen=True, slots=True)
class Purge:
    """Anybody to everybody: withdraw and refuse what was observed of these tags until then."""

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
    """As `POST /directory/batch`, whose answer is received like a datagram; else as a datagram."""


@dataclass(frozen=True, slots=True)
class Answered:
    """An answer to a question of this member's."""

    owner: str
    id: int
    answers: tuple[KeyAnswer, ...]


@dataclass(frozen=True, slots=True)
class EngineCounts:
    """What an engine counts."""

    records: dict[str, int]
    """Records kept as an owner, by kind."""

    advertised: int
    """Keys advertised as a holder."""

    moved: int
    """Records that others were told, or are to be, as they became owners by a change of the ring."""

    refused: int
    """Records not kept, or not advertised, as a table was full."""

    resyncs: int
    """Resyncs that notes led to: how often a lost advertisement was found out."""
