"""Runs the tests that a registry's `OutageDetector` asks for, and the watcher that keeps its proof fresh."""

from __future__ import annotations

from functools import partial
from typing import Final

import trio

from spegel_gossip.endpoint.resolve.outage import TEST_INTERVAL
from spegel_gossip.endpoint.resolve.probe import TEST_TIMEOUT, Depth, Opinion, ProbeResult, SecondOpinion
from spegel_gossip.endpoint.resolve.probe_runner import KnownRegistry, ProbeRunner
from spegel_gossip.oci.reference import Reference

HEDGE_DELAY: Final = 0.5
"""Seconds after which the second test of a proof no longer waits for the first."""

PROOF_TIMEOUT: Final = 2 * (TEST_TIMEOUT + HEDGE_DELAY)
"""Seconds that a pull waits for a proof, including the tests of another pull before it."""


class OutageProver:
    def __init__(self, probes: ProbeRunner, second_opinion: SecondOpinion | None) -> None:
        self._probes = probes
        self._second_opinion = second_opinion

    async def prove(self, name: Reference) -> bool:
        """Return whether the registry is down, for a name whose probe has just failed."""
        registry = self._probes.registry(name.registry)
        detector = registry.detector
        detector.needs_proof(trio.current_time())
        registry.tested_name = name
        if detector.tests_due(name.repository, trio.current_time()):
            with trio.move_on_after(PROOF_TIMEOUT):
                async with registry.test_lock:
                    await self._test_until_decided(registry, name)
        if detector.needs_watcher(trio.current_time()) and not registry.has_watcher:
            registry.has_watcher = True
            self._probes.start_soon(partial(self._watch, registry))
        return detector.is_proved(name.repository, trio.current_time())

    async def _test_until_decided(self, registry: KnownRegistry, name: Reference) -> None:
        async def test(done: trio.Event) -> None:
            opinion = await self._test(registry, name)
            if opinion is Opinion.GOT_FURTHER:
                # The registry may have returned since the probe, which is then not blocked.
                self._probes.start(name, Depth.RESOLVE, may_join=False)
            if not opinion.is_failure:
                nursery.cancel_scope.cancel()
            done.set()

        while due := registry.detector.tests_due(name.repository, trio.current_time()):
            with trio.CancelScope() as registry.test_scope:
                async with trio.open_nursery() as nursery:
                    for _ in range(due):
                        nursery.start_soon(test, done := trio.Event())
                        with trio.move_on_after(HEDGE_DELAY):
                            await done.wait()

    async def _watch(self, registry: KnownRegistry) -> None:
        while (name := registry.tested_name) and registry.detector.needs_watcher(trio.current_time()):
            async with registry.test_lock:
                due_at = trio.current_time() + TEST_INTERVAL
                with trio.CancelScope() as registry.test_scope:
                    await self._test(registry, name, is_watcher=True)
            await trio.sleep_until(due_at)
        registry.has_watcher = False

    async def _test(self, registry: KnownRegistry, name: Reference, *, is_watcher: bool = False) -> Opinion:
        began_at = trio.current_time()
        opinion = await self._ask(registry, name)
        await trio.lowlevel.checkpoint_if_cancelled()  # by a sign of life
        now = trio.current_time()
        if is_watcher and not opinion.is_failure:
            # No probe has failed beside this test, so it says nothing about probes.
            self._probes.tell(name.registry, lambda one: one.revived(now))
        else:
            self._probes.tell(name.registry, lambda one: one.tested(name.repository, opinion, began_at, now))
        return opinion

    async def _ask(self, registry: KnownRegistry, name: Reference) -> Opinion:
        """Have containerd make a test pull, or send another probe if it cannot."""
        if (failure := registry.detector.failure) is None:
            return Opinion.UNSURE
        if self._second_opinion and (opinion := await self._second_opinion(name, failure)):
            return opinion
        if not registry.detector.may_probes_prove(trio.current_time()):
            return Opinion.UNSURE
        return await self._probe_again(name, failure)

    async def _probe_again(self, name: Reference, failure: ProbeResult) -> Opinion:
        run = self._probes.start(name, Depth.RESOLVE, may_join=False)
        run.is_awaited = True
        with trio.move_on_after(TEST_TIMEOUT):
            await run.done.wait()
            return Opinion.like(run.result) if run.result.outcome.is_failure else Opinion.UNSURE
        return Opinion.NO_RESPONSE if any(host.is_slow for host in failure.hosts) else Opinion.UNSURE
