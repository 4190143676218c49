"""Proves that a run of failures is an outage: more probes lengthen the run, and test pulls confirm it.

The proof of silence begins when a pull's probe has waited `TEST_TIMEOUT` at one step. After a slow failure, a
*watcher* repeats the test pull in the background, so that later pulls need not wait for a test.

Repositories do not share their failures, although that would save requests. If they did, a repository that
fails at random would lose the check of its pull secrets whenever another repository is down.

A proof can outlast its outage. After a registry has timed out, a pull waits only 1 s for its own probe, so a
slow registry can count as down for 10 s after it recovers. If probes are blocked, only a test pull notices
the recovery. The delay is then `TEST_INTERVAL` if the registry was returning errors. If the registry was
timing out, the delay is `TEST_TIMEOUT` plus the registry's response time.

A request normally counts as failed after `PROBE_PATIENCE`. Directly after a timeout, `TEST_TIMEOUT` suffices.

If only manifest requests hang, each pull attempt takes 61 s, and delays the node's queued pulls.
"""

from collections.abc import Awaitable, Callable
from dataclasses import replace
from functools import partial
from typing import Final

import structlog
import trio

from spegel_gossip.oci.reference import Reference
from spegel_gossip.probes.results import (
    PULL_WAIT,
    TEST_TIMEOUT,
    Opinion,
    ProbeKind,
    ProbeResult,
    ResolveStep,
    SecondOpinion,
)
from spegel_gossip.resolving.outages.evidence import (
    HOST,
    IDLE_TIMEOUT,
    RUN_LENGTH,
    TEST_INTERVAL,
    FailureRun,
)
from spegel_gossip.resolving.outages.shared_probes import KnownRegistry, ProbeRun, ProbeRunner

log = structlog.get_logger(__name__)

SPACING: Final = 0.05
"""Seconds after which a proof sends its next request, even if the previous request has not ended."""

STALL_SPACING: Final = 0.5
"""Replaces `SPACING` for probes until a probe has failed, because the registry may only be slow."""

TEST_DELAY: Final = 1.0
"""Seconds for which test pulls wait for the probes after a prompt error, since a response ends the proof."""

REPOSITORY_WATCH: Final = PULL_WAIT - TEST_TIMEOUT
"""Seconds for which one repository's proof is watched. That is the longest a pull waits after a stall."""

MAX_PROMPT_PROOFS: Final = 4
"""Repositories of one registry whose prompt errors are proved at once. At the limit, a pull waits its turn.

On a busy node, more proofs would make each other's tests time out.
"""


class OutageProver:
    def __init__(self, probes: ProbeRunner, second_opinion: SecondOpinion | None) -> None:
        self._probes = probes
        self._second_opinion = second_opinion
        self._proofs: set[FailureRun] = set()
        """The runs that a background task is proving or watching."""

    async def prove(self, probe: ProbeRun, failure: ProbeResult) -> bool:
        """Return whether all the hosts at which a pull's probe has failed or stalled are down."""

        async def prove_host(host: ProbeResult) -> None:
            if not await self._prove_host(probe, host):
                nursery.cancel_scope.cancel()

        async with trio.open_nursery() as nursery:
            for host in failure.failures:
                nursery.start_soon(prove_host, host)
        return not nursery.cancel_scope.cancel_called

    async def _prove_host(self, probe: ProbeRun, failure: ProbeResult) -> bool:
        """Try the whole host first, because that proof serves all its repositories."""
        evidence = self._probes.registry(probe.name.registry).evidence

        def open_run(repository: str) -> FailureRun | None:
            return evidence.open(failure, repository, probe.started_at, trio.current_time())

        if (own := open_run(probe.name.repository)) is None:
            return False
        may_be_general = not own.is_of_host and failure.step < ResolveStep.MANIFEST
        if may_be_general and not own.is_confined:
            if general := open_run(HOST):
                is_proved = await self._await_proof(general, probe)
                if not general.is_broken:
                    return is_proved
            own.is_confined = True
        return await self._await_proof(own, probe)

    async def _await_proof(self, run: FailureRun, probe: ProbeRun) -> bool:
        name = probe.name
        has_tried = False
        registry = self._probes.registry(name.registry)
        while (own := probe.failure_at(run.place)) and not run.is_broken:
            now = run.needed_at = trio.current_time()
            if not own.is_pending:
                run.failure = own
            if run.is_proved(own, name.repository, now):
                if not run.was_proved:
                    log.warning("registry is down", **_describe(run, name), reason=run.failure.detail)
                registry.evidence.proved(run, now)
                return True
            if run not in self._proofs:
                if has_tried or run.is_refuted(now):
                    return False
                has_tried = self._start_proof(registry, run, name, own)
            await registry.changed.wait()
        return False

    def _start_proof(
        self, registry: KnownRegistry, run: FailureRun, name: Reference, failure: ProbeResult
    ) -> bool:
        """Return False if the proof must wait for its turn."""
        # A host's proof serves every pull, and proving a slow failure takes all the time that a pull has.
        if not (run.is_of_host or failure.is_slow):
            if len(registry.prompt_proofs) >= MAX_PROMPT_PROOFS:
                return False
            registry.prompt_proofs.add(run)
        self._proofs.add(run)
        # In the background, so that a pull that runs out of time loses no evidence.
        self._probes.start_soon(partial(self._run_proof, registry, run, name, failure))
        return True

    async def _run_proof(
        self, registry: KnownRegistry, run: FailureRun, name: Reference, failure: ProbeResult
    ) -> None:
        began_at = trio.current_time()
        is_long_enough = trio.Event()

        async def lengthen() -> None:
            repeat = partial(self._probes.repeat, name, _kind_of(run), failure)
            spacing = STALL_SPACING if run.failure.is_pending else SPACING
            await hedge(repeat, RUN_LENGTH - run.length, spacing)
            if run.length < RUN_LENGTH:  # Some have failed at an earlier step.
                nursery.cancel_scope.cancel()
            is_long_enough.set()

        async def confirm() -> None:
            with trio.move_on_after(0 if failure.is_slow else TEST_DELAY):
                await is_long_enough.wait()
            is_confirmed = await self._confirm(run, name, failure)
            if is_confirmed and failure.is_slow and run.is_like_probes:
                await self._watch(run, name, failure, began_at)
            elif is_confirmed and not is_long_enough.is_set():
                await is_long_enough.wait()
                await self._confirm(run, name, failure)  # The probes may have outlasted the tests.
            nursery.cancel_scope.cancel()

        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(lengthen)
                nursery.start_soon(confirm)
                while not run.is_broken:
                    await registry.changed.wait()
                nursery.cancel_scope.cancel()
        finally:
            run.is_watched = False
            self._proofs.remove(run)
            registry.prompt_proofs.discard(run)
            registry.notify()

    async def _confirm(self, run: FailureRun, name: Reference, failure: ProbeResult) -> bool:
        """Run the tests that are due, and return whether containerd fails too."""
        opinions: list[Opinion] = []

        async def test() -> None:
            opinions.append(await self._ask(run, name, failure))
            if not opinions[-1].is_failure:
                scope.cancel()

        if not (due := run.tests_due(name.repository, trio.current_time())):
            return True
        with trio.CancelScope() as scope:
            await hedge(test, due, SPACING)
            if len(opinions) == 1 and opinions[0] is not run.opinion:
                await test()
        ranked = (Opinion.GOT_FURTHER, Opinion.UNSURE, Opinion.SERVER_ERROR, Opinion.NO_RESPONSE)
        opinion = min(opinions, key=ranked.index)
        self._record(run, name, opinion)
        if opinion is Opinion.GOT_FURTHER:
            log.info("registry probes may be blocked", **_describe(run, name), reason=failure.detail)
            # The registry may have returned since the probe, which is then not blocked.
            self._probes.start(name, ProbeKind.RESOLVE, may_join=False)
        return opinion.is_failure

    async def _watch(self, run: FailureRun, name: Reference, failure: ProbeResult, began_at: float) -> None:
        """Repeat a slow test pull in the background, so that pulls find a fresh proof without waiting."""
        due_at = 0.0
        while run.is_like_probes:
            ends_at = run.needed_at + IDLE_TIMEOUT if run.is_of_host else began_at + REPOSITORY_WATCH
            if max(due_at, trio.current_time()) >= ends_at:
                return
            run.is_watched = True
            await trio.sleep_until(due_at)
            due_at = trio.current_time() + TEST_INTERVAL
            # A test shows a response only once it ends, and a probe at once.
            self._probes.start(name, _kind_of(run), repeats=replace(failure, authorized=None))
            if (opinion := await self._ask(run, name, failure)).is_failure:
                self._record(run, name, opinion)
            else:
                self._probes.registry(name.registry).evidence.recovered(run, trio.current_time())
                return

    def _record(self, run: FailureRun, name: Reference, opinion: Opinion) -> None:
        registry = self._probes.registry(name.registry)
        registry.evidence.tested(run, opinion, name.repository, trio.current_time())
        registry.notify()

    async def _ask(self, run: FailureRun, name: Reference, failure: ProbeResult) -> Opinion:
        """Have containerd make a test pull. If containerd cannot, send a probe unless probes are blocked.

        A probe with a login is a test pull already.
        """
        if (
            failure.login is None
            and self._second_opinion
            and (opinion := await self._second_opinion(name, failure))
        ):
            return opinion
        if not self._probes.registry(name.registry).evidence.may_probes_prove(trio.current_time()):
            return Opinion.UNSURE
        repeated = await self._probes.repeat(name, _kind_of(run), failure)
        if run.is_broken:
            return Opinion.UNSURE
        return Opinion.of_late_test(failure) if repeated.is_pending else Opinion.like(failure)


async def hedge(request: Callable[[], Awaitable[object]], count: int, spacing: float) -> None:
    """Send requests in turn, but wait at most `spacing` seconds before starting the next request."""

    async def send(done: trio.Event) -> None:
        await request()
        done.set()

    async with trio.open_nursery() as nursery:
        for _ in range(count):
            nursery.start_soon(send, done := trio.Event())
            with trio.move_on_after(spacing):
                await done.wait()
            await trio.lowlevel.checkpoint()  # A response has cancelled the rest by now.


def _kind_of(run: FailureRun) -> ProbeKind:
    if not run.is_of_host:
        return ProbeKind.RESOLVE
    return ProbeKind.TOKEN if run.place.step is ResolveStep.TOKEN else ProbeKind.PING


def _describe(run: FailureRun, name: Reference) -> dict[str, str]:
    if run.is_of_host:
        return {"registry": name.registry}
    return {"registry": name.registry, "repository": name.repository}
