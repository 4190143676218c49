"""Runs probes in the background, where pulls can share them, and records their results as evidence."""

import math
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Final

import structlog
import trio

from spegel_gossip.interfaces.routing import Facts
from spegel_gossip.oci.reference import Reference
from spegel_gossip.probes.all_hosts import combine_hosts
from spegel_gossip.probes.one_host import pending_at
from spegel_gossip.probes.results import (
    CHECK_PATIENCE,
    NO_RESULT,
    SLOW_FAILURE,
    TEST_TIMEOUT,
    Contact,
    EndpointsOf,
    LoginTester,
    OnProgress,
    Probe,
    ProbeKind,
    ProbeOutcome,
    ProbeResult,
    ResolveStep,
)
from spegel_gossip.resolving import metrics
from spegel_gossip.resolving.outages.access import Access
from spegel_gossip.resolving.outages.contacts import ContactHistory
from spegel_gossip.resolving.outages.evidence import HOST, MAX_PLACES, Evidence, FailureRun, Place
from spegel_gossip.util.bounded import BoundedTable

log = structlog.get_logger(__name__)

SHARE_WITHIN: Final = 1.0
"""Seconds for which other pulls may join a running probe. An older probe may predate a recovery."""

MAX_PROBES: Final = 256
"""Concurrent probes for pulls, and separately for proofs. At the limit, a name is left to the registry."""

MAX_REGISTRIES: Final = 256
"""Registries with evidence. At the limit, the least recently used registry needs a new proof."""

SKIPPED: Final = ProbeResult(ProbeOutcome.INCONCLUSIVE, f"{MAX_PROBES} probes were already running")


@dataclass(slots=True, eq=False)
class ProbeRun:
    name: Reference
    kind: ProbeKind
    started_at: float

    moved_at: float
    """When the probe last reached another step."""

    repeats: ProbeResult | None = None
    had_slow_step: bool = False
    ended_at: float = math.inf

    result: ProbeResult = NO_RESULT
    """While the probe runs, this is its pending result."""

    done: trio.Event = field(default_factory=trio.Event)

    is_awaited: bool = False
    """Whether a pull has asked for this probe. Only the failure of such a probe can begin an outage."""

    @property
    def repository(self) -> str:
        return HOST if self.kind.is_check else self.name.repository

    @property
    def stalls_at(self) -> float:
        return self.moved_at + TEST_TIMEOUT + (self.repeats.lead_seconds if self.repeats else 0.0)

    def failure_at(self, place: Place) -> ProbeResult | None:
        """Return the result for a place's host, if the probe has failed or is waiting at that step."""
        if self.result.has_unknown_hosts:
            return None
        hosts = self.result.failures
        return next((one for one in hosts if (one.endpoint, one.step) == (place.host, place.step)), None)

    def is_slow_to_fail(self, now: float) -> bool:
        if not self.done.is_set():
            return self.had_slow_step or now - self.moved_at >= CHECK_PATIENCE
        is_slow = self.ended_at - self.started_at > SLOW_FAILURE
        return self.had_slow_step or (self.result.outcome.is_failure and is_slow)


@dataclass(slots=True)
class KnownRegistry:
    evidence: Evidence = field(default_factory=Evidence)

    prompt_proofs: set[FailureRun] = field(default_factory=set)
    """The runs whose proofs count against `MAX_PROMPT_PROOFS`."""

    latest: ProbeRun | None = None
    """The latest finished probe, not counting a proof's repetitions at a single host."""

    check: ProbeRun | None = None
    """The latest `GET /v2/` for a pull, unless a probe has failed since."""

    check_result: ProbeResult = NO_RESULT
    """The result of the latest `GET /v2/` that has ended."""

    failed: BoundedTable[str, ProbeRun] = field(default_factory=lambda: BoundedTable(MAX_PLACES))
    """The latest failed probe of each repository, for `doctor`."""

    token_failure: ProbeRun | None = None
    """A survey that failed at the token service, kept until a probe passes that step. Pings never do."""

    round_trip: float = 0.0
    has_pulled_images: bool = False

    changed: trio.Event = field(default_factory=trio.Event)
    """Set, and replaced, when the evidence or a running probe changes."""

    @property
    def result(self) -> ProbeResult:
        return NO_RESULT if self.latest is None else self.latest.result

    def notify(self) -> None:
        self.changed.set()
        self.changed = trio.Event()


class ProbeRunner:
    def __init__(
        self,
        probe: Probe,
        endpoints_of: EndpointsOf,
        facts: Facts,
        unix_ms: Callable[[], int],
        logins: LoginTester | None = None,
    ) -> None:
        self.logins = logins
        self.access = Access(facts, endpoints_of)
        self.contacts = ContactHistory(facts, unix_ms)
        self.unix_ms = unix_ms
        self.registries: BoundedTable[str, KnownRegistry] = BoundedTable(MAX_REGISTRIES)
        self.raw_probe = probe
        self._endpoints_of = endpoints_of
        self._running: list[ProbeRun] = []
        self._repetitions = trio.Semaphore(MAX_PROBES)
        # Bounded by MAX_PROBES, the evidence's MAX_PLACES and the survey's MAX_SURVEYED.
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

    def latest_check(self, registry: str) -> ProbeResult:
        return known.check_result if (known := self.registries.get(registry)) else NO_RESULT

    def best_contact(self, registry: str) -> Contact:
        return self.contacts.contact(registry, self.latest_result(registry))

    async def adopt_contact(self, registry: str) -> Contact:
        await self.contacts.adopt(registry, self.latest_result(registry))
        return self.best_contact(registry)

    def is_slow_to_fail(self, name: Reference) -> bool:
        """Return whether a running probe or the latest probe shows that a pull of `name` would be slow."""
        known = self.registries.get(name.registry)
        now = trio.current_time()
        runs = list(self._running)
        if known and known.latest:
            runs.append(known.latest)
        return any(
            run.is_slow_to_fail(now)
            for run in runs
            if run.name.registry == name.registry and run.repeats is None
            if run.repository in {HOST, name.repository} or run.result.step is ResolveStep.CONNECTION
        )

    def start(
        self, name: Reference, kind: ProbeKind, *, may_join: bool = True, repeats: ProbeResult | None = None
    ) -> ProbeRun:
        """Start a probe, or join an equal probe that is current."""
        now = trio.current_time()
        if may_join:
            for run in self._running:
                is_same = run.name.registry == name.registry if kind.is_check else run.name == name
                if is_same and (run.kind, run.repeats) == (kind, repeats) and self._is_current(run, now):
                    return run
        run = ProbeRun(name, kind, now, now, repeats)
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

    def recheck(self, name: Reference) -> None:
        """Probe again after containerd has reached a registry to which a probe could not connect.

        The registry may have returned in between. Until a probe reaches it, its next outage would look like a
        firewall that blocks only probes.
        """
        self.start(name, ProbeKind.PING)

    def _is_current(self, run: ProbeRun, now: float) -> bool:
        """Return whether a running probe has only just begun, and is not outdated by a newer failure.

        A probe from before an outage may have passed the step that now fails. That probe would fail at a
        later step, such as the token request, where a failure may spare pods with a secret.
        """
        known = self.registries.get(run.name.registry)
        latest = known.latest if known else None
        if latest and latest.started_at > run.started_at and latest.result.outcome.is_failure:
            return False
        return now - run.started_at < SHARE_WITHIN

    async def repeat(self, name: Reference, kind: ProbeKind, failure: ProbeResult) -> ProbeResult:
        """Repeat a probe at the host that has failed. Waiting `TEST_TIMEOUT` at one step is a failure."""
        async with self._repetitions:
            now = trio.current_time()
            run = ProbeRun(name, kind, now, now, failure)
            with trio.move_on_at(run.stalls_at) as scope:

                def on_progress(so_far: ProbeResult) -> None:
                    self._advance(run, so_far)
                    scope.deadline = run.stalls_at

                self._advance(run, await self._send_run(run, on_progress))
        self._record(run)
        return run.result

    async def send(
        self,
        name: Reference,
        kind: ProbeKind,
        *,
        skips_caches: bool = False,
        repeats: ProbeResult | None = None,
    ) -> ProbeResult:
        """Send a probe whose result is neither shared with pulls nor recorded as evidence."""
        result = await self.raw_probe(name, kind, skips_caches=skips_caches, repeats=repeats)
        return await self.without_cache_miss(name.registry, await self._without_rootless(name, kind, result))

    async def _send_run(self, run: ProbeRun, on_progress: OnProgress) -> ProbeResult:
        if self.logins and run.repeats and run.repeats.login:
            return await self.logins.probe(run.name, run.repeats, on_progress)
        result = await self.raw_probe(run.name, run.kind, repeats=run.repeats, on_progress=on_progress)
        return await self._without_rootless(run.name, run.kind, result)

    async def has_cache(self, registry: str) -> bool:
        """Return whether hosts.toml lists a cache, even one that a probe of a tag would skip."""
        return any(host.is_cache for host in await self._endpoints_of(registry))

    async def has_had_root(self, registry: str) -> bool:
        """Return whether `/v2/` has ever worked at the registry itself, so that a 404 there is a fault."""
        servers = [pending_at(one) for one in await self._endpoints_of(registry) if not one.is_cache]
        return any([await self.contacts.has_had_root(registry, server) for server in servers])

    async def _without_rootless(self, name: Reference, kind: ProbeKind, result: ProbeResult) -> ProbeResult:
        """Treat a 404 for `/v2/` as a failure only at a host where `/v2/` has worked before.

        If such a 404 lacks a registry's headers, a proxy has dropped the registry's route. A registry of
        static files, however, never serves `/v2/`.
        """
        hosts = [*result.hosts]
        for index, host in enumerate(hosts):
            if host.lacks_route and not await self.contacts.has_had_root(name.registry, host):
                missing = replace(host, outcome=ProbeOutcome.NOT_FOUND)
                if kind.is_check:
                    hosts[index] = replace(missing, step=ResolveStep.TOKEN)
                else:
                    hosts[index] = replace(missing, step=ResolveStep.DONE, contact=Contact.COMPLETED)
                result = replace(
                    combine_hosts(hosts, has_cache=result.has_cache),
                    has_unknown_hosts=result.has_unknown_hosts,
                )
        return result

    async def without_cache_miss(self, registry: str, result: ProbeResult) -> ProbeResult:
        """Convert a pull-through cache's 404 into a failure if the registry behind the cache is down.

        If no node has ever reached the registry itself, the cache is the only source of images, and its 404
        stands.
        """
        server = result.server
        if result.outcome is not ProbeOutcome.NOT_FOUND or server is None or not server.outcome.is_failure:
            return result
        if not await self.contacts.has_reached_server(registry):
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

    def publish(self, name: Reference, kind: ProbeKind, result: ProbeResult) -> None:
        """Share what a result proves with the cluster."""
        self.contacts.record(name.registry, result)
        if result.server is not None and kind.is_check:
            self.contacts.record_root(name.registry, result.server)
        if result.server is not None and not kind.is_check:
            self.start_soon(partial(self.access.record, name, result.server, self.unix_ms()))

    async def _run(self, run: ProbeRun) -> None:
        name = run.name
        kind = run.kind
        result = await self._send_run(run, partial(self._advance, run))
        self._advance(run, result)
        if run.repeats is None:
            if not kind.is_check:
                result = await self.without_cache_miss(name.registry, result)
            self.publish(name, kind, result)
        run.result = result
        run.ended_at = trio.current_time()
        self._running.remove(run)
        run.done.set()
        self._record(run)

    def _advance(self, run: ProbeRun, so_far: ProbeResult) -> None:
        registry = self.registry(run.name.registry)
        now = trio.current_time()
        steps = {host.endpoint: host.step for host in run.result.hosts}
        for host in so_far.hosts:
            if host.step > (before := steps.get(host.endpoint, ResolveStep.CONNECTION)):
                if now - run.moved_at >= CHECK_PATIENCE:
                    run.had_slow_step = True
                run.moved_at = now
                registry.evidence.responded(host, before, run.repository, now)
        run.result = so_far
        registry.notify()

    def _record(self, run: ProbeRun) -> None:
        registry = self.registry(run.name.registry)
        result = run.result
        now = trio.current_time()
        registry.notify()
        # A mere connection adds nothing to the check before it.
        if run.kind is ProbeKind.CONNECT and not result.outcome.is_failure:
            return
        metrics.PROBES.labels(result.outcome.name.lower()).inc()
        if run.repeats is not None:
            registry.evidence.failed(result, run.repository, run.started_at, now)
            return
        if run.kind is ProbeKind.PING:
            registry.check_result = result
        if registry.latest is None or registry.latest.started_at <= run.started_at:
            registry.latest = run
            registry.round_trip = result.round_trip or registry.round_trip
            if result.outcome.is_failure or result.has_bad_certificate:
                registry.check = None
        if result.outcome.is_failure:
            registry.failed[run.repository] = run
        if result.step > ResolveStep.TOKEN:
            registry.token_failure = None
        elif result.fails_at_token and not run.is_awaited:
            registry.token_failure = run
        if run.is_awaited or not result.outcome.is_failure:
            was_failing = registry.evidence.failure_of(run.repository, now) is not None
            if result.outcome.is_failure and not was_failing:
                log.warning("registry probe failed", registry=run.name.registry, reason=result.detail)
            elif was_failing and not result.outcome.is_failure:
                log.info("registry is reachable again", registry=run.name.registry)
            registry.evidence.probed(result, run.repository, run.started_at, now)
