"""Builds this node's reports for the cluster-wide status page and commands."""

from collections.abc import Callable, Iterable

import trio
from msgspec.structs import replace

from spegel_gossip.diagnostics.cluster.collector import CHECKUP_PATH, IMAGES_PATH, STATUS_PATH, Collector
from spegel_gossip.diagnostics.cluster.inventory import ImageInventory
from spegel_gossip.diagnostics.cluster.progress import pull_progress, warm_progress
from spegel_gossip.diagnostics.cluster.reports import (
    PullProgress,
    ReportedFinding,
    StatusReport,
    milliseconds,
)
from spegel_gossip.diagnostics.cluster.speed import PullTimes
from spegel_gossip.diagnostics.cluster.traffic import TRAFFIC_PATH, Traffic
from spegel_gossip.diagnostics.cluster.view import ClusterView
from spegel_gossip.interfaces.messages import capped, encode
from spegel_gossip.interfaces.spares import Image
from spegel_gossip.node.assembly import Parts
from spegel_gossip.node.diagnosis import make_early_pulls
from spegel_gossip.util.chart_values import with_chart_values
from spegel_gossip.util.findings import Finding, Level
from spegel_gossip.util.strings import without_surrogates

REFRESH_TIMEOUT = 2.2
"""Seconds for rerunning the health checks at another node's request, which must not time out."""


class Reporter:
    """Produces the health, pull progress and image reports that other nodes request from this node."""

    def __init__(self, parts: Parts, spares: Callable[[], Iterable[Image]]) -> None:
        self._parts = parts
        self.inventory = ImageInventory(
            parts.store,
            parts.config.content_filter,
            spares,
            parts.resolver.catalog.current,
            parts.resolver.uncovered_by,
            parts.resolver.is_unshared_import,
        )
        self.traffic = Traffic(
            parts.config.node_name,
            parts.ledger,
            parts.config.state_dir,
            now_ms=int(parts.machine.wall_clock() * 1000),
            is_remote=self._is_remote,
            pulls=self._pulls,
        )
        # Saved totals show that a mirror has run here before, and has counted the early pulls.
        self.early_pulls = None if self.traffic.own.version else make_early_pulls(parts)
        self._times = PullTimes(parts.clock.now)
        parts.ledger_listeners.subscribe("traffic", self.traffic)
        parts.ledger_listeners.subscribe("speed", self._times)
        parts.peer_server.route(TRAFFIC_PATH, self.traffic.serve)

    async def status(self) -> bytes:
        parts, now = self._parts, trio.current_time()
        live = {member.name for member in parts.gossip.members() if member.is_live}
        probe_age = parts.resolver.report.last_probe_age()
        report = StatusReport(
            findings=tuple(map(reported_finding, parts.diagnosis.findings())),
            registry_bytes=self.traffic.own.upstream,
            peer_bytes=self.traffic.own.peers,
            registries_down=tuple(parts.resolver.report.considered_down()),
            pulls=warm_progress(self.inventory.spares(), parts.machine.wall_clock()) + self._pulls(),
            traffic=self.traffic.copies(),
            timed_pulls=self._times.report(now),
            witnessed_pulls=self.traffic.orphaned_pulls(live, now),
            probe_age_ms=None if probe_age is None else milliseconds(probe_age),
            early_bytes=0 if self.early_pulls is None else capped(self.early_pulls.recent_bytes()),
        )
        if parts.pull_space is not None:
            keeper = parts.pull_space.keeper
            report = replace(
                report,
                may_keep_layers=keeper.labels.is_active or bool(keeper.labels.kept),
                has_unpinned_import=bool(keeper.use.known(may_be_old=True).unpinned_imports),
            )
        return encode(report)

    async def checkup(self) -> bytes:
        with trio.move_on_after(REFRESH_TIMEOUT):
            async with trio.open_nursery() as nursery:
                for refresh in self._parts.diagnosis.refreshers:
                    nursery.start_soon(refresh)
                if self._parts.pull_space is not None:
                    nursery.start_soon(self._parts.pull_space.keeper.use.renew)
        return await self.status()

    async def images(self) -> bytes | None:
        images = await self.inventory.images()
        return None if images is None else encode(images)

    def _pulls(self) -> tuple[PullProgress, ...]:
        return pull_progress(self._parts.ledger, self._parts.config.content_filter, trio.current_time())

    def _is_remote(self, peer: str) -> bool:
        zone, member = self._parts.config.zone, self._parts.gossip.get(peer)
        return bool(zone) and member is not None and member.record.zone not in {"", zone}


def make_cluster_view(parts: Parts, reporter: Reporter) -> ClusterView:
    collector = Collector(
        parts.config.node_name,
        parts.peer_client,
        parts.peer_server,
        {STATUS_PATH: reporter.status, CHECKUP_PATH: reporter.checkup, IMAGES_PATH: reporter.images},
    )
    return ClusterView(
        parts.config,
        collector,
        members=parts.gossip.details,
        find_seeds=parts.seeds,
        is_removed=parts.gossip.roster.is_removed,
    )


def reported_finding(finding: Finding) -> ReportedFinding:
    if finding.level is Level.OK:
        return ReportedFinding(finding.check.value, finding.level.value)
    remedy = with_chart_values(finding.remedy, problem=finding.summary)
    cause, summary, remedy = map(without_surrogates, (finding.cause, finding.summary, remedy))
    return ReportedFinding(finding.check.value, finding.level.value, cause, summary, remedy, finding.about)
