"""Answers "is it faster?" from the durations of this cluster's own pulls.

A pull lasts from the runtime's first request until the image is stored, so it includes unpacking. Small pulls
mostly wait for round trips, so sources are compared only within a size class.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Iterable, Sequence
from typing import Final

from prometheus_client import Counter, Histogram

from spegel_gossip.diagnostics.cluster.reports import TimedPulls, milliseconds
from spegel_gossip.diagnostics.cluster.shapes import SpeedShape, TimedPullsShape
from spegel_gossip.ledger.pulls import MainSource, Pull
from spegel_gossip.oci.reference import Reference
from spegel_gossip.util.findings import format_count

SIZE_CLASSES: Final = {"0-10MB": 10**7, "10MB-100MB": 10**8, "100MB-1GB": 10**9, "1GB+": math.inf}
"""Each class of pulls, with the number of new bytes at which the next begins."""

MAX_PULLS: Final = 256
PULL_TTL: Final = 7 * 86_400.0

MIN_PULLS: Final = 3
"""Number of pulls from each source below which no rates are compared."""

PULL_SECONDS = Histogram(
    "spegel_gossip_pull_duration_seconds",
    "Duration of image pulls including unpacking, by main source (registry, peers or warm) and new bytes.",
    ["source", "size"],
    buckets=(0.25, 0.5, 1, 2.5, 5, 10, 20, 45, 90, 180, 600),
)
PULL_BYTES = Counter(
    "spegel_gossip_pull_bytes",
    "New bytes of the pulls in spegel_gossip_pull_duration_seconds. Divide by its sum to get their rate.",
    ["source", "size"],
)

# Create the series now, or Prometheus would miss the first pull of each.
for _source in MainSource:
    for _size in SIZE_CLASSES:
        PULL_SECONDS.labels(_source, _size)
        PULL_BYTES.labels(_source, _size)


class PullTimes:
    """The durations of this node's recent pulls."""

    def __init__(self) -> None:
        self._pulls: deque[tuple[float, TimedPulls]] = deque(maxlen=MAX_PULLS)

    def add(self, _name: Reference, pull: Pull, layers: int) -> None:
        if pull.stored_at is None or not pull.is_timed or not (layers or pull.copied):
            return
        source, seconds = pull.main_source, pull.stored_at - pull.started_at
        count = pull.sources.total() + pull.copied.total()
        size = next(name for name, limit in SIZE_CLASSES.items() if count < limit)
        PULL_SECONDS.labels(source, size).observe(seconds)
        PULL_BYTES.labels(source, size).inc(count)
        self._pulls.append((pull.stored_at, TimedPulls(source, size, 1, count, milliseconds(seconds))))

    def report(self, now: float) -> tuple[TimedPulls, ...]:
        recent = [pull for stored_at, pull in self._pulls if now - stored_at < PULL_TTL]
        return tuple(
            TimedPulls(
                source, size, *_totals([one for one in recent if (one.source, one.size) == (source, size)])
            )
            for source, size in sorted({(pull.source, pull.size) for pull in recent})
        )


def speed(reported: Iterable[TimedPulls]) -> SpeedShape:
    """Compare the pulls from peers with those from registries, in the size classes that have both."""
    groups = list(reported)
    peers, registry, warm = (
        [group for group in groups if group.source == source]
        for source in (MainSource.PEERS, MainSource.REGISTRY, MainSource.WARM)
    )
    shared = {group.size for group in peers} & {group.size for group in registry}
    compared = [_shape([group for group in side if group.size in shared]) for side in (peers, registry)]
    is_measured = all(side["pulls"] >= MIN_PULLS for side in compared)
    from_peers, from_registry = compared if is_measured else (_shape(peers), _shape(registry))
    if is_measured:
        verdict = (
            f"Pulls from peers ran at {_rate(from_peers)}, and from the registry at {_rate(from_registry)}."
        )
    else:
        verdict = (
            f"Too few pulls to compare speeds: {from_peers['pulls']:,} from peers and "
            f"{from_registry['pulls']:,} from the registry. "
            f"It takes {MIN_PULLS} of similar size from each."
        )
    if (warmed := _shape(warm))["pulls"]:
        mean = warmed["seconds"] / warmed["pulls"]
        verdict += (
            f" Warm images were ready in {mean:.1f} s on average ({format_count(warmed['pulls'], 'pull')})."
        )
    return {
        "verdict": verdict,
        "measured": is_measured,
        "peers": from_peers,
        "registry": from_registry,
        "warm": warmed,
    }


def _totals(groups: Sequence[TimedPulls]) -> tuple[int, int, int]:
    return (
        sum(group.pulls for group in groups),
        sum(group.received for group in groups),
        sum(group.duration_ms for group in groups),
    )


def _shape(groups: Sequence[TimedPulls]) -> TimedPullsShape:
    pulls, received, duration_ms = _totals(groups)
    return {"pulls": pulls, "bytes": received, "seconds": duration_ms / 1000}


def _rate(side: TimedPullsShape) -> str:
    rate = side["bytes"] / max(side["seconds"], 0.001) / 1e6
    return f"{rate:{',.0f' if rate >= 10 else '.2g'}} MB/s ({format_count(side['pulls'], 'pull')})"
