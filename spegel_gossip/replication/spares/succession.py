"""Decides which image is the next version of which, without I/O.

A *series* is the images of one repository whose tags differ only in numbers and commit hashes: `api-1.4` and
`api-2.0` are one series, while `ml-7`, `api-2.1-canary` and `latest` each start another. Images that were
pulled by digest form one series too.

The *successor* on a node is the newest image of a series that is newer than all that the node has of it, and
does not have a lower version. *Newer* means built later. Reproducible builds all claim one time, and then the
higher version is newer, or else the image that reached the cluster later.

A tag means the image that it was last pulled as, so a node also follows a tag that moves back.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Final

from spegel_gossip.interfaces.spares import Image
from spegel_gossip.oci.descriptor import Descriptor
from spegel_gossip.oci.reference import Reference

_HASH: Final = re.compile(r"[0-9a-f]{7,}")
"""A commit hash. It may happen to have only digits, so timestamps count as hashes too."""

_VERSION: Final = re.compile(r"[0-9]+(?:\.[0-9]+)*")


def series_of(name: Reference) -> str:
    shape = _VERSION.sub("*", _HASH.sub("#", name.tag or ""))
    return f"{name.registry}/{name.repository}:{shape}"


@dataclass(frozen=True, kw_only=True)
class Release:
    """An image, and the evidence of its place in its series. `image.updated_at` is its latest pull."""

    image: Image

    built_at: float
    """The `created` of its config, or 0."""

    arrived_at: float
    """The earliest time at which a node is known to have stored it."""

    base: str
    """The digest of its lowest layer."""

    @cached_property
    def series(self) -> str:
        return series_of(self.image.name)

    @cached_property
    def version(self) -> tuple[tuple[int, ...], ...]:
        texts = _VERSION.findall(_HASH.sub("#", self.image.name.tag or ""))
        return tuple(tuple(map(int, text.split("."))) for text in texts)

    @property
    def recency(self) -> tuple[float, tuple[tuple[int, ...], ...], float]:
        return self.built_at, self.version, self.arrived_at

    @property
    def branch(self) -> int | str | None:
        """What tells apart the images of a series that are in use side by side.

        That is the major version, as in `14.2` and `16.1`, or the base layer if the name has no version.
        """
        if not self.version:
            return self.base
        return self.version[0][0] if len(self.version[0]) > 1 else None

    def merged(self, other: Release) -> Release:
        """Combine two reports of one image."""
        return Release(
            image=max(self.image, other.image, key=lambda image: image.updated_at),
            built_at=max(self.built_at, other.built_at),
            arrived_at=min(self.arrived_at, other.arrived_at),
            base=self.base or other.base,
        )


def choose_successors(
    used: Sequence[Release], others: Iterable[Release], is_wanted: Callable[[Reference, bool], bool]
) -> dict[str, Release]:
    """Return the image to keep warm in each series, given the images that this node has pulled.

    `is_wanted` receives an image's name, and whether this node uses its series.
    """
    reports = [*used, *others]
    arrivals: dict[Descriptor, float] = {}
    for one in reports:
        arrivals[one.image.manifest] = min(one.arrived_at, arrivals.get(one.image.manifest, one.arrived_at))

    def selected(releases: Iterable[Release]) -> dict[str, list[Release]]:
        by_series = defaultdict(list)
        for one in releases:
            if is_wanted(one.image.name, one.series in used_series):
                earliest = arrivals[one.image.manifest]
                by_series[one.series].append(
                    one if one.arrived_at == earliest else replace(one, arrived_at=earliest)
                )
        return by_series

    used_series, pulled = {one.series for one in used}, {one.image.manifest for one in used}
    own, successors = selected(used), {}
    for series, candidates in selected(_current(reports)).items():
        running = max(own[series], key=lambda one: one.recency, default=None)
        if running is not None:
            later = [one for one in candidates if _succeeds(one, running)]
            candidates = [one for one in later if one.branch == running.branch] or later
        newest = max(candidates, key=lambda one: one.recency, default=None)
        if newest is not None and newest.image.manifest not in pulled:
            successors[series] = newest
    return successors


def _succeeds(candidate: Release, running: Release) -> bool:
    if candidate.image.name == running.image.name:
        return candidate.image.manifest != running.image.manifest
    return candidate.version >= running.version and candidate.recency > running.recency


def _current(reports: Sequence[Release]) -> list[Release]:
    """Return the image that each name means now.

    When a tag moves, containerd keeps the previous image under its digest. So an image without a tag is left
    out if a tagged image of its repository is newer.
    """
    by_name = {one.image.name: one for one in sorted(reports, key=lambda one: one.image.updated_at)}
    tagged = sorted((one for one in by_name.values() if one.image.name.tag), key=_times)
    newest = {one.image.repository: one for one in tagged}
    return [
        one
        for one in by_name.values()
        if one.image.name.tag
        or (other := newest.get(one.image.repository)) is None
        or other.image.manifest == one.image.manifest
        or _times(other) < _times(one)
    ]


def _times(release: Release) -> tuple[float, float]:
    return release.built_at, release.arrived_at
