"""The swarm's datagrams. They share a channel with the directory's."""

from __future__ import annotations

from enum import IntEnum
from typing import Annotated, Final

from msgspec import Meta

from spegel_gossip.interfaces import messages as wire
from spegel_gossip.interfaces.keys import MAX_PACKED_KEY, MIN_PACKED_KEY, PackedKey
from spegel_gossip.interfaces.messages import Unsigned, WireStruct

FIRST_TAG: Final = 32
"""The directory's messages have lower tags."""

REPORT_INTERVAL: Final = 0.5
"""Seconds between a node's reports on a download."""

SILENCE_TIMEOUT: Final = 3.0
"""Seconds of silence after which an owner forgets a download, and a reader gives up a link."""

MAX_NAMES: Final = 32
"""Maximum length of a list of members, so that a message fits in a datagram."""

Key = Annotated[PackedKey, Meta(min_length=MIN_PACKED_KEY, max_length=MAX_PACKED_KEY)]
Names = Annotated[tuple[Unsigned, ...], Meta(max_length=MAX_NAMES)]
"""Members, by the hashes of their names."""


class Role(IntEnum):
    """What a node is doing with a blob."""

    READING = 0
    """It reads pieces from peers."""

    WAITING = 1
    """It reads only a complete copy, because the blob is small or the node runs an older release."""

    FETCHING = 2
    """It has a lease: its containerd downloads the blob from the registry."""

    COMMITTING = 3
    """It has read every byte, and containerd is verifying the blob."""

    HOLDING = 4
    GONE = 5


class Report(WireStruct, frozen=True, tag=40):
    """A download's state, sent to the blob's owner. READING and WAITING reports get a `Deal`."""

    id: Unsigned
    key: Key
    role: Role
    offset: Unsigned = 0
    size: Unsigned = 0
    can_serve: bool = False
    """Whether peers can read the node's partial copy."""

    failed: Names = ()
    """The sources that failed for this download."""

    wants_lease: bool = False
    """Whether the reader would rather use the registry than its origins."""

    is_queued: bool = False
    """Whether the lease has no byte because containerd is fetching other blobs first."""

    must_decide: bool = False
    """Whether every owner has declined, so that the recipient must decide."""


class Verdict(IntEnum):
    READ = 0
    """Read from the dealt sources. If there are none, wait."""

    LEASE = 1
    """Fetch the blob from the registry."""

    DECLINED = 2
    """Ask another owner."""


class Deal(WireStruct, frozen=True, tag=41):
    """An owner's response to the `Report` with the same id. It replaces earlier deals."""

    id: Unsigned
    verdict: Verdict
    sources: Names = ()
    origins: Names = ()
    """Those of `sources` that are origins."""

    holders: Names = ()
    """Those of `origins` that have a complete copy."""

    is_queued: bool = False
    """Whether every origin's lease is queued."""

    is_held: bool = False
    """Whether the blob has a holder in any zone, so that it does not depend on the registry."""


class Limit(WireStruct, frozen=True, tag=42):
    """An origin's rates in bytes/s, sent to its readers."""

    id: Unsigned
    upload_rate: Unsigned
    downlink_rate: Unsigned = 0
    """The origin's download rate if its own downlink or containerd is the limit, or else 0."""


Message = Report | Deal | Limit

_TYPES: Final[dict[object, type[Message]]] = {
    kind.__struct_config__.tag: kind for kind in (Report, Deal, Limit)
}
_ARRAY_16: Final = 0xDC


def tag_of(data: bytes) -> int:
    """Return the tag of an encoded routing message without decoding the rest, or 0 if it has none."""
    at = 3 if data[:1] == bytes([_ARRAY_16]) else 1
    return data[at] if len(data) > at else 0


def decode_untrusted(data: bytes) -> Message | None:
    """Decode a swarm message. Return None for any other routing message.

    Raises:
        DecodeError: the message is malformed.
    """
    kind = _TYPES.get(tag_of(data))
    return None if kind is None else wire.decode_untrusted(data, kind, what="swarm message")
