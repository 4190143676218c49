"""Encodes and decodes offers, which ask a peer to store an extra copy of an image for `--min-copies`.

An offer is idempotent, and the sender repeats it until the copy appears in the directory.
"""

from enum import IntEnum
from typing import Annotated, Final

from msgspec import Meta

from spegel_gossip.errors import DecodeError
from spegel_gossip.interfaces.messages import Unsigned, WireStruct, decode_untrusted, encode
from spegel_gossip.interfaces.spares import Image
from spegel_gossip.oci.descriptor import Descriptor
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.errors import InvalidDigestError, InvalidReferenceError
from spegel_gossip.oci.manifest import MAX_DESCRIPTORS, MAX_MEDIA_TYPE_LENGTH, MAX_SIZE
from spegel_gossip.oci.reference import Reference

OFFER_PATH: Final = "/spares/offer"

_MAX_TIME_MS: Final = 2**63
"""The latest accepted time of an image. As a float, a later time could round up beyond `Unsigned`."""


class Reply(IntEnum):
    """The HTTP status with which a peer responds when asked to store an extra copy of an image."""

    ACCEPTED = 202
    DECLINED = 409

    UNSUPPORTED = 404
    """The peer cannot store extra copies, because `--min-copies` is not set."""


_Name = Annotated[str, Meta(max_length=1_024)]


class _Blob(WireStruct, frozen=True):
    digest: _Name
    size: Annotated[int, Meta(ge=0, le=MAX_SIZE)]
    media_type: Annotated[str, Meta(max_length=MAX_MEDIA_TYPE_LENGTH, pattern=r"\A[ -~]*\Z")]


_Blobs = Annotated[tuple[_Blob, ...], Meta(min_length=1, max_length=MAX_DESCRIPTORS + 1)]


class WireImage(WireStruct, frozen=True):
    """An `Image` in a message. An offer consists of one."""

    name: _Name
    manifests: _Blobs
    parts: _Blobs
    updated_at_ms: Unsigned

    @classmethod
    def of(cls, image: Image) -> WireImage:
        manifests, parts = (
            tuple(_Blob(str(blob.digest), blob.size, blob.media_type) for blob in blobs)
            for blobs in (image.manifests, image.parts)
        )
        return cls(str(image.name), manifests, parts, max(0, int(image.updated_at * 1000)))

    def parse_untrusted(self) -> Image:
        try:
            name = Reference.parse(self.name)
            manifests, parts = (
                tuple(Descriptor(Digest.parse(blob.digest), blob.size, blob.media_type) for blob in blobs)
                for blobs in (self.manifests, self.parts)
            )
        except (InvalidDigestError, InvalidReferenceError) as exc:
            raise DecodeError(f"malformed description of an image: {exc}") from exc
        updated_at = min(self.updated_at_ms, _MAX_TIME_MS) / 1000
        return Image(name=name, manifests=manifests, parts=parts, updated_at=updated_at)


def encode_offer(image: Image) -> bytes:
    return encode(WireImage.of(image))


def decode_offer_untrusted(body: bytes) -> Image:
    return decode_untrusted(body, WireImage, what="offer of a spare copy").parse_untrusted()
