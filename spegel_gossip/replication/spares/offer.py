"""Encodes and decodes offers, which ask a peer to store an extra copy of an image for `--min-copies`.

An offer is idempotent, and the sender repeats it until the copy appears in the directory. For compatibility
between releases, fields may only be appended.
"""

from __future__ import annotations

from enum import IntEnum
from typing import Final, cast

import msgpack

from spegel_gossip.errors import DecodeError
from spegel_gossip.interfaces.spares import Image
from spegel_gossip.oci.descriptor import Descriptor
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.errors import InvalidDigestError, InvalidReferenceError
from spegel_gossip.oci.manifest import MAX_DESCRIPTORS, MAX_MEDIA_TYPE_LENGTH, MAX_SIZE
from spegel_gossip.oci.reference import Reference
from spegel_gossip.swim.fields import integer, listed, text

OFFER_PATH: Final = "/spares/offer"

_MAX_NAME: Final = 1_024


class Reply(IntEnum):
    """The HTTP status with which a peer responds when asked to store an extra copy of an image."""

    ACCEPTED = 202
    DECLINED = 409

    UNSUPPORTED = 404
    """The peer cannot store extra copies, because its release is too old or `--min-copies` is not set."""


def encode_offer(image: Image) -> bytes:
    manifests, parts = (
        [[str(blob.digest), blob.size, blob.media_type] for blob in blobs]
        for blobs in (image.manifests, image.parts)
    )
    return cast(
        "bytes", msgpack.packb([str(image.name), manifests, parts, max(0, int(image.updated_at * 1000))])
    )


def decode_offer_untrusted(body: bytes) -> Image:
    try:
        name, manifests, parts, updated_at_ms, *_ = listed(msgpack.unpackb(body))
        return Image(
            name=Reference.parse(text(name, _MAX_NAME)),
            manifests=_descriptors(manifests),
            parts=_descriptors(parts),
            updated_at=integer(updated_at_ms, MAX_SIZE) / 1000,
        )
    except (
        ValueError,
        RecursionError,
        msgpack.UnpackException,
        InvalidDigestError,
        InvalidReferenceError,
    ) as exc:
        raise DecodeError(f"cannot decode a request to store a spare image copy: {exc}") from exc


def _descriptors(raw: object) -> tuple[Descriptor, ...]:
    if not 0 < len(rows := listed(raw)) <= MAX_DESCRIPTORS + 1:
        raise DecodeError(
            f"a request to store a spare image copy lists {len(rows)} blobs; "
            f"expected 1 to {MAX_DESCRIPTORS + 1}"
        )
    return tuple(
        Descriptor(
            Digest.parse(text(digest, _MAX_NAME)), integer(size, MAX_SIZE), text(kind, MAX_MEDIA_TYPE_LENGTH)
        )
        for digest, size, kind, *_ in map(listed, rows)
    )
