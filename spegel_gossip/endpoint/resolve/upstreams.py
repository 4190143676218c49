"""Drives each registry's circuit breaker: runs its checks and probes, and shares what they find."""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable, Iterator
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Final

import structlog
import trio

from spegel_gossip.endpoint import metrics
from spegel_gossip.endpoint.resolve.access import Access
from spegel_gossip.endpoint.resolve.breaker import (
    MEMORY,
    Breaker,
    BreakerState,
    Event,
    Progress,
    Step,
    Trust,
    is_outage,
)
from spegel_gossip.endpoint.resolve.decision import RegistryState
from spegel_gossip.endpoint.resolve.probe import (
    CHECK_PATIENCE,
    PROBE_PATIENCE,
    Depth,
    Doubt,
    EndpointsOf,
    Opinion,
    Probe,
    ProbeOutcome,
    ProbeResult,
    SecondOpinion,
)
from spegel_gossip.endpoint.resolve.reachability import Reachability
from spegel_gossip.interfaces.routing import Facts
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.reference import Reference, repository_of
from spegel_gossip.util.bounded import BoundedTable
from spegel_gossip.util.findings import RECHECK_INTERVAL, RECHECK_TIMEOUT, Check, Finding, format_names

log = structlog.get_logger(__name__)

CHECK_INTERVAL: Final = 10.0
"""Seconds for which a check that did not fail serves all pulls from its registry."""

NEAR: Final = 0.05
"""Round-trip time in seconds below which every pull opens a connection, even within `CHECK_INTERVAL`."""

PROBE_WAIT: Final = 4.5
"""Seconds that a pull waits for a probe: long enough for the connection attempts to time out."""

BRIEF_WAIT: Final = 1.5
"""The same for a name that the cluster cannot resolve, for which a probe only improves an error message."""

SLOW_FAILURE: Final = 2.0
"""Seconds above which a failure counts as slow."""

ATTEMPTS: Final = 3
"""Failures in a row after which a probe has failed, unless they would take longer than containerd waits."""

ATTEMPT_INTERVAL: Final = 0.05

UNREACHABLE_INTERVAL: Final = 5.0
"""Seconds for which a connect timeout is reused."""

RATE_WINDOW: Final = 1.0
"""Seconds between a probe and the retry that follows it. Some registries allow one request a second."""

SURVEY_INTERVAL_MS: Final = 3_600_000
"""Age at which the cluster's knowledge of whether a repository is public is renewed after a pull."""

MAX_PROBES: Final = 256
"""Maximum number of concurrent probes. Beyond it, a registry is assumed to be up."""

MAX_REGISTRIES: Final = 256
MAX_SURVEYED: Final = 4_096

_STATES: Final = {
    ProbeOutcome.FOUND: RegistryState.HAS_IMAGE,
    ProbeOutcome.NOT_FOUND: RegistryState.LACKS_IMAGE,
}
_NO_RESULT: Final = ProbeResult(ProbeOutcome.INCONCLUSIVE, "no registry outage has been detected")
_PENDING: Final = ProbeResult(ProbeOutcome.INCONCLUSIVE, f"timeout after {PROBE_WAIT:g} s")
_FIX_PROBES: Final = (
    "allow outbound connections from the mirror to the registry, or give the mirror the same HTTPS_PROXY and "
    "certificates as containerd"
)


@dataclass(frozen=True, slots=True)
class Assessment:
    state: RegistryState
    detail: str

    digest: Digest | None = None
    """The digest that the registry returned for the image."""

    is_probed: bool = False
    """Whether a probe of this name has just used up one of the registry's responses."""

    probe: ProbeResult | None = None
    """The result of this pull's probe of the name, if it sent one."""

    cannot_connect: bool = False
    """Whether the latest probe got no connection. If containerd's pull succeeds, probes are blocked."""

    failure: ProbeResult | None = None
    """The failed probe because of which the registry seems down. See `Upstreams.confirm`."""


_DECLARED: Final = Assessment(RegistryState.DOWN, "an operator has declared an outage")


@dataclass(slots=True)
class _Probe:
    name: Reference
    depth: Depth
    started_at: float
    result: ProbeResult = _PENDING
    event: Event = Event.PENDING
    done: trio.Event = field(default_factory=trio.Event)

    has_been_tried: trio.Event = field(default_factory=trio.Event)
    """Set when it is done, or when an attempt has failed and another follows."""

    is_slow: bool = False
    """Whether its attempts took longer than `SLOW_FAILURE` each."""

    is_awaited: bool = False
    """Whether a pull asked for it. Other probes only collect facts, and do not move the breaker."""

    is_outdated: bool = False
    """Whether the same probe has since succeeded for `doctor`. Only reports heed that."""

    def end(self) -> None:
        self.has_been_tried.set()
        self.done.set()


@dataclass(slots=True)
class _Registry:
    breaker: Breaker = field(default_factory=Breaker)
    latest: _Probe | None = None
    ended_at: float = -math.inf
    checked_at: float = -math.inf
    blocked_at_ms: int = 0
    has_pulled_images: bool = False
    rechecked_at: float = -math.inf

    @property
    def result(self) -> ProbeResult:
        return _NO_RESULT if self.latest is None else self.latest.result

    @property
    def has_recovered(self) -> bool:
        return self.latest is not None and self.latest.is_outdated


class Upstreams:
    def __init__(
        self,
        probe: Probe,
        endpoints_of: EndpointsOf,
        facts: Facts,
        unix_ms: Callable[[], int],
        is_declared_down: Callable[[str], bool],
        second_opinion: SecondOpinion | None = None,
    ) -> None:
        self._second_opinion = second_opinion
        self.access = Access(facts, endpoints_of)
        self._probe = probe
        self._reachability = Reachability(facts, unix_ms)
        self._unix_ms = unix_ms
        self._is_declared_down = is_declared_down
        self._registries: BoundedTable[str, _Registry] = BoundedTable(MAX_REGISTRIES)
        self._next_survey_at_ms: BoundedTable[str, int] = BoundedTable(MAX_SURVEYED)
        self._running: list[_Probe] = []
        # Bounded by MAX_PROBES and MAX_SURVEYED.
        self._tasks, self._queued = trio.open_memory_channel[Callable[[], Awaitable[None]]](math.inf)

    async def run(self) -> None:
        """Run probes in their own tasks, so that a probe outlives the request that started it."""
        async with trio.open_nursery() as nursery:
            async for task in self._queued:
                nursery.start_soon(task)

    # -- pulls ----------------------------------------------------------------------------------

    async def refresh(self, registry: str) -> None:
        """Ask the cluster whether probes of `registry` are blocked. Call this before `assess`."""
        blocked_at_ms = await self._reachability.blocked_at_ms(registry)
        self._registry(registry).blocked_at_ms = blocked_at_ms

    async def assess(self, name: Reference, *, is_retry: bool, may_hang: bool = False) -> Assessment:
        """Return the state of the registry for a pull that containerd can try by itself.

        `may_hang` is whether containerd would wait forever for a silent registry, although the cluster could
        serve the image. The pull then waits here instead, until the registry responds or has failed.
        """
        if self._is_declared_down(name.registry):
            return _DECLARED
        registry, now = self._registry(name.registry), trio.current_time()
        step = registry.breaker.handle(Event.RETRY if is_retry else Event.PULL, now)
        trusted = self._trust(name.registry)
        if trusted is Trust.NONE or (trusted is Trust.AFTER_RETRY and step is Step.CHECK):
            self._start(name, Depth.PING)
            return self._assessment(name.registry, Step.DEFER)
        may_hang = may_hang and await self._has_responded(name.registry)
        if step is Step.CHECK:
            is_checked = now - registry.checked_at < CHECK_INTERVAL and not (
                may_hang and registry.result.is_silent
            )
            if is_checked and registry.result.round_trip > NEAR:
                return self._assessment(name.registry, Step.DEFER)
            step, result = await self._await(
                name, Depth.CONNECT if is_checked else Depth.PING, may_hang=False
            )
            # containerd never requests /v2/, so only the silence of the manifest is an outage.
            if step is not Step.PROBE and not (may_hang and result.is_silent):
                return self._assessment(name.registry, step, result)
        assessment = await self.assess_exactly(name, may_hang=may_hang)
        if assessment.state is RegistryState.RATE_LIMITED and not is_retry:
            # The limit may apply only to anonymous requests.
            return replace(assessment, state=RegistryState.UNDISCLOSED)
        if is_retry and assessment.state is RegistryState.HAS_IMAGE:
            await trio.sleep(RATE_WINDOW)
        return assessment

    async def assess_briefly(self, name: Reference) -> Assessment:
        """Like `assess`, for a name that the cluster cannot resolve. The probes go on in the background."""
        with trio.move_on_after(BRIEF_WAIT):
            return await self.assess(name, is_retry=False)
        # `pull_succeeded` looks at the result, which may be that no connection came about.
        return Assessment(RegistryState.UNDISCLOSED, _PENDING.detail, cannot_connect=True)

    async def confirm(self, name: Reference, assessment: Assessment) -> Assessment:
        """Return the assessment, or an undisclosed state unless containerd fails as the probe did.

        Call this just before the cluster resolves a name, so that test pulls run only when they matter.
        """
        if (failure := assessment.failure) is None or self._second_opinion is None:
            return assessment
        latest = self._registry(name.registry).latest
        opinion = await self._second_opinion.ask(name, failure)
        if opinion is Opinion.AGREES:
            return assessment
        if opinion is Opinion.DISAGREES and latest:
            latest.result = replace(latest.result, doubt=Doubt.NETWORK)
        return replace(assessment, state=RegistryState.UNDISCLOSED, failure=None)

    async def assess_exactly(self, name: Reference, *, may_hang: bool = False) -> Assessment:
        """Return the state of the registry, and whether it has `name`."""
        if self._is_declared_down(name.registry):
            return _DECLARED
        step, result = await self._await(name, Depth.RESOLVE, may_hang=may_hang)
        if (
            result.outcome is ProbeOutcome.THROTTLED
            and not result.doubt
            and await self.access.is_public(name)
        ):
            return Assessment(RegistryState.RATE_LIMITED, result.detail, probe=result)
        if result.outcome in _STATES:
            return Assessment(
                _STATES[result.outcome], result.detail, result.digest, is_probed=True, probe=result
            )
        return replace(
            self._assessment(name.registry, step, result),
            is_probed=result.outcome is ProbeOutcome.DENIED,
            probe=result,
        )

    async def assess_for_import(self, name: Reference, *, may_hang: bool) -> Assessment:
        """Check whether the upstream registry also has `name`, an image that was imported on a node.

        If the probe is inconclusive but an earlier probe found the image, assume that the image still exists.
        """
        assessment = await self.assess_exactly(name, may_hang=may_hang)
        if assessment.probe is not None and assessment.state in _STATES.values():
            await self.access.record_listing(name, assessment.probe, self._unix_ms())
        elif assessment.state is not RegistryState.DOWN and await self.access.is_listed(name):
            return replace(assessment, state=RegistryState.HAS_IMAGE)
        return assessment

    async def is_up(self, name: Reference) -> bool:
        """Return whether the registry answers a probe of `name` now. In doubt, return False."""
        if self._is_declared_down(name.registry):
            return False
        probe = self._start(name, Depth.RESOLVE)
        await probe.done.wait()
        return probe.result.progress is Progress.COMPLETED and not probe.result.outcome.is_failure

    def pull_succeeded(self, name: Reference, *, resolved_at_ms: int, could_connect: bool) -> None:
        """Record that the registry resolved a pull. `could_connect` is what the mirror's probes said then."""
        registry = self._registry(name.registry)
        registry.breaker.handle(
            Event.RESPONSE, trio.current_time() - (self._unix_ms() - resolved_at_ms) / 1000
        )
        if not could_connect and registry.result.progress is Progress.NONE:
            registry.blocked_at_ms = resolved_at_ms
            self._reachability.record_blocked(name.registry, resolved_at_ms)
            # The registry may have returned between the probe and the pull. A connection withdraws the fact.
            self._start(name, Depth.PING)
        self._queue_survey(name, repository_of(name))

    def note_pulled_image(self, name: Reference, *, is_local: bool) -> None:
        """Record that the cluster holds an image that was pulled, so the cluster is not air-gapped."""
        self._registry(name.registry).has_pulled_images = True
        if is_local and not self._progress(name.registry):
            self._queue_survey(name, name.registry)

    # -- reports --------------------------------------------------------------------------------

    def last_assessment(self, registry: str) -> Assessment:
        """Return the registry's state as far as it is known without a probe."""
        if self._is_declared_down(registry):
            return _DECLARED
        known = self._registries.get(registry)
        if known is None or known.breaker.state(trio.current_time()) is BreakerState.CLOSED:
            return Assessment(RegistryState.UNDISCLOSED, _NO_RESULT.detail)
        return self._assessment(registry, Step.FALL_BACK)

    def is_slow_to_fail(self, registry: str) -> bool:
        """Return whether a check or probe that takes containerd's route has just had no response in time."""
        known, now = self._registries.get(registry), trio.current_time()
        if known is None or known.result.doubt or self._trust(registry) is not Trust.FULL:
            return False
        if not self._progress(registry):
            return False
        awaited = (probe for probe in self._running if probe.is_awaited and probe.name.registry == registry)
        if any(now - probe.started_at > CHECK_PATIENCE for probe in awaited):
            return True
        if known.latest is None or now - known.ended_at > CHECK_INTERVAL:
            return False
        return known.result.is_silent or (known.result.outcome.is_failure and known.latest.is_slow)

    def considered_down(self) -> list[str]:
        return [
            name
            for name, registry in self._registries.items()
            if self.last_assessment(name).state is RegistryState.DOWN and not registry.has_recovered
        ]

    def has_unknown_issuer(self, registry: str) -> bool:
        return self._latest(registry).has_unknown_issuer

    def last_probe_age(self) -> float | None:
        """Return the seconds since a probe of any registry ended, or None if none has."""
        ends = [registry.ended_at for registry in self._registries.values() if registry.latest is not None]
        return trio.current_time() - max(ends) if ends else None

    async def recheck(self) -> None:
        """Repeat the probes on which warnings rest. Pulls go by their own probes, so no breaker moves."""

        async def repeat(registry: _Registry, probe: _Probe) -> None:
            depth = Depth.PING if probe.depth.is_check else probe.depth
            result = await self._probe(probe.name, depth)
            registry.rechecked_at = trio.current_time()
            if result.progress >= Progress.RESPONDED and not (result.outcome.is_failure or result.doubt):
                probe.is_outdated = True
                self._publish(probe.name, depth, result)

        now = trio.current_time()
        with trio.move_on_after(RECHECK_TIMEOUT):
            async with trio.open_nursery() as nursery:
                for name, registry in self._registries.items():
                    is_due = now - max(registry.ended_at, registry.rechecked_at) >= RECHECK_INTERVAL
                    if is_due and registry.latest is not None and self._problem(name, registry):
                        nursery.start_soon(repeat, registry, registry.latest)

    def findings(self) -> Iterator[Finding]:
        air_gapped = []
        for name, registry in self._registries.items():
            if problem := self._problem(name, registry):
                summary, remedy = problem
                age = trio.current_time() - max(registry.ended_at, registry.rechecked_at)
                dated = f"{summary} (probed {age:.0f} s ago)"
                yield Check.REGISTRY.warn(dated, remedy, cause=summary.partition(" (")[0])
            elif self._lacks_cover(name, registry.result) and not (
                registry.has_recovered or self._is_declared_down(name)
            ):
                air_gapped.append(name)
        yield Check.REGISTRY.ok(
            f"these registries have never responded, as expected in an air-gapped cluster: "
            f"{format_names(air_gapped)}"
            if air_gapped
            else "no upstream registry outage detected"
        )

    def _problem(self, name: str, registry: _Registry) -> tuple[str, str] | None:
        """Return the summary and the remedy of a warning about a registry, if one is due."""
        result = registry.result
        if registry.latest is None or registry.has_recovered or self._is_declared_down(name):
            return None
        if self.last_assessment(name).state is RegistryState.DOWN:
            return (
                f"{name} is considered down ({result.detail}); the cluster serves the images that it holds",
                f"check the registry; if it is up, {_FIX_PROBES}",
            )
        if result.doubt and registry.latest.is_awaited:
            summary, remedy = result.doubt.value
            return f"{summary.format(name)}, so outages go undetected", remedy
        if self._trust(name) is not Trust.FULL and result.progress is Progress.NONE:
            summary = f"containerd reaches {name} but the mirror's probes do not, so outages go undetected"
            return summary, _FIX_PROBES
        if self._lacks_cover(name, result) and registry.has_pulled_images:
            return (
                f"the mirror's probes of {name} have never succeeded ({result.detail}), so its images "
                "have no outage cover",
                f"{_FIX_PROBES}; in an outage, run `spegel-gossip outage start {name} --for 1h`",
            )
        return None

    def _lacks_cover(self, registry: str, result: ProbeResult) -> bool:
        best = self._progress(registry)
        if result.outcome.is_failure:
            return not is_outage(result.progress, best)
        # A check that has given up says nothing about the more patient probe that follows a pull.
        latest = self._registries.get(registry, _Registry()).latest
        return latest is not None and not latest.depth.is_check and best < Progress.RESPONDED

    # -- verdicts -------------------------------------------------------------------------------

    def _assessment(self, registry: str, step: Step, own: ProbeResult = _NO_RESULT) -> Assessment:
        """Combine the breaker's step with the trust in probes. `own` is the result of the pull's probe."""
        latest = self._latest(registry)
        result = latest if own is _NO_RESULT or own is _PENDING else own
        best, is_failure = self._progress(registry), result.outcome.is_failure
        cannot_connect = is_failure and result.progress is Progress.NONE
        if result.doubt or self._trust(registry) is Trust.NONE:
            state = RegistryState.UNDISCLOSED
        elif step is Step.FALL_BACK and is_failure and is_outage(result.progress, best):
            state = RegistryState.DOWN
        elif (step is Step.FALL_BACK and cannot_connect) or (own is _PENDING and not best):
            state = RegistryState.NEVER_REACHED
        elif step is Step.FALL_BACK or own.has_bad_certificate:
            state = RegistryState.SUSPECT
        else:
            state = RegistryState.UNDISCLOSED
        # While the pull's probe is pending, the check before it may show why.
        is_telling = is_failure or (result is not _NO_RESULT and result.progress is Progress.NONE)
        return Assessment(
            state,
            (result if is_telling else own).detail,
            cannot_connect=cannot_connect,
            failure=result if state is RegistryState.DOWN else None,
        )

    def _trust(self, registry: str) -> Trust:
        known = self._registries.get(registry, _Registry())
        return self._reachability.trust(registry, known.result, blocked_at_ms=known.blocked_at_ms)

    def _progress(self, registry: str) -> Progress:
        return self._reachability.progress(registry, self._latest(registry))

    def _latest(self, registry: str) -> ProbeResult:
        return self._registries.get(registry, _Registry()).result

    async def _has_responded(self, registry: str) -> bool:
        """Return whether the registry has ever responded to a probe. Otherwise its silence proves nothing."""
        if self._progress(registry) < Progress.RESPONDED:
            await self._reachability.adopt(registry, self._latest(registry))
        return self._progress(registry) >= Progress.RESPONDED

    def _registry(self, name: str) -> _Registry:
        registry = self._registries[name] = self._registries.get(name) or _Registry()
        return registry

    # -- probes ---------------------------------------------------------------------------------

    async def _await(self, name: Reference, depth: Depth, *, may_hang: bool) -> tuple[Step, ProbeResult]:
        registry = self._registry(name.registry)
        is_recent = trio.current_time() - registry.ended_at < UNREACHABLE_INTERVAL
        probe = registry.latest
        if probe is None or not (is_recent and probe.result.outcome is ProbeOutcome.UNREACHABLE):
            probe = self._start(name, depth)
            probe.is_awaited = True
            is_stalled = registry.breaker.state(trio.current_time()) is BreakerState.STALLED
            with trio.move_on_after(PROBE_WAIT):
                await probe.done.wait()
            if may_hang and not (is_stalled or probe.has_been_tried.is_set()):
                await self._wait_while_silent(probe)
        return registry.breaker.handle(probe.event, probe.started_at), probe.result

    async def _wait_while_silent(self, probe: _Probe) -> None:
        """Wait for the probe's first attempt, unless containerd shows that its pull would not hang."""

        async def ask_containerd(second_opinion: SecondOpinion) -> None:
            if await second_opinion.gets_any_result(probe.name):
                nursery.cancel_scope.cancel()

        with trio.move_on_after(PROBE_PATIENCE):
            async with trio.open_nursery() as nursery:
                if self._second_opinion is not None:
                    nursery.start_soon(ask_containerd, self._second_opinion)
                await probe.has_been_tried.wait()
                nursery.cancel_scope.cancel()

    def _start(self, name: Reference, depth: Depth) -> _Probe:
        now = trio.current_time()
        for probe in self._running:
            is_same = probe.name.registry == name.registry if depth.is_check else probe.name == name
            # An older probe may hang on a connection from before the registry's return.
            if is_same and probe.depth is depth and now - probe.started_at < PROBE_WAIT:
                return probe
        probe = _Probe(name, depth, now)
        if len(self._running) < MAX_PROBES:
            self._running.append(probe)
            self._tasks.send_nowait(partial(self._run_probe, probe))
        else:
            probe.end()
        return probe

    async def _run_probe(self, probe: _Probe) -> None:
        name = probe.name
        result = await self._probe_patiently(probe)
        is_late = trio.current_time() - probe.started_at > PROBE_WAIT
        self._publish(name, probe.depth, result)
        if result.outcome.is_failure:
            await self._reachability.adopt(name.registry, self._latest(name.registry))
        is_slow = probe.depth is Depth.PING and result.outcome is ProbeOutcome.INCONCLUSIVE
        if is_slow and self._progress(name.registry) is Progress.CONNECTED:
            self._queue_survey(name, name.registry)  # slowness often precedes an outage
        probe.result = result
        if not result.outcome.is_failure:
            probe.event = Event.RESPONSE
        elif result.is_silent:
            probe.event = Event.LATE_FAILURE
        elif probe.depth.is_check and result.outcome is not ProbeOutcome.UNREACHABLE:
            probe.event = Event.CHECK_FAILED
        else:
            probe.event = Event.LATE_FAILURE if is_late and not probe.depth.is_check else Event.FAILURE
        # A mere connection adds nothing to the check before it.
        if probe.depth is not Depth.CONNECT or result.outcome.is_failure:
            metrics.PROBES.labels(result.outcome.name.lower()).inc()
            self._record(probe)
        self._running.remove(probe)
        probe.end()

    async def _probe_patiently(self, probe: _Probe) -> ProbeResult:
        attempts, is_check = 0, probe.depth.is_check
        while True:
            result = await self._probe(probe.name, probe.depth)
            result = result if is_check else await self._without_cache_miss(probe.name.registry, result)
            attempts += 1
            average = (trio.current_time() - probe.started_at) / attempts
            probe.is_slow = average > SLOW_FAILURE
            is_over = is_check or attempts == ATTEMPTS or average * (attempts + 1) > PROBE_PATIENCE
            has_timed_out = (result.server or result).outcome is ProbeOutcome.UNREACHABLE
            if result.outcome is not ProbeOutcome.FAILED or has_timed_out or is_over:
                return result
            probe.has_been_tried.set()
            await trio.sleep(ATTEMPT_INTERVAL)

    async def _without_cache_miss(self, registry: str, result: ProbeResult) -> ProbeResult:
        """Convert a pull-through cache's 404 into a failure if the registry behind the cache is down.

        If no node has ever reached the registry itself, the cache is the only source of images, and its 404
        stands.
        """
        server = result.server
        if result.outcome is not ProbeOutcome.NOT_FOUND or server is None or not server.outcome.is_failure:
            return result
        if not await self._reachability.has_reached_server(registry):
            return result
        return replace(
            server,
            outcome=ProbeOutcome.FAILED,
            server=server,
            failures=result.failures,
            has_cache=True,
            doubt=result.doubt,
        )

    def _record(self, probe: _Probe) -> None:
        name, now = probe.name.registry, trio.current_time()
        registry = self._registry(name)
        was_closed = registry.breaker.state(now) is BreakerState.CLOSED
        if probe.is_awaited:
            registry.breaker.handle(probe.event, probe.started_at)
        if registry.latest is None or registry.latest.started_at <= probe.started_at:
            registry.latest, registry.ended_at = probe, now
            if probe.result.outcome.is_failure or probe.result.has_bad_certificate:
                registry.checked_at = -math.inf
            elif probe.depth is Depth.PING:
                registry.checked_at = now
        is_closed = registry.breaker.state(now) is BreakerState.CLOSED
        if was_closed and not is_closed:
            log.warning("registry probe failed", registry=name, reason=probe.result.detail)
        elif is_closed and not was_closed:
            log.info("registry is reachable again", registry=name)

    # -- facts ----------------------------------------------------------------------------------

    def _publish(self, name: Reference, depth: Depth, result: ProbeResult) -> None:
        self._reachability.record(name.registry, result)
        if result.server is not None and not depth.is_check:
            self._tasks.send_nowait(
                partial(self.access.record_visibility, name, result.server, self._unix_ms())
            )

    def _queue_survey(self, name: Reference, subject: str) -> None:
        now_ms = self._unix_ms()
        if now_ms >= self._next_survey_at_ms.get(subject, 0):
            self._next_survey_at_ms[subject] = now_ms + int(MEMORY * 1000)
            self._tasks.send_nowait(partial(self._survey, name))

    async def _survey(self, name: Reference) -> None:
        """Learn, while the registry is up, what an outage requires and checks do not reveal.

        That is whether probes can complete, whether the repository is public, and whether the registry behind
        a pull-through cache is reachable.
        """
        if self._unix_ms() - await self.access.surveyed_at_ms(name) < SURVEY_INTERVAL_MS:
            await self._reachability.adopt(name.registry, self._latest(name.registry))
            if self._progress(name.registry) is Progress.COMPLETED:
                return
        probe = self._start(name, Depth.RESOLVE)
        await probe.done.wait()
        if probe.result.progress is Progress.COMPLETED:
            # Behind a cache or a header, there may never be a fact that postpones the next survey.
            self._next_survey_at_ms[repository_of(name)] = self._unix_ms() + SURVEY_INTERVAL_MS
        if probe.result.server is None and probe.result.has_cache:
            self._publish(name, Depth.RESOLVE, await self._probe(name, skips_caches=True))
