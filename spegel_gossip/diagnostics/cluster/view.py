"""Polls all members for the data shown by `doctor --cluster`, `images` and the status page.

A command on the admin socket starts a new poll, or joins one that is running. Requests on the unauthenticated
status port share one rate-limited poll. Without such demand, only the first member by name polls, to export
the verdict on speed and the gaps in cover. A poll that runs out of time returns what it has, and says so.
"""

import re
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from functools import partial
from typing import Final

import trio

from spegel_gossip.config import NodeConfig
from spegel_gossip.diagnostics.admin.server import ArgumentError
from spegel_gossip.diagnostics.cluster.catalog import ClusterCatalog, lacks_cover, select, totals
from spegel_gossip.diagnostics.cluster.collector import (
    CHECKUP_PATH,
    IMAGES_PATH,
    PULLER_PATH,
    STATUS_PATH,
    Collector,
)
from spegel_gossip.diagnostics.cluster.health import HealthSummary, SeedCheck
from spegel_gossip.diagnostics.cluster.recent_pulls import RecentPulls
from spegel_gossip.diagnostics.cluster.reports import (
    StatusReport,
    decode_images_untrusted,
    decode_puller_untrusted,
    decode_status_untrusted,
)
from spegel_gossip.diagnostics.cluster.rollouts import Rollouts
from spegel_gossip.diagnostics.cluster.shapes import (
    CatalogShape,
    ClusterImageShape,
    HealthShape,
    OverviewShape,
)
from spegel_gossip.diagnostics.cluster.shared_poll import BACKGROUND_TIMEOUT, SharedPoll
from spegel_gossip.diagnostics.cluster.speed import ClusterPulls, export_time_ratios, speed
from spegel_gossip.diagnostics.cluster.traffic import ClusterTraffic
from spegel_gossip.interfaces.routing import Peer
from spegel_gossip.membership.discovery.seeds import SeedLookup
from spegel_gossip.membership.gossip.findings import died
from spegel_gossip.swim.introspection import MemberDetail
from spegel_gossip.swim.member import Member, MemberState

MIN_POLL_INTERVAL: Final = 1.0

POLL_RATE: Final = 200
"""Maximum requests per second to members on behalf of the status page. Large clusters refresh less often."""

SLOW_POLL_FACTOR: Final = 10
"""How many times less often the status page refreshes its image list and seed addresses than its overview."""

PAGE_TIMEOUT: Final = 5.0
COMMAND_TIMEOUT: Final = 20.0
"""Seconds that a caller waits for the members. The rest of a request's own timeout is left for merging."""

SPEED_POLL_INTERVAL: Final = 900.0
DISCOVERY_TIMEOUT: Final = 1.5

DEPARTURE_GRACE: Final = 120.0
"""Seconds after a member leaves or falls silent before its absence can be reported as a failure.

Kubernetes keeps the pod of a deleted Node for about a minute, and DNS caches its address for 30 s more.
"""

DEFAULT_ROLLOUTS: Final = 6
PAGE_IMAGES: Final = 25
MAX_PAGE_IMAGES: Final = 500
"""The status page gets `PAGE_IMAGES` rows unless it asks for more. At the limit, it must ask again."""

ROWS_PER_TURN: Final = 256


class ClusterView:
    def __init__(
        self,
        config: NodeConfig,
        collector: Collector,
        *,
        members: Callable[[], Sequence[MemberDetail]],
        find_seeds: Callable[[], Awaitable[SeedLookup]],
        is_removed: Callable[[Member], bool],
    ) -> None:
        self._config = config
        self._collector = collector
        self._members = members
        self._find_seeds = find_seeds
        self._is_removed = is_removed
        self._overview = SharedPoll(self._poll_overview, timeout=PAGE_TIMEOUT, interval=self._interval)
        self._catalog = SharedPoll(self._poll_images, timeout=PAGE_TIMEOUT, interval=self._slow_interval)
        self._seed_check = SharedPoll(self._check_seeds, timeout=PAGE_TIMEOUT, interval=self._slow_interval)
        self._checkup = SharedPoll(self._poll_checkup, timeout=COMMAND_TIMEOUT)
        self._listing = SharedPoll(self._poll_images, timeout=COMMAND_TIMEOUT)

    async def run(self) -> None:
        async with trio.open_nursery() as nursery:
            for poll in (self._overview, self._catalog, self._seed_check, self._checkup, self._listing):
                nursery.start_soon(poll.run)

    async def export_speed(self, wall_clock: Callable[[], float]) -> None:
        """Keep the metric of the verdict current. Prometheus cannot pair pulls, as no label names images."""
        while True:
            await trio.sleep(SPEED_POLL_INTERVAL)
            pulls = await self._poll_timed_pulls() if self.is_first_member() else ClusterPulls()
            await export_time_ratios(pulls, wall_clock())

    async def findings(self, _query: Mapping[str, str]) -> HealthShape:
        """Make every member rerun its health checks, and return the merged results."""
        return await self._checkup.get()

    async def images(self, query: Mapping[str, str]) -> CatalogShape:
        """List the cluster's images, or those of the member `node`. `select` has the other parameters."""
        if "node" in query:
            catalog = await self._poll_images(trio.current_time() + COMMAND_TIMEOUT, query["node"])
        else:
            catalog = await self._listing.get()
        return select(catalog, query)

    async def page_overview(self, query: Mapping[str, str]) -> OverviewShape:
        """The query parameter `rollouts` says how many roll-outs to list."""
        wanted = _count_in(query, "rollouts", DEFAULT_ROLLOUTS)
        overview, rollouts = await self._overview.get()
        shown = await rollouts.first(wanted)
        return {**overview, "rollouts": shown, "more": rollouts.count - len(shown)}

    async def page_images(self, query: Mapping[str, str]) -> CatalogShape:
        """Return `limit` images from `offset` on, those without cover or with too few copies first."""
        catalog = select(await self._catalog.get(), query)
        offset = catalog["offset"] = _count_in(query, "offset", 0)
        limit = min(_count_in(query, "limit", PAGE_IMAGES), MAX_PAGE_IMAGES)
        catalog["images"] = sorted(catalog["images"], key=_urgency)[offset : offset + limit]
        return catalog

    async def full_digest(self, short: str) -> str:
        """Return the digest of the image or the roll-out that is printed as `short`."""

        def matching(digests: Iterable[str]) -> list[str]:
            return [
                one for one in digests if one.startswith(short) or one.partition(":")[2].startswith(short)
            ]

        images = (await self._catalog.get())["images"]
        found = matching({image[key] for image in images for key in ("digest", "moved_to")})
        if not found:
            _, rollouts = await self._overview.get()
            found = matching(rollouts.digests)
        if len(found) != 1:
            subject = "several images have" if found else "no listed image has"
            raise ArgumentError(f"{subject} a digest that begins with {short}: give the whole digest")
        return found[0]

    def is_first_member(self) -> bool:
        """Return whether this node exports the metrics that describe the whole cluster."""
        return all(self._config.node_name <= detail.member.name for detail in self._live())

    def other_members(self) -> list[Peer]:
        return [Peer.of(detail) for detail in self._live() if detail.member.name != self._config.node_name]

    def _live(self) -> list[MemberDetail]:
        return [detail for detail in self._members() if detail.member.is_live]

    def _interval(self) -> float:
        return max(MIN_POLL_INTERVAL, len(self._live()) / POLL_RATE)

    def _slow_interval(self) -> float:
        return SLOW_POLL_FACTOR * self._interval()

    async def _poll_checkup(self, deadline: float) -> HealthShape:
        health, _ = await self._poll_status(
            CHECKUP_PATH, deadline, partial(self._check_seeds, deadline), has_images=True
        )
        return health

    async def _poll_status(
        self,
        path: str,
        deadline: float,
        check_seeds: Callable[[], Awaitable[SeedCheck]],
        on_report: Callable[[str, StatusReport], None] = lambda _node, _report: None,
        *,
        has_images: bool = False,
    ) -> tuple[HealthShape, ClusterTraffic]:
        """Merge each report as it arrives, because all of them together would not fit in memory."""
        live, summary, seed_check = self._live(), HealthSummary(), SeedCheck()
        new_nodes, timed, traffic = {}, ClusterPulls(), ClusterTraffic()

        def accept(peer: Peer, data: bytes) -> None:
            report = decode_status_untrusted(data)
            summary.add_report(peer.name, report)
            timed.add(report.timed_pulls)
            traffic.add(report.traffic)
            if report.early_bytes:
                new_nodes[peer.name] = StatusReport(
                    peer_bytes=report.peer_bytes, early_bytes=report.early_bytes
                )
            on_report(peer.name, report)

        async def compare_seeds() -> None:
            nonlocal seed_check
            seed_check = await check_seeds()

        async def add_images() -> None:
            summary.add_images(await self._poll_images(deadline))

        async with trio.open_nursery() as nursery:
            nursery.start_soon(compare_seeds)
            if has_images:
                nursery.start_soon(add_images)
            gaps = await self._collector.collect(list(map(Peer.of, live)), path, accept, deadline=deadline)
        summary.add_new_nodes(new_nodes)
        _, saved, _ = traffic.totals()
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
        return health, traffic

    async def _poll_timed_pulls(self) -> ClusterPulls:
        pulls = ClusterPulls()

        def accept(_peer: Peer, data: bytes) -> None:
            pulls.add(decode_status_untrusted(data).timed_pulls)

        peers, deadline = list(map(Peer.of, self._live())), trio.current_time() + BACKGROUND_TIMEOUT
        await self._collector.collect(peers, STATUS_PATH, accept, deadline=deadline)
        return pulls

    async def _poll_overview(self, deadline: float) -> tuple[OverviewShape, Rollouts]:
        pulls, probe_ages = RecentPulls(), []
        down, failing = Counter[str](), Counter[str]()
        silent = {detail.member.name for detail in self._live()}

        def on_report(node: str, report: StatusReport) -> None:
            silent.discard(node)
            pulls.add(node, report)
            down.update(report.registries_down)
            failing.update(report.registries_failing)
            if report.probe_age_ms is not None:
                probe_ages.append(report.probe_age_ms / 1000)

        health, traffic = await self._poll_status(STATUS_PATH, deadline, self._seed_check.get, on_report)
        zones = {detail.member.name: detail.member.record.zone for detail in self._live()}
        upstream, peers, cross_zone = traffic.totals()
        overview: OverviewShape = {
            "health": health,
            "upstream": upstream,
            "peers": peers,
            "cross_zone": cross_zone,
            "zoneless": sum(not zone for zone in zones.values()),
            "registries_down": dict(sorted(down.items())),
            "registries_failing": {
                name: count for name, count in sorted(failing.items()) if name not in down
            },
            "probe_age_s": min(probe_ages, default=None),
            "rollouts": [],
            "more": pulls.count,
        }
        return overview, Rollouts(pulls, live=zones, silent=silent)

    async def _poll_images(self, deadline: float, node: str | None = None) -> CatalogShape:
        peers = [Peer.of(detail) for detail in self._live() if node in {None, detail.member.name}]
        catalog = ClusterCatalog(detail.member.name for detail in self._live())
        seed_check = SeedCheck()

        def accept(peer: Peer, data: bytes) -> None:
            catalog.add(decode_images_untrusted(data), node=peer.name, zone=peer.zone)

        def accept_puller(peer: Peer, data: bytes) -> None:
            catalog.add_puller(decode_puller_untrusted(data), node=peer.name)

        async def ask_pullers() -> None:
            """This report is small and quick, so a member that fails to send it is not merely busy."""
            silent = await self._collector.collect(peers, PULLER_PATH, accept_puller, deadline=deadline)
            catalog.unreachable |= {name: silent.failed[name] for name in silent.unreachable}

        async def check_seeds() -> None:
            nonlocal seed_check
            seed_check = await self._check_seeds(deadline)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(ask_pullers)
            nursery.start_soon(check_seeds)
            gaps = await self._collector.collect(peers, IMAGES_PATH, accept, deadline=deadline)
        if catalog.may_have_pods:
            catalog.unreachable |= self._cut_off(seed_check)
            catalog.are_seeds_checked = seed_check.is_complete
        missing = gaps.failed | dict.fromkeys(gaps.unchecked, "the poll ran out of time")
        rows = []
        for row in catalog.rows(self._config, is_partial=bool(missing)):
            rows.append(row)
            if len(rows) % ROWS_PER_TURN == 0:
                await trio.lowlevel.checkpoint()
        overall = totals(rows)
        return {
            "images": sorted(rows, key=lambda row: (row["name"], row["digest"])),
            "total": len(rows),
            "at_risk": sum(bool(row["risk"]) for row in rows),
            "uncovered": overall["uncovered"],
            "unknown": overall["unknown"],
            "single_copies": overall["single_copies"],
            "in_use": overall["in_use"],
            "overall": overall,
            "offset": 0,
            "members": len(peers),
            "missing": dict(sorted(missing.items())),
            "unreachable": dict(sorted(catalog.unreachable.items())),
            "truncated": catalog.is_truncated,
            "partial": bool(missing) or catalog.is_truncated,
        }

    def _cut_off(self, seed_check: SeedCheck) -> Mapping[str, str]:
        """Return the nodes that are no live members, but may still start pods behind a firewall."""
        dead = {
            detail.member.name: "it has stopped responding"
            for detail in died(self._members())
            if not self._is_removed(detail.member)
        }
        return dead | dict(seed_check.absent)

    async def _check_seeds(self, deadline: float) -> SeedCheck:
        """Find the seed addresses that belong to no live member."""
        try:
            with trio.fail_after(DISCOVERY_TIMEOUT):
                lookup = await self._find_seeds()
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
        unknown = [seed for seed in lookup.addresses if seed not in known and (":" in seed.host) in families]
        # A member may be listed under an address that it does not advertise, so ask each address for its
        # name.
        try:
            with trio.fail_at(deadline):
                non_members = await self._collector.find_non_members(
                    unknown, {member.name for member in present}.__contains__
                )
        except trio.TooSlowError:
            return SeedCheck(is_complete=False)
        return SeedCheck(
            absent={names.get(address, str(address)): reason for address, reason in non_members.items()},
            lists_all_nodes=self._config.discovers_all_nodes and lookup.is_complete,
            is_complete=lookup.is_complete,
            removed=frozenset(detail.member.name for detail in members if self._is_removed(detail.member)),
        )


def _urgency(image: ClusterImageShape) -> tuple[bool, ...]:
    return not lacks_cover(image), image["copies"] >= image["wanted"], not image["risk"], not image["in_use"]


def _count_in(query: Mapping[str, str], key: str, default: int) -> int:
    text = query.get(key, str(default))
    if not re.fullmatch("[0-9]{1,9}", text):
        raise ArgumentError(f"{key} must be a whole number, such as {default}")
    return int(text)
