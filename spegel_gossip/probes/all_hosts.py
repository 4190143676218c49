"""Probes all hosts that containerd uses for a registry, and combines their results."""

from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Final

import trio

from spegel_gossip.oci.endpoint import RegistryEndpoint
from spegel_gossip.oci.reference import Reference
from spegel_gossip.probes.dial import RuntimeView
from spegel_gossip.probes.one_host import host_of, pending_at, probe_host
from spegel_gossip.probes.results import (
    Contact,
    OnProgress,
    ProbeKind,
    ProbeOutcome,
    ProbeResult,
    ResolveStep,
)
from spegel_gossip.util.resources import run_in_thread

NEXT_ENDPOINT_AFTER: Final = 0.5
"""Seconds after which a probe stops trying registry endpoints in turn, and tries the rest in parallel."""

MAX_LOOP_LAG: Final = 1.0
"""Seconds of event loop lag above which a failed probe is blamed on this process, not on the registry."""

LAG_SAMPLE_INTERVAL: Final = 0.1
ATTEMPTS_WHEN_STALLED: Final = 2


class RegistryProber:
    def __init__(self, view_of: Callable[[str], RuntimeView]) -> None:
        """`view_of(registry)` runs in a worker thread, so it may block."""
        self._view_of = view_of

    async def endpoints_of(self, registry: str) -> Sequence[RegistryEndpoint]:
        return await self.known_endpoints_of(registry) or ()

    async def known_endpoints_of(self, registry: str) -> Sequence[RegistryEndpoint] | None:
        """Return None if the registry's hosts.toml is unreadable, and so may list any host."""
        try:
            return (await self.view(registry)).endpoints
        except OSError, ValueError:
            return None

    async def view(self, registry: str) -> RuntimeView:
        """Return how containerd reaches a registry.

        Raises:
            OSError, ValueError: the registry's hosts.toml is unreadable.
        """
        return await run_in_thread(self._view_of, registry, abandon_on_cancel=True)

    async def probe(
        self,
        name: Reference,
        kind: ProbeKind = ProbeKind.RESOLVE,
        *,
        skips_caches: bool = False,
        repeats: ProbeResult | None = None,
        on_progress: OnProgress | None = None,
    ) -> ProbeResult:
        """Probe the registry of an image, and the caches that hosts.toml lists before it.

        A probe that fails while this process is frozen or starved of CPU is repeated, because the registry
        may not be at fault.
        """
        try:
            view = await self.view(name.registry)
        except (OSError, ValueError) as exc:
            return ProbeResult(ProbeOutcome.INCONCLUSIVE, f"cannot determine the registry's address: {exc}")
        endpoints = [endpoint for endpoint in view.endpoints if endpoint.can_resolve_tags or name.digest]
        endpoints = [endpoint for endpoint in endpoints if not (skips_caches and endpoint.is_cache)]
        if repeats is not None and repeats.endpoint is not None:
            endpoints = [repeats.endpoint]
        if not endpoints:
            detail = f"hosts.toml for {name.registry} lists no server besides the mirror"
            return ProbeResult(ProbeOutcome.FAILED, detail, Contact.NO_SERVER)
        for _ in range(ATTEMPTS_WHEN_STALLED):
            stalled = trio.Event()
            async with trio.open_nursery() as nursery:
                nursery.start_soon(_detect_stall, stalled)
                result = await _probe_all(view, endpoints, name, kind, repeats, on_progress)
                nursery.cancel_scope.cancel()
            if not (result.outcome.is_failure and stalled.is_set()):
                return result
        return ProbeResult(ProbeOutcome.INCONCLUSIVE, "the mirror process stalled while probing the registry")


async def _probe_all(
    view: RuntimeView,
    endpoints: list[RegistryEndpoint],
    name: Reference,
    kind: ProbeKind,
    repeats: ProbeResult | None,
    on_progress: OnProgress | None,
) -> ProbeResult:
    started_at = trio.current_time()
    has_cache = any(endpoint.is_cache for endpoint in endpoints)
    results = {endpoint: pending_at(endpoint) for endpoint in endpoints}
    ended = {endpoint: trio.Event() for endpoint in endpoints}
    plain_hosts = {host_of(one.url) for one in endpoints if one.url.startswith("http:")}

    def report() -> None:
        if on_progress is not None:
            on_progress(combine_hosts([*results.values()], has_cache=has_cache))

    async def wait_for_hosts_before(endpoint: RegistryEndpoint) -> None:
        """Wait for the hosts that containerd asks first, if they have connected. They may only be slow."""
        for earlier in endpoints[: endpoints.index(endpoint)]:
            if earlier in results and results[earlier].step > ResolveStep.CONNECTION:
                await ended[earlier].wait()

    async def run(endpoint: RegistryEndpoint) -> None:
        def advance(so_far: ProbeResult) -> None:
            results[endpoint] = replace(so_far, endpoint=endpoint)
            report()

        result = results[endpoint] = await probe_host(view, endpoint, name, kind, advance, repeats=repeats)
        # k3s and Talos list a plain HTTP registry twice, and containerd fails at the HTTPS URL too.
        is_duplicate = endpoint.url.startswith("https:") and host_of(endpoint.url) in plain_hosts
        if is_duplicate and result.is_not_tls:
            del results[endpoint]
        elif result.outcome <= ProbeOutcome.INCONCLUSIVE:
            if result.outcome is ProbeOutcome.INCONCLUSIVE:
                report()
                await wait_for_hosts_before(endpoint)
            # With its credentials and CA, containerd would probably get no further than this endpoint.
            nursery.cancel_scope.cancel()
        report()
        ended[endpoint].set()

    report()
    async with trio.open_nursery() as nursery:
        for endpoint in [*results]:
            nursery.start_soon(run, endpoint)
            with trio.move_on_at(started_at + NEXT_ENDPOINT_AFTER):
                await ended[endpoint].wait()
    return combine_hosts(
        [result for result in results.values() if not result.is_pending], has_cache=has_cache
    )


def combine_hosts(hosts: list[ProbeResult], *, has_cache: bool) -> ProbeResult:
    """Return the best host's result, with those of all hosts."""
    ranked = sorted(hosts, key=lambda host: host.outcome)
    return replace(
        ranked[0],
        server=next((host for host in ranked if host.endpoint and not host.endpoint.is_cache), None),
        hosts=tuple(hosts),
        has_cache=has_cache,
        is_pending=any(host.is_pending for host in hosts),
    )


async def _detect_stall(stalled: trio.Event) -> None:
    while not stalled.is_set():
        due_at = trio.current_time() + LAG_SAMPLE_INTERVAL
        await trio.sleep_until(due_at)
        if trio.current_time() - due_at > MAX_LOOP_LAG:
            stalled.set()
