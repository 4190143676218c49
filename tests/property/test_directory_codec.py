"""Directory messages round-trip, and malformed input raises only `DecodeError`."""

import contextlib

import msgpack
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from spegel_gossip.errors import DecodeError
from spegel_gossip.interfaces.keys import PackedKey, pack_key, token_of, unpack_key_untrusted
from spegel_gossip.interfaces.messages import MAX_UNSIGNED
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.reference import TagName
from spegel_gossip.routing.directory.codec import (
    ADVERTISE_OVERHEAD,
    decode_untrusted,
    encode,
    encode_response_within,
    record_bytes,
)
from spegel_gossip.routing.directory.messages import (
    MAX_DOWNLOADS_LISTED,
    MAX_HOLDERS_ANSWERED,
    MAX_LOOKUP_KEYS,
    MAX_TAG_VERSIONS,
    MAX_VERSION_HOLDERS,
    MAX_WHY,
    Advertise,
    DownloadProgress,
    EndOfSync,
    KeyResult,
    LookupKey,
    LookupRequest,
    LookupResponse,
    Message,
    Receipt,
    Record,
    Resync,
    Summary,
    SwarmState,
    TagVersion,
    decode_note_untrusted,
    encode_note,
)

u64 = st.integers(0, MAX_UNSIGNED)
u32 = st.integers(0, 0xFFFFFFFF)
kinds = st.integers(0, 0xFF)
digests = st.one_of(
    st.binary(min_size=32, max_size=32).map(lambda raw: Digest("sha256", raw.hex())),
    st.binary(min_size=64, max_size=64).map(lambda raw: Digest("sha512", raw.hex())),
)
tags = st.builds(
    TagName,
    st.sampled_from(["docker.io", "registry.example:5000", "[::1]:80"]),
    st.sampled_from(["library/nginx", "a/b/c", "x" * 255]),
    st.from_regex(r"[a-zA-Z0-9_][a-zA-Z0-9._-]{0,127}", fullmatch=True),
)
keys = st.one_of(digests, tags).map(pack_key)
digest_keys = digests.map(pack_key)
records = st.one_of(
    st.builds(Record, keys, kinds, u64, u64),
    st.builds(Record, keys, kinds, u64, u64, digest_keys, u64),
)
summaries = st.builds(Summary, u32, u64)
hashes = st.lists(u64, max_size=MAX_HOLDERS_ANSWERED).map(tuple)
versions = st.builds(TagVersion, digest_keys, u64, st.lists(u64, max_size=MAX_VERSION_HOLDERS).map(tuple))
arrivals = st.builds(DownloadProgress, u64, u64, u64, st.none() | u64, u64)
counts = st.lists(arrivals, max_size=MAX_DOWNLOADS_LISTED).map(tuple), u64, u64
swarm_states = st.builds(SwarmState, *counts) | st.builds(
    SwarmState, *counts, hashes, st.booleans(), st.text(max_size=MAX_WHY)
)
key_results = st.one_of(
    st.builds(KeyResult, st.booleans(), st.booleans(), hashes, u64),
    st.builds(KeyResult, st.booleans(), st.booleans(), hashes, u64, digest_keys, u64),
    st.builds(
        KeyResult,
        st.booleans(),
        st.booleans(),
        hashes,
        u64,
        versions=st.lists(versions, max_size=MAX_TAG_VERSIONS).map(tuple),
        purged_at_ms=u64,
        swarm=st.none() | swarm_states,
    ),
)
answers = st.builds(LookupResponse, u64, u64, st.lists(key_results, max_size=MAX_LOOKUP_KEYS).map(tuple))
messages: st.SearchStrategy[Message] = st.one_of(
    st.builds(
        Advertise,
        u64,
        u64,
        u32,
        st.lists(records, max_size=5).map(tuple),
        st.none() | st.builds(EndOfSync.of, u64, summaries, u64),
    ),
    st.builds(Receipt, u64, kinds),
    st.builds(Resync, u64, u64),
    st.builds(LookupRequest, u64, kinds, st.lists(st.builds(LookupKey, keys, u64), max_size=5).map(tuple)),
    answers,
)


@given(messages)
def test_messages_round_trip(message: Message) -> None:
    assert decode_untrusted(encode(message)) == message


@given(messages, st.lists(st.tuples(st.integers(0, 4_000), st.integers(0, 255)), max_size=4), st.data())
@settings(max_examples=300)
def test_mutated_messages_raise_decode_error_only(
    message: Message, changes: list[tuple[int, int]], data: st.DataObject
) -> None:
    raw = bytearray(encode(message))
    for at, value in changes:
        raw[at % len(raw)] = value
    start = data.draw(st.integers(0, len(raw)))
    stop = data.draw(st.integers(start, len(raw)))
    for mutated in (bytes(raw), bytes(raw[:stop]), bytes(raw[start:]), bytes(raw[:start] + raw[stop:])):
        try:
            decoded = decode_untrusted(mutated)
        except DecodeError:
            continue
        # Any message that decodes must also round-trip.
        assert decoded is None or decode_untrusted(encode(decoded)) == decoded


@given(st.binary(max_size=200))
def test_random_bytes_raise_decode_error_only(data: bytes) -> None:
    for parse in (decode_untrusted, unpack_key_untrusted):
        with contextlib.suppress(DecodeError):
            parse(data)
    decode_note_untrusted(data, 0)


JSONLIKE = st.recursive(
    st.none()
    | st.booleans()
    | st.integers(-1, MAX_UNSIGNED)
    | st.floats()
    | st.binary(max_size=40)
    | st.text(max_size=5),
    lambda inner: st.lists(inner, max_size=6) | st.dictionaries(st.text(max_size=3), inner, max_size=2),
    max_leaves=12,
)


@given(st.integers(0, 9), u64, st.lists(JSONLIKE, max_size=6))
@settings(max_examples=300)
def test_arbitrary_msgpack_raises_decode_error_only(kind: int, id_: int, fields: list[object]) -> None:
    with contextlib.suppress(DecodeError):
        decode_untrusted(msgpack.packb([kind, id_, *fields]))


@given(messages, st.lists(JSONLIKE, max_size=3))
def test_trailing_fields_of_a_later_release_are_skipped(message: Message, more: list[object]) -> None:
    fields = msgpack.unpackb(encode(message))
    assert decode_untrusted(msgpack.packb([*fields, *more])) == message


def test_a_kind_of_a_later_release_is_skipped() -> None:
    assert decode_untrusted(msgpack.packb([200, 1, {"a": [1, 2]}])) is None


@given(st.lists(records, max_size=40), u64, u64, u32, st.builds(EndOfSync.of, u64, summaries, u64))
def test_an_advertisement_is_never_longer_than_its_estimate(
    some: list[Record], id_: int, boot: int, round_: int, end_of_sync: EndOfSync
) -> None:
    encoded = encode(Advertise(id_, boot, round_, tuple(some), end_of_sync))
    assert len(encoded) <= ADVERTISE_OVERHEAD + sum(map(record_bytes, some))


@given(answers, st.integers(1_000, 1_200))
def test_a_response_is_truncated_to_fit(answer: LookupResponse, max_bytes: int) -> None:
    encoded = encode_response_within(answer, max_bytes)
    decoded = decode_untrusted(encoded)
    assert isinstance(decoded, LookupResponse)
    assert len(encoded) <= max_bytes
    if not any(one.digest or one.versions for one in answer.answers):
        assert len(decoded.answers) == len(answer.answers)
    for cut, whole in zip(decoded.answers, answer.answers, strict=False):
        assert whole.holders[: len(cut.holders)] == cut.holders
        assert cut.digest == whole.digest
        # Truncation must not turn a hit into a miss.
        assert cut.is_miss == whole.is_miss


@given(st.one_of(digests, tags))
def test_keys_survive_packing(key: Digest | TagName) -> None:
    assert unpack_key_untrusted(pack_key(key)) == key


@given(digests)
def test_a_digest_is_its_own_token(digest: Digest) -> None:
    assert token_of(pack_key(digest)) == int(digest.hex[:16], 16)


@given(st.integers(4, 255), st.binary(min_size=1, max_size=100))
def test_an_unknown_key_kind_has_a_token_but_does_not_parse(kind: int, rest: bytes) -> None:
    packed = PackedKey(bytes((kind,)) + rest)
    assert 0 <= token_of(packed) <= MAX_UNSIGNED
    with pytest.raises(DecodeError):
        unpack_key_untrusted(packed)


@given(u64, summaries)
def test_a_ping_note_round_trips_in_sixteen_bytes(epoch: int, summary: Summary) -> None:
    raw = encode_note(epoch, summary)
    assert len(raw) == 16
    assert decode_note_untrusted(raw + b"more of a later release", epoch) == summary
