"""Runs probes so that they outlive their pulls, and hands each result to those that keep evidence."""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Final

import structlog
import trio

from spegel_gossip.endpoint import metrics
from spegel_gossip.endpoint.resolve.access import Access
from spegel_gossip.endpoint.resolve.outage import OutageDetector, OutageState
from spegel_gossip.endpoint.resolve.probe import (
    Depth,
    EndpointsOf,
    Probe,
    ProbeOutcome,
    ProbeResult,
    Progress,
)
from spegel_gossip.endpoint.resolve.reachability import Reachability
from spegel_gossip.interfaces.routing import Facts
from spegel_gossip.oci.reference import Reference
from spegel_gossip.util.bounded import BoundedTable

log = structlog.get_logger(__name__)

SHARE_WITHIN: Final = 1.0
"""Seconds for which a running probe serves other pulls. An older one may predate the registry's return."""

MAX_PROBES: Final = 256
"""Maximum number of concurrent probes. Beyond it, a registry is assumed to be up."""

MAX_REGISTRIES: Final = 256

NO_RESULT: Final = ProbeResult(ProbeOutcome.INCONCLUSIVE, "no registry outage has been detected")
SKIPPED: Final = ProbeResult(ProbeOutcome.INCONCLUSIVE, f"{MAX_PROBES} probes were already running")


@dataclass(slots=True)
class ProbeRun:
    name: Reference
    depth: Depth
    started_at: float
    ended_at: float = math.inf

    result: ProbeResult = NO_RESULT
    """While the probe runs, this is its pending result."""

    done: trio.Event = field(default_factory=trio.Event)

    is_awaited: bool = False
    """Whether a pull has asked for it. The failure of any other probe begins no outage."""


@dataclass(slots=True)
class KnownRegistry:
    detector: OutageDetector = field(default_factory=OutageDetector)
    latest: ProbeRun | None = None

    checked_at: float = -math.inf
    """When a check last did not fail, unless a probe has failed since."""

    round_trip: float = 0.0
    has_pulled_images: bool = False
    has_watcher: bool = False

    tested_name: Reference | None = None
    """The latest name that needed a proof, whose repository the watcher tests."""

    test_lock: trio.Lock = field(default_factory=trio.Lock)

    test_scope: trio.CancelScope = field(default_factory=trio.CancelScope)
    """Cancels the running tests."""

    @property
    def result(self) -> ProbeResult:
        return NO_RESULT if self.latest is None else self.latest.result


class ProbeRunner:
    def __init__(
        self, probe: Probe, endpoints_of: EndpointsOf, facts: Facts, unix_ms: Callable[[], int]
    ) -> None:
        self.access = Access(facts, endpoints_of)
        self.reachability = Reachability(facts, unix_ms)
        self.unix_ms = unix_ms
        self.registries: BoundedTable[str, KnownRegistry] = BoundedTable(MAX_REGISTRIES)
        self._probe = probe
        self._running: list[ProbeRun] = []
        # Bounded by MAX_PROBES, MAX_REGISTRIES and the survey's MAX_SURVEYED.
        self._tasks, self._queued = trio.open_memory_channel[Callable[[], Awaitable[None]]](math.inf)

    async def run(self) -> None:
        async with trio.open_nursery() as nursery:
            async for task in self._queued:
                nursery.start_soon(task)

    def start_soon(self, task: Callable[[], Awaitable[None]]) -> None:
        self._tasks.send_nowait(task)

    def registry(self, name: str) -> KnownRegistry:
        registry = self.registries[name] = self.registries.get(name) or KnownRegistry()
        return registry

    def latest_result(self, registry: str) -> ProbeResult:
        return known.result if (known := self.registries.get(registry)) else NO_RESULT

    def best_progress(self, registry: str) -> Progress:
        return self.reachability.progress(registry, self.latest_result(registry))

    async def adopt_progress(self, registry: str) -> Progress:
        await self.reachability.adopt(registry, self.latest_result(registry))
        return self.best_progress(registry)

    def start(self, name: Reference, depth: Depth, *, may_join: bool = True) -> ProbeRun:
        """Start a probe, or join one that has just begun."""
        now = trio.current_time()
        for run in self._running:
            is_same = run.name.registry == name.registry if depth.is_check else run.name == name
            if may_join and is_same and run.depth is depth and now - run.started_at < SHARE_WITHIN:
                return run
        run = ProbeRun(name, depth, now)
        if len(self._running) < MAX_PROBES:
            self._running.append(run)
            self.start_soon(partial(self._run, run))
        else:
            log.warning(
                "too many registry probes are running; leaving the name to the registry", image=str(name)
            )
            run.result = SKIPPED
            run.done.set()
        return run

    async def send(self, name: Reference, depth: Depth, *, skips_caches: bool = False) -> ProbeResult:
        """Send a probe whose result the caller alone receives."""
        result = await self._probe(name, depth, skips_caches=skips_caches)
        return await self.without_cache_miss(name.registry, result)

    async def without_cache_miss(self, registry: str, result: ProbeResult) -> ProbeResult:
        """Convert a pull-through cache's 404 into a failure if the registry behind the cache is down.

        If no node has ever reached the registry itself, the cache is the only source of images, and its 404
        stands.
        """
        server = result.server
        if result.outcome is not ProbeOutcome.NOT_FOUND or server is None or not server.outcome.is_failure:
            return result
        if not await self.reachability.has_reached_server(registry):
            return result
        return replace(
            server,
            outcome=ProbeOutcome.FAILED,
            server=server,
            hosts=result.hosts,
            has_cache=True,
            has_unknown_hosts=result.has_unknown_hosts,
            is_pending=result.is_pending,
        )

    def publish(self, name: Reference, depth: Depth, result: ProbeResult) -> None:
        """Share what a result proves with the cluster."""
        self.reachability.record(name.registry, result)
        if result.server is not None and not depth.is_check:
            self.start_soon(partial(self.access.record_visibility, name, result.server, self.unix_ms()))

    def tell(self, registry: str, evidence: Callable[[OutageDetector], None]) -> None:
        """Give evidence to a registry's detector, and cancel the tests that it outdates."""
        known, now = self.registry(registry), trio.current_time()
        detector = known.detector
        before, round_before = detector.state(now), detector.round
        evidence(detector)
        if detector.round != round_before:
            known.test_scope.cancel()
        if (state := detector.state(now)) is not before:
            detail = "" if detector.failure is None else detector.failure.detail
            write = log.warning if state in {OutageState.FAILING, OutageState.DOWN} else log.info
            write(_MESSAGES[state], registry=registry, reason=detail)

    async def _run(self, run: ProbeRun) -> None:
        def on_progress(so_far: ProbeResult) -> None:
            run.result = so_far

        name, depth = run.name, run.depth
        result = await self._probe(name, depth, on_progress=on_progress)
        result = result if depth.is_check else await self.without_cache_miss(name.registry, result)
        self.publish(name, depth, result)
        if result.outcome.is_failure:
            await self.adopt_progress(name.registry)
        run.result, run.ended_at = result, trio.current_time()
        # A mere connection adds nothing to the check before it.
        if depth is not Depth.CONNECT or result.outcome.is_failure:
            metrics.PROBES.labels(result.outcome.name.lower()).inc()
            self._record(run)
        self._running.remove(run)
        run.done.set()

    def _record(self, run: ProbeRun) -> None:
        registry, result = self.registry(run.name.registry), run.result
        if registry.latest is None or registry.latest.started_at <= run.started_at:
            registry.latest, registry.round_trip = run, result.round_trip or registry.round_trip
            if result.outcome.is_failure or result.has_bad_certificate:
                registry.checked_at = -math.inf
            elif run.depth is Depth.PING:
                registry.checked_at = run.ended_at
        if result.is_overdue or (run.depth.is_check and result.outcome is ProbeOutcome.FAILED):
            self.tell(run.name.registry, lambda one: one.checked_in_vain(result))
        elif run.is_awaited or not result.outcome.is_failure:
            self.tell(run.name.registry, lambda one: one.probed(result, run.started_at, run.ended_at))


_MESSAGES: Final = {
    OutageState.UP: "registry is reachable again",
    OutageState.FAILING: "registry probe failed",
    OutageState.DOWN: "registry is down",
    OutageState.BLOCKED: "registry probes may be blocked",
}
