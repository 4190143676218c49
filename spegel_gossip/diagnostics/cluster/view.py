"""Polls all members for the data shown by `doctor --cluster`, `images` and the status page.

A command on the admin socket always starts a new poll. Requests on the unauthenticated status port share one
rate-limited poll. Without such demand, only the first member by name polls, to export the verdict on speed.
"""

from __future__ import annotations

import heapq
import math
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Final, Generic, TypeVar

import structlog
import trio
from msgspec.structs import replace

from spegel_gossip.config import NodeConfig
from spegel_gossip.diagnostics.cluster.catalog import ClusterCatalog, select
from spegel_gossip.diagnostics.cluster.collector import CHECKUP_PATH, IMAGES_PATH, STATUS_PATH, Collector
from spegel_gossip.diagnostics.cluster.health import HealthSummary, SeedCheck
from spegel_gossip.diagnostics.cluster.reports import (
    PullProgress,
    StatusReport,
    decode_images_untrusted,
    decode_status_untrusted,
)
from spegel_gossip.diagnostics.cluster.rollouts import rollout
from spegel_gossip.diagnostics.cluster.shapes import CatalogShape, HealthShape, OverviewShape
from spegel_gossip.diagnostics.cluster.speed import ClusterPulls, export_time_ratios, speed
from spegel_gossip.diagnostics.cluster.traffic import cluster_totals
from spegel_gossip.errors import SpegelGossipError
from spegel_gossip.interfaces.routing import Peer
from spegel_gossip.swim.address import Address
from spegel_gossip.swim.introspection import MemberDetail
from spegel_gossip.swim.member import Member, MemberState

log = structlog.get_logger(__name__)

MIN_POLL_INTERVAL: Final = 1.0

POLL_RATE: Final = 200
"""Maximum requests per second to members on behalf of the status page. Large clusters refresh less often."""

SLOW_POLL_FACTOR: Final = 10
"""How many times less often the status page refreshes its image list and seed addresses than its overview."""

SPEED_POLL_INTERVAL: Final = 900.0
DISCOVERY_TIMEOUT: Final = 1.5

DEPARTURE_GRACE: Final = 120.0
"""Seconds after a member leaves or falls silent before its absence can be reported as a failure.

Kubernetes keeps the pod of a deleted Node for about a minute, and DNS caches its address for 30 s more.
"""

MAX_ROLLOUTS_SHOWN: Final = 6
MAX_PAGE_IMAGES: Final = 25
MAX_PATTERN_LENGTH: Final = 512
ROWS_PER_TURN: Final = 256

_Value = TypeVar("_Value")


class SharedPoll(Generic[_Value]):
    """Caches the result of polling the cluster, and refreshes it on demand at most once per interval.

    The poll runs in its own task, so it completes even if the browser that triggered it disconnects.
    """

    def __init__(self, poll: Callable[[], Awaitable[_Value]], interval: Callable[[], float]) -> None:
        self._poll = poll
        self._interval = interval
        self._value: _Value | None = None
        self._expires_at = -math.inf
        self._wanted = trio.Event()
        self._refreshed = trio.Event()

    async def get(self) -> _Value:
        if trio.current_time() >= self._expires_at:
            self._wanted.set()
            await self._refreshed.wait()
        if self._value is None:
            raise SpegelGossipError("polling the cluster failed; see the node's log")
        return self._value

    async def run(self) -> None:
        while True:
            await self._wanted.wait()
            try:
                self._value = await self._poll()
            except Exception:  # A bug in diagnostics must not stop the mirror.
                log.exception("unhandled exception while polling the cluster")
                self._value = None
            self._expires_at = trio.current_time() + self._interval()
            self._refreshed.set()
            self._wanted, self._refreshed = trio.Event(), trio.Event()


class ClusterView:
    def __init__(
        self,
        config: NodeConfig,
        collector: Collector,
        *,
        members: Callable[[], Sequence[MemberDetail]],
        find_seeds: Callable[[], Awaitable[Sequence[Address]]],
        is_removed: Callable[[Member], bool],
    ) -> None:
        self._config = config
        self._collector = collector
        self._members = members
        self._find_seeds = find_seeds
        self._is_removed = is_removed
        self._overview = SharedPoll(self._poll_overview, self._interval)
        self._catalog = SharedPoll(self._poll_images, lambda: SLOW_POLL_FACTOR * self._interval())
        self._seed_check = SharedPoll(self._check_seeds, lambda: SLOW_POLL_FACTOR * self._interval())

    async def run(self) -> None:
        async with trio.open_nursery() as nursery:
            for poll in (self._overview, self._catalog, self._seed_check):
                nursery.start_soon(poll.run)

    async def export_speed(self, wall_clock: Callable[[], float]) -> None:
        """Keep the metric of the verdict current. Prometheus cannot pair pulls, as no label names images."""
        while True:
            await trio.sleep(SPEED_POLL_INTERVAL)
            is_first = all(self._config.node_name < peer.name for peer in self.other_members())
            pulls = await self._poll_timed_pulls() if is_first else ClusterPulls()
            await export_time_ratios(pulls, wall_clock())

    async def findings(self, _query: Mapping[str, str]) -> HealthShape:
        """Make every member rerun its health checks, and return the merged results."""
        health, _ = await self._poll_status(CHECKUP_PATH, self._check_seeds)
        return health

    async def images(self, query: Mapping[str, str]) -> CatalogShape:
        """List the cluster's images, filtered by the query parameters `node`, `pattern` and `at_risk`."""
        catalog = await self._poll_images(query.get("node"))
        return select(catalog, query.get("pattern", ""), only_at_risk="at_risk" in query)

    async def page_overview(self, _query: Mapping[str, str]) -> OverviewShape:
        return await self._overview.get()

    async def page_images(self, query: Mapping[str, str]) -> CatalogShape:
        """Return up to `MAX_PAGE_IMAGES` images for the status page, those with too few copies first."""
        catalog = select(await self._catalog.get(), query.get("pattern", "")[:MAX_PATTERN_LENGTH])
        catalog["images"] = heapq.nsmallest(
            MAX_PAGE_IMAGES,
            catalog["images"],
            key=lambda image: (image["copies"] >= image["wanted"], not image["risk"]),
        )
        return catalog

    def other_members(self) -> list[Peer]:
        return [Peer.of(detail) for detail in self._live() if detail.member.name != self._config.node_name]

    def _live(self) -> list[MemberDetail]:
        return [detail for detail in self._members() if detail.member.is_live]

    def _interval(self) -> float:
        return max(MIN_POLL_INTERVAL, len(self._live()) / POLL_RATE)

    async def _poll_status(
        self, path: str, check_seeds: Callable[[], Awaitable[SeedCheck]]
    ) -> tuple[HealthShape, dict[str, StatusReport]]:
        live, summary, seed_check = self._live(), HealthSummary(), SeedCheck()
        reports, timed = {}, ClusterPulls()

        def accept(peer: Peer, data: bytes) -> None:
            report = decode_status_untrusted(data)
            summary.add(peer.name, report.findings)
            timed.add(report.timed_pulls)
            reports[peer.name] = replace(report, findings=(), timed_pulls=())

        async def compare_seeds() -> None:
            nonlocal seed_check
            seed_check = await check_seeds()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(compare_seeds)
            gaps = await self._collector.collect(list(map(Peer.of, live)), path, accept)
        summary.add_new_nodes(reports)
        _, saved, _ = _traffic(reports)
        health = summary.finish(
            cluster=self._config.cluster_name,
            node=self._config.node_name,
            versions={detail.member.name: detail.member.record.version for detail in live},
            gaps=gaps,
            seed_check=seed_check,
            departing={
                detail.member.name
                for detail in self._members()
                if detail.member.state is not MemberState.ALIVE and detail.state_age < DEPARTURE_GRACE
            },
            speed=await speed(timed, saved=saved),
        )
        return health, reports

    async def _poll_timed_pulls(self) -> ClusterPulls:
        pulls = ClusterPulls()

        def accept(_peer: Peer, data: bytes) -> None:
            pulls.add(decode_status_untrusted(data).timed_pulls)

        await self._collector.collect(list(map(Peer.of, self._live())), STATUS_PATH, accept)
        return pulls

    async def _poll_overview(self) -> OverviewShape:
        health, reports = await self._poll_status(STATUS_PATH, self._seed_check.get)
        pulls = _pulls_by_image(reports)
        zones = {detail.member.name: detail.member.record.zone for detail in self._live()}

        def priority(image: str) -> tuple[bool, bool, int, str]:
            states = [pull.state for pull in pulls[image].values()]
            ages = [pull.age_ms for pull in pulls[image].values() if pull.state != "warm"]
            return "pulling" not in states, "stalled" not in states, min(ages), image

        rollouts = []
        for image in heapq.nsmallest(MAX_ROLLOUTS_SHOWN, pulls, key=priority):
            await trio.lowlevel.checkpoint()
            rollouts.append(rollout(image, pulls[image], live=zones))
        down = Counter(registry for report in reports.values() for registry in report.registries_down)
        probe_ages = [one.probe_age_ms / 1000 for one in reports.values() if one.probe_age_ms is not None]
        upstream, peers, cross_zone = _traffic(reports)
        return {
            "health": health,
            "upstream": upstream,
            "peers": peers,
            "cross_zone": cross_zone,
            "zoneless": sum(not zone for zone in zones.values()),
            "registries_down": dict(sorted(down.items())),
            "probe_age_s": min(probe_ages, default=None),
            "rollouts": rollouts,
            "more": len(pulls) - len(rollouts),
        }

    async def _poll_images(self, node: str | None = None) -> CatalogShape:
        peers = [Peer.of(detail) for detail in self._live() if node in {None, detail.member.name}]
        catalog = ClusterCatalog()

        def accept(peer: Peer, data: bytes) -> None:
            catalog.add(decode_images_untrusted(data), node=peer.name, zone=peer.zone)

        gaps = await self._collector.collect(peers, IMAGES_PATH, accept)
        rows = []
        for row in catalog.rows(self._config.content_filter, self._config.copies_wanted):
            rows.append(row)
            if len(rows) % ROWS_PER_TURN == 0:
                await trio.lowlevel.checkpoint()
        missing = gaps.failed | dict.fromkeys(
            gaps.unsupported, "the node's release is too old to list images"
        )
        return {
            "images": sorted(rows, key=lambda row: (row["name"], row["digest"])),
            "total": len(rows),
            "at_risk": sum(bool(row["risk"]) for row in rows),
            "members": len(peers),
            "missing": dict(sorted(missing.items())),
            "truncated": catalog.is_truncated,
        }

    async def _check_seeds(self) -> SeedCheck:
        """Find the seed addresses that belong to no live member."""
        try:
            with trio.fail_after(DISCOVERY_TIMEOUT):
                seeds = await self._find_seeds()
        except trio.TooSlowError:
            return SeedCheck(is_complete=False)
        members = self._members()
        names = {
            address: detail.member.name for detail in members for address in detail.member.record.addresses
        }
        present = [
            detail.member
            for detail in members
            if detail.member.is_live
            or (detail.member.state is MemberState.LEFT and detail.state_age < DEPARTURE_GRACE)
        ]
        known = {address for member in present for address in member.record.addresses}
        # A dual-stack name lists each node twice, even if the mirror listens on one family only.
        families = {":" in address.host for address in known}
        unknown = [seed for seed in seeds if seed not in known and (":" in seed.host) in families]
        # A member may be listed under an address that it does not advertise, so ask each address for its
        # name.
        non_members = await self._collector.find_non_members(
            unknown, {member.name for member in present}.__contains__
        )
        return SeedCheck(
            absent={names.get(address, str(address)): reason for address, reason in non_members.items()},
            lists_all_nodes=self._config.discovers_all_nodes,
            removed=frozenset(detail.member.name for detail in members if self._is_removed(detail.member)),
        )


def _traffic(reports: Mapping[str, StatusReport]) -> tuple[int, int, int]:
    return cluster_totals(copy for report in reports.values() for copy in report.traffic)


def _pulls_by_image(reports: Mapping[str, StatusReport]) -> dict[str, dict[str, PullProgress]]:
    """Return each node's pull of each image that some node has pulled. A node's own report comes first."""
    witnessed = [pair for report in reports.values() for pair in report.witnessed_pulls]
    witnessed.sort(key=lambda pair: (pair[1].received, pair[1].state == "done"))
    own = [(node, pull) for node, report in reports.items() for pull in report.pulls]
    pulls: defaultdict[str, dict[str, PullProgress]] = defaultdict(dict)
    for node, pull in witnessed + own:
        pulls[pull.image][node] = pull
    return {
        image: nodes for image, nodes in pulls.items() if any(one.state != "warm" for one in nodes.values())
    }
