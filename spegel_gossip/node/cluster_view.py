"""Builds this node's reports for the cluster-wide status page and commands."""

from collections.abc import Callable, Container, Iterable
from functools import partial

import trio
from msgspec.structs import replace

from spegel_gossip.diagnostics.cluster.collector import (
    CHECKUP_PATH,
    IMAGES_PATH,
    PULLER_PATH,
    STATUS_PATH,
    Collector,
)
from spegel_gossip.diagnostics.cluster.inventory import ImageInventory, platform_name
from spegel_gossip.diagnostics.cluster.progress import pull_progress, warm_progress
from spegel_gossip.diagnostics.cluster.reports import (
    PullerReport,
    PullProgress,
    StatusReport,
    milliseconds,
    reported_finding,
)
from spegel_gossip.diagnostics.cluster.speed import PullTimes
from spegel_gossip.diagnostics.cluster.traffic import TRAFFIC_PATH, Traffic
from spegel_gossip.diagnostics.cluster.view import ClusterView
from spegel_gossip.diagnostics.cover import CoverGap
from spegel_gossip.diagnostics.forecast import CoverForecaster
from spegel_gossip.diagnostics.mirror_use import MirrorUse
from spegel_gossip.interfaces.messages import capped, encode
from spegel_gossip.interfaces.spares import Image
from spegel_gossip.node.assembly import Parts
from spegel_gossip.node.diagnosis import make_early_pulls
from spegel_gossip.oci.digest import Digest
from spegel_gossip.pullpath.hosts.plan import DEFAULT_FOLDER
from spegel_gossip.util.strings import without_surrogates

REFRESH_TIMEOUT = 2.2
"""Seconds for rerunning the health checks at another node's request, which must not time out."""

USE_TIMEOUT = 0.5
"""Seconds that the image list waits to learn which images are in use. It then takes the earlier result."""


class Reporter:
    """Produces the health, pull progress and image reports that other nodes request from this node."""

    def __init__(self, parts: Parts, spares: Callable[[], Iterable[Image]]) -> None:
        self._parts = parts
        forecaster = CoverForecaster(
            parts.resolver,
            parts.catalog,
            parts.upstreams,
            parts.registry_config,
            is_paused=parts.declarations.is_paused,
            serves_layout=parts.containerd is None,
        )
        self.inventory = ImageInventory(
            parts.store,
            parts.config.content_filter,
            spares,
            parts.catalog.current,
            forecaster.forecast,
            self._idle_manifests,
            parts.repositories.is_offered,
            self._is_sandbox,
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
        probe_age = parts.registry_report.last_probe_age()
        report = StatusReport(
            findings=tuple(map(reported_finding, parts.diagnosis.findings())),
            registry_bytes=self.traffic.own.upstream,
            peer_bytes=self.traffic.own.peers,
            registries_down=tuple(parts.registry_report.considered_down()),
            pulls=warm_progress(self.inventory.spares(), parts.machine.wall_clock()) + self._pulls(),
            traffic=self.traffic.copies(),
            timed_pulls=self._times.report(now),
            orphaned_pulls=self.traffic.orphaned_pulls(live, now),
            probe_age_ms=None if probe_age is None else milliseconds(probe_age),
            early_bytes=0 if self.early_pulls is None else capped(self.early_pulls.recent_bytes()),
            registries_failing=tuple(parts.registry_report.failing()),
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

    async def _idle_manifests(self) -> Container[Digest]:
        if self._parts.pull_space is None:
            return ()
        watch = self._parts.pull_space.keeper.use
        with trio.move_on_after(USE_TIMEOUT):
            await watch.renew_if_old()
        use = watch.known(may_be_old=True)
        return use.manifests - use.used_manifests

    def _is_sandbox(self, manifest: Digest) -> bool:
        space = self._parts.pull_space
        return space is not None and manifest in space.keeper.use.known(may_be_old=True).sandbox_manifests

    def _pulls(self) -> tuple[PullProgress, ...]:
        return pull_progress(self._parts.ledger, self._parts.config.content_filter, trio.current_time())

    def _is_remote(self, peer: str) -> bool:
        zone, member = self._parts.config.zone, self._parts.gossip.get(peer)
        return bool(zone) and member is not None and member.record.zone not in {"", zone}


async def _puller_report(parts: Parts, use: MirrorUse | None) -> bytes:
    unreachable = tuple(one.name for one in parts.gossip.members() if parts.gossip.tcp_failure(one.name))
    if use is None:
        return encode(PullerReport(unreachable=unreachable))
    gaps = await use.cover_gaps()
    for registry in parts.registry_report.undetectable():
        gaps[registry] = [*gaps.get(registry, gaps[DEFAULT_FOLDER]), CoverGap.UNDETECTED]
    codes = {
        without_surrogates(name): tuple({gap.value: None for gap in found}) for name, found in gaps.items()
    }
    return encode(PullerReport(platform_name(parts.catalog.platform), codes, unreachable))


def make_cluster_view(parts: Parts, reporter: Reporter, use: MirrorUse | None) -> ClusterView:
    collector = Collector(
        parts.config.node_name,
        parts.peer_client,
        parts.peer_server,
        {
            STATUS_PATH: reporter.status,
            CHECKUP_PATH: reporter.checkup,
            IMAGES_PATH: reporter.images,
            PULLER_PATH: partial(_puller_report, parts, use),
        },
    )
    return ClusterView(
        parts.config,
        collector,
        members=parts.gossip.details,
        find_seeds=parts.seeds.look_up,
        is_removed=parts.gossip.roster.is_removed,
    )
