"""The metrics that describe the node as a whole, and the response to a scrape."""

from collections.abc import Callable, Iterator, Mapping, Sequence

import trio
from prometheus_client import REGISTRY, Gauge, disable_created_metrics
from prometheus_client.exposition import choose_encoder
from prometheus_client.metrics_core import GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from spegel_gossip.util.findings import Finding
from spegel_gossip.version import __version__

# Each counter's `_created` series would only repeat `process_start_time_seconds`.
disable_created_metrics()  # type: ignore[no-untyped-call]

BUILD_INFO = Gauge("spegel_gossip_build_info", "Always 1, labelled with the running version.", ["version"])
BUILD_INFO.labels(__version__).set(1)

MAX_REGISTRIES_NAMED = 10
"""Maximum number of registries with their own time series. At the limit, the last by name are left out."""

type UncoveredImages = Callable[[], Mapping[tuple[str, str], int]]
"""Returns the number of images by reason and policy."""


def render_metrics(accept: str) -> tuple[bytes, str]:
    """Return all metrics in the format that the Accept header asks for, and that format's media type."""
    encode, content_type = choose_encoder(accept)
    return encode(REGISTRY), content_type


class FindingsCollector(Collector):
    """Exports the most severe result of each health check, the registries that are down, and lost cover."""

    def __init__(
        self,
        read: Callable[[], Sequence[Finding]],
        registries_down: Callable[[], Sequence[str]] = tuple,
        uncovered: UncoveredImages = dict,
    ) -> None:
        self._read = read
        self._registries_down = registries_down
        self._uncovered = uncovered

    def describe(self) -> list[Metric]:
        """Return nothing, so that registration does not call `collect` before the node runs."""
        return []

    def collect(self) -> Iterator[Metric]:
        family = GaugeMetricFamily(
            "spegel_gossip_check",
            "Result of each `spegel-gossip doctor` check: 0 ok, 1 warning, 2 failure.",
            labels=["check"],
        )
        worst: dict[str, int] = {}
        for finding in self._read():
            worst[finding.check.value] = max(worst.get(finding.check.value, 0), finding.level.severity)
        for check, value in worst.items():
            family.add_metric([check], value)
        yield family
        down = GaugeMetricFamily(
            "spegel_gossip_registry_down",
            "1 for each registry that this mirror has found to be down. At most ten are listed.",
            labels=["registry"],
        )
        for registry in sorted(set(self._registries_down()))[:MAX_REGISTRIES_NAMED]:
            down.add_metric([registry], 1)
        yield down
        uncovered = GaugeMetricFamily(
            "spegel_gossip_uncovered_images",
            "Images in use in the cluster that are not known to have outage cover, by their `cause` in "
            "`images --json` and their resolve policy. Only the first node in order of name exports this "
            "metric. It counts every five minutes, or less often in a cluster of over 100 nodes. "
            "A count that lacks a member is repeated after at most 15 minutes.",
            labels=["reason", "policy"],
        )
        for labels, count in self._uncovered().items():
            uncovered.add_metric(labels, count)
        yield uncovered


async def export_findings(
    read: Callable[[], Sequence[Finding]],
    registries_down: Callable[[], Sequence[str]],
    uncovered: UncoveredImages,
) -> None:
    """Export the health check results as Prometheus metrics until cancelled."""
    collector = FindingsCollector(read, registries_down, uncovered)
    REGISTRY.register(collector)
    try:
        await trio.sleep_forever()
    finally:
        REGISTRY.unregister(collector)
