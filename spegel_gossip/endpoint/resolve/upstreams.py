"""Assesses the registry for one pull: sends the check or probe that its `OutageDetector` asks for."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial
from typing import Final

import trio

from spegel_gossip.endpoint.resolve.decision import RegistryState
from spegel_gossip.endpoint.resolve.outage import FirstStep, OutageState
from spegel_gossip.endpoint.resolve.probe import (
    PROBE_PATIENCE,
    PROBE_WAIT,
    SLOW_FAILURE,
    Depth,
    ProbeOutcome,
    ProbeResult,
    Progress,
    SecondOpinion,
)
from spegel_gossip.endpoint.resolve.probe_runner import NO_RESULT, SKIPPED, ProbeRun, ProbeRunner
from spegel_gossip.endpoint.resolve.proof import OutageProver
from spegel_gossip.endpoint.resolve.survey import Surveyor
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.reference import Reference

CHECK_INTERVAL: Final = 10.0
"""Seconds for which a check that did not fail serves all pulls from its registry."""

NEAR: Final = 0.05
"""Round-trip time in seconds below which every pull opens a connection, even within `CHECK_INTERVAL`."""

STUCK_WAIT: Final = 1.0
"""Seconds after which a probe has failed if it is stuck where the last one timed out."""

BRIEF_WAIT: Final = 1.5
"""Seconds that a pull waits if the cluster lacks the image, so that a probe only improves an error."""

RATE_WINDOW: Final = 1.0
"""Seconds between a probe and the retry that follows it. Some registries allow one request a second."""

_STATES: Final = {
    ProbeOutcome.FOUND: RegistryState.HAS_IMAGE,
    ProbeOutcome.NOT_FOUND: RegistryState.LACKS_IMAGE,
}
_PENDING: Final = ProbeResult(ProbeOutcome.INCONCLUSIVE, f"timeout after {PROBE_WAIT:g} s")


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


_DECLARED: Final = Assessment(RegistryState.DOWN, "an operator has declared an outage")


class Upstreams:
    def __init__(
        self,
        probes: ProbeRunner,
        is_declared_down: Callable[[Reference], bool],
        second_opinion: SecondOpinion | None,
    ) -> None:
        self._probes = probes
        self.is_declared_down = is_declared_down
        self._prover = OutageProver(probes, second_opinion)
        self._surveyor = Surveyor(probes)

    async def refresh(self, registry: str) -> None:
        """Ask the cluster whether probes of `registry` are blocked. Call this before `assess`."""
        if blocked_at_ms := await self._probes.reachability.blocked_at_ms(registry):
            at = self._instant_of(blocked_at_ms)
            self._probes.tell(registry, lambda detector: detector.blocked(at, trio.current_time()))

    async def assess(
        self, name: Reference, *, is_retry: bool, may_hang: bool = False, is_held: bool = True
    ) -> Assessment:
        """Return the state of the registry for a pull that containerd can try by itself.

        `may_hang` is whether containerd would wait forever for a silent registry, although the cluster could
        serve the image. The pull then waits here instead, until the registry responds or has failed.
        """
        if self.is_declared_down(name):
            return _DECLARED
        detector = self._probes.registry(name.registry).detector
        step = detector.first_step(trio.current_time(), is_held=is_held, is_retry=is_retry)
        if step is FirstStep.DEFER:
            if detector.state(trio.current_time()) is OutageState.BLOCKED:
                self._probes.start(name, Depth.PING)
            return self._assessment(name.registry, detector.failure or NO_RESULT)
        may_hang = may_hang and await self._has_responded(name.registry)
        if step is FirstStep.CHECK and (
            result := await self._check(name, may_hang=may_hang, is_held=is_held)
        ):
            return self._assessment(name.registry, result)
        assessment = await self.assess_exactly(name, may_hang=may_hang, is_retry=is_retry)
        if assessment.state is RegistryState.RATE_LIMITED and not is_retry:
            # The limit may apply only to anonymous requests.
            return replace(assessment, state=RegistryState.UNDISCLOSED)
        if is_retry and assessment.state is RegistryState.HAS_IMAGE:
            await trio.sleep(RATE_WINDOW)
        return assessment

    async def assess_briefly(self, name: Reference) -> Assessment:
        """Like `assess`, for a name that the cluster cannot resolve. The probes go on in the background."""
        with trio.move_on_after(BRIEF_WAIT):
            return await self.assess(name, is_retry=False, is_held=False)
        # `pull_succeeded` looks at the result, which may be that no connection came about.
        return Assessment(RegistryState.UNDISCLOSED, _PENDING.detail, cannot_connect=True)

    async def assess_exactly(
        self, name: Reference, *, may_hang: bool = False, is_retry: bool = False, is_patient: bool = False
    ) -> Assessment:
        """Return the state of the registry, and whether it has `name`.

        With `is_patient`, a probe that has connected gets the whole wait, even if the last one met silence.
        """
        if self.is_declared_down(name):
            return _DECLARED
        result = await self._probe(name, Depth.RESOLVE, may_hang=may_hang, is_patient=is_patient)
        is_limited = result.outcome is ProbeOutcome.THROTTLED and not result.has_unknown_hosts
        if is_limited and await self._probes.access.is_public(name):
            return Assessment(RegistryState.RATE_LIMITED, result.detail, probe=result)
        if result.outcome in _STATES:
            return Assessment(
                _STATES[result.outcome], result.detail, result.digest, is_probed=True, probe=result
            )
        assessment = self._assessment(name.registry, result, is_retry=is_retry)
        return replace(assessment, is_probed=result.outcome is ProbeOutcome.DENIED, probe=result)

    async def assess_for_import(self, name: Reference, *, may_hang: bool) -> Assessment:
        """Check whether the upstream registry also has `name`, an image that was imported on a node.

        If the probe is inconclusive but an earlier probe found the image, assume that the image still exists.
        The same applies if there was no room for a probe.
        """
        # No proof follows that would tell a silent registry from one that is back but slow.
        assessment = await self.assess_exactly(name, may_hang=may_hang, is_patient=True)
        access = self._probes.access
        if assessment.probe is not None and assessment.state in _STATES.values():
            self._probes.start_soon(
                partial(access.record_listing, name, assessment.probe, self._probes.unix_ms())
            )
        elif assessment.state is not RegistryState.DOWN and (
            assessment.probe is SKIPPED or await access.is_listed(name)
        ):
            return replace(assessment, state=RegistryState.HAS_IMAGE)
        return assessment

    async def confirm(self, name: Reference, assessment: Assessment) -> Assessment:
        """Return the assessment, or an undisclosed state if it is an outage that has no proof.

        Call this just before the cluster resolves a name, so that test pulls run only when they matter.
        """
        needs_proof = assessment.state is RegistryState.DOWN and assessment is not _DECLARED
        if needs_proof and not await self._prover.prove(name):
            return replace(assessment, state=RegistryState.UNDISCLOSED)
        return assessment

    async def is_up(self, name: Reference) -> bool:
        """Return whether the registry answers a probe of `name` now. In doubt, return False."""
        if self.is_declared_down(name):
            return False
        run = self._probes.start(name, Depth.RESOLVE)
        await run.done.wait()
        return run.result.progress is Progress.COMPLETED and not run.result.outcome.is_failure

    def last_assessment(self, name: Reference) -> Assessment:
        """Return the registry's state as far as it is known without a probe."""
        if self.is_declared_down(name):
            return _DECLARED
        known = self._probes.registries.get(name.registry)
        if known is None or known.detector.state(trio.current_time()) is OutageState.UP:
            return Assessment(RegistryState.UNDISCLOSED, NO_RESULT.detail)
        assessment = self._assessment(name.registry, known.detector.failure or NO_RESULT)
        return (
            replace(assessment, state=RegistryState.SUSPECT) if known.detector.is_unconfirmed else assessment
        )

    def is_slow_to_fail(self, registry: str) -> bool:
        known = self._probes.registries.get(registry)
        if known is None or (run := known.latest) is None:
            return False
        is_slow = run.ended_at - run.started_at > SLOW_FAILURE
        return run.result.is_silent or (run.result.outcome.is_failure and is_slow)

    def pull_succeeded(self, name: Reference, *, resolved_at_ms: int, could_connect: bool) -> None:
        """Record that the registry resolved a pull. `could_connect` is what the mirror's probes said then."""
        probes, at = self._probes, self._instant_of(resolved_at_ms)
        probes.tell(name.registry, lambda detector: detector.revived(at))
        if not could_connect and probes.latest_result(name.registry).progress is Progress.NONE:
            probes.reachability.record_blocked(name.registry, resolved_at_ms)
            probes.tell(name.registry, lambda detector: detector.blocked(at, trio.current_time()))
            # The registry may have returned between the probe and the pull. A connection withdraws the fact.
            probes.start(name, Depth.PING)
        self._surveyor.survey_repository(name)

    def note_pulled_image(self, name: Reference, *, is_local: bool) -> None:
        """Record that the cluster holds an image that was pulled, so the cluster is not air-gapped."""
        self._probes.registry(name.registry).has_pulled_images = True
        if is_local and not self._probes.best_progress(name.registry):
            self._surveyor.survey_registry(name)

    def distance(self, registry: str) -> float:
        """Return the round-trip time of the probes' latest connection in seconds, or 0 before the first."""
        return known.round_trip if (known := self._probes.registries.get(registry)) else 0.0

    async def _check(self, name: Reference, *, may_hang: bool, is_held: bool) -> ProbeResult | None:
        """Return the result of a check, or None if the name needs a probe."""
        registry = self._probes.registry(name.registry)
        is_checked = trio.current_time() - registry.checked_at < CHECK_INTERVAL
        is_checked = is_checked and not (may_hang and registry.result.is_silent)
        if is_checked and registry.result.round_trip > NEAR:
            return NO_RESULT
        result = await self._probe(name, Depth.CONNECT if is_checked else Depth.PING, may_hang=False)
        is_slow = result.outcome is ProbeOutcome.INCONCLUSIVE and not is_checked
        if is_slow and self._probes.best_progress(name.registry) is Progress.CONNECTED:
            self._surveyor.survey_registry(name)  # slowness often precedes an outage
        is_suspect = (may_hang and result.is_silent) or (is_held and registry.detector.has_stayed_slow)
        needs_probe = result.outcome is ProbeOutcome.FAILED or (is_suspect and result.is_overdue)
        return None if needs_probe else result

    async def _probe(
        self, name: Reference, depth: Depth, *, may_hang: bool, is_patient: bool = False
    ) -> ProbeResult:
        detector = self._probes.registry(name.registry).detector
        run = self._probes.start(name, depth)
        run.is_awaited, so_far, wait = True, NO_RESULT, 0.0
        while wait < PROBE_WAIT:
            wait = min(wait + STUCK_WAIT, PROBE_WAIT)  # A cache may need longer than one wait to miss.
            with trio.move_on_at(run.started_at + wait):
                await run.done.wait()
            so_far = await self._probes.without_cache_miss(name.registry, run.result)
            if run.done.is_set():
                return run.result
            keeps_waiting = is_patient and so_far.progress > Progress.NONE
            if detector.failure is not None and detector.is_stuck(so_far) and not keeps_waiting:
                return detector.failure
        if may_hang and so_far.outcome.is_failure:
            await self._wait_while_silent(run, so_far)
        return run.result if run.done.is_set() else _PENDING

    async def _wait_while_silent(self, run: ProbeRun, so_far: ProbeResult) -> None:
        """Wait for the end of a probe, unless a test shows that containerd's pull would not hang."""

        async def test() -> None:
            if not await self._prover.prove(run.name):
                nursery.cancel_scope.cancel()

        self._probes.tell(
            run.name.registry, lambda one: one.probed(so_far, run.started_at, trio.current_time())
        )
        with trio.move_on_after(PROBE_PATIENCE):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(test)
                await run.done.wait()
                nursery.cancel_scope.cancel()

    def _assessment(self, registry: str, own: ProbeResult, *, is_retry: bool = False) -> Assessment:
        """Return what a probe's result means. A state of `DOWN` still needs `confirm`."""
        known, best = self._probes.registry(registry), self._probes.best_progress(registry)
        is_failure = own.outcome.is_failure
        # A failure at a step that no probe has passed may be due to the mirror's network or certificates.
        is_outage = is_failure and own.progress < best
        is_blocked = known.detector.state(trio.current_time()) is OutageState.BLOCKED
        if own.has_unknown_hosts or (is_blocked and not (is_retry and is_outage)):
            state = RegistryState.UNDISCLOSED
        elif is_outage:
            state = RegistryState.DOWN
        elif (is_failure and own.progress is Progress.NONE) or (own is _PENDING and not best):
            state = RegistryState.NEVER_REACHED
        elif is_failure or own.has_bad_certificate:
            state = RegistryState.SUSPECT
        else:
            state = RegistryState.UNDISCLOSED
        # Without a result of the pull's own, the probe before it may show why.
        shown = known.result if own is NO_RESULT or own is _PENDING else own
        is_unconnected = shown is not NO_RESULT and shown.progress is Progress.NONE
        detail = (shown if shown.outcome.is_failure or is_unconnected else own).detail
        return Assessment(state, detail, cannot_connect=is_unconnected and shown.outcome.is_failure)

    async def _has_responded(self, registry: str) -> bool:
        """Return whether the registry has ever responded to a probe. Otherwise its silence proves nothing."""
        probes = self._probes
        is_known = probes.best_progress(registry) >= Progress.RESPONDED
        return is_known or await probes.adopt_progress(registry) >= Progress.RESPONDED

    def _instant_of(self, unix_ms: int) -> float:
        return trio.current_time() - (self._probes.unix_ms() - unix_ms) / 1000
