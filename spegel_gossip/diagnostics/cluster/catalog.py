"""Merges the image lists of all members into one list for the cluster."""

import fnmatch
import re
from bisect import insort
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from typing import Final

from spegel_gossip.diagnostics.cluster.reports import ReportedImage
from spegel_gossip.diagnostics.cluster.shapes import CatalogShape, ClusterImageShape
from spegel_gossip.oci.errors import InvalidReferenceError
from spegel_gossip.oci.filters import ContentFilter
from spegel_gossip.oci.reference import Reference, without_transport

MAX_IMAGES: Final = 30_000
"""Maximum number of distinct images listed, so that the list fits in the pod's memory limit."""

MAX_HOLDERS_SHOWN: Final = 3
"""Maximum number of nodes named per image. The `holders` command lists more."""


@dataclass(slots=True)
class _Copies:
    """The cluster's copies of one image, identified by repository and digest regardless of tag."""

    tags: set[str] = field(default_factory=set)
    size: int = 0
    count: int = 0
    platforms: dict[str, int] = field(default_factory=dict)
    zones: list[str] = field(default_factory=list)
    holders: list[str] = field(default_factory=list)
    last_holder: str = ""
    warm: int = 0
    lacks_login: bool = True
    is_private: bool = True
    pulled_tags: set[str] = field(default_factory=set)
    """The tags that are no unshared import on some node."""

    def add(self, image: ReportedImage, node: str, zone: str) -> None:
        self.tags.add(image.tag)
        if not image.is_unshared_import:
            self.pulled_tags.add(image.tag)
        self.size = max(self.size, image.size)
        if image.is_warm:
            self.warm += 1
        self.lacks_login &= image.lacks_login
        self.is_private &= image.is_private
        if not image.is_complete or node == self.last_holder:
            return
        self.last_holder = node
        self.count += 1
        for platform in image.platforms:
            self.platforms[platform] = self.platforms.get(platform, 0) + 1
        if zone and zone not in self.zones:
            insort(self.zones, zone)
        insort(self.holders, node)
        del self.holders[MAX_HOLDERS_SHOWN:]

    def risk(self, wanted: int) -> str:
        if self.count == 0:
            return "no complete copy"
        if self.lacks_login:
            return "no known login"
        if self.is_private:
            return "not public"
        # A copy for another platform cannot start the pod, so the scarcest platform decides.
        fewest, platform = min(((n, name) for name, n in self.platforms.items()), default=(self.count, ""))
        suffix = f" for {platform}" if fewest < self.count else ""
        if fewest < wanted:
            return f"{fewest} of {wanted} copies{suffix}"
        return f"single copy{suffix}" if fewest == 1 else ""


class ClusterCatalog:
    """Merges the members' image lists. Memory use depends on the number of distinct images."""

    def __init__(self) -> None:
        self._images: dict[tuple[str, str], _Copies] = {}
        self._current: dict[tuple[str, str], tuple[int, str]] = {}
        """By repository and tag: the version and the digest of the latest pull from the registry."""
        self._nodes: set[str] = set()
        self.is_truncated = False

    def add(self, images: Iterable[ReportedImage], *, node: str, zone: str) -> None:
        self._nodes.add(node)
        for image in images:
            key = image.repository, image.digest
            if key not in self._images:
                if len(self._images) >= MAX_IMAGES:
                    self.is_truncated = True
                    continue
                self._images[key] = _Copies()
            self._images[key].add(image, node, zone)
            if image.tag_version > self._current.get(tag := (image.repository, image.tag), (0, ""))[0]:
                self._current[tag] = image.tag_version, image.moved_to or image.digest

    def rows(
        self, filters: ContentFilter, copies_wanted: Callable[[Reference], int]
    ) -> Iterator[ClusterImageShape]:
        """Yield the rows of the `images` table: one per (tag, digest) pair, and one per untagged digest."""
        for (repository, digest), copies in self._images.items():
            for tag in list(filter(None, copies.tags)) or [""]:
                name = f"{repository}:{tag}" if tag else f"{repository}@{digest}"
                try:
                    reference = Reference.parse(name)
                except InvalidReferenceError:
                    continue
                if filters.allows_image(reference):
                    wanted = copies_wanted(reference)
                    # An image that was preloaded on every node needs no sharing.
                    needs_policy = tag not in copies.pulled_tags and copies.count < len(self._nodes)
                    risk = "import not shared" if needs_policy else copies.risk(wanted)
                    yield {
                        "name": name,
                        "digest": digest,
                        "size": copies.size,
                        "platforms": dict(sorted(copies.platforms.items())),
                        "copies": copies.count,
                        "wanted": wanted,
                        "zones": copies.zones,
                        "holders": copies.holders,
                        "risk": self._risk_of_move(repository, tag, digest) or risk,
                        "warm": copies.warm,
                        "needs_policy": needs_policy,
                    }

    def _risk_of_move(self, repository: str, tag: str, digest: str) -> str:
        """Say why the copies of a tag's earlier image give no cover, unless its new image replaces them.

        In an outage the tag means the new image, also for a platform that has not pulled it yet.
        """
        _, current = self._current.get((repository, tag), (0, digest))
        old, new = self._images[repository, digest], self._images.get((repository, current))
        if current == digest or (new is None and self.is_truncated):
            return ""
        moved = f"tag moved to {current.partition(':')[2][:12]}, which has no complete copy"
        if new is None or not new.count:
            return moved
        uncovered = sorted(old.platforms.keys() - new.platforms.keys())
        return f"{moved} for {', '.join(uncovered)}" if uncovered else ""


def select(catalog: CatalogShape, pattern: str, *, only_at_risk: bool = False) -> CatalogShape:
    """Filter the image list by `pattern`, a case-insensitive substring that may have shell wildcards.

    Digests are searched only if `pattern` contains `sha256:` or `sha512:`.
    """
    pattern = without_transport(pattern.strip()).lower()
    wildcard = re.compile(fnmatch.translate(f"*{pattern}*"))
    # Search digests only on request: "db" or "12" occurs in one digest out of five.
    has_digest = "sha256:" in pattern or "sha512:" in pattern

    def matches(image: ClusterImageShape) -> bool:
        name, digest = image["name"].lower().partition("@")[0], image["digest"]
        texts = (f"{name}@{digest}", f"{name.rpartition(':')[0]}@{digest}") if has_digest else (name,)
        return any(pattern in text or wildcard.match(text) for text in texts)

    images = [image for image in catalog["images"] if image["risk"] or not only_at_risk]
    if pattern:
        images = list(filter(matches, images))
    at_risk = sum(bool(image["risk"]) for image in images)
    return {**catalog, "images": images, "total": len(images), "at_risk": at_risk}
