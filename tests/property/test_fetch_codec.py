import msgpack
import pytest
from hypothesis import given
from hypothesis import strategies as st

from spegel_gossip.errors import DecodeError
from spegel_gossip.interfaces.keys import PackedKey
from spegel_gossip.routing.swarm.codec import decode_fetch_untrusted, encode_fetch, is_fetch_message
from spegel_gossip.routing.swarm.messages import (
    MAX_FAILED_SOURCES,
    MAX_PROGRESS_ITEMS,
    MAX_SOURCES,
    DownloadReport,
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

MAX_DATAGRAM = 1_100
u64 = st.integers(0, (1 << 64) - 1)
keys = st.binary(min_size=33, max_size=33).map(PackedKey)
needs = st.builds(
    FetchNeed,
    *(u64, u64),
    failed=st.lists(u64, max_size=MAX_FAILED_SOURCES).map(tuple),
    stalled=st.lists(u64, max_size=MAX_FAILED_SOURCES).map(tuple),
    can_serve_partial=st.booleans(),
    missing_bytes=u64,
    slow=st.lists(u64, max_size=MAX_FAILED_SOURCES).map(tuple),
    slower_than_registry=st.lists(u64, max_size=MAX_FAILED_SOURCES).map(tuple),
    is_untested=st.booleans(),
    is_slow=st.booleans(),
    role=st.sampled_from(Role),
    is_lease_only=st.booleans(),
)
asks = st.builds(FetchRequest, u64, keys, u64, needs, st.booleans())
told = st.builds(
    FetchResponse,
    *(u64, st.integers(0, 255), st.lists(u64, max_size=MAX_SOURCES).map(tuple), u64, u64, u64, u64),
)
items = st.builds(ProgressItem, keys, u64, u64, u64, st.integers(0, 255))
rates = (
    st.builds(LinkReport, *[u64] * 8)
    | st.builds(SlowNotice, u64, u64, u64)
    | st.builds(DownloadReport, u64, u64)
)
reports = st.builds(
    Progress,
    *(u64, st.integers(0, 65_535), st.booleans(), st.lists(items, max_size=MAX_PROGRESS_ITEMS).map(tuple)),
)


@given(st.one_of(asks, told, reports, rates))
def test_what_was_encoded_is_decoded(message: FetchMessage) -> None:
    data = encode_fetch(message)
    assert is_fetch_message(data)
    assert decode_fetch_untrusted(data) == message


@given(st.one_of(asks, told, reports, rates))
def test_every_message_fits_into_a_datagram(message: FetchMessage) -> None:
    assert len(encode_fetch(message)) <= MAX_DATAGRAM


@given(st.one_of(asks, told, reports, rates), st.integers(0, 40))
def test_a_message_of_a_later_release_with_more_fields_is_one_too(message: FetchMessage, more: int) -> None:
    longer = msgpack.packb([*msgpack.unpackb(encode_fetch(message)), *range(more)])
    assert is_fetch_message(longer)
    assert type(decode_fetch_untrusted(longer)) is type(message)


@given(st.one_of(st.binary(max_size=64), asks.map(encode_fetch), reports.map(encode_fetch)), st.data())
def test_anything_else_is_a_decode_error_and_nothing_else(data: bytes, drawn: st.DataObject) -> None:
    cut = drawn.draw(st.integers(0, len(data)))
    flipped = bytearray(data[:cut])
    if flipped:
        flipped[drawn.draw(st.integers(0, len(flipped) - 1))] ^= 1 << drawn.draw(st.integers(0, 7))
    try:
        decode_fetch_untrusted(bytes(flipped))
    except DecodeError:
        return


def test_fields_of_later_releases_are_skipped() -> None:
    import msgpack

    ask = FetchRequest(7, PackedKey(b"\x01" + bytes(32)), 1, FetchNeed(2, 3))
    fields = msgpack.unpackb(encode_fetch(ask))
    for count in range(1, 65 - len(fields)):
        data = msgpack.packb([*fields, *["later"] * count])
        assert is_fetch_message(data)
        assert decode_fetch_untrusted(data) == ask


@pytest.mark.parametrize("data", [b"", b"\x93\x01\x01\xc0", b"\x20\x20", b"\xdc\x00\x10"])
def test_other_messages_are_not_taken_for_these(data: bytes) -> None:
    assert not is_fetch_message(data)
