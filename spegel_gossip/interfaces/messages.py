"""The encoding of messages between nodes: MessagePack arrays, declared as `msgspec` structs.

Two releases share a cluster during an upgrade. A field is therefore never moved or removed, and a new one is
appended with a default. Decoders skip the trailing fields that they do not know. msgspec also writes
default values, so check that the previous release accepts the longer message. Golden tests pin the bytes.

Each message is declared beside its component:

    swarm/messages.py                  leases, sources and turns
    routing/directory/messages.py      records and lookups
    routing/lookup/fact_sharing.py     facts about images and registries
    resolving/outages/witnesses.py   what a registry tells another node
    membership/declarations/table.py   pauses, outages and purges
    replication/prefetch/messages.py   `prefetch`
    replication/spares/offer.py        spares
    replication/warming/latest.py      the images that nodes have pulled
    diagnostics/cluster/reports.py     the reports behind the status page and `doctor --cluster`

SWIM declares its own messages, in `swim/messages.py`.
"""

from typing import Annotated

import msgspec

from spegel_gossip.errors import DecodeError, SpegelGossipError

Unsigned = Annotated[int, msgspec.Meta(ge=0)]
"""An integer from 0 to 2**64 - 1, which is the largest that MessagePack can hold.

A sum of such integers can be larger, and so can one in a file. `capped` and `decode_saved` limit them.
"""

MAX_UNSIGNED = 2**64 - 1

FIRST_SWARM_TAG = 32
"""The swarm's messages share a channel with the directory's, which have lower tags."""

_ARRAY_16 = b"\xdc"


class WireStruct(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """The base class of messages and their parts. Fields are sent in the order of their declaration."""


def encode(message: object) -> bytes:
    """Encode a message. First pass outside text through `without_surrogates`, and sums through `capped`."""
    return msgspec.msgpack.encode(message)


def capped(number: int) -> int:
    """Limit a number to the largest `Unsigned`."""
    return min(number, MAX_UNSIGNED)


def _all_capped(value: object) -> object:
    match value:
        case int():
            return capped(value)
        case list() | tuple():
            return [_all_capped(item) for item in value]
        case dict():
            return {key: _all_capped(item) for key, item in value.items()}
        case _:
            return value


def decode_saved[T](data: bytes, kind: type[T], *, what: str) -> T:
    """Decode a `kind` from the JSON of a state file, or raise a `ValueError` that calls it `what`."""
    try:
        return msgspec.convert(_all_capped(msgspec.json.decode(data)), kind)
    except (msgspec.DecodeError, RecursionError, SpegelGossipError) as exc:
        raise ValueError(f"malformed {what}: {exc}") from exc


def decode_untrusted[T](data: bytes, kind: type[T], *, what: str) -> T:
    """Decode a `kind`, or raise a `DecodeError` that calls it `what`.

    A struct can add checks in `__post_init__`, by raising `ValueError` or `SpegelGossipError`.
    """
    try:
        return msgspec.msgpack.decode(data, type=kind)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError, SpegelGossipError) as exc:
        raise DecodeError(f"malformed {what}: {exc}") from exc


def tag_of(data: bytes) -> int:
    """Return the tag of an encoded routing message without decoding the rest, or 0 if it has none."""
    at = 3 if data[:1] == _ARRAY_16 else 1
    return data[at] if len(data) > at else 0
