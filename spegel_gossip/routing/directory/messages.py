"""The directory's record and message types.

A record says that a node has a blob or tag, and only that node writes it. The record with the highest (boot
ID, sequence number) wins, so records may arrive in any order. A reply carries the `id` of its request.
A message's `tag` is its kind, which is sent as the first field.
"""

import hashlib
import struct
from dataclasses import dataclass
from enum import IntEnum
from typing import Annotated, Final, Self

from msgspec import Meta

from spegel_gossip.interfaces.keys import MAX_PACKED_KEY, MIN_PACKED_KEY, PackedKey
from spegel_gossip.interfaces.messages import Unsigned, WireStruct

U8 = Annotated[int, Meta(ge=0, lt=1 << 8)]
U32 = Annotated[int, Meta(ge=0, lt=1 << 32)]
WireKey = Annotated[PackedKey, Meta(min_length=MIN_PACKED_KEY, max_length=MAX_PACKED_KEY)]


class RecordKind(IntEnum):
    """Whether a record announces content or withdraws it.

    Existing values must not change. Records of unknown kinds are stored, but left out of lookup results.
    """

    WITHDRAWN = 0
    COMPLETE = 1


class Record(WireStruct, frozen=True):
    """A node's announcement that it has, or no longer has, one blob or tag."""

    key: WireKey
    kind: U8
    """A `RecordKind`, or an unknown value from a newer release."""
    sequence: Unsigned
    size: Unsigned = 0
    """The size in bytes of the blob, or of a tag's manifest. 0 if unknown."""
    digest: WireKey | None = None
    """For a tag, the digest that it points to."""
    observed_at_ms: Unsigned = 0
    """For a tag, the Unix time in ms at which the upstream registry last returned `digest`, or 0."""

    @property
    def is_withdrawn(self) -> bool:
        return self.kind == RecordKind.WITHDRAWN


_HASHED = struct.Struct(">QQQ")


def record_hash(record: Record, boot: int) -> int:
    """Return a 64-bit hash of a record's key, kind and version, for use in a `Summary` checksum.

    The version is the record's sequence number together with its writer's `Advertise.boot`.
    """
    numbers = _HASHED.pack(record.kind, boot, record.sequence)
    return int.from_bytes(hashlib.blake2b(numbers + record.key, digest_size=8).digest(), "big")


@dataclass(frozen=True, slots=True)
class Summary:
    """A checksum of a set of records: their count and the XOR of their hashes."""

    count: int = 0
    xor: int = 0

    def with_change(self, *, old: Record | None, new: Record | None, boot: int) -> Summary:
        """Return the checksum after replacing the record `old` with `new`."""
        count, xor = self.count, self.xor
        if old is not None and not old.is_withdrawn:
            count, xor = count - 1, xor ^ record_hash(old, boot)
        if new is not None and not new.is_withdrawn:
            count, xor = count + 1, xor ^ record_hash(new, boot)
        return Summary(count, xor)


_NOTE = struct.Struct(">IIQ")
_LOW_EPOCH = 0xFFFFFFFF


def encode_note(epoch: int, summary: Summary) -> bytes:
    """Encode the checksum of the records sent to one member, which uses it to detect lost records.

    The 16 bytes are attached to SWIM pings, so they need no extra packets.
    """
    return _NOTE.pack(epoch & _LOW_EPOCH, min(summary.count, _LOW_EPOCH), summary.xor)


def decode_note_untrusted(data: bytes, epoch: int) -> Summary | None:
    """Return a note's checksum, or None if the note is too short or its ring's version is not `epoch`."""
    if len(data) < _NOTE.size:
        return None
    epoch_low, count, xor = _NOTE.unpack_from(data)
    return Summary(count, xor) if epoch_low == epoch & _LOW_EPOCH else None


MAX_BATCH_RECORDS: Final = 4_096
"""Maximum number of records in one `Advertise` message. That many blob records take about 200 kB."""

MAX_HOLDERS_ANSWERED: Final = 64
"""Maximum number of nodes listed per key in a lookup response. This is more than a download ever needs.

At the limit, a random sample is returned.
"""

MAX_TAG_VERSIONS: Final = 8
"""Maximum number of digests listed per tag in a response for the `explain` command."""

MAX_VERSION_HOLDERS: Final = 4
"""Maximum number of nodes listed for each digest of a tag in a response for the `explain` command."""

MAX_DOWNLOADS_LISTED: Final = 12
"""Maximum number of downloading nodes listed per blob in a response for the `explain` command."""

MAX_WHY: Final = 200
"""Maximum length in characters of the explanation in `SwarmState.why`."""

MAX_LOOKUP_KEYS: Final = 24
"""Maximum number of keys in one lookup request, chosen so that the response fits in a datagram."""


class LookupPurpose(IntEnum):
    """Whether a lookup is a normal read or asks for diagnostic details. Existing values must not change."""

    READ = 0
    EXPLAIN = 2


class EndOfSync(WireStruct, frozen=True):
    """Tells the recipient that the sender has sent all of its records, with a checksum to verify them."""

    epoch: Unsigned
    """The version of the sender's hash ring. A recipient with a different version ignores the checksum."""
    count: U32
    xor: Unsigned
    last_sequence: Unsigned
    """The sequence number of the sender's newest record at the start of the sync.

    In a sync, the sender resends all of its records. Any record up to this number that was not resent is
    obsolete, so the recipient deletes it.
    """

    @classmethod
    def of(cls, epoch: int, summary: Summary, last_sequence: int) -> Self:
        return cls(epoch, summary.count, summary.xor, last_sequence)

    @property
    def summary(self) -> Summary:
        return Summary(self.count, self.xor)


class Advertise(WireStruct, frozen=True, tag=1):
    """Sends a node's new or changed directory records to one of their ring owners."""

    id: Unsigned
    boot: Unsigned
    """A number that increases each time the sender restarts.

    When the recipient sees a higher number, the sender's records from before the restart become invalid.
    """
    round: U32
    """A counter that increases each time the sender starts to resend all of its records to this recipient.

    When the resend ends, the recipient uses the counter to find and delete records that were not resent.
    """
    records: Annotated[tuple[Record, ...], Meta(max_length=MAX_BATCH_RECORDS)]
    end_of_sync: EndOfSync | None = None


class ReceiptStatus(IntEnum):
    """The result reported in a `Receipt`. The values are sent to peers, so existing ones must not change."""

    OK = 0
    DIFFERS = 1


class Receipt(WireStruct, frozen=True, tag=2):
    """Acknowledges an `Advertise` message. `status` is a `ReceiptStatus`."""

    id: Unsigned
    status: U8


class Resync(WireStruct, frozen=True, tag=3):
    """Asks a node to resend all of its directory records, because the requester's copy is out of sync."""

    id: Unsigned
    boot: Unsigned
    """The recipient's boot ID, as last seen by the sender.

    The ID changes on every restart. The recipient ignores the request if the ID is out of date.
    """


class LookupKey(WireStruct, frozen=True):
    """One key in a lookup request."""

    key: WireKey
    view: Unsigned
    """A hash of the key's owners on the requester's ring, used to detect that two nodes' rings differ."""


class LookupRequest(WireStruct, frozen=True, tag=4):
    """Asks a ring owner which nodes hold the given keys."""

    id: Unsigned
    purpose: U8
    """A member of `LookupPurpose`, or an unknown value from a newer release."""
    keys: Annotated[tuple[LookupKey, ...], Meta(max_length=MAX_LOOKUP_KEYS)]


@dataclass(frozen=True, slots=True)
class TagVersion:
    """One of the digests that nodes advertise for a tag."""

    digest: PackedKey
    observed_at_ms: int
    """The Unix time in ms at which the upstream registry last returned this digest for the tag, or 0."""
    holders: tuple[int, ...]
    """The name hashes of some of the nodes that advertise this digest."""


class DownloadProgress(WireStruct, frozen=True):
    """The progress of one node's download of a blob."""

    holder: Unsigned
    """The hash of the downloading node's name."""
    offset: Unsigned
    total: Unsigned
    """The blob's size in bytes, or 0 if unknown."""
    lease_age_ms: Unsigned | None
    """Milliseconds since the node was chosen to fetch the blob from the registry; None if it was not."""
    parent: Unsigned
    """The name hash of the peer that the node downloads from, or 0 if there is none."""


@dataclass(frozen=True, slots=True)
class SwarmState:
    """The downloads of a blob that are in progress in the cluster, as known to the blob's ring owner."""

    arrivals: tuple[DownloadProgress, ...] = ()
    """The downloads in progress: first those from the registry, then those with the most bytes."""
    receivers: int = 0
    """Total number of downloading nodes, including those omitted from `arrivals`."""
    waiting: int = 0
    """Number of nodes that are waiting to be told where to download the blob from."""
    sources: tuple[int, ...] = ()
    """The name hashes of the peers that the requester would download from."""
    must_wait: bool = False
    """Whether a requester without `sources` would wait for some, instead of using the registry."""
    why: str | None = None
    """The reason for that prediction. None if there is no prediction."""


@dataclass(frozen=True, slots=True)
class KeyResult:
    """The result of looking up one blob or tag: the nodes that have it and, for a tag, its digest."""

    is_young: bool
    """Whether this result may be incomplete, because cluster membership changed only recently."""
    has_same_view: bool
    """Whether the responder is a ring owner of the key, and agrees with the requester on the key's owners."""
    holders: tuple[int, ...] = ()
    """The live nodes that have the blob or tag, as hashes of their names.

    Nodes in the requester's zone come first. The requester itself is omitted.
    """
    size: int = 0
    digest: PackedKey | None = None
    """For a tag, the digest that the registry returned most recently."""
    observed_at_ms: int = 0
    versions: tuple[TagVersion, ...] = ()
    """All digests that nodes advertise for the tag, newest first. Set only for `explain`."""
    purged_at_ms: int = 0
    """The Unix time in ms at which an operator purged the tag, or 0. Set only for `explain`."""
    swarm: SwarmState | None = None
    """The blob's current or recent downloads. Set only for `explain`."""
    omitted: int = 0
    """The number of further nodes that `holders` has no room for."""

    @property
    def is_miss(self) -> bool:
        """Whether the responder knows of no node with a complete copy."""
        return not self.holders and self.digest is None

    @property
    def is_authoritative(self) -> bool:
        """Whether the responding node's records for this key can be assumed to be complete.

        If so, a "not found" result is final, and no other node needs to be queried.
        """
        return self.has_same_view and not self.is_young


@dataclass(frozen=True, slots=True)
class LookupResponse:
    """The response to a lookup: one result per requested key, in order.

    The last results are omitted if they do not fit in the datagram.
    """

    id: int
    epoch: int
    answers: tuple[KeyResult, ...]


Message = Advertise | Receipt | Resync | LookupRequest | LookupResponse


@dataclass(frozen=True, slots=True)
class Outgoing:
    """An encoded message that is waiting to be sent to another member."""

    to: str
    id: int
    body: bytes
    by_stream: bool
    """Whether to send the message over HTTP instead of UDP."""


@dataclass(frozen=True, slots=True)
class EngineCounts:
    records: dict[str, int]
    """Number of directory records stored on this node, by kind."""

    advertised: int
    """Number of keys that this node advertises."""

    moved: int
    """Number of records queued for resending because a hash ring change assigned them to other nodes."""

    refused: int
    """Number of records that this node could not store or advertise because it already had too many."""

    resyncs: int
    """Number of times this node asked a peer to resend its records after a checksum mismatch."""
