"""Merges the image lists of all members into one list for the cluster."""

import fnmatch
import re
import sys
from bisect import insort
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from operator import itemgetter
from typing import Final

from spegel_gossip.config import NodeConfig
from spegel_gossip.diagnostics.cluster.reports import PullerReport, ReportedImage
from spegel_gossip.diagnostics.cluster.shapes import CatalogShape, ClusterImageShape, ImageTotalsShape
from spegel_gossip.diagnostics.cover import CoverGap, CoverState, gap_rank
from spegel_gossip.diagnostics.cover_remedies import remedy_for
from spegel_gossip.oci.digest import is_short_digest
from spegel_gossip.oci.errors import InvalidReferenceError
from spegel_gossip.oci.reference import Reference, without_transport
from spegel_gossip.pullpath.hosts.plan import DEFAULT_FOLDER
from spegel_gossip.util.findings import format_names

MAX_IMAGES: Final = 30_000
"""Maximum number of distinct images listed, so that the list fits in the pod's memory limit."""

MAX_HOLDERS_SHOWN: Final = 3
"""Maximum number of nodes named per image. The `holders` command lists more."""

MAX_PATTERN_LENGTH: Final = 512

_LACK_OF_COPIES: Final = frozenset({CoverGap.INCOMPLETE, CoverGap.MOVED, CoverGap.PLATFORM})

_WITHOUT_PODS: Final = {CoverGap.LAYOUT_ONLY: CoverGap.NO_GAP, CoverGap.PODS_ONLY: CoverGap.LAYOUT_TAG}
"""If all members serve image layouts, as in the demo, only their own clients count."""


@dataclass(slots=True)
class _Name:
    """What the holders of an image say about one of its names."""

    gap: CoverGap = CoverGap.OLD_RELEASE
    needs_outage: bool = False
    needs_key: bool = False
    is_in_use: bool = False

    def add(self, image: ReportedImage) -> None:
        self.is_in_use |= image.is_in_use
        if not image.moved_to:  # Otherwise the forecast is for an image that the node lacks.
            self.gap = max(self.gap, CoverGap.of_code(image.gap), key=gap_rank)
            self.needs_outage |= image.needs_outage
            self.needs_key |= image.needs_key


@dataclass(slots=True)
class _Copies:
    """The cluster's copies of one image, identified by repository and digest regardless of tag."""

    names: dict[str, _Name] = field(default_factory=dict)
    """By tag. The empty tag stands for the digest."""

    size: int = 0
    count: int = 0
    platforms: dict[str, int] = field(default_factory=dict)
    other_platforms: tuple[str, ...] = ()
    zones: list[str] = field(default_factory=list)
    holders: list[str] = field(default_factory=list)
    last_holder: str = ""
    warm: int = 0
    is_base: bool = False

    def add(self, image: ReportedImage, node: str, zone: str) -> None:
        self.names.setdefault(image.tag, _Name()).add(image)
        self.size = max(self.size, image.size)
        if len(image.other_platforms) > len(self.other_platforms):
            self.other_platforms = tuple(map(sys.intern, image.other_platforms))
        self.is_base |= image.is_base
        if image.is_warm:
            self.warm += 1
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

    def listed_tags(self) -> list[str]:
        """A digest has a row beside its tags only if a pod uses it, and no tag's row says the same."""
        tags = list(filter(None, self.names))
        digest = self.names.get("", _Name())
        is_needed = digest.is_in_use and all(self.names[tag] != digest for tag in tags)
        return [*tags, ""] if is_needed or not tags else tags

    def fewest(self) -> tuple[int, str]:
        """A copy for another platform cannot start the pod, so the scarcest platform decides."""
        return min(((count, name) for name, count in self.platforms.items()), default=(self.count, ""))

    def shortfall(self, wanted: int) -> str:
        fewest, platform = self.fewest()
        suffix = f" for {platform}" if fewest < self.count else ""
        if 0 < fewest < wanted:
            return f"{fewest} of {wanted} copies{suffix}"
        return f"single copy{suffix}" if fewest == 1 else ""


class ClusterCatalog:
    """Merges the members' reports. Memory use depends on the number of distinct images."""

    def __init__(self, members: Iterable[str] = ()) -> None:
        self._may_have_pods = dict.fromkeys(members, True)
        self._images: dict[tuple[str, str], _Copies] = {}
        self._current: dict[tuple[str, str], tuple[int, str]] = {}
        """By repository and tag: the version and the digest of the latest pull from the registry."""
        self._imported: set[tuple[str, str]] = set()
        """The repositories and tags of unshared imports, which also hide a pulled image of that name."""
        self._nodes: set[str] = set()
        self._pullers: dict[str, PullerReport] = {}
        self._platforms: set[str] = set()
        self._nodes_with_gaps: dict[str, dict[CoverGap, str]] = {}
        self._remedies: dict[str, str] = {}
        """Lets the rows share their text."""
        self.is_truncated = False

        self.unreachable: dict[str, str] = {}
        """The nodes whose peer port fails for some member, each with the evidence."""

        self.are_seeds_checked = True
        """If False, `unreachable` may lack the nodes that have never joined."""

    @property
    def may_have_pods(self) -> bool:
        """False if all members serve image layouts, whose clients never move to another node."""
        return any(self._may_have_pods.values())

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
            if image.tag and image.is_unshared_import and not image.moved_to:
                self._imported.add(tag)

    def add_puller(self, report: PullerReport, *, node: str) -> None:
        self._platforms.add(report.platform)
        self._may_have_pods[node] = bool(report.platform)
        for member in report.unreachable:
            self.unreachable.setdefault(member, f"{node} cannot reach it over TCP")
        if any(report.gaps.values()):
            self._pullers[node] = report

    def rows(self, config: NodeConfig, *, is_partial: bool = False) -> Iterator[ClusterImageShape]:
        """Yield the rows of the `images` table. `is_partial` is whether a member's images are missing."""
        doubt = "" if self.are_seeds_checked else "the check of the seed addresses has not finished"
        if self.unreachable:
            doubt = f"{CoverGap.UNREACHABLE.reason} on {format_names(sorted(self.unreachable))}"
        for (repository, digest), copies in self._images.items():
            for tag in copies.listed_tags():
                name = f"{repository}:{tag}" if tag else f"{repository}@{digest}"
                try:
                    reference = Reference.parse(name)
                except InvalidReferenceError:
                    continue
                if not config.content_filter.allows_image(reference):
                    continue
                _, current = self._current.get((repository, tag), (0, digest))
                gap, reason = self._gap(reference, (repository, tag), digest, current)
                if gap in _LACK_OF_COPIES and (is_partial or self.is_truncated):
                    gap, reason = CoverGap.UNANSWERED, CoverGap.UNANSWERED.reason
                among_reachable = gap.state
                if doubt and gap.state.is_covered:
                    gap, reason = CoverGap.UNREACHABLE, doubt
                wanted, remedy = config.copies_wanted(reference), remedy_for(gap, reference, config, digest)
                shortfall = copies.shortfall(wanted)
                yield {
                    "name": name,
                    "digest": digest,
                    "size": copies.size,
                    "platforms": dict(sorted(copies.platforms.items())),
                    "copies": copies.count,
                    "wanted": wanted,
                    "zones": copies.zones,
                    "holders": copies.holders,
                    "risk": shortfall if gap.state.is_covered else reason,
                    "warm": copies.warm,
                    "base": copies.is_base,
                    # An image that was preloaded on every node needs no sharing.
                    "needs_policy": gap is CoverGap.IMPORT and copies.count < len(self._nodes),
                    "cover": gap.state.value,
                    "reachable_cover": among_reachable.value,
                    "cause": "" if gap is CoverGap.NO_GAP else gap.value,
                    "reason": reason,
                    "remedy": self._remedies.setdefault(remedy, remedy),
                    "in_use": copies.names[tag].is_in_use,
                    "shortfall": shortfall,
                    "single_copy": copies.fewest()[0] == 1,
                    "moved_to": "" if current == digest else current,
                }

    def _gap(self, name: Reference, key: tuple[str, str], digest: str, current: str) -> tuple[CoverGap, str]:
        """Return what keeps a name from a pod, and the reason. In an outage the name means `current`."""
        repository, tag = key
        own, meant = self._images[repository, digest], self._images.get((repository, current), _Copies())
        forecast = meant.names.get(tag) or _Name(CoverGap.UNASSESSED)
        gap = CoverGap.IMPORT if key in self._imported else forecast.gap
        if gap in _WITHOUT_PODS and not self.may_have_pods:
            gap = _WITHOUT_PODS[gap]
        moved = "" if current == digest else f"tag moved to {current.partition(':')[2][:12]}, which has "
        if not meant.count and gap is not CoverGap.WITHHELD:
            return CoverGap.MOVED if moved else CoverGap.INCOMPLETE, moved + CoverGap.INCOMPLETE.reason
        if gap.state.is_uncovered:
            return gap, gap.reason
        for other, nodes in self._gaps_of_nodes(name.registry).items():
            is_spared = {
                CoverGap.NO_KEY: not forecast.needs_key,
                CoverGap.UNDETECTED: not forecast.needs_outage,
            }
            if not is_spared.get(other):
                return other, f"{other.reason} on {nodes}"
        needed = self._platforms.intersection(meant.other_platforms).union(own.platforms)
        if lacking := sorted(needed - meant.platforms.keys()):
            return CoverGap.PLATFORM, f"{moved}{CoverGap.PLATFORM.reason} for {', '.join(lacking)}"
        return gap, gap.reason

    def _gaps_of_nodes(self, registry: str) -> Mapping[CoverGap, str]:
        """Return the gaps that concern only the pods on some nodes, the worst first, with those nodes."""
        if registry not in self._nodes_with_gaps:
            nodes: dict[CoverGap, list[str]] = {}
            for node, report in sorted(self._pullers.items()):
                for code in report.gaps.get(registry, report.gaps.get(DEFAULT_FOLDER, ())):
                    nodes.setdefault(CoverGap.of_code(code), []).append(node)
            worst_first = sorted(nodes, key=gap_rank, reverse=True)
            self._nodes_with_gaps[registry] = {gap: format_names(nodes[gap]) for gap in worst_first}
        return self._nodes_with_gaps[registry]


def lacks_cover(image: ClusterImageShape) -> bool:
    """Return whether an image is not known to have cover."""
    return not CoverState(image["cover"]).is_covered


def totals(images: Sequence[ClusterImageShape]) -> ImageTotalsShape:
    uncovered = [image for image in images if CoverState(image["cover"]).is_uncovered]
    unknown = [image for image in images if image["cover"] == CoverState.UNKNOWN]
    return {
        "total": len(images),
        "in_use": sum(image["in_use"] for image in images),
        "uncovered": len(uncovered),
        "uncovered_in_use": sum(image["in_use"] for image in uncovered),
        "unknown": len(unknown),
        "unknown_in_use": sum(image["in_use"] for image in unknown),
        "single_copies": sum(image["single_copy"] for image in images),
    }


def select(catalog: CatalogShape, query: Mapping[str, str]) -> CatalogShape:
    """Filter the image list by the query parameters `pattern`, `in_use`, `uncovered` and `at_risk`."""
    tests = [test for key, test in _FLAGS.items() if query.get(key, "") not in {"", "0", "false"}]
    if pattern := query.get("pattern", "")[:MAX_PATTERN_LENGTH].strip():
        tests.append(_matcher(pattern))
    images = [image for image in catalog["images"] if all(test(image) for test in tests)]
    counts = totals(images)
    return {
        **catalog,
        "images": images,
        "total": len(images),
        "at_risk": sum(bool(image["risk"]) for image in images),
        "uncovered": counts["uncovered"],
        "unknown": counts["unknown"],
        "single_copies": counts["single_copies"],
        "in_use": counts["in_use"],
    }


_FLAGS: Final[Mapping[str, Callable[[ClusterImageShape], object]]] = {
    "in_use": itemgetter("in_use"),
    "uncovered": lacks_cover,
    "at_risk": itemgetter("risk"),
}


def _matcher(pattern: str) -> Callable[[ClusterImageShape], bool]:
    """`pattern` is a case-insensitive substring that may have shell wildcards."""
    pattern = without_transport(pattern).lower()
    wildcard = re.compile(fnmatch.translate(f"*{pattern}*"))
    # Search digests only on request: "db" or "12" occurs in one digest out of five.
    has_digest = "sha256:" in pattern or "sha512:" in pattern or is_short_digest(pattern)

    def matches(image: ClusterImageShape) -> bool:
        name, digest = image["name"].lower().partition("@")[0], image["digest"]
        texts = (f"{name}@{digest}", f"{name.rpartition(':')[0]}@{digest}") if has_digest else (name,)
        return any(pattern in text or wildcard.match(text) for text in texts)

    return matches
