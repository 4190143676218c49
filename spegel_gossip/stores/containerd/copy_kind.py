"""The kinds of copy that the mirror stores in containerd, and how to delete them all."""

from __future__ import annotations

from enum import Enum

from spegel_gossip.interfaces.spares import Image
from spegel_gossip.stores.containerd.service import ContainerdService
from spegel_gossip.stores.containerd.spare_label import SPARE_PREFIX, spare_name


class CopyKind(Enum):
    """`prefix` begins the last part of a record's name. A longer one could exceed the limit of a name.

    `lease` protects an unfinished copy from garbage collection. Every copy of a kind uses the same name, so
    that it can find and delete a lease that a crash has left.
    """

    PACKED = "", "spegel-gossip-spare"
    WARM = "warm-", "spegel-gossip-warm"
    PREFETCHED = "pre-", "spegel-gossip-prefetch"

    def __init__(self, prefix: str, lease: str) -> None:
        self.prefix, self.lease = prefix, lease

    @classmethod
    def of(cls, record_name: str) -> CopyKind | None:
        """Return None unless the record is a copy. One with a tag is a spare, as 0.3.0 named them."""
        if not record_name.startswith(SPARE_PREFIX):
            return None
        last = "" if ":" in record_name else record_name.rpartition("/")[2]
        return next(kind for kind in reversed(cls) if last.startswith(kind.prefix))

    @property
    def is_unpacked(self) -> bool:
        return self is not CopyKind.PACKED

    def record_name(self, image: Image, separator: str = "/") -> str:
        return spare_name(image, self.prefix, separator)


def remove_all(service: ContainerdService, kinds: frozenset[CopyKind] = frozenset(CopyKind)) -> int:
    """Delete the copies of some kinds, even unfinished ones, and return their number. This call blocks."""
    names = [record.name for record in service.images() if CopyKind.of(record.name) in kinds]
    for name in names:
        service.delete_image(name)
    for kind in kinds:
        service.delete_lease(kind.lease)
    return len(names)
