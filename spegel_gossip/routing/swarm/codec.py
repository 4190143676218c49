"""Fetch messages as bytes: one msgpack array each, kind and id in front, as in `codec`."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final

from spegel_gossip.errors import DecodeError
from spegel_gossip.routing.directory.codec import array, pack, packed_key, unpack_untrusted
from spegel_gossip.routing.swarm.messages import (
    MAX_FAILED_SOURCES,
    MAX_PROGRESS_ITEMS,
    MAX_SOURCES,
    FetchKind,
    FetchMessage,
    FetchNeed,
    FetchRequest,
    FetchResponse,
    Progress,
    ProgressItem,
)
from spegel_gossip.swim.fields import U16, U64, integer

MAX_FETCH_BYTES: Final = 4_096
"""Longest message looked at; they are all made to fit into a datagram."""

_MAX_FIELDS = 64
_FLAG_MUST_DECIDE = 1
_FLAG_NO_PARTIAL = 8
_FLAG_LEASE_ONLY = 16
_SHORT_ARRAY = 0x90
"""msgpack's head of an array of up to 15 items, the number in its lower half."""

_LONG_ARRAY = 0xDC
"""That of a longer one, with the number in two bytes behind it."""


def is_fetch_message(data: bytes) -> bool:
    """Return whether a directory message is one of these, by its kind: the first item of its array."""
    if not data:
        return False
    head = 3 if data[0] == _LONG_ARRAY else 1
    is_array = head == 3 or data[0] & 0xF0 == _SHORT_ARRAY
    return is_array and len(data) > head and data[head] in _DECODERS


def encode_fetch(message: FetchMessage) -> bytes:
    """Return a message as it stands in a datagram or a request body."""
    match message:
        case FetchRequest():
            need = message.need
            fields: list[object] = [message.key, message.view, need.offset, need.total, _flags(message)]
            # The zeros are for what older releases want to know, and this one does not say.
            fields += [list(need.failed), list(need.stalled), 0, [], need.missing_bytes]
            return pack(FetchKind.ASK, message.id, fields)
        case FetchResponse():
            numbers = [message.size, message.token, message.stamp, message.depth]
            return pack(FetchKind.TOLD, message.id, [message.verdict, list(message.sources), *numbers])
        case Progress():
            items = [
                [one.key, one.token, one.offset, one.total, int(one.state), one.parent]
                for one in message.items
            ]
            return pack(FetchKind.PROGRESS, message.id, [message.sharing, int(message.is_growing), items])


def _flags(ask: FetchRequest) -> int:
    own = _FLAG_NO_PARTIAL * (not ask.need.can_serve_partial) | _FLAG_LEASE_ONLY * ask.need.is_lease_only
    return own | _FLAG_MUST_DECIDE * ask.must_decide


def decode_fetch_untrusted(data: bytes) -> FetchMessage:
    """Parse a message that came from the network.

    Raises:
        DecodeError: for every malformed input, and nothing else.
    """
    kind, id_, fields = unpack_untrusted(data, MAX_FETCH_BYTES)
    if (decoder := _DECODERS.get(kind)) is None:
        raise DecodeError(f"not a fetch message, but of kind {kind}")
    return decoder(id_, fields)


def _decode_ask(id_: int, fields: Sequence[object]) -> FetchMessage:
    key, view, offset, total, flags, failed, stalled, *more = array(fields, at_least=7, at_most=_MAX_FIELDS)
    said = integer(flags, U16)
    need = FetchNeed(
        integer(offset, U64),
        integer(total, U64),
        failed=_numbers(failed, MAX_FAILED_SOURCES),
        stalled=_numbers(stalled, MAX_FAILED_SOURCES),
        can_serve_partial=not said & _FLAG_NO_PARTIAL,
        missing_bytes=integer(more[2], U64) if len(more) > 2 else 0,
        is_lease_only=bool(said & _FLAG_LEASE_ONLY),
    )
    return FetchRequest(id_, packed_key(key), integer(view, U64), need, bool(said & _FLAG_MUST_DECIDE))


def _decode_told(id_: int, fields: Sequence[object]) -> FetchMessage:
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
    told = []
    for one in array(items, at_most=MAX_PROGRESS_ITEMS):
        key, token, offset, total, state, *parent = array(one, at_least=5, at_most=_MAX_FIELDS)
        told.append(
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
        tuple(told),
    )


_DECODERS: Final[dict[int, Callable[[int, Sequence[object]], FetchMessage]]] = {
    FetchKind.ASK: _decode_ask,
    FetchKind.TOLD: _decode_told,
    FetchKind.PROGRESS: _decode_progress,
}


def _numbers(value: object, at_most: int) -> tuple[int, ...]:
    return tuple(integer(one, U64) for one in array(value, at_most=at_most))
