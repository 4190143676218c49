"""Keeps a probe's failure from counting as an outage if containerd may take another route.

A pod has a copy of the node's /etc/hosts from the time of its start, and neither a pod nor a unit can see
containerd's proxy. So containerd is asked to pull a tag that does not exist. That downloads nothing, and
"not found" or "denied" shows that a registry has answered.
"""

from __future__ import annotations

import math
import secrets
from dataclasses import dataclass, field, replace
from typing import Final

import structlog
import trio

from spegel_gossip.endpoint.resolve.breaker import Progress
from spegel_gossip.endpoint.resolve.probe import (
    PROBE_PATIENCE,
    Depth,
    Doubt,
    Probe,
    ProbeOutcome,
    ProbeResult,
    query_for,
)
from spegel_gossip.interfaces.facts import FactKey, FactKind
from spegel_gossip.interfaces.pulling import ImagePuller, PullFailedError, PullProblem
from spegel_gossip.interfaces.routing import Facts
from spegel_gossip.oci.endpoint import RegistryEndpoint
from spegel_gossip.oci.reference import Reference
from spegel_gossip.pullpath.model import PullPath
from spegel_gossip.util.bounded import BoundedTable
from spegel_gossip.util.resources import run_in_thread

log = structlog.get_logger(__name__)

HEDGE_DELAY: Final = 1.25
"""Seconds after which the test pull begins beside a pending probe, so that their timeouts overlap."""

HEDGED_TIMEOUT: Final = 2.75
"""Seconds after which such a test pull is as stuck as the probe. A pull waits longer than both together."""

AGREEMENT_INTERVAL: Final = 1.0
"""Seconds for which a test pull's result is reused: for one pull's check and the attempts of its probe."""

DISPUTE_INTERVAL: Final = 60.0
"""Seconds without a test pull after one has contradicted a probe."""

MAX_REGISTRIES: Final = 256


@dataclass(slots=True)
class _Test:
    """The latest test pull from one registry."""

    lock: trio.Lock = field(default_factory=trio.Lock)
    first_host: RegistryEndpoint | None = None
    error: PullFailedError | None = None
    ended_at: float = -math.inf
    disputed_at: float = -math.inf


class SecondOpinion:
    def __init__(self, path: PullPath, probe: Probe, puller: ImagePuller | None, facts: Facts) -> None:
        self._facts = facts
        self._path = path
        self._probe = probe
        self._puller = puller
        self._tag = f"spegel-gossip-probe-{secrets.token_hex(8)}"
        self._tests: BoundedTable[str, _Test] = BoundedTable(MAX_REGISTRIES)

    async def probe(
        self, name: Reference, depth: Depth = Depth.RESOLVE, *, skips_caches: bool = False
    ) -> ProbeResult:
        """Probe a registry, and set the result's `doubt` if containerd may fare better."""
        if skips_caches or depth is Depth.BLOB:  # These never decide about an outage.
            return await self._probe(name, depth, skips_caches=skips_caches)
        test = self._tests[name.registry] = self._tests.get(name.registry) or _Test()
        absent = Reference(name.registry, name.repository, self._tag, None)
        began_at, has_failed = trio.current_time(), trio.Event()
        is_disputed = began_at - test.disputed_at < DISPUTE_INTERVAL
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._pull, absent, test, has_failed)
            result = await self._probe(name, depth)
            is_slow = trio.current_time() - began_at > HEDGE_DELAY
            nursery.cancel_scope.deadline = began_at + (
                HEDGE_DELAY + HEDGED_TIMEOUT if is_slow else PROBE_PATIENCE
            )
            if result.outcome.is_failure:
                has_failed.set()
            else:
                nursery.cancel_scope.cancel()
        if result.outcome <= ProbeOutcome.INCONCLUSIVE:
            return result
        if not await run_in_thread(self._path.knows_hosts, name.registry, abandon_on_cancel=True):
            return replace(result, doubt=Doubt.HOSTS)
        if not result.outcome.is_failure:
            return result
        if not is_disputed and began_at - test.ended_at < AGREEMENT_INTERVAL and _got_further(test, result):
            # A registry may have just returned, or may fail only for the images that it has.
            is_disputed = (
                result.outcome is ProbeOutcome.UNREACHABLE or (await self._probe(absent)).outcome.is_failure
            )
            test.disputed_at = trio.current_time() if is_disputed else -math.inf
        is_disputed = is_disputed or test.disputed_at >= began_at
        return replace(result, doubt=Doubt.NETWORK) if is_disputed else result

    def target_of(self, name: Reference) -> str | None:
        """Return where to redirect a test pull, "" for nowhere, or None if `name` is not a test pull."""
        if name.tag != self._tag:
            return None
        host = test.first_host if (test := self._tests.get(name.registry)) else None
        # Without these settings, a failing host might refuse the request, which counts as an answer.
        if host is None or host.headers or host.client_files or host.rewrites:
            return ""
        return f"{host.url}/{name.repository}/manifests/{name.tag}{query_for(host, name.registry)}"

    async def _pull(self, name: Reference, test: _Test, has_failed: trio.Event) -> None:
        began_at = trio.current_time()
        with trio.move_on_after(HEDGE_DELAY):
            await has_failed.wait()
        async with test.lock:
            if began_at < max(test.ended_at + AGREEMENT_INTERVAL, test.disputed_at + DISPUTE_INTERVAL):
                return
            test.first_host = await run_in_thread(self._first_host, name.registry, abandon_on_cancel=True)
            if (
                self._puller is not None
                and test.first_host is not None
                and await self._was_reached(name.registry)
            ):
                try:
                    await self._puller.pull(name)
                except PullFailedError as exc:
                    test.error, test.ended_at = exc, trio.current_time()
                    log.info(
                        "tested a registry through containerd", registry=name.registry, result=exc.detail
                    )

    async def _was_reached(self, registry: str) -> bool:
        """Return whether a probe has ever connected. If not, as with a typo, no failure is an outage."""
        for key in (FactKey(FactKind.PROGRESS, registry), FactKey(FactKind.REACHED, registry)):
            if self._facts.own(key) or await self._facts.lookup(key):
                return True
        return False

    def _first_host(self, registry: str) -> RegistryEndpoint | None:
        """Return the host after the mirror, or None if a test pull would add nothing. This call blocks."""
        if not (self._path.is_network_hidden() and self._path.knows_hosts(registry)):
            return None
        return next((host for host in self._path.hosts(registry).endpoints if host.can_resolve_tags), None)


def _got_further(test: _Test, failure: ProbeResult) -> bool:
    if (error := test.error) is None or (host := test.first_host) is None:
        return False
    if "x509:" in error.detail and (host.ca_files or host.skip_verify) and failure.endpoint == host:
        # The redirect lacks the host's CA. Its error proves a connection, and a status would outrank it.
        return failure.progress is (Progress.CONNECTED if failure.status >= 500 else Progress.NONE)
    return error.problem in {PullProblem.UNKNOWN_IMAGE, PullProblem.UNAUTHORISED}
