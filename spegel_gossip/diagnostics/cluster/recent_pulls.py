"""Groups the members' recent pulls by digest, within a budget, for the status page's roll-outs."""

import math
import re
from dataclasses import dataclass, field
from typing import Final

from spegel_gossip.diagnostics.cluster.reports import PullProgress, StatusReport
from spegel_gossip.interfaces.messages import decode_untrusted, encode

MAX_BYTES: Final = 16 << 20
"""The memory for the pulls. Beyond it, the images that the page would show last are only counted."""

_ENTRY_BYTES: Final = 100
_IMAGE_BYTES: Final = 500
"""About what Python needs for a node's entry, and for an image's, apart from the encoded pulls."""

MAX_NAMES: Final = 8
"""At the limit, a roll-out omits the names that sort last."""

type ImageKey = tuple[str, str]
"""An image's repository and digest."""


@dataclass(slots=True)
class _Image:
    own: dict[str, bytes] = field(default_factory=dict)
    """Each node's pull, encoded, which takes a fifth of the memory."""

    copied: dict[str, PullProgress] = field(default_factory=dict)
    tags: list[str] = field(default_factory=list)
    """The pulls' names that have a tag, sorted."""

    size: int = _IMAGE_BYTES
    rank: tuple[int, float] = (3, math.inf)
    """The best `_rank` of the pulls."""


def _rank(pull: PullProgress) -> tuple[int, float]:
    """Return a sort key that puts running pulls first, then stalled ones, and then the latest."""
    if pull.state == "warm":
        return 3, math.inf
    return {"pulling": 0, "stalled": 1}.get(pull.state, 2), pull.age_ms


def _importance(pull: PullProgress) -> tuple[bool, bool, int]:
    """Choose among a node's pulls of one digest, such as those of two tags."""
    return pull.state != "warm", pull.state != "done", pull.received


def _decode(data: bytes) -> PullProgress:
    return decode_untrusted(data, PullProgress, what="pull")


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
                if node not in image.own or _importance(pull) > _importance(_decode(image.own[node])):
                    image.own[node] = data
                image.rank = min(image.rank, _rank(pull))
        for name, pull in report.orphaned_pulls:
            if (image := self._entry_for(pull, 5 * len(encode(pull)))) is not None:
                copies = pull, image.copied.get(name, pull)
                image.copied[name] = max(copies, key=lambda one: (one.received, one.state == "done"))
        if self._size > MAX_BYTES:
            for key in self._ranked()[:0:-1]:
                if self._size > MAX_BYTES // 2:
                    self._size -= self._images.pop(key).size
                    self._dropped.add(hash(key))

    def images(self) -> list[ImageKey]:
        """Return the pulled images whose pulls were kept, those that need attention first."""
        return [key for key in self._ranked() if hash(key) in self._pulled]

    def of(self, key: ImageKey) -> dict[str, PullProgress]:
        """Return each node's pull of an image. A node's own report replaces a backup's."""
        image = self._images[key]
        return image.copied | {node: _decode(data) for node, data in image.own.items()}

    def names_of(self, key: ImageKey) -> list[str]:
        """Return the names with a tag under which nodes pull an image, or else its name by digest."""
        return self._images[key].tags or ["@".join(key)]

    def _entry_for(self, pull: PullProgress, size: int) -> _Image | None:
        if not pull.digest:
            return None
        repository = re.sub(r"(:[^/:@]*)?(@[^/@]*)?$", "", pull.image, count=1)
        key = repository, pull.digest
        if pull.state != "warm":
            self._pulled.add(hash(key))
        if hash(key) in self._dropped:
            return None
        if key not in self._images:
            self._images[key] = _Image()
            self._size += _IMAGE_BYTES
        image = self._images[key]
        if pull.image.startswith(f"{repository}:"):
            image.tags = sorted({*image.tags, pull.image})[:MAX_NAMES]
        image.size += size + _ENTRY_BYTES
        self._size += size + _ENTRY_BYTES
        return image

    def _ranked(self) -> list[ImageKey]:
        def rank(key: ImageKey) -> tuple[tuple[int, float], ImageKey]:
            image = self._images[key]
            orphans = (pull for node, pull in image.copied.items() if node not in image.own)
            return min([image.rank, *map(_rank, orphans)]), key

        return sorted(self._images, key=rank)
