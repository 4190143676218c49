"""Finds out whether a manifest's download would reach Docker Hub, which counts it against a rate limit.

The host that would respond decides, and not the image's name. If hosts.toml lists a cache before Docker Hub,
that host differs from image to image, because a cache may have only the popular ones. The mirror then sends
each cache a `HEAD` for the manifest. Docker Hub does not count those, even if a host redirects them there.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace
from itertools import takewhile
from typing import Final, NamedTuple

import trio

from spegel_gossip.endpoint import metrics
from spegel_gossip.endpoint.resolve.outages.shared_probes import ProbeRunner
from spegel_gossip.endpoint.resolve.upstreams import CHECK_INTERVAL
from spegel_gossip.oci.endpoint import RegistryEndpoint
from spegel_gossip.oci.reference import Reference, repository_of
from spegel_gossip.probes.one_host import pending_at
from spegel_gossip.probes.results import (
    NO_RESULT,
    TEST_TIMEOUT,
    Contact,
    ProbeKind,
    ProbeOutcome,
    ProbeResult,
    is_docker_hub,
)
from spegel_gossip.util.bounded import BoundedTable

MAX_PROBED_REPOSITORIES: Final = 1_024
"""At the limit, the oldest repository is probed again for its next manifest."""


class _HubVerdict(NamedTuple):
    would_respond: bool
    probed_at: float


class DockerHub:
    def __init__(
        self, probes: ProbeRunner, endpoints_of: Callable[[str], Awaitable[Sequence[RegistryEndpoint] | None]]
    ) -> None:
        """`endpoints_of` returns a registry's hosts after this mirror, or None if they are unknown."""
        self._probes = probes
        self._endpoints_of = endpoints_of
        self._verdicts: BoundedTable[str, _HubVerdict] = BoundedTable(MAX_PROBED_REPOSITORIES)
        """The verdict for each repository's latest pull, so that its index and manifest share one probe."""

    def pull_began(self, name: Reference) -> None:
        self._verdicts.pop(repository_of(name), None)

    async def would_respond(self, manifest: Reference, *, ns: str, may_probe: bool) -> bool:
        """Return whether Docker Hub, or no host at all, would get a download. In doubt, return False.

        `ns` is the pod's spelling of the registry, by which containerd chooses its hosts.
        """
        hosts = await self._endpoints_of(ns)
        if hosts is None:
            return False
        if not hosts or is_docker_hub(hosts[0]):
            return True
        was_redirected = self._probes.latest_result(manifest.registry).is_from_docker_hub
        if not (was_redirected or any(map(is_docker_hub, hosts))):
            return False
        verdict = self._verdicts.get(repository_of(manifest))
        if may_probe and (verdict is None or trio.current_time() - verdict.probed_at >= CHECK_INTERVAL):
            verdict = _HubVerdict(await self._is_passed_on(manifest, hosts), trio.current_time())
            self._verdicts[repository_of(manifest)] = verdict
        return verdict is not None and verdict.would_respond

    async def _is_passed_on(self, manifest: Reference, hosts: Sequence[RegistryEndpoint]) -> bool:
        """Return whether each host before Docker Hub lacks the manifest, fails, or redirects there."""
        others = [*takewhile(lambda host: not is_docker_hub(host), hosts)]
        results: dict[RegistryEndpoint, ProbeResult] = {}

        async def ask(host: RegistryEndpoint) -> None:
            results[host] = await self._send(manifest, ProbeKind.RESOLVE, host)

        async with trio.open_nursery() as nursery:
            for host in others:
                nursery.start_soon(ask, host)
        for host in others:
            if results[host].is_from_docker_hub:
                return True
            if results[host].outcome <= ProbeOutcome.INCONCLUSIVE:
                return False  # With its login and its CAs, containerd may get the manifest here.
        if len(others) == len(hosts):
            return False
        # If a firewall keeps the node from Docker Hub, a cache has resolved the pull, and may block it.
        at_hub = await self._send(manifest, ProbeKind.PING, hosts[len(others)])
        return at_hub.contact >= Contact.RESPONDED or at_hub.outcome is ProbeOutcome.THROTTLED

    async def _send(self, manifest: Reference, kind: ProbeKind, host: RegistryEndpoint) -> ProbeResult:
        result = pending_at(host)
        with trio.move_on_after(TEST_TIMEOUT):
            result = await self._probes.send(manifest, kind, repeats=replace(NO_RESULT, endpoint=host))
        metrics.PROBES.labels(result.outcome.name.lower()).inc()
        return result
