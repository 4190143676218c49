"""Groups the members' recent pulls by name and digest, within a budget, for the status page's roll-outs."""

import math
from dataclasses import dataclass, field
from typing import Final

from spegel_gossip.diagnostics.cluster.reports import PullProgress, StatusReport
from spegel_gossip.interfaces.messages import decode_untrusted, encode

MAX_BYTES: Final = 16 << 20
"""The memory for the pulls. Beyond it, the images that the page would show last are only counted."""

_ENTRY_BYTES: Final = 100
_IMAGE_BYTES: Final = 500
"""About what Python needs for a node's entry, and for an image's, apart from the encoded pulls."""

type ImageKey = tuple[str, str]
"""An image's name and digest. The digest is empty for the pulls whose nodes do not know it."""


@dataclass(slots=True)
class _Image:
    own: dict[str, bytes] = field(default_factory=dict)
    """Each node's pull, encoded, which takes a fifth of the memory."""

    witnessed: dict[str, PullProgress] = field(default_factory=dict)
    size: int = _IMAGE_BYTES
    rank: tuple[int, float] = (3, math.inf)
    """The best `_rank` of the pulls."""


def _rank(pull: PullProgress) -> tuple[int, float]:
    """Return a sort key that puts running pulls first, then stalled ones, and then the latest."""
    if pull.state == "warm":
        return 3, math.inf
    return {"pulling": 0, "stalled": 1}.get(pull.state, 2), pull.age_ms


class RecentPulls:
    def __init__(self) -> None:
        self._images: dict[ImageKey, _Image] = {}
        self._size = 0
        self._dropped: set[int] = set()
        self._pulled: set[int] = set()
        """The hashes of the keys of the images that some node has pulled, and not just warmed."""

    @property
    def count(self) -> int:
        """The number of images that some node has pulled."""
        return len(self._pulled)

    def add(self, node: str, report: StatusReport) -> None:
        for pull in report.pulls:
            data = encode(pull)
            if (image := self._entry_for(pull, len(data))) is not None:
                image.own[node], image.rank = data, min(image.rank, _rank(pull))
        for name, pull in report.witnessed_pulls:
            if (image := self._entry_for(pull, 5 * len(encode(pull)))) is not None:
                copies = pull, image.witnessed.get(name, pull)
                image.witnessed[name] = max(copies, key=lambda one: (one.received, one.state == "done"))
        if self._size > MAX_BYTES:
            for key in self._ranked()[:0:-1]:
                if self._size > MAX_BYTES // 2:
                    self._size -= self._images.pop(key).size
                    self._dropped.add(hash(key))

    def images(self) -> list[ImageKey]:
        """Return the pulled images whose pulls were kept, those that need attention first."""
        return [key for key in self._ranked() if hash(key) in self._pulled]

    def of(self, key: ImageKey) -> dict[str, PullProgress]:
        """Return each node's pull of an image. A node's own report replaces a witness's."""
        image = self._images[key]
        own = {node: decode_untrusted(data, PullProgress, what="pull") for node, data in image.own.items()}
        return image.witnessed | own

    def without_digest(self, name: str) -> set[str]:
        """Return the nodes that pull a name without knowing its digest."""
        image = self._images.get((name, ""), _Image())
        return {*image.own, *image.witnessed}

    def _entry_for(self, pull: PullProgress, size: int) -> _Image | None:
        key = pull.image, pull.digest
        if pull.state != "warm":
            self._pulled.add(hash(key))
        if hash(key) in self._dropped:
            return None
        if key not in self._images:
            self._images[key] = _Image()
            self._size += _IMAGE_BYTES
        image = self._images[key]
        image.size += size + _ENTRY_BYTES
        self._size += size + _ENTRY_BYTES
        return image

    def _ranked(self) -> list[ImageKey]:
        def rank(key: ImageKey) -> tuple[tuple[int, float], ImageKey]:
            image = self._images[key]
            orphans = (pull for node, pull in image.witnessed.items() if node not in image.own)
            return min([image.rank, *map(_rank, orphans)]), key

        return sorted(self._images, key=rank)
