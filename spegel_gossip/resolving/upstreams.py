"""Gathers the inputs that `decide` asks for, and records containerd's successful pulls as evidence."""

from collections.abc import Awaitable, Callable
from dataclasses import replace
from functools import partial
from typing import Final

import trio

from spegel_gossip.admission.names import Origin
from spegel_gossip.oci.reference import Reference
from spegel_gossip.probes.login import LoginIdentity
from spegel_gossip.probes.results import (
    CHECK_PATIENCE,
    NO_RESULT,
    PROBE_WAIT,
    PULL_WAIT,
    Contact,
    ProbeKind,
    ProbeOutcome,
    ProbeResult,
    ResolveStep,
    SecondOpinion,
)
from spegel_gossip.resolving.decision import (
    NameDecision,
    Need,
    Situation,
    decide,
    required_entitlement,
)
from spegel_gossip.resolving.outages.proof import OutageProver
from spegel_gossip.resolving.outages.shared_probes import ProbeRun, ProbeRunner
from spegel_gossip.resolving.outages.survey_queue import Surveyor
from spegel_gossip.resolving.outages.survey_turn import NO_RIVALS, Rivals

CHECK_INTERVAL: Final = 10.0
"""Seconds for which all pulls from a registry reuse a check that did not fail."""

NEAR: Final = 0.05
"""Round-trip time in seconds up to which every pull waits for a check, or at least for a connection."""

STUCK_WAIT: Final = 1.0
"""Seconds after which a probe counts as stalled at a step where an earlier probe has timed out."""

BRIEF_WAIT: Final = 1.5
"""Seconds that a pull waits if the cluster lacks the image, so that a probe only improves an error."""

RATE_WINDOW: Final = 1.0
"""Seconds between a probe and the pull that follows it. Some registries allow one request a second."""

type Lookup = Callable[[], Awaitable[bool]]


class Upstreams:
    def __init__(
        self,
        probes: ProbeRunner,
        *,
        is_declared_down: Callable[[Reference], bool],
        second_opinion: SecondOpinion | None,
        is_paused: Callable[[], bool],
        rivals: Rivals = NO_RIVALS,
    ) -> None:
        self.probes = probes
        self.is_declared_down = is_declared_down
        self.is_paused = is_paused
        self.is_slow_to_fail = probes.is_slow_to_fail
        self.latest_result = probes.latest_result
        self.has_had_root = probes.has_had_root
        self.send_probe = probes.send
        self._prover = OutageProver(probes, second_opinion)
        self.surveyor = Surveyor(probes, rivals, is_paused)

    async def refresh(self, registry: str) -> None:
        """Ask the cluster whether probes of `registry` are blocked. Call this before `recall`."""
        if blocked_at_ms := await self.probes.contacts.blocked_at_ms(registry):
            evidence = self.probes.registry(registry).evidence
            evidence.blocked(self._instant_of(blocked_at_ms), trio.current_time())

    def recall(self, name: Reference, situation: Situation) -> Situation:
        """Add what this node knows about the registry without a request."""
        known = self.probes.registries.get(name.registry)
        now = trio.current_time()
        furthest = self.probes.best_contact(name.registry)
        situation = replace(situation, is_declared_down=self.is_declared_down(name), furthest=furthest)
        if known is None:
            return situation
        earlier, age = known.evidence.failure_of(name.repository, now) or (None, 0.0)
        may_fail_again = situation.has_failed and bool(known.evidence.runs(now, of_logins=True))
        return replace(
            situation,
            is_suspect=situation.is_suspect
            or may_fail_again
            or known.evidence.is_suspect(name.repository, now),
            earlier=earlier,
            earlier_age=age,
            are_probes_blocked=known.evidence.are_probes_blocked,
        )

    def assume(self, name: Reference, situation: Situation) -> Situation:
        """Fill in the inputs that cost a request, assuming that the latest results would repeat."""
        known = self.probes.registries.get(name.registry)
        failure = situation.earlier or NO_RESULT
        runs = []
        if known:
            runs = [run for host in failure.failures for run in known.evidence.runs_at(host, name.repository)]
        is_proved = not (situation.are_probes_blocked or any(run.is_unconfirmed for run in runs))
        return replace(
            situation,
            probe=failure,
            is_login_tested=True,
            has_manifest=True,
            is_proved=is_proved,
            is_contradicted=False,
        )

    async def assess(
        self,
        name: Reference,
        situation: Situation,
        *,
        began_at: float,
        is_entitled: Callable[[Situation], Awaitable[bool]],
        has_manifest: Lookup,
        is_contradicted: Lookup,
        login_to_test: Callable[[], Awaitable[LoginIdentity]],
    ) -> tuple[Situation, NameDecision]:
        """Gather inputs until there is a decision. `began_at` is when the client sent its request."""
        deadline = began_at + PULL_WAIT if situation.may_have_cover else trio.current_time() + BRIEF_WAIT
        run: ProbeRun | None = None
        while isinstance(need := decide(situation), Need):
            match need:
                case Need.CHECK if await self._can_check_in_background(name, situation, is_entitled):
                    run = self._start_check(name) or self.probes.start(name, ProbeKind.CONNECT)
                    situation = replace(situation, check=NO_RESULT)
                case Need.CHECK:
                    run = self._start_check(name)
                    result = NO_RESULT if run is None else await self._wait(run, situation, deadline)
                    situation = replace(situation, check=result, furthest=await self._furthest(name, result))
                case Need.PROBE:
                    if run is None or run.kind.is_check:
                        run = self.probes.start(name, ProbeKind.RESOLVE)
                    situation = await self._add_probe(situation, run, deadline)
                case Need.LOGIN:
                    situation = replace(situation, is_login_tested=True)
                    if (login := await login_to_test()).can_be_tested:
                        run = self.probes.start(
                            name, ProbeKind.RESOLVE, repeats=_with_login(situation.result, login)
                        )
                        situation = await self._add_probe(situation, run, deadline)
                case Need.ENTITLEMENT:
                    situation = replace(situation, is_entitled=await is_entitled(situation))
                case Need.MANIFEST:
                    situation = replace(situation, has_manifest=await has_manifest())
                case Need.PROOF if situation.result.is_slow and situation.is_contradicted is None:
                    situation = await _beside_witnesses(
                        partial(self._add_proof, situation, run, deadline), is_contradicted, deadline
                    )
                case Need.PROOF:
                    situation = await self._add_proof(situation, run, deadline)
                case Need.WITNESSES:
                    situation = replace(situation, is_contradicted=await _hear(is_contradicted, deadline))
        if run is None and situation.are_probes_blocked and not situation.is_declared_down:
            self.probes.start(name, ProbeKind.PING).is_awaited = True  # to learn when they get further
        is_found = situation.probe is not None and situation.probe.outcome is ProbeOutcome.FOUND
        if is_found and situation.origin is Origin.PULLED:
            await trio.sleep_until(min(deadline, trio.current_time() + RATE_WINDOW))
        return situation, need

    async def probe(self, name: Reference) -> ProbeResult:
        """Return a probe's result after at most `PROBE_WAIT`. In a declared outage, no probe is sent."""
        if self.is_declared_down(name):
            return NO_RESULT
        run = self.probes.start(name, ProbeKind.RESOLVE)
        run.is_awaited = True
        with trio.move_on_at(run.started_at + PROBE_WAIT):
            await run.done.wait()
        return run.result

    async def is_up(self, name: Reference) -> bool:
        """Return whether the registry answers a probe of `name` now. In doubt, return False."""
        if self.is_declared_down(name):
            return False
        run = self.probes.start(name, ProbeKind.RESOLVE)
        await run.done.wait()
        return run.result.contact is Contact.COMPLETED and not run.result.outcome.is_failure

    def pull_succeeded(self, name: Reference, *, resolved_at_ms: int, could_connect: bool) -> None:
        """Record that the registry resolved a pull. `could_connect` is whether probes connected then."""
        probes = self.probes
        at = self._instant_of(resolved_at_ms)
        registry = probes.registry(name.registry)
        registry.evidence.pulled(name.repository, at, has_cache=registry.result.has_cache)
        registry.notify()
        if not could_connect and registry.result.contact is Contact.NONE:
            probes.contacts.record_blocked(name.registry, resolved_at_ms)
            registry.evidence.blocked(at, trio.current_time())
            probes.recheck(name)

    def login_accepted(self, registry: str, login_key: str) -> None:
        if self.probes.logins is not None:
            self.probes.logins.accepted(registry, login_key)

    def note_pulled_image(self, name: Reference) -> None:
        """Record that the cluster holds an image that was pulled, so the cluster is not air-gapped."""
        self.probes.registry(name.registry).has_pulled_images = True

    def distance(self, registry: str) -> float:
        """Return the round-trip time of the probes' latest connection in seconds, or 0 before the first."""
        return known.round_trip if (known := self.probes.registries.get(registry)) else 0.0

    def _start_check(self, name: Reference) -> ProbeRun | None:
        """Start a check for a pull, or join the running check. Return None if the latest check suffices."""
        registry = self.probes.registry(name.registry)
        if registry.check is None or trio.current_time() - registry.check.started_at >= CHECK_INTERVAL:
            registry.check = self.probes.start(name, ProbeKind.PING)
        elif registry.check.done.is_set():
            return self.probes.start(name, ProbeKind.CONNECT) if registry.result.round_trip <= NEAR else None
        return registry.check

    async def _can_check_in_background(
        self, name: Reference, situation: Situation, is_entitled: Callable[[Situation], Awaitable[bool]]
    ) -> bool:
        """Return whether a pull goes ahead at once, so that its check only serves the next pull.

        Even a connection to a far registry is not worth the wait, if the check `_only_explains` a failure.
        An image that this pull would not get in an outage is as good as absent.
        """
        if self.distance(name.registry) <= NEAR:
            return False
        if situation.may_have_cover and required_entitlement(situation):
            with trio.move_on_after(NEAR):  # in doubt the pull waits, as if it had cover
                if not await is_entitled(situation):
                    situation = replace(situation, origin=Origin.ABSENT)
        return self._only_explains(name, situation)

    def _only_explains(self, name: Reference, situation: Situation) -> bool:
        """Return whether a check could only make an unlikely failure quicker and clearer.

        That holds if the image cannot have cover, and the registry has shown no sign of trouble.
        """
        if situation.may_have_cover or situation.has_failed or situation.is_suspect:
            return False
        latest = self.latest_result(name.registry)
        return not (latest.outcome.is_failure or latest.has_bad_certificate or self.is_slow_to_fail(name))

    async def _add_probe(self, situation: Situation, run: ProbeRun, deadline: float) -> Situation:
        name = run.name
        now = trio.current_time()
        result = await self._wait(run, situation, deadline)
        evidence = self.probes.registry(name.registry).evidence
        recovered_ago = min(situation.recovered_ago, now - evidence.recovered_at(name.repository))
        is_public_repository = (
            result.outcome is ProbeOutcome.THROTTLED and await self.probes.access.is_public_repository(name)
        )
        return replace(
            situation,
            probe=result,
            recovered_ago=recovered_ago,
            furthest=await self._furthest(name, result),
            are_probes_blocked=evidence.are_probes_blocked,
            is_public_repository=is_public_repository,
        )

    async def _add_proof(self, situation: Situation, run: ProbeRun | None, deadline: float) -> Situation:
        if run is None:
            return replace(situation, is_proved=False)
        failure = situation.result
        with trio.move_on_at(deadline):
            is_proved = await self._prover.prove(run, failure)
            if _steps(run.result) == _steps(failure):
                return replace(situation, is_proved=is_proved)
            # The probe had only stalled, and may yet fail at a later step.
            return await self._add_probe(situation, run, deadline)
        return replace(situation, is_proved=False)

    async def _wait(self, run: ProbeRun, situation: Situation, deadline: float) -> ProbeResult:
        """Return a probe's result, or its pending result if it stalls. A stalled probe keeps running."""
        registry = self.probes.registry(run.name.registry)
        run.is_awaited = True
        while not run.done.is_set():
            if trio.current_time() >= (stalls_at := min(deadline, self._stalls_at(run, situation))):
                so_far = await self.probes.without_cache_miss(run.name.registry, run.result)
                return run.result if run.done.is_set() else so_far
            with trio.move_on_at(stalls_at):
                await registry.changed.wait()
        return run.result

    def _stalls_at(self, run: ProbeRun, situation: Situation) -> float:
        """Return when a pull stops waiting, unless its probe reaches another step first.

        Each comment gives the case that fails without its line. Most are in tests/unit/resolving.
        """
        evidence = self.probes.registry(run.name.registry).evidence
        waiting = [host for host in run.result.hosts if host.is_pending]
        step = max((host.step for host in waiting), default=ResolveStep.CONNECTION)
        # A slow response to `/v2/` would delay every pull by up to `TEST_TIMEOUT`.
        if run.kind.is_check and step > ResolveStep.CONNECTION:
            # Behind a proxy, a pull would be redirected to a registry that drops packets.
            is_connected = any(host.contact >= Contact.CONNECTED for host in waiting)
            # A new image would wait for a response that it cannot use. A held image needs that response
            # for its cover at the first attempt.
            is_enough = is_connected and self._only_explains(run.name, situation)
            return run.moved_at if is_enough else run.moved_at + CHECK_PATIENCE
        is_first = not (situation.is_retry or situation.has_failed)
        # A first attempt would wait at a silent token service, although no result could cover it. A retry
        # must wait, or a slow registry would get a proof's requests. A new image waits briefly for the error.
        if step.depends_on_login and situation.may_have_cover and is_first:
            return run.started_at + CHECK_PATIENCE
        is_import = situation.origin is Origin.IMPORTED
        runs = [evidence.runs_at(host, run.repository) for host in waiting]
        is_stuck = bool(runs) and all(any(one.has_timed_out for one in at_host) for at_host in runs)
        # Each pod of an outage would wait for its own timeout. But an import that does not wait for a
        # connected probe would replace the image of a registry that is back but slow.
        if is_stuck and not (is_import and step > ResolveStep.CONNECTION):
            return run.moved_at + STUCK_WAIT
        return run.stalls_at

    async def _furthest(self, name: Reference, result: ProbeResult) -> Contact:
        if result.outcome.is_failure:
            return await self.probes.adopt_contact(name.registry)
        return self.probes.best_contact(name.registry)

    def _instant_of(self, unix_ms: int) -> float:
        return trio.current_time() - (self.probes.unix_ms() - unix_ms) / 1000


async def _hear(is_contradicted: Lookup, deadline: float) -> bool:
    with trio.move_on_at(deadline):
        return await is_contradicted()
    return False


async def _beside_witnesses(
    prove: Callable[[], Awaitable[Situation]], is_contradicted: Lookup, deadline: float
) -> Situation:
    """Ask the witnesses during a slow proof, which may take all the time that a pull has."""
    verdict: bool | None = None

    async def hear() -> None:
        nonlocal verdict
        verdict = await _hear(is_contradicted, deadline)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(hear)
        situation = await prove()
        if not situation.is_proved:
            nursery.cancel_scope.cancel()
    return replace(situation, is_contradicted=verdict)


def _with_login(answer: ProbeResult, login: LoginIdentity) -> ProbeResult:
    """Return the `repeats` argument for a probe that asks the registry itself with a login."""
    server = answer.server or answer
    return replace(NO_RESULT, endpoint=server.endpoint, login=login, lead_seconds=server.seconds)


def _steps(result: ProbeResult) -> list[ResolveStep]:
    return [host.step for host in result.hosts]
