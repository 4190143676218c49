"""Answers "is it faster?" from the durations of this cluster's own pulls.

A pull lasts from the runtime's first request until the image is stored, so it includes unpacking. That
differs between images, so only pulls of the same image and about the same new bytes are compared. A herd
follows its lease holder's pace, so pulls that overlap a pull from the registry are left out.

A pull is filed under the source of most of its bytes. Each of an image's latest pulls from the registry is
paired with the median of its matching pulls from peers. Resumed pulls and those before a restart are omitted.
"""

import heapq
import math
from collections import defaultdict, deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import islice, takewhile
from typing import Final, NamedTuple

import trio
from prometheus_client import Counter, Gauge, Histogram

from spegel_gossip.diagnostics.cluster.reports import TimedPulls, milliseconds
from spegel_gossip.diagnostics.cluster.shapes import SpeedShape, TimedPullsShape
from spegel_gossip.ledger.downloads import REGISTRY
from spegel_gossip.ledger.pulls import LedgerListener, MainSource, PullRecord
from spegel_gossip.oci.reference import Reference
from spegel_gossip.util.findings import format_bytes, format_count
from spegel_gossip.util.series import start_at_zero

SIZE_CLASSES: Final = {"0-10MB": 10**7, "10MB-100MB": 10**8, "100MB-1GB": 10**9, "1GB+": math.inf}
"""Each class of pulls, with the number of new bytes at which the next begins."""

MAX_TIMED_PULLS: Final = 64
MAX_PAIRS_PER_IMAGE: Final = 8
MAX_CANDIDATES_PER_IMAGE: Final = 64
PULLS_PER_TURN: Final = 2_000

MAX_KEPT_PULLS: Final = 20_000
"""The most pulls that a poll keeps for pairing. Beyond it, the older ones count only in the totals."""

TIMED_PULL_TTL: Final = 7 * 86_400.0

TOLERANCE: Final = 0.1
"""The share by which two byte counts can differ and be about the same."""

RATIO_WINDOW: Final = 6 * 3_600.0
MIN_RATIO_PAIRS: Final = 3
"""The metric feeds an alert, so it needs several pairs, with recent pulls from peers."""

PULL_SECONDS = Histogram(
    "spegel_gossip_pull_duration_seconds",
    "Duration of pulls, including unpacking. `source` is where most bytes came from: `registry`, `peers`, or "
    "`warm` (a warm image or spare copy on this node).",
    ["source", "size"],
    buckets=(0.25, 0.5, 1, 2.5, 5, 10, 20, 45, 90, 180, 600),
)
start_at_zero(PULL_SECONDS, source=MainSource, size=SIZE_CLASSES)
PULL_BYTES = Counter(
    "spegel_gossip_pull_bytes",
    "Bytes downloaded by the pulls that the histogram `pull_duration_seconds` measures. Divide by that "
    "histogram's sum to get the download rate.",
    ["source", "size"],
)
start_at_zero(PULL_BYTES, source=MainSource, size=SIZE_CLASSES)
TIME_RATIO = Gauge(
    "spegel_gossip_peer_pull_time_ratio",
    "Duration of the cluster's pulls from peers in the last 6 hours, divided by the duration of pulls of the "
    "same images from the registry. Below 1, peers are faster. Only one node exports this metric: the "
    "first in order of name.",
    ["size"],
)


class PullTimes(LedgerListener):
    """The durations of this node's recent pulls."""

    def __init__(self, wall_clock: Callable[[], float]) -> None:
        self._wall_clock = wall_clock
        self._pulls: deque[tuple[float, TimedPulls]] = deque(maxlen=MAX_TIMED_PULLS)

    def on_pulled(self, name: Reference, pull: PullRecord, layers: int) -> None:  # noqa: ARG002
        if pull.stored_at is None or pull.root is None or not pull.is_timed or not (layers or pull.copied):
            return
        source, seconds = pull.main_source, pull.stored_at - pull.started_at
        count = pull.sources.total() + pull.copied.total()
        size = next(name for name, limit in SIZE_CLASSES.items() if count < limit)
        PULL_SECONDS.labels(source, size).observe(seconds)
        PULL_BYTES.labels(source, size).inc(count)
        timed = TimedPulls(
            source,
            size,
            pulls=1,
            received=count,
            duration_ms=milliseconds(seconds),
            image=pull.root.hex[:12],
            ended_ms=milliseconds(self._wall_clock()),
            from_registry=pull.sources[REGISTRY],
        )
        self._pulls.append((pull.stored_at, timed))

    def report(self, now: float) -> tuple[TimedPulls, ...]:
        return tuple(pull for stored_at, pull in self._pulls if now - stored_at < TIMED_PULL_TTL)


class Pair(NamedTuple):
    peers: TimedPulls
    registry: TimedPulls


class ClusterPulls:
    """The pulls of all members. There can be 300,000, which would take 100 MB."""

    def __init__(self, pulls: Iterable[TimedPulls] = ()) -> None:
        self._by_image: defaultdict[str, list[TimedPulls]] = defaultdict(list)
        self._totals: dict[str, list[int]] = {source: [0, 0, 0] for source in MainSource}
        self._kept = 0
        self.add(pulls)

    def add(self, pulls: Iterable[TimedPulls]) -> None:
        for pull in pulls:
            self._by_image[pull.image].append(pull)
            self._kept += 1
            if self._kept > MAX_KEPT_PULLS:
                self._thin_out()
            if total := self._totals.get(pull.source):
                total[:] = total[0] + pull.pulls, total[1] + pull.received, total[2] + pull.duration_ms

    def _thin_out(self) -> None:
        """Keep at most half of the limit: the latest pulls from each source, of the latest images."""
        for pulls in self._by_image.values():
            pulls.sort(key=lambda pull: -pull.ended_ms)
        by_age = sorted(self._by_image.items(), key=lambda item: -item[1][0].ended_ms)
        self._by_image.clear()
        self._kept = 0
        for image, pulls in takewhile(lambda _: self._kept < MAX_KEPT_PULLS // 2, by_age):
            upstream = [pull for pull in pulls if pull.source == MainSource.REGISTRY][:MAX_PAIRS_PER_IMAGE]
            peers = [pull for pull in pulls if pull.source == MainSource.PEERS][:MAX_CANDIDATES_PER_IMAGE]
            if kept := upstream + peers:
                self._by_image[image] = kept
                self._kept += len(kept)

    def total(self, source: MainSource) -> TimedPullsShape:
        count, received, duration_ms = self._totals[source]
        return {"pulls": count, "bytes": received, "seconds": duration_ms / 1000}

    async def pairs(self, *, peers_since_ms: int = 0) -> list[Pair]:
        pairs: list[Pair] = []
        handled = 0
        for pulls in self._by_image.values():
            pairs += _pairs_of_one_image(
                [one for one in pulls if one.ended_ms >= peers_since_ms or one.source == MainSource.REGISTRY]
            )
            if (handled := handled + len(pulls)) >= PULLS_PER_TURN:
                handled = 0
                await trio.lowlevel.checkpoint()
        return pairs


async def speed(pulls: ClusterPulls, *, saved: int) -> SpeedShape:
    """Compare the pulls that can be compared. `saved` is the cluster's total of bytes from peers."""
    peers, registry, warm = map(pulls.total, (MainSource.PEERS, MainSource.REGISTRY, MainSource.WARM))
    if pairs := await pulls.pairs():
        peers, registry = _sides(pairs)
        verdict = (
            f"The same images came from peers at {_rate(peers)}, and from the registry at {_rate(registry)} "
            f"({format_count(len(pairs), 'pair')} of pulls)."
        )
    else:
        verdict = (
            f"Peers saved {format_bytes(saved)} of registry traffic. Speed is unknown: "
            "since the mirrors last started, no layers have come from the registry and, at another time, "
            "from peers."
        )
    if warm["pulls"]:
        mean, count = warm["seconds"] / warm["pulls"], format_count(warm["pulls"], "pull")
        verdict += f" Warm images were ready in {mean:.1f} s on average ({count})."
    return {"verdict": verdict, "measured": bool(pairs), "peers": peers, "registry": registry, "warm": warm}


async def export_time_ratios(pulls: ClusterPulls, now: float) -> None:
    """Replace the series of `TIME_RATIO`. `now` is the Unix time."""
    pairs = await pulls.pairs(peers_since_ms=milliseconds(now - RATIO_WINDOW))
    TIME_RATIO.clear()
    for size in SIZE_CLASSES:
        peers, registry = _sides([pair for pair in pairs if pair.registry.size == size])
        if registry["pulls"] >= MIN_RATIO_PAIRS and registry["seconds"]:
            TIME_RATIO.labels(size).set(peers["seconds"] / registry["seconds"])


def _pairs_of_one_image(pulls: Sequence[TimedPulls]) -> Iterator[Pair]:
    """Pair each pull from the registry with the median of the latest like pulls from peers.

    Pairs give both sides the same mix of images, however many nodes run each.
    """
    upstream = [pull for pull in pulls if pull.source == MainSource.REGISTRY]
    upstream = heapq.nlargest(MAX_PAIRS_PER_IMAGE, upstream, key=lambda pull: pull.ended_ms)
    apart = (
        pull
        for pull in sorted(pulls, key=lambda pull: -pull.ended_ms)
        if pull.source == MainSource.PEERS and not any(_overlap(pull, other) for other in upstream)
    )
    unpaired = sorted(islice(apart, MAX_CANDIDATES_PER_IMAGE), key=lambda pull: pull.duration_ms)
    for baseline in upstream:
        alike = [pull for pull in unpaired if _is_about(pull.received, baseline.received)]
        if alike and _is_about(baseline.from_registry, baseline.received):
            median = alike[len(alike) // 2]
            unpaired.remove(median)
            yield Pair(median, baseline)


def _overlap(one: TimedPulls, other: TimedPulls) -> bool:
    return -other.duration_ms < one.ended_ms - other.ended_ms < one.duration_ms


def _is_about(count: int, other: int) -> bool:
    return math.isclose(count, other, rel_tol=TOLERANCE)


def _sides(pairs: Sequence[Pair]) -> tuple[TimedPullsShape, TimedPullsShape]:
    return _shape([pair.peers for pair in pairs]), _shape([pair.registry for pair in pairs])


def _shape(pulls: Sequence[TimedPulls]) -> TimedPullsShape:
    return {
        "pulls": sum(pull.pulls for pull in pulls),
        "bytes": sum(pull.received for pull in pulls),
        "seconds": sum(pull.duration_ms for pull in pulls) / 1000,
    }


def _rate(side: TimedPullsShape) -> str:
    rate = side["bytes"] / max(side["seconds"], 0.001) / 1e6
    return f"{rate:{',.0f' if rate >= 10 else '.2g'}} MB/s"
