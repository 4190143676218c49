"""Encodes and decodes the request and response bodies of a membership table exchange (push-pull).

A body is one msgpack array that starts with its kind. Table entries are decoded lazily, so that a large table
does not block the event loop.
"""

import struct
from collections.abc import Iterator, Sequence
from typing import Annotated, Final

import msgspec
from msgspec import Meta, Raw, Struct

from spegel_gossip.errors import DecodeError
from spegel_gossip.swim.claim_codec import (
    array_header,
    claim_untrusted,
    pack_claim,
)
from spegel_gossip.swim.claims import Claim
from spegel_gossip.swim.messages import BucketClaims, BucketHashes, PushPullKind
from spegel_gossip.swim.names import MAX_NAME_BYTES, Name, check_text

MAX_BUCKETS: Final = 1024
MAX_PUSH_PULL_CLAIMS: Final = 32_768
MAX_PUSH_PULL_BYTES: Final = 16 << 20
"""Maximum body size in a membership table exchange. A table of 16,384 members takes about 1.5 MB."""

PushPullBody = BucketHashes | BucketClaims

_HASH = struct.Struct("!Q")


class _Hashes(Struct, array_like=True, tag=PushPullKind.HASHES.value):
    hashes: bytes


class EncodedClaims(Struct, array_like=True, tag=PushPullKind.CLAIMS.value):
    """A `BucketClaims` whose claims are decoded only on iteration, because a large table takes long."""

    name: Name
    bucket_count: Annotated[int, Meta(ge=0, le=MAX_BUCKETS)]
    buckets: Annotated[tuple[int, ...], Meta(max_length=MAX_BUCKETS)]
    claims: Annotated[list[Raw], Meta(max_length=MAX_PUSH_PULL_CLAIMS)]

    def __post_init__(self) -> None:
        check_text(self.name, max_bytes=MAX_NAME_BYTES)

    def __iter__(self) -> Iterator[Claim]:
        """Yield the table entries, skipping any whose member state this release does not know."""
        for encoded in self.claims:
            if (claim := claim_untrusted(bytes(encoded))) is not None:
                yield claim


_DECODER: msgspec.msgpack.Decoder[_Hashes | EncodedClaims] = msgspec.msgpack.Decoder(_Hashes | EncodedClaims)


def encode_push_pull(body: PushPullBody) -> bytes:
    match body:
        case BucketHashes(hashes):
            return msgspec.msgpack.encode(_Hashes(b"".join(map(_HASH.pack, hashes))))
        case BucketClaims(name, bucket_count, buckets, claims):
            rows = []
            for claim in claims[:MAX_PUSH_PULL_CLAIMS]:
                packed = pack_claim(claim)
                rows.append(array_header(packed.count) + packed.fields(claim.age))
            return encode_bucket_claims(name, bucket_count, buckets, rows)


def encode_bucket_claims(
    name: str, bucket_count: int, buckets: Sequence[int], claims: Sequence[bytes]
) -> bytes:
    """Encode a `BucketClaims` body whose `claims` are already encoded."""
    rows = [*map(Raw, claims[:MAX_PUSH_PULL_CLAIMS])]
    return msgspec.msgpack.encode(EncodedClaims(name, bucket_count, tuple(buckets), rows))


def read_push_pull_untrusted(body: bytes) -> BucketHashes | EncodedClaims:
    """Start decoding the body of a membership table exchange. Table entries are decoded on iteration."""
    if len(body) > MAX_PUSH_PULL_BYTES:
        raise DecodeError(
            f"the body of a membership table exchange has {len(body)} bytes, but the limit is "
            f"{MAX_PUSH_PULL_BYTES}"
        )
    try:
        read = _DECODER.decode(body)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as exc:
        raise DecodeError(f"malformed membership table exchange: {exc}") from exc
    if isinstance(read, _Hashes):
        return _bucket_hashes_untrusted(read.hashes)
    count = read.bucket_count
    if count & (count - 1) or len(read.buckets) > count or not all(0 <= one < count for one in read.buckets):
        raise DecodeError(f"malformed membership table exchange: invalid list of {count} hash buckets")
    return read


def _bucket_hashes_untrusted(hashes: bytes) -> BucketHashes:
    count, rest = divmod(len(hashes), _HASH.size)
    if rest or not 0 < count <= MAX_BUCKETS or count & (count - 1):
        raise DecodeError(
            f"malformed membership table exchange: the hash list has an invalid length ({len(hashes)} bytes)"
        )
    return BucketHashes(tuple(value for (value,) in _HASH.iter_unpack(hashes)))
