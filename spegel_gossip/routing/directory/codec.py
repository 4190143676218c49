"""Encodes and decodes directory messages. Each is a msgpack array that starts with kind and id.

The same encoding is used in datagrams and in `POST /directory/batch`. Kinds and fields are append-only, and
unknown ones are skipped, because two releases share a cluster during a rolling update. The swarm's codec
reuses the helpers here.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Sequence
from dataclasses import replace
from enum import IntEnum
from typing import Final, cast

import msgpack

from spegel_gossip.errors import DecodeError
from spegel_gossip.interfaces.keys import MAX_PACKED_KEY, MIN_PACKED_KEY, PackedKey
from spegel_gossip.routing.directory.messages import (
    MAX_DOWNLOADS_LISTED,
    MAX_HOLDERS_ANSWERED,
    MAX_LOOKUP_KEYS,
    MAX_PURGES_PER_MESSAGE,
    MAX_TAG_VERSIONS,
    MAX_VERSION_HOLDERS,
    MAX_WHY,
    Advertise,
    Advice,
    DirectoryKind,
    DownloadProgress,
    EndOfSync,
    KeyResult,
    LookupKey,
    LookupRequest,
    LookupResponse,
    Message,
    Miss,
    Purge,
    PurgeItem,
    Receipt,
    Recheck,
    Record,
    Resync,
    Summary,
    SwarmState,
    TagVersion,
)
from spegel_gossip.swim.fields import U8, U32, U64, integer

MAX_ARRAY: Final = 1 << 16
"""Default maximum number of items in a decoded array."""

MAX_MESSAGE_BYTES: Final = 1 << 20

MAX_BATCH_RECORDS: Final = 4_096
"""Maximum number of records in one `Advertise` message. That many blob records take about 200 kB."""

MAX_BATCH_BYTES: Final = 512 << 10
"""Maximum total size of the records in one `Advertise` message. Only long tag names reach it."""

RECORD_OVERHEAD: Final = 32
"""Maximum bytes in an encoded record, excluding its key and digest."""

ADVERTISE_OVERHEAD: Final = 80
"""Maximum bytes in an encoded `Advertise` message, excluding its records."""

_FLAG_YOUNG = 1
_FLAG_SAME_VIEW = 2
_HASH_BYTES = 8

_EXPLAINED_FIELDS = 8
"""An encoded lookup result with more than this many fields includes details for the `explain` command."""

_DECODE_FAILURES = (ValueError, TypeError, OverflowError, msgpack.exceptions.UnpackException)


def pack(kind: IntEnum, id_: int, fields: Sequence[object]) -> bytes:
    """Encode a message as the array [kind, id, *fields]."""
    return cast("bytes", msgpack.packb([kind.value, id_, *fields]))


def array(value: object, *, at_least: int = 0, at_most: int = MAX_ARRAY) -> Sequence[object]:
    """Validate an array and its length, or raise `DecodeError`."""
    if not isinstance(value, list):
        raise DecodeError(f"expected an array, got {type(value).__name__}")
    if not at_least <= len(value) <= at_most:
        raise DecodeError(f"expected {at_least} to {at_most} array items, got {len(value)}")
    return value


def packed_key(value: object) -> PackedKey:
    """Return `value` as a binary directory key, or raise `DecodeError` if its type or length is wrong."""
    if not isinstance(value, bytes) or not MIN_PACKED_KEY <= len(value) <= MAX_PACKED_KEY:
        raise DecodeError(f"expected a directory key of {MIN_PACKED_KEY} to {MAX_PACKED_KEY} bytes")
    return PackedKey(value)


def encode(message: Message) -> bytes:
    match message:
        case Advertise(id_, boot, round_, records, end_of_sync):
            last = None if end_of_sync is None else _end_of_sync_fields(end_of_sync)
            fields = [boot, round_, [_record_fields(record) for record in records], last]
            return pack(DirectoryKind.ADVERTISE, id_, fields)
        case Receipt(id_, status):
            return pack(DirectoryKind.ACK, id_, [status])
        case Resync(id_, boot):
            return pack(DirectoryKind.RESYNC, id_, [boot])
        case LookupRequest(id_, purpose, keys):
            return pack(
                DirectoryKind.LOOKUP_REQUEST,
                id_,
                [purpose, [[queried.key, queried.view] for queried in keys]],
            )
        case LookupResponse(id_, epoch, answers):
            return pack(
                DirectoryKind.LOOKUP_RESPONSE, id_, [epoch, [_answer_fields(answer) for answer in answers]]
            )
        case Miss(id_, key, holder):
            return pack(DirectoryKind.MISS, id_, [key, holder])
        case Recheck(id_, key):
            return pack(DirectoryKind.RECHECK, id_, [key])
        case Purge(id_, items):
            return pack(DirectoryKind.PURGE, id_, [[[item.key, item.at_ms] for item in items]])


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
        versions=tuple(
            replace(version, holders=version.holders[:limit]) for version in answer.versions[:limit]
        ),
        hidden=answer.hidden[:limit],
        swarm=None if answer.swarm is None else replace(answer.swarm, arrivals=answer.swarm.arrivals[:limit]),
    )


def record_bytes(record: Record) -> int:
    """Return how many bytes a record takes in an advertisement, at most."""
    return RECORD_OVERHEAD + len(record.key) + (0 if record.digest is None else len(record.digest))


def unpack_untrusted(data: bytes, max_bytes: int) -> tuple[int, int, Sequence[object]]:
    """Split a message into kind, id and fields.

    Raises:
        DecodeError: the message is malformed or exceeds `max_bytes`.
    """
    if not data or len(data) > max_bytes:
        raise DecodeError(f"invalid routing message size: {len(data)} bytes, expected 1 to {max_bytes}")
    try:
        unpacked = msgpack.unpackb(data, max_ext_len=0)
    except _DECODE_FAILURES as exc:
        raise DecodeError(f"routing message is not valid msgpack: {exc}") from exc
    fields = array(unpacked, at_least=2)
    return integer(fields[0], U8), integer(fields[1], U64), fields[2:]


def decode_untrusted(data: bytes) -> Message | None:
    """Decode a message, or return None if its kind is unknown to this release.

    Raises:
        DecodeError: the message is malformed.
    """
    kind, id_, fields = unpack_untrusted(data, MAX_MESSAGE_BYTES)
    decoder = _DECODERS.get(kind)
    return None if decoder is None else decoder(id_, fields)


def _decode_advertise(id_: int, fields: Sequence[object]) -> Message:
    boot, round_, records, end_of_sync, *_ = array(fields, at_least=4)
    packed = array(records, at_most=MAX_BATCH_RECORDS)
    return Advertise(
        id_,
        integer(boot, U64),
        integer(round_, U32),
        tuple(_record(item) for item in packed),
        None if end_of_sync is None else _end_of_sync(end_of_sync),
    )


def _decode_ack(id_: int, fields: Sequence[object]) -> Message:
    return Receipt(id_, integer(array(fields, at_least=1)[0], U8))


def _decode_resync(id_: int, fields: Sequence[object]) -> Message:
    return Resync(id_, integer(array(fields, at_least=1)[0], U64))


def _decode_lookup_request(id_: int, fields: Sequence[object]) -> Message:
    purpose, keys, *_ = array(fields, at_least=2)
    queried = []
    for item in array(keys, at_most=MAX_LOOKUP_KEYS):
        key, view, *_ = array(item, at_least=2)
        queried.append(LookupKey(packed_key(key), integer(view, U64)))
    return LookupRequest(id_, integer(purpose, U8), tuple(queried))


def _decode_lookup_response(id_: int, fields: Sequence[object]) -> Message:
    epoch, answers, *_ = array(fields, at_least=2)
    decoded = tuple(_key_result(item) for item in array(answers, at_most=MAX_LOOKUP_KEYS))
    return LookupResponse(id_, integer(epoch, U64), decoded)


def _decode_miss(id_: int, fields: Sequence[object]) -> Message:
    key, holder, *_ = array(fields, at_least=2)
    return Miss(id_, packed_key(key), integer(holder, U64))


def _decode_recheck(id_: int, fields: Sequence[object]) -> Message:
    return Recheck(id_, packed_key(array(fields, at_least=1)[0]))


def _decode_purge(id_: int, fields: Sequence[object]) -> Message:
    items = []
    for item in array(array(fields, at_least=1)[0], at_most=MAX_PURGES_PER_MESSAGE):
        key, at_ms, *_ = array(item, at_least=2)
        items.append(PurgeItem(packed_key(key), integer(at_ms, U64)))
    return Purge(id_, tuple(items))


_DECODERS: Final[dict[int, Callable[[int, Sequence[object]], Message]]] = {
    DirectoryKind.ADVERTISE: _decode_advertise,
    DirectoryKind.ACK: _decode_ack,
    DirectoryKind.RESYNC: _decode_resync,
    DirectoryKind.LOOKUP_REQUEST: _decode_lookup_request,
    DirectoryKind.LOOKUP_RESPONSE: _decode_lookup_response,
    DirectoryKind.MISS: _decode_miss,
    DirectoryKind.RECHECK: _decode_recheck,
    DirectoryKind.PURGE: _decode_purge,
}


def _record_fields(record: Record) -> list[object]:
    fields: list[object] = [record.key, record.kind, record.sequence, record.size]
    if record.digest is not None:
        fields += [record.digest, record.observed_at_ms]
    return fields


def _record(value: object) -> Record:
    fields = array(value, at_least=4)
    digest = packed_key(fields[4]) if len(fields) > 5 and fields[4] is not None else None
    return Record(
        packed_key(fields[0]),
        integer(fields[1], U8),
        integer(fields[2], U64),
        integer(fields[3], U64),
        digest,
        0 if digest is None else integer(fields[5], U64),
    )


def _end_of_sync_fields(end_of_sync: EndOfSync) -> list[object]:
    return [end_of_sync.epoch, end_of_sync.summary.count, end_of_sync.summary.xor, end_of_sync.last_sequence]


def _end_of_sync(value: object) -> EndOfSync:
    epoch, count, xor, last, *_ = array(value, at_least=4)
    summary = Summary(integer(count, U32), integer(xor, U64))
    return EndOfSync(integer(epoch, U64), summary, integer(last, U64))


def _answer_fields(answer: KeyResult) -> list[object]:
    flags = (_FLAG_YOUNG if answer.is_young else 0) | (_FLAG_SAME_VIEW if answer.has_same_view else 0)
    # The third field, partial holders, is unused in every release.
    fields: list[object] = [flags, _pack_hashes(answer.holders), b"", answer.size]
    is_explained = bool(answer.versions or answer.hidden or answer.purged_at_ms or answer.swarm)
    if answer.digest is not None or is_explained:
        fields += [answer.digest, answer.observed_at_ms]
    if is_explained:
        versions = [
            [version.digest, version.observed_at_ms, _pack_hashes(version.holders)]
            for version in answer.versions
        ]
        fields += [versions, _pack_hashes(answer.hidden), answer.purged_at_ms]
    if answer.swarm is not None:
        fields.append(_swarm_fields(answer.swarm))
    return fields


def _key_result(value: object) -> KeyResult:
    fields = array(value, at_least=4)
    flags = integer(fields[0], U64)
    digest = packed_key(fields[4]) if len(fields) > 5 and fields[4] is not None else None
    return KeyResult(
        is_young=bool(flags & _FLAG_YOUNG),
        has_same_view=bool(flags & _FLAG_SAME_VIEW),
        holders=_unpack_hashes(fields[1]),
        size=integer(fields[3], U64),
        digest=digest,
        observed_at_ms=0 if digest is None else integer(fields[5], U64),
        versions=_tag_versions(fields[6]) if len(fields) > _EXPLAINED_FIELDS else (),
        hidden=_unpack_hashes(fields[7]) if len(fields) > _EXPLAINED_FIELDS else (),
        purged_at_ms=integer(fields[8], U64) if len(fields) > _EXPLAINED_FIELDS else 0,
        swarm=_swarm_state(fields[9]) if len(fields) > _EXPLAINED_FIELDS + 1 else None,
    )


def _tag_versions(value: object) -> tuple[TagVersion, ...]:
    versions = []
    for item in array(value, at_most=MAX_TAG_VERSIONS):
        digest, observed_at_ms, holders, *_ = array(item, at_least=3)
        hashes = _unpack_hashes(holders)[:MAX_VERSION_HOLDERS]
        versions.append(TagVersion(packed_key(digest), integer(observed_at_ms, U64), hashes))
    return tuple(versions)


def _swarm_fields(swarm: SwarmState) -> list[object]:
    arrivals = [
        [arrival.holder, arrival.offset, arrival.total, arrival.lease_age_ms, arrival.parent]
        for arrival in swarm.arrivals
    ]
    # The zero fills a retired field that older releases still expect.
    fields: list[object] = [arrivals, swarm.receivers, swarm.waiting, 0]
    if (advice := swarm.advice) is not None:
        fields += [_pack_hashes(advice.sources), int(advice.must_wait), advice.why]
    return fields


def _swarm_state(value: object) -> SwarmState:
    packed, receivers, waiting, _, *advice = array(value, at_least=4)
    arrivals = []
    for item in array(packed, at_most=MAX_DOWNLOADS_LISTED):
        holder, offset, total, age_ms, parent, *_ = array(item, at_least=5)
        arrivals.append(
            DownloadProgress(
                integer(holder, U64),
                integer(offset, U64),
                integer(total, U64),
                None if age_ms is None else integer(age_ms, U64),
                integer(parent, U64),
            )
        )
    return SwarmState(
        tuple(arrivals),
        integer(receivers, U64),
        integer(waiting, U64),
        _advice(*advice[:3]) if len(advice) > 2 else None,
    )


def _advice(sources: object, must_wait: object, why: object) -> Advice:
    if not isinstance(why, str) or len(why) > MAX_WHY:
        raise DecodeError(
            f"the explanation in a lookup response must be a string of at most {MAX_WHY} characters"
        )
    return Advice(_unpack_hashes(sources), bool(integer(must_wait, 2)), why)


def _pack_hashes(hashes: Sequence[int]) -> bytes:
    # A byte string takes 8 bytes per hash, where msgpack integers would take 9.
    return struct.pack(f">{len(hashes)}Q", *hashes)


def _unpack_hashes(value: object) -> tuple[int, ...]:
    if not isinstance(value, bytes) or len(value) % _HASH_BYTES:
        raise DecodeError("a node list in a lookup response must be a byte string of 8-byte hashes")
    count = len(value) // _HASH_BYTES
    if count > MAX_HOLDERS_ANSWERED:
        raise DecodeError(f"lookup response lists too many nodes: {count}")
    return struct.unpack(f">{count}Q", value)
