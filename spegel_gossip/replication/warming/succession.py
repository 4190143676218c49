"""Decides which image is the next version of which, without I/O.

A *series* is the images of one repository whose tags differ only in numbers and commit hashes: `api-1.4` and
`api-2.0` are one series, while `ml-7`, `api-2.1-canary` and `latest` each start another. Images that were
pulled by digest form one series too.

A version's spelling does not start a series: `v1.2`, `1.2-rc.3` and `1.2-21.g3f9c2ab` belong with `1.2`. The
last two are *interim* builds, which are warmed only after one of their own kind.

Each image that a node has gets one *successor*: the newest of the nearest newer images in its series. The
*nearest* keep most of its tag (see `ImageRelease.lines`). *Newer* means built later, and without a lower
version. Reproducible builds all claim one time, and then the higher version is newer, or else the image that
reached the cluster later.

A tag means the image that it was last pulled as, so a node also follows a tag that moves back.

Layers cannot tell apps apart, because different apps share a base, while an update of the base shares
nothing. History does not help either, because the first node to pull an image often never ran the old one.
Tags and build times survive restarts, and need no state.
"""

import re
from collections import defaultdict
from collections.abc import Callable, Container, Hashable, Iterable, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Final

from spegel_gossip.interfaces.spares import Image
from spegel_gossip.oci.descriptor import Descriptor
from spegel_gossip.oci.reference import Reference

_HASH: Final = re.compile(r"[0-9a-f]{7,}")
"""A commit hash. It may happen to have only digits, so long numbers belong to the same series."""

_VERSION: Final = re.compile(r"[0-9]+(?:\.[0-9]+)*")
_DATE: Final = re.compile(r"(?<![0-9])20[0-9]{2}([-._]?)(?:0[1-9]|1[0-2])\1[0-3][0-9]")

_SUFFIX: Final = re.compile(r"(?<=[0-9#])[-._]*([a-z][-._a-z]+)([0-9]+(?:\.[0-9]+)*)")
"""A later number that follows a word.

It either counts the rebuilds of one version, as in `1.19.0-eksbuild.3`, or selects a *variant* by the version
of something else, as in `2.3.0-cuda11.8`.
"""

_PREVIEWS: Final = frozenset({"alpha", "beta", "dev", "pre", "rc"})
_COUNTERS: Final = _PREVIEWS | {"build", "post", "rev"}
"""Words whose number counts the builds of one version. Previews come before that version."""

_REBUILDS: Final = ("build", "fix", "patch", "update")
"""Endings of other words whose number counts builds."""

_INTERIM: Final = re.compile(
    rf"(?<=[0-9])(?:[-._]?({'|'.join(sorted(_COUNTERS))})[-._]?[0-9]+|[-_](?:[0-9]+[-._])?g{_HASH.pattern})+"
    r"(?![0-9a-z])",
    re.IGNORECASE,
)
"""A counter after a version, or what `git describe` appends."""

_V_PREFIX: Final = re.compile(r"(?<![0-9a-z])v(?=[0-9])", re.IGNORECASE)


def _shape(text: str) -> str:
    return _VERSION.sub("*", _HASH.sub("#", text))


def series_of(name: Reference) -> str:
    shape = _shape(_V_PREFIX.sub("", _INTERIM.sub("", name.tag or "")))
    return f"{name.registry}/{name.repository}:{shape}"


def _counts_rebuilds(word: str, number: str) -> bool:
    """Return whether a suffix is a counter, by its word, by SemVer's form `word.3`, or by its first value."""
    name = word.strip("-._")
    is_named = name in _COUNTERS or name.endswith(_REBUILDS)
    return is_named or (number.isdigit() and (word.endswith(".") or int(number) <= 1))


def _numbers(text: str) -> tuple[tuple[int, ...], ...]:
    """Return the dotted numbers before the first hash. Later ones may start again with each commit."""
    return tuple(tuple(map(int, one.split("."))) for one in _VERSION.findall(text.partition("#")[0]))


@dataclass(frozen=True, kw_only=True)
class ImageRelease:
    """An image, and what orders it among the versions of its series. `image.updated_at` is its last pull."""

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
    def _tag(self) -> str:
        """The tag without its interim part, and with `#` for each hash that is not a date."""
        return _HASH.sub(
            lambda found: found[0] if found[0].isdigit() and _DATE.match(found[0]) else "#",
            _INTERIM.sub("", self.image.name.tag or ""),
        )

    @cached_property
    def _interim(self) -> re.Match[str] | None:
        return _INTERIM.search(self.image.name.tag or "")

    @cached_property
    def kind(self) -> str:
        """The shape of an interim build's suffix, such as `-rc.*`. Empty for a final release."""
        return _shape(self._interim[0]) if self._interim else ""

    @cached_property
    def version(self) -> tuple[tuple[int, ...], ...]:
        numbers = _numbers(self._tag)
        if self._interim is None or "#" in self._tag:
            return (*numbers, (0,))
        stage = -1 if (self._interim[1] or "").lower() in _PREVIEWS else 1
        return (*numbers, (stage,), *_numbers(re.sub(f"g{_HASH.pattern}", "#", self._interim[0])))

    @property
    def recency(self) -> tuple[float, tuple[tuple[int, ...], ...], float]:
        return self.built_at, self.version, self.arrived_at

    @cached_property
    def suffixes(self) -> list[tuple[str, str]]:
        return _SUFFIX.findall(self._tag.lower())

    @cached_property
    def _prefixes(self) -> list[Hashable]:
        numbers = tuple(number for group in _numbers(_DATE.sub("#", self._tag)) for number in group)
        path = numbers if _numbers(self._tag) else (self.base,)
        return [path[:length] for length in range(len(path), -1, -1)]

    def lines(self, counters: Container[str]) -> list[Hashable]:
        """Return the groups of images that this one belongs to, from the nearest to the whole series.

        For `2.3.0-cuda11.8` those are the tag itself, `2.3.*-cuda11.8`, `2.*-cuda11.8` and `*-cuda11.8`, and
        then the same for any `cuda`.

        A date in a tag is not split like a version, so `2024.05.01` is no nearer to `2024.05.30` than to
        `2024.06.01`. If a tag has neither a version nor a date, as with a commit hash, the images with the
        same base layer form a group instead.

        `counters` lists the words of the suffixes that count rebuilds, and therefore do not select a variant.
        """
        variant = tuple(number for word, number in self.suffixes if word not in counters)
        variants = dict.fromkeys([variant, ()])
        return [self.image.name, *((one, prefix) for one in variants for prefix in self._prefixes)]

    def merged(self, other: ImageRelease) -> ImageRelease:
        """Combine two reports of one image."""
        return ImageRelease(
            image=max(self.image, other.image, key=lambda image: image.updated_at),
            built_at=max(self.built_at, other.built_at),
            arrived_at=min(self.arrived_at, other.arrived_at),
            base=self.base or other.base,
        )


def choose_successors(
    used: Sequence[ImageRelease], others: Iterable[ImageRelease], is_wanted: Callable[[Reference, bool], bool]
) -> list[ImageRelease]:
    """Return the images to keep warm, given the images that this node has pulled.

    `is_wanted` receives an image's name, and whether this node uses its series.
    """
    reports = [*used, *others]
    arrivals: dict[Descriptor, float] = {}
    for one in reports:
        arrivals[one.image.manifest] = min(one.arrived_at, arrivals.get(one.image.manifest, one.arrived_at))

    def selected(releases: Iterable[ImageRelease]) -> dict[str, list[ImageRelease]]:
        by_series = defaultdict(list)
        for one in releases:
            if is_wanted(one.image.name, one.series in used_series):
                earliest = arrivals[one.image.manifest]
                by_series[one.series].append(
                    one if one.arrived_at == earliest else replace(one, arrived_at=earliest)
                )
        return by_series

    used_series, pulled = {one.series for one in used}, {one.image.manifest for one in used}
    own = selected(used)
    return [
        successor
        for series, candidates in selected(_current(reports)).items()
        for successor in _successors(_newest_first(own[series]), _newest_first(candidates))
        if successor.image.manifest not in pulled
    ]


def _newest_first(releases: Iterable[ImageRelease]) -> list[ImageRelease]:
    return sorted(releases, key=lambda one: one.recency, reverse=True)


def _successors(own: Sequence[ImageRelease], candidates: Sequence[ImageRelease]) -> Iterable[ImageRelease]:
    """Choose within one series. A node that has none of its images gets the newest of each kind."""
    suffixes = {suffix for one in [*own, *candidates] for suffix in one.suffixes}
    counters = {word for word, number in suffixes if _counts_rebuilds(word, number)}
    by_line = defaultdict(list)
    for one in candidates:
        for line in one.lines(counters):
            by_line[line].append(one)
    chosen: dict[Descriptor, ImageRelease] = {}
    for running in own:
        near_first = (one for line in running.lines(counters) for one in by_line.get(line, ()))
        nearest = next((one for one in near_first if _succeeds(one, running)), None)
        if nearest and nearest.image.manifest not in chosen and not _was_skipped(nearest, running, own):
            chosen[nearest.image.manifest] = nearest
    return chosen.values() if own else {one.kind: one for one in reversed(candidates)}.values()


def _was_skipped(candidate: ImageRelease, running: ImageRelease, own: Sequence[ImageRelease]) -> bool:
    """Return whether the node went from `running` to a later image although `candidate` already existed.

    A node keeps images that it no longer runs, and those need no successor.
    """
    later = [one for one in own if _succeeds(one, running)]
    return bool(later) and all(
        candidate.built_at <= one.built_at and candidate.arrived_at < one.arrived_at for one in later
    )


def _succeeds(candidate: ImageRelease, running: ImageRelease) -> bool:
    if candidate.image.manifest == running.image.manifest or candidate.kind not in {"", running.kind}:
        return False
    is_newer = candidate.version >= running.version and candidate.recency > running.recency
    return is_newer or candidate.image.name == running.image.name


def _current(reports: Sequence[ImageRelease]) -> list[ImageRelease]:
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


def _times(release: ImageRelease) -> tuple[float, float]:
    return release.built_at, release.arrived_at
