"""Groups the members' recent pulls by image, within a budget, for the status page's roll-outs."""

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
        self._images: dict[str, _Image] = {}
        self._size = 0
        self._dropped: set[int] = set()
        self._pulled: set[int] = set()
        """The hashes of the names of the images that some node has pulled, and not just warmed."""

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
            for name in self._ranked()[:0:-1]:
                if self._size > MAX_BYTES // 2:
                    self._size -= self._images.pop(name).size
                    self._dropped.add(hash(name))

    def images(self) -> list[str]:
        """Return the pulled images whose pulls were kept, those that need attention first."""
        return [name for name in self._ranked() if hash(name) in self._pulled]

    def of(self, name: str) -> dict[str, PullProgress]:
        """Return each node's pull of an image. A node's own report replaces a witness's."""
        image = self._images[name]
        own = {node: decode_untrusted(data, PullProgress, what="pull") for node, data in image.own.items()}
        return image.witnessed | own

    def _entry_for(self, pull: PullProgress, size: int) -> _Image | None:
        if pull.state != "warm":
            self._pulled.add(hash(pull.image))
        if hash(pull.image) in self._dropped:
            return None
        if pull.image not in self._images:
            self._images[pull.image] = _Image()
            self._size += _IMAGE_BYTES
        image = self._images[pull.image]
        image.size += size + _ENTRY_BYTES
        self._size += size + _ENTRY_BYTES
        return image

    def _ranked(self) -> list[str]:
        def rank(name: str) -> tuple[tuple[int, float], str]:
            image = self._images[name]
            orphans = (pull for node, pull in image.witnessed.items() if node not in image.own)
            return min([image.rank, *map(_rank, orphans)]), name

        return sorted(self._images, key=rank)
