"""Encodes and decodes directory messages, for datagrams and for `POST /directory/batch`.

Most messages are sent as declared in `messages`. A lookup response is converted first, because it packs its
flags and node lists to fit a datagram, and because the receiver infers its content from its length.
"""

import struct
from collections.abc import Sequence
from dataclasses import replace
from typing import Annotated, Final, cast

from msgspec import Meta

from spegel_gossip.errors import DecodeError
from spegel_gossip.interfaces import messages as wire
from spegel_gossip.interfaces.messages import Unsigned, WireStruct
from spegel_gossip.routing.directory.messages import (
    MAX_DOWNLOADS_LISTED,
    MAX_HOLDERS_ANSWERED,
    MAX_LOOKUP_KEYS,
    MAX_TAG_VERSIONS,
    MAX_WHY,
    U8,
    Advertise,
    DownloadProgress,
    KeyResult,
    LookupRequest,
    LookupResponse,
    Message,
    Receipt,
    Record,
    Resync,
    SwarmState,
    TagVersion,
    WireKey,
)

MAX_MESSAGE_BYTES: Final = 1 << 20

MAX_ADVERTISE_BYTES: Final = 512 << 10
"""Maximum total size of the records in one `Advertise` message. Only long tag names reach it."""

RECORD_OVERHEAD: Final = 32
"""Maximum bytes in an encoded record, excluding its key and digest."""

ADVERTISE_OVERHEAD: Final = 80
"""Maximum bytes in an encoded `Advertise` message, excluding its records."""

_FLAG_YOUNG = 1
_FLAG_SAME_VIEW = 2
_OMITTED_SHIFT = 8
"""The bits of the flags from this one on count the omitted holders."""

_HASH_BYTES = 8

_Hashes = Annotated[bytes, Meta(max_length=MAX_HOLDERS_ANSWERED * _HASH_BYTES)]
"""Name hashes, back to back. Each takes 8 bytes, where a MessagePack integer would take 9."""


class _Header(WireStruct, frozen=True):
    kind: U8
    id: Unsigned


class _Version(WireStruct, frozen=True):
    digest: WireKey
    observed_at_ms: Unsigned
    holders: _Hashes


class _Swarm(WireStruct, frozen=True):
    arrivals: Annotated[tuple[DownloadProgress, ...], Meta(max_length=MAX_DOWNLOADS_LISTED)]
    receivers: Unsigned
    waiting: Unsigned
    retired: Unsigned
    sources: _Hashes = b""
    must_wait: U8 = 0
    why: Annotated[str, Meta(max_length=MAX_WHY)] | None = None


class _Result(WireStruct, frozen=True):
    flags: Unsigned
    holders: _Hashes
    retired: bytes
    size: Unsigned
    digest: WireKey | None = None
    observed_at_ms: Unsigned = 0
    versions: Annotated[tuple[_Version, ...], Meta(max_length=MAX_TAG_VERSIONS)] = ()
    retired_too: bytes = b""
    purged_at_ms: Unsigned = 0
    swarm: _Swarm | None = None


class _Response(WireStruct, frozen=True, tag=5):
    id: Unsigned
    epoch: Unsigned
    answers: Annotated[list[_Result], Meta(max_length=MAX_LOOKUP_KEYS)]


_KINDS: Final = {
    kind.__struct_config__.tag: kind for kind in (Advertise, Receipt, Resync, LookupRequest, _Response)
}


def encode(message: Message) -> bytes:
    if isinstance(message, LookupResponse):
        answers = [_result_fields(answer) for answer in message.answers]
        return wire.encode([_Response.__struct_config__.tag, message.id, message.epoch, answers])
    return wire.encode(message)


def decode_untrusted(data: bytes) -> Message | None:
    """Decode a message, or return None if its kind is unknown to this release.

    Raises:
        DecodeError: the message is malformed.
    """
    if len(data) > MAX_MESSAGE_BYTES:
        raise DecodeError(f"a directory message has {len(data)} bytes; the limit is {MAX_MESSAGE_BYTES}")
    kind = _KINDS.get(wire.decode_untrusted(data, _Header, what="directory message").kind)
    message = None if kind is None else wire.decode_untrusted(data, kind, what="directory message")
    if isinstance(message, _Response):
        return LookupResponse(message.id, message.epoch, tuple(map(_key_result, message.answers)))
    return cast("Message | None", message)


def encode_response_within(answer: LookupResponse, max_bytes: int) -> bytes:
    """Encode a lookup response in at most `max_bytes`, truncating it if necessary.

    A response lists the nodes that have each requested key. The least preferred nodes are dropped from these
    lists first. If the response is still too large, the results for the last keys are dropped.
    """
    limit = MAX_HOLDERS_ANSWERED
    encoded = encode(answer)
    while len(encoded) > max_bytes and limit > 1:
        limit //= 2
        answer = replace(answer, answers=tuple(_truncate(result, limit) for result in answer.answers))
        encoded = encode(answer)
    while len(encoded) > max_bytes and answer.answers:
        answer = replace(answer, answers=answer.answers[:-1])
        encoded = encode(answer)
    return encoded


def _truncate(answer: KeyResult, limit: int) -> KeyResult:
    return replace(
        answer,
        holders=answer.holders[:limit],
        omitted=answer.omitted + len(answer.holders[limit:]),
        versions=tuple(
            replace(version, holders=version.holders[:limit]) for version in answer.versions[:limit]
        ),
        swarm=None if answer.swarm is None else replace(answer.swarm, arrivals=answer.swarm.arrivals[:limit]),
    )


def record_bytes(record: Record) -> int:
    """Return how many bytes a record takes in an advertisement, at most."""
    return RECORD_OVERHEAD + len(record.key) + (0 if record.digest is None else len(record.digest))


def _result_fields(answer: KeyResult) -> list[object]:
    """Return the fields of a `_Result`, without the trailing groups of fields that are not in use."""
    flags = (_FLAG_YOUNG if answer.is_young else 0) | (_FLAG_SAME_VIEW if answer.has_same_view else 0)
    fields: list[object] = [
        flags | answer.omitted << _OMITTED_SHIFT,
        _pack_hashes(answer.holders),
        b"",
        answer.size,
    ]
    is_explained = bool(answer.versions or answer.purged_at_ms or answer.swarm)
    if answer.digest is not None or is_explained:
        fields += [answer.digest, answer.observed_at_ms]
    if is_explained:
        versions = [
            _Version(one.digest, one.observed_at_ms, _pack_hashes(one.holders)) for one in answer.versions
        ]
        fields += [versions, b"", answer.purged_at_ms]
    if (swarm := answer.swarm) is not None:
        advised = [] if swarm.why is None else [_pack_hashes(swarm.sources), int(swarm.must_wait), swarm.why]
        fields.append([swarm.arrivals, swarm.receivers, swarm.waiting, 0, *advised])
    return fields


def _key_result(result: _Result) -> KeyResult:
    swarm = None
    if (state := result.swarm) is not None:
        advice = _hashes(state.sources), bool(state.must_wait), state.why
        swarm = SwarmState(state.arrivals, state.receivers, state.waiting, *advice)
    return KeyResult(
        is_young=bool(result.flags & _FLAG_YOUNG),
        has_same_view=bool(result.flags & _FLAG_SAME_VIEW),
        holders=_hashes(result.holders),
        size=result.size,
        digest=result.digest,
        observed_at_ms=result.observed_at_ms,
        versions=tuple(
            TagVersion(one.digest, one.observed_at_ms, _hashes(one.holders)) for one in result.versions
        ),
        purged_at_ms=result.purged_at_ms,
        swarm=swarm,
        omitted=result.flags >> _OMITTED_SHIFT,
    )


def _pack_hashes(hashes: Sequence[int]) -> bytes:
    return struct.pack(f">{len(hashes)}Q", *hashes)


def _hashes(packed: bytes) -> tuple[int, ...]:
    if len(packed) % _HASH_BYTES:
        raise DecodeError("a node list in a lookup response must consist of 8-byte hashes")
    return struct.unpack(f">{len(packed) // _HASH_BYTES}Q", packed)
