"""Encodes each swarm message as a msgpack array that starts with its kind and id."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final

from spegel_gossip.errors import DecodeError
from spegel_gossip.routing.directory.codec import array, pack, packed_key, unpack_untrusted
from spegel_gossip.routing.swarm.messages import (
    MAX_FAILED_SOURCES,
    MAX_PROGRESS_ITEMS,
    MAX_SOURCES,
    DownloadReport,
    FetchKind,
    FetchMessage,
    FetchNeed,
    FetchRequest,
    FetchResponse,
    LinkReport,
    Progress,
    ProgressItem,
    Role,
    SlowNotice,
)
from spegel_gossip.swim.fields import U16, U64, integer

MAX_FETCH_BYTES: Final = 4_096
"""Incoming messages larger than this many bytes are rejected. Every valid message fits in a datagram."""

_MAX_FIELDS = 64
_FLAG_MUST_DECIDE = 1
_FLAG_NO_PARTIAL = 8
_FLAG_LEASE_ONLY = 16
_FLAG_SLOW = 32
_ROLE_FLAGS: Final = {Role.RELAY: 64, Role.LEAF: 128}
_FLAG_UNTESTED = 256
_SHORT_ARRAY = 0x90
"""msgpack's fixarray marker; the low four bits hold the length."""

_LONG_ARRAY = 0xDC
"""msgpack's array 16 marker; two length bytes follow."""


def is_fetch_message(data: bytes) -> bool:
    """Return whether the type field of an encoded message is one that this module decodes."""
    if not data:
        return False
    head = 3 if data[0] == _LONG_ARRAY else 1
    is_array = head == 3 or data[0] & 0xF0 == _SHORT_ARRAY
    return is_array and len(data) > head and data[head] in _DECODERS


def encode_fetch(message: FetchMessage) -> bytes:
    """Encode a message for a datagram or a request body."""
    match message:
        case FetchRequest():
            need = message.need
            fields: list[object] = [message.key, message.view, need.offset, need.total, _flags(message)]
            # Only 0.1.0 reads the empty fields. It accepts 15 items, and this message has that many.
            fields += [list(need.failed), list(need.stalled), 0, [], need.missing_bytes, []]
            fields += [list(need.slow), list(need.slower_than_registry)]
            return pack(FetchKind.REQUEST, message.id, fields)
        case FetchResponse():
            numbers = [message.size, message.token, message.stamp, message.depth]
            return pack(FetchKind.RESPONSE, message.id, [message.verdict, list(message.sources), *numbers])
        case Progress():
            items = [
                [item.key, item.token, item.offset, item.total, int(item.state), item.parent]
                for item in message.items
            ]
            return pack(FetchKind.PROGRESS, message.id, [message.sharing, int(message.is_growing), items])
        case LinkReport():
            sent = [message.rate, message.upload_rate, message.peak_upload_rate, message.fair_rate]
            rest = [message.saturated_readers, message.download_rate, message.registry_rate]
            return pack(FetchKind.LINK_REPORT, message.id, [*sent, *rest])
        case SlowNotice():
            return pack(FetchKind.SLOW_NOTICE, message.id, [message.node, message.upload_rate])
        case DownloadReport():
            return pack(FetchKind.DOWNLOAD_REPORT, message.id, [message.rate])


def _flags(request: FetchRequest) -> int:
    need = request.need
    return (
        _FLAG_MUST_DECIDE * request.must_decide
        | _FLAG_NO_PARTIAL * (not need.can_serve_partial)
        | _FLAG_LEASE_ONLY * need.is_lease_only
        | _FLAG_SLOW * need.is_slow
        | _FLAG_UNTESTED * need.is_untested
        | _ROLE_FLAGS.get(need.role, 0)
    )


def decode_fetch_untrusted(data: bytes) -> FetchMessage:
    """Parse a message that came from the network.

    Raises:
        DecodeError: for every malformed input, and nothing else.
    """
    kind, id_, fields = unpack_untrusted(data, MAX_FETCH_BYTES)
    if (decoder := _DECODERS.get(kind)) is None:
        raise DecodeError(f"unknown swarm message kind {kind}")
    return decoder(id_, fields)


def _decode_request(id_: int, fields: Sequence[object]) -> FetchMessage:
    key, view, offset, total, flags, failed, stalled, *more = array(fields, at_least=7, at_most=_MAX_FIELDS)
    bits = integer(flags, U16)
    need = FetchNeed(
        integer(offset, U64),
        integer(total, U64),
        failed=_numbers(failed, MAX_FAILED_SOURCES),
        stalled=_numbers(stalled, MAX_FAILED_SOURCES),
        can_serve_partial=not bits & _FLAG_NO_PARTIAL,
        missing_bytes=integer(more[2], U64) if len(more) > 2 else 0,
        is_lease_only=bool(bits & _FLAG_LEASE_ONLY),
        slow=_numbers(more[4], MAX_FAILED_SOURCES) if len(more) > 4 else (),
        slower_than_registry=_numbers(more[5], MAX_FAILED_SOURCES) if len(more) > 5 else (),
        is_slow=bool(bits & _FLAG_SLOW),
        is_untested=bool(bits & _FLAG_UNTESTED),
        role=next((role for role, flag in _ROLE_FLAGS.items() if bits & flag), Role.ANY),
    )
    return FetchRequest(id_, packed_key(key), integer(view, U64), need, bool(bits & _FLAG_MUST_DECIDE))


def _decode_response(id_: int, fields: Sequence[object]) -> FetchMessage:
    verdict, sources, size, token, stamp, depth, *_ = array(fields, at_least=6, at_most=_MAX_FIELDS)
    return FetchResponse(
        id_,
        integer(verdict, U16),
        _numbers(sources, MAX_SOURCES),
        size=integer(size, U64),
        token=integer(token, U64),
        stamp=integer(stamp, U64),
        depth=integer(depth, U64),
    )


def _decode_progress(id_: int, fields: Sequence[object]) -> FetchMessage:
    sharing, is_growing, items, *_ = array(fields, at_least=3, at_most=_MAX_FIELDS)
    decoded = []
    for item in array(items, at_most=MAX_PROGRESS_ITEMS):
        key, token, offset, total, state, *parent = array(item, at_least=5, at_most=_MAX_FIELDS)
        decoded.append(
            ProgressItem(
                packed_key(key),
                token=integer(token, U64),
                offset=integer(offset, U64),
                total=integer(total, U64),
                state=integer(state, U16),
                parent=integer(parent[0], U64) if parent else 0,
            )
        )
    return Progress(
        id_,
        integer(sharing, U16),
        bool(integer(is_growing, U16)),
        tuple(decoded),
    )


def _decode_link_report(id_: int, fields: Sequence[object]) -> FetchMessage:
    numbers = array(fields, at_least=7, at_most=_MAX_FIELDS)[:7]
    return LinkReport(id_, *(integer(number, U64) for number in numbers))


def _decode_slow_notice(id_: int, fields: Sequence[object]) -> FetchMessage:
    node, upload_rate, *_ = array(fields, at_least=2, at_most=_MAX_FIELDS)
    return SlowNotice(id_, integer(node, U64), integer(upload_rate, U64))


def _decode_download_report(id_: int, fields: Sequence[object]) -> FetchMessage:
    rate, *_ = array(fields, at_least=1, at_most=_MAX_FIELDS)
    return DownloadReport(id_, integer(rate, U64))


_DECODERS: Final[dict[int, Callable[[int, Sequence[object]], FetchMessage]]] = {
    FetchKind.REQUEST: _decode_request,
    FetchKind.RESPONSE: _decode_response,
    FetchKind.PROGRESS: _decode_progress,
    FetchKind.LINK_REPORT: _decode_link_report,
    FetchKind.SLOW_NOTICE: _decode_slow_notice,
    FetchKind.DOWNLOAD_REPORT: _decode_download_report,
}


def _numbers(value: object, at_most: int) -> tuple[int, ...]:
    return tuple(integer(number, U64) for number in array(value, at_most=at_most))
