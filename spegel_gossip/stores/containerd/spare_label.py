"""Encodes and decodes the label that marks a containerd image as an extra copy made for `--min-copies`.

The label is a JSON array that other releases also read, so fields may only be appended.
"""

from __future__ import annotations

import json
from typing import Final

from spegel_gossip.errors import SpegelGossipError
from spegel_gossip.oci.descriptor import Descriptor
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.reference import Reference
from spegel_gossip.stores.inventory import ImageRecord

SPARE_PREFIX: Final = "spare.invalid/"
SPARE_LABEL: Final = "spegel-gossip/spare-of"


def encode_spare(name: Reference, root: Descriptor, updated_at: float) -> str:
    return json.dumps([str(name), str(root.digest), root.size, root.media_type, updated_at])


def decode_spare(record_name: str, label: str) -> ImageRecord | None:
    """Parse the label, or return None if it is invalid or the image is not named like a spare."""
    # `ctr images tag` copies labels, so the label alone is not enough.
    if not record_name.startswith(SPARE_PREFIX):
        return None
    try:
        name, digest, size, media_type, updated_at, *_ = json.loads(label)
        root = Descriptor(Digest.parse(str(digest)), int(size), str(media_type))
        return ImageRecord(record_name, root, float(updated_at), spare_of=str(name))
    except (ValueError, TypeError, OverflowError, RecursionError, SpegelGossipError):
        return None
