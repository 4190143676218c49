"""The kinds of copy, the names of their image records, and the label that marks such a record.

The label is a JSON array that other releases also read, so fields may only be appended.
"""

import hashlib
import json
from collections.abc import Sequence
from enum import Enum
from typing import Final

from spegel_gossip.errors import SpegelGossipError
from spegel_gossip.interfaces.spares import Image
from spegel_gossip.oci.descriptor import Descriptor
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.reference import Reference
from spegel_gossip.stores.inventory import HiddenManifest, ImageRecord

SPARE_PREFIX: Final = "spare.invalid/"
SPARE_LABEL: Final = "spegel-gossip/spare-of"

MAX_NEW_BASES: Final = 8
"""Bases that a node stores at once. At the limit, a build gets its base without the node's storing it."""


class CopyKind(Enum):
    """The purpose of a copy.

    `prefix` begins the last part of a record's name. The prefix is short, because names have a length limit.

    `containerd_lease` protects an unfinished copy from garbage collection. Every copy of a kind uses the same
    name, so that the mirror can find and delete a lease that a crash has left. Several bases are stored at
    once, so their leases are numbered.
    """

    PACKED = "", "spegel-gossip-spare"
    WARM = "warm-", "spegel-gossip-warm"
    PREFETCHED = "pre-", "spegel-gossip-prefetch"
    BASE = "base-", "spegel-gossip-base"

    def __init__(self, prefix: str, containerd_lease: str) -> None:
        self.prefix, self.containerd_lease = prefix, containerd_lease

    @classmethod
    def of(cls, record_name: str) -> CopyKind | None:
        """Return None unless the record is a copy. A copy with a tag is a spare from release 0.3.0."""
        if not record_name.startswith(SPARE_PREFIX):
            return None
        last = "" if ":" in record_name else record_name.rpartition("/")[2]
        return next(kind for kind in reversed(cls) if last.startswith(kind.prefix))

    @property
    def is_unpacked(self) -> bool:
        return self in {CopyKind.WARM, CopyKind.PREFETCHED}

    @property
    def is_hidden(self) -> bool:
        """Whether containerd sees only a placeholder, so that a pod still has to pull the image."""
        return self is not CopyKind.PACKED

    @property
    def containerd_leases(self) -> list[str]:
        if self is CopyKind.BASE:
            return [f"{self.containerd_lease}-{number}" for number in range(MAX_NEW_BASES)]
        return [self.containerd_lease]

    def record_name(self, image: Image, separator: str = "/") -> str:
        """Return the containerd image name under which a copy of `image` is stored.

        The name includes the repository, so that operators recognize the copy in `ctr images ls`. A long
        repository is truncated, because names are limited to 255 characters.
        """
        repository = image.name.repository[:200].rstrip("/._-")
        suffix = hashlib.sha256(image.key.encode()).hexdigest()[:32]
        return f"{SPARE_PREFIX}{repository}{separator}{self.prefix}{suffix}"


def encode_spare(
    name: Reference, root: Descriptor, updated_at: float, hidden: Sequence[HiddenManifest] = ()
) -> str:
    fields = [str(name), str(root.digest), root.size, root.media_type, updated_at]
    entries = [[str(one.digest), one.size, str(one.wrapper)] for one in hidden]
    return json.dumps([*fields, entries] if entries else fields)


def decode_spare(record_name: str, label: str) -> ImageRecord | None:
    """Parse the label, or return None if it is invalid or the image is not named like a spare."""
    # `ctr images tag` copies labels, so the label alone is not enough.
    if not record_name.startswith(SPARE_PREFIX):
        return None
    try:
        name, digest, size, media_type, updated_at, *appended = json.loads(label)
        root = Descriptor(Digest.parse(str(digest)), int(size), str(media_type))
        entries = appended[0] if appended else []
        hidden = tuple(
            HiddenManifest(Digest.parse(str(manifest)), int(length), Digest.parse(str(wrapper)))
            for manifest, length, wrapper, *_ in entries
        )
        return ImageRecord(record_name, root, float(updated_at), spare_of=str(name), hidden=hidden)
    except ValueError, TypeError, OverflowError, RecursionError, SpegelGossipError:
        return None
