"""Probes a name for a peer that sees an outage, as `outages/witnesses.py` describes.

A peer cannot make this node send a request that a pull on this node would not cause. The name must pass this
node's filters and policy, and some node must hold its image. A probe goes only to the hosts that both nodes
list, so a cache that only this node uses has no say.

In a real outage every node asks at once. So a witness checks each host first, and reuses a failure for all
names. Its probes are no evidence of an outage for its own pulls.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Final

import trio

from spegel_gossip.admission.names import covers_outages, has_last_word
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.endpoint import RegistryEndpoint
from spegel_gossip.oci.filters import ContentFilter
from spegel_gossip.oci.reference import Reference
from spegel_gossip.probes.results import NO_RESULT, PROBE_WAIT, ProbeKind, ProbeOutcome, ProbeResult
from spegel_gossip.resolving import metrics
from spegel_gossip.resolving.catalog import Catalog
from spegel_gossip.resolving.config import RegistryConfig
from spegel_gossip.resolving.decision import effective_policy
from spegel_gossip.resolving.outages.evidence import TEST_INTERVAL
from spegel_gossip.resolving.outages.shared_probes import SHARE_WITHIN
from spegel_gossip.resolving.outages.witnesses import host_id
from spegel_gossip.resolving.upstreams import STUCK_WAIT, Upstreams
from spegel_gossip.util.bounded import BoundedTable
from spegel_gossip.util.concurrency import map_concurrently

MAX_WITNESS_PROBES: Final = 128
"""Concurrent probes for peers. At the limit, a peer must ask another witness."""

MAX_WITNESS_RESULTS: Final = 1_024
"""Results that are kept for reuse. At the limit, the oldest probe is repeated early."""


@dataclass(slots=True)
class _WitnessProbe:
    waited_until: float
    """When peers stop waiting for the result."""

    ended_at: float = math.inf
    result: ProbeResult = NO_RESULT
    done: trio.Event = field(default_factory=trio.Event)

    @property
    def has_failed(self) -> bool:
        return self.result.outcome.is_failure or self.result.outcome is ProbeOutcome.THROTTLED


class Witness:
    def __init__(
        self, catalog: Catalog, upstreams: Upstreams, *, filters: ContentFilter, config: RegistryConfig
    ) -> None:
        self._catalog = catalog
        self._upstreams = upstreams
        self._probes = upstreams.probes
        self._filters = filters
        self._config = config
        self._latest: BoundedTable[tuple[RegistryEndpoint, Reference | None], _WitnessProbe] = BoundedTable(
            MAX_WITNESS_RESULTS
        )
        """A host's check has no name."""
        self._running = 0

    async def testify(
        self, name: Reference, digest: Digest, host_ids: Sequence[str]
    ) -> list[Digest | None] | None:
        """Implements `Testify`."""
        if not self._may_probe(name):
            return None
        listed = await self._probes.access.endpoints_of(name.registry)
        hosts = [
            host
            for host in listed
            if host_id(host, name) in host_ids and (host.can_resolve_tags or name.digest)
        ]
        if not (hosts and await self._catalog.scope.allows(name, digest)):
            return None
        results = await map_concurrently(partial(self._ask, name, digest), hosts, limit=len(hosts))
        responses: list[Digest | None] = []
        for host, result in zip(hosts, results, strict=True):
            if served := _digest_of(result):
                responses.append(served)
            elif result.is_refusal and has_last_word(host, listed):
                responses.append(None)
        return responses

    def _may_probe(self, name: Reference) -> bool:
        if self._upstreams.is_paused() or self._upstreams.is_declared_down(name):
            return False
        is_allowed = self._filters.allows_image(name) and covers_outages(effective_policy(name, self._config))
        return is_allowed and self._running < MAX_WITNESS_PROBES

    async def _ask(self, name: Reference, digest: Digest, host: RegistryEndpoint) -> ProbeResult:
        with trio.move_on_after(PROBE_WAIT):
            check = await self._probe(name, digest, host, ProbeKind.PING)
            if check.done.is_set() and not check.has_failed:
                return (await self._probe(name, digest, host, ProbeKind.RESOLVE)).result
        return NO_RESULT

    async def _probe(
        self, name: Reference, digest: Digest, host: RegistryEndpoint, kind: ProbeKind
    ) -> _WitnessProbe:
        """Start a probe or reuse the latest, and wait for it. A slow probe goes on in the background."""
        key, now = (host, None if kind.is_check else name), trio.current_time()
        probe = self._latest.get(key)
        lifetime = TEST_INTERVAL if probe and (kind.is_check or probe.has_failed) else SHARE_WITHIN
        if probe is None or now >= probe.ended_at + lifetime:
            wait = STUCK_WAIT if probe and probe.has_failed and probe.result.is_slow else PROBE_WAIT
            probe = self._latest[key] = _WitnessProbe(now + wait)
            self._running += 1
            self._probes.start_soon(partial(self._run, probe, name, digest, host, kind))
        with trio.move_on_at(probe.waited_until):
            await probe.done.wait()
        return probe

    async def _run(
        self, probe: _WitnessProbe, name: Reference, digest: Digest, host: RegistryEndpoint, kind: ProbeKind
    ) -> None:
        try:
            probe.result = await self._probes.send(name, kind, repeats=replace(NO_RESULT, endpoint=host))
        finally:
            probe.ended_at = trio.current_time()
            self._running -= 1
            probe.done.set()
        metrics.PROBES.labels(probe.result.outcome.name.lower()).inc()
        if not kind.is_check and probe.result.server is not None:
            await self._remember(name, digest, probe.result.server)

    async def _remember(self, name: Reference, digest: Digest, result: ProbeResult) -> None:
        """Publish what ends the name's cover, in case the registry then fails for every node."""
        if result.outcome is ProbeOutcome.DENIED:
            await self._probes.access.record(name, result, self._probes.unix_ms())
        elif result.shows_public_repository and name.tag and result.digest and result.digest != digest:
            known = await self._catalog.find(name)
            if known and known[0].digest == digest:  # Otherwise a pull has been quicker.
                self._catalog.contradict(name, result.digest, known)


def _digest_of(result: ProbeResult) -> Digest | None:
    return result.digest if result.outcome is ProbeOutcome.FOUND else result.unverified_digest
