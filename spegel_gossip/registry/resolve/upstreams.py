"""Tracks whether each upstream registry is up, using anonymous requests (probes).

A failed probe does not count as an outage if containerd can still pull from the registry, as when a network
policy blocks only the mirror. Probes run on demand. Successful results are not cached, so the first pull
during an outage detects it.
"""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable, Iterator
from dataclasses import dataclass, field, replace
from typing import Final

import structlog
import trio

from spegel_gossip.interfaces.facts import Fact, FactKey, FactKind
from spegel_gossip.interfaces.routing import Facts
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.reference import Reference
from spegel_gossip.registry import metrics
from spegel_gossip.registry.resolve.decision import RegistryState
from spegel_gossip.registry.resolve.probe import Outcome, ProbeResult
from spegel_gossip.registry.resolve.pulls import repository_of
from spegel_gossip.util.bounded import BoundedTable
from spegel_gossip.util.findings import Check, Finding, format_names

log = structlog.get_logger(__name__)

UNREACHABLE_INTERVAL: Final = 5.0
"""Seconds after a connect timeout during which a registry counts as down without another probe."""

FLAPPING_INTERVAL_MS: Final = 60_000
"""Milliseconds after a successful pull during which a registry's 5xx errors do not count as an outage.

This grace period applies only if the registry has responded to a health probe in the past.
"""

REPORT_INTERVAL: Final = 600.0
"""Seconds for which the `doctor` command keeps reporting a registry's failed health probe.

Probes run only during pulls, and the kubelet retries a pull up to five minutes later. The warning must last
until that retry.
"""

MAX_PROBES: Final = 256
"""Maximum number of concurrent probes. Beyond it, a registry is assumed to be up."""

MAX_REGISTRIES: Final = 256

_STATES: Final = {Outcome.FOUND: RegistryState.HAS_IMAGE, Outcome.NOT_FOUND: RegistryState.LACKS_IMAGE}


@dataclass(frozen=True, slots=True)
class Assessment:
    state: RegistryState
    detail: str

    blocked_since_ms: int = 0
    """The Unix time since which the mirror's probes have failed although containerd's pulls work, or 0."""

    digest: Digest | None = None
    """The digest that the registry returned for the image. Set only by `assess(is_exact=True)`."""


@dataclass(slots=True)
class _Probe:
    name: Reference
    done: trio.Event = field(default_factory=trio.Event)
    result: ProbeResult = ProbeResult(Outcome.INCONCLUSIVE, "too many concurrent registry probes")  # noqa: RUF009


@dataclass(slots=True)
class _Failure:
    """The details of a registry's most recent probe failure, kept until a probe gets a response."""

    result: ProbeResult
    failed_at: float
    was_reached: bool = True
    has_pulled_images: bool = False
    is_contradicted: bool = False


class Upstreams:
    def __init__(
        self, probe: Callable[[Reference], Awaitable[ProbeResult]], facts: Facts, unix_ms: Callable[[], int]
    ) -> None:
        self._probe = probe
        self._facts = facts
        self._unix_ms = unix_ms
        self._running: dict[Reference, _Probe] = {}
        self._requests, self._requested = trio.open_memory_channel[_Probe](math.inf)  # see MAX_PROBES
        self._failures: BoundedTable[str, _Failure] = BoundedTable(MAX_REGISTRIES)
        self._blocked: BoundedTable[str, int] = BoundedTable(MAX_REGISTRIES)

    async def run(self) -> None:
        """Run probes in their own tasks, so that a probe outlives the request that started it."""
        async with trio.open_nursery() as nursery:
            async for probe in self._requested:
                nursery.start_soon(self._run_probe, probe)

    async def refresh(self, registry: str) -> None:
        """Ask the cluster whether health probes of `registry` are blocked, and cache the answer.

        A firewall may block the mirror's probes while containerd's pulls still work. Call this before
        `assess`, so that such a firewall is not mistaken for an outage.
        """
        blocked = await self._facts.lookup(FactKey(FactKind.PROBES_BLOCKED, registry))
        if blocked is None:
            self._blocked.pop(registry, None)
        else:
            self._blocked[registry] = blocked.version

    async def assess(self, name: Reference, *, is_exact: bool) -> Assessment:
        """Probe the registry of the image `name`, and return the registry's state.

        If `is_exact` is True, also check whether the registry has this image.

        Otherwise, a probe that is already running for the same repository is reused. The call also does not
        wait for the result if probes are known to be blocked, for example by a firewall.
        """
        result = self._recent_timeout(name.registry)
        if result is None:
            probe = self._start(name, is_exact=is_exact)
            if is_exact or not self._blocked_since(name.registry):
                await probe.done.wait()
            result = probe.result
        if since := self._blocked_since(name.registry):
            return Assessment(
                RegistryState.UNDISCLOSED,
                "the mirror cannot reach the registry, although containerd can",
                since,
            )
        if result.is_server_error and await self._is_flapping(name.registry):
            return Assessment(RegistryState.UNDISCLOSED, result.detail, self._unix_ms())
        if result.outcome.is_failure:
            return Assessment(RegistryState.DOWN, result.detail)
        if result.outcome is Outcome.THROTTLED and await self.is_public(name):
            return Assessment(RegistryState.RATE_LIMITED, result.detail)
        state = _STATES.get(result.outcome, RegistryState.UNDISCLOSED)
        return Assessment(state, result.detail, digest=result.digest if is_exact else None)

    async def assess_for_import(self, name: Reference) -> Assessment:
        """Check whether the upstream registry also has `name`, an image that was imported on a node.

        If the probe is inconclusive but an earlier probe found the image, assume that the image still exists.
        """
        assessment, key = await self.assess(name, is_exact=True), FactKey(FactKind.LISTED, str(name))
        if assessment.state is RegistryState.HAS_IMAGE:
            self._facts.publish(key, Fact(self._unix_ms()))
        elif assessment.state is RegistryState.LACKS_IMAGE:
            self._facts.withdraw(key)
        elif assessment.state is not RegistryState.DOWN and await self._facts.lookup(key):
            return replace(assessment, state=RegistryState.HAS_IMAGE)
        return assessment

    def note_pulled_image(self, registry: str) -> None:
        """Record that some image in the cluster was pulled from `registry`.

        This shows that the cluster is not air-gapped, so the `doctor` command reports the registry's failed
        health probe as an outage.
        """
        if (failure := self._failures.get(registry)) is not None:
            failure.has_pulled_images = True

    def last_assessment(self, registry: str) -> Assessment:
        """Return the registry's state as far as it is known without a probe."""
        failure = self._recent_failures().get(registry)
        if failure is None or failure.is_contradicted or self._blocked_since(registry):
            return Assessment(RegistryState.UNDISCLOSED, "no registry outage has been detected")
        return Assessment(RegistryState.DOWN, failure.result.detail)

    async def is_public(self, name: Reference) -> bool:
        """Return whether the image's repository allowed anonymous access when a node last probed it."""
        public = await self._facts.lookup(FactKey(FactKind.PUBLIC, repository_of(name)))
        private = await self._facts.lookup(FactKey(FactKind.PRIVATE, repository_of(name)))
        return public is not None and (private is None or private.version < public.version)

    def pull_succeeded(self, name: Reference, *, failing_since_ms: int) -> None:
        """Record that containerd pulled an image although the mirror's health probe of the registry failed.

        `failing_since_ms` is the Unix time of the failed probe. If a later probe succeeded, do nothing.
        """
        if self._reached_at(name.registry) > failing_since_ms:
            return
        failure = self._failures.get(name.registry)
        if failure is not None and failure.result.is_server_error and failure.was_reached:
            # An outage often begins with intermittent errors, so this evidence must expire.
            self._facts.publish(FactKey(FactKind.PROBES_REJECTED, name.registry), Fact(self._unix_ms()))
            failure.is_contradicted = True
            return
        self._facts.publish(FactKey(FactKind.PROBES_BLOCKED, name.registry), Fact(failing_since_ms))
        self._blocked[name.registry] = failing_since_ms
        # The registry may have recovered between the probe and the pull. A response withdraws the fact.
        self._start(name, is_exact=True)

    def considered_down(self) -> list[str]:
        """Return the upstream registries that recent probes found to be down."""
        return [
            name for name in self._recent_failures() if self.last_assessment(name).state is RegistryState.DOWN
        ]

    def findings(self) -> Iterator[Finding]:
        for registry in filter(self._blocked_since, self._blocked):
            yield Check.REGISTRY.warn(
                f"containerd reaches {registry} but the mirror's probes do not, so outages go undetected",
                "allow outbound connections from the mirror to the registry, or set the same HTTPS_PROXY "
                "as for containerd",
            )
        air_gapped = []
        for registry, failure in self._recent_failures().items():
            if self._blocked_since(registry):
                continue
            if failure.is_contradicted:
                yield Check.REGISTRY.warn(
                    f"containerd reaches {registry} but the mirror's probes fail ({failure.result.detail})",
                    "check whether the registry fails intermittently, and check the mirror's proxy settings",
                )
                continue
            if not failure.was_reached and not failure.has_pulled_images:
                air_gapped.append(registry)
                continue
            age = trio.current_time() - failure.failed_at
            yield Check.REGISTRY.warn(
                f"{registry} is considered down ({failure.result.detail}, {age:.0f} s ago); "
                "the cluster serves the images that it holds",
                "check the registry; if it is up, allow outbound connections from the mirror or set the "
                "mirror's HTTPS_PROXY",
            )
        yield Check.REGISTRY.ok(
            "these registries have never responded, as expected in an air-gapped cluster: "
            f"{format_names(air_gapped)}"
            if air_gapped
            else "no upstream registry outage detected"
        )

    def _recent_failures(self) -> dict[str, _Failure]:
        since = trio.current_time() - REPORT_INTERVAL
        return {
            registry: failure for registry, failure in self._failures.items() if failure.failed_at > since
        }

    def _recent_timeout(self, registry: str) -> ProbeResult | None:
        failure = self._failures.get(registry)
        if failure is None or failure.result.outcome is not Outcome.UNREACHABLE:
            return None
        return failure.result if trio.current_time() - failure.failed_at < UNREACHABLE_INTERVAL else None

    def _blocked_since(self, registry: str) -> int:
        """Return the Unix time in ms since which a registry's health probes have been blocked, or 0.

        Probes count as blocked if any node reports that they fail while containerd's pulls work. A later
        successful probe from this node overrides the report.
        """
        since = self._blocked.get(registry, 0)
        return since if since >= self._reached_at(registry) else 0

    async def _is_flapping(self, registry: str) -> bool:
        pulled = await self._facts.lookup(FactKey(FactKind.PROBES_REJECTED, registry))
        since_ms = max(self._reached_at(registry), self._unix_ms() - FLAPPING_INTERVAL_MS)
        is_flapping = pulled is not None and pulled.version > since_ms
        if (failure := self._failures.get(registry)) is not None:
            failure.is_contradicted = is_flapping
        return is_flapping

    def _reached_at(self, registry: str) -> int:
        reached = self._facts.own(FactKey(FactKind.REACHED, registry))
        return 0 if reached is None else reached.version

    def _start(self, name: Reference, *, is_exact: bool) -> _Probe:
        for other, probe in self._running.items():
            if other == name or (not is_exact and repository_of(other) == repository_of(name)):
                return probe
        probe = _Probe(name)
        if len(self._running) < MAX_PROBES:
            self._running[name] = probe
            self._requests.send_nowait(probe)
        else:
            probe.done.set()
        return probe

    async def _run_probe(self, probe: _Probe) -> None:
        registry = probe.name.registry
        probe.result = result = await self._without_cache_miss(registry, await self._probe(probe.name))
        metrics.PROBES.labels(result.outcome.name.lower()).inc()
        del self._running[probe.name]
        probe.done.set()
        if result.outcome.is_failure:
            await self._record_failure(registry, result)
        else:
            self._record_response(probe.name, result)

    async def _without_cache_miss(self, registry: str, result: ProbeResult) -> ProbeResult:
        """Convert a pull-through cache's 404 into a failed probe if the registry behind the cache is down.

        If no node has ever reached the registry itself, the cache is the only source of images. Its 404 is
        then trusted and returned unchanged.
        """
        server = result.server
        if result.outcome is not Outcome.NOT_FOUND or server is None or not server.outcome.is_failure:
            return result
        was_reached = await self._facts.lookup(FactKey(FactKind.SERVER_REACHED, registry)) is not None
        return replace(server, outcome=Outcome.FAILED) if was_reached else result

    async def _record_failure(self, registry: str, result: ProbeResult) -> None:
        if registry not in self._failures:
            log.warning("registry probe failed", registry=registry, reason=result.detail)
        failure = self._failures[registry] = _Failure(result, trio.current_time())
        failure.was_reached = await self._facts.lookup(FactKey(FactKind.REACHED, registry)) is not None

    def _record_response(self, name: Reference, result: ProbeResult) -> None:
        if self._failures.pop(name.registry, None) is not None:
            log.info("registry is reachable again", registry=name.registry)
        now = Fact(self._unix_ms())
        self._facts.withdraw(FactKey(FactKind.PROBES_BLOCKED, name.registry))
        self._facts.publish(FactKey(FactKind.REACHED, name.registry), now)
        if result.server is not None and not result.server.outcome.is_failure:
            self._facts.publish(FactKey(FactKind.SERVER_REACHED, name.registry), Fact(0))
        if result.outcome in {Outcome.FOUND, Outcome.DENIED}:
            kind = FactKind.PUBLIC if result.outcome is Outcome.FOUND else FactKind.PRIVATE
            self._facts.publish(FactKey(kind, repository_of(name)), now)
