"""Sends a *survey*: a guest's request for an image that the node has, while the registry is up.

One survey shows all that the mirror must know in an outage: whether the image is public, whether its
repository is public, and how far probes get at the registry itself. Checks reveal none of that.
`survey_queue` decides which image is surveyed when.
"""

from dataclasses import dataclass
from enum import Enum, auto
from typing import Final

import trio

from spegel_gossip.admission.names import has_last_word
from spegel_gossip.oci.reference import Reference
from spegel_gossip.probes.results import Contact, ProbeKind, ProbeOutcome, ProbeResult
from spegel_gossip.resolving import metrics
from spegel_gossip.resolving.outages.shared_probes import ProbeRunner

SUSPICIOUS_STATUSES: Final = frozenset({400, 403, 404})
"""The statuses that a firewall such as CrowdSec counts. It does not count a 401.

CrowdSec bans an address that gets these statuses for more than ten paths, and forgets one path every 10 s. A
survey has no login, so some registries respond with one of these statuses for each private repository.
"""

CACHE_PERIOD: Final = 600.0
"""Seconds for which surveys go to the caches at once, after the registry behind them has failed."""


TEST_PULL_MISSES: Final = 3
"""The most that a refused test pull causes: one for the image, and two paths for the test's random digest."""


class SurveyEnding(Enum):
    ANSWERED = auto()

    UNANSWERED = auto()
    """A host was reached, but has neither served nor refused the image."""

    UNCONNECTED = auto()


@dataclass(frozen=True, slots=True)
class SurveyResult:
    ending: SurveyEnding

    misses: int = 0
    """The requests that a firewall may have counted, or that a failing registry had to bear."""


class SurveySender:
    """Surveys one registry."""

    def __init__(self, probes: ProbeRunner) -> None:
        self._probes = probes
        self._asks_caches_until = 0.0

    async def send(self, image: Reference, *, asks_for_image: bool) -> SurveyResult:
        """Send a survey, and publish what it shows. `asks_for_image` is whether that is worth a test pull."""
        probes = self._probes
        result = await self._probe(image)
        if result.server is not None:
            await probes.access.record(image, result.server, probes.unix_ms())
        for host in result.hosts:
            if host.endpoint and host.outcome is ProbeOutcome.FOUND and host.digest in {None, image.digest}:
                await probes.access.record_served(image, host.endpoint, probes.unix_ms())
                return SurveyResult(SurveyEnding.ANSWERED)
        for host in filter(_has_answered, result.hosts):
            if await self._has_last_word(image, host):
                await probes.access.record_refused(image, probes.unix_ms())
                return SurveyResult(SurveyEnding.ANSWERED, int(any(map(_is_suspicious, result.hosts))))
        has_connected = any(host.contact > Contact.NONE for host in result.hosts)
        failure = SurveyResult(
            SurveyEnding.UNANSWERED if has_connected else SurveyEnding.UNCONNECTED, misses=1
        )
        if not asks_for_image or await self._is_plain_outage(image.registry, result):
            return failure
        tested = await self._ask_containerd(image, result)
        if tested and not has_connected:
            probes.recheck(image)
        return tested or failure

    async def _probe(self, image: Reference) -> ProbeResult:
        """Ask the registry before its caches, because a cold cache would download the manifest."""
        probes = self._probes
        if trio.current_time() >= self._asks_caches_until and await probes.has_cache(image.registry):
            direct = await probes.send(image, ProbeKind.RESOLVE, skips_caches=True)
            probes.contacts.record(image.registry, direct)
            metrics.PROBES.labels(direct.outcome.name.lower()).inc()
            if direct.contact >= Contact.RESPONDED and not direct.outcome.is_failure:
                return direct
            hosts = await probes.access.endpoints_of(image.registry)
            if not any(host.is_cache and host.can_resolve_tags for host in hosts):
                return direct
            self._asks_caches_until = trio.current_time() + CACHE_PERIOD
        run = probes.start(image, ProbeKind.RESOLVE)
        await run.done.wait()
        return run.result

    async def _has_last_word(self, image: Reference, host: ProbeResult) -> bool:
        listed = await self._probes.access.endpoints_of(image.registry)
        return host.endpoint is None or has_last_word(host.endpoint, listed)

    async def _is_plain_outage(self, registry: str, result: ProbeResult) -> bool:
        """Return whether this node's probes work while the registry does, so that containerd adds nothing."""
        contacts = self._probes.contacts
        if not contacts.has_reached(registry) or await contacts.blocked_at_ms(registry):
            return False
        return result.outcome.is_failure and result.contact < self._probes.best_contact(registry)

    async def _ask_containerd(self, image: Reference, result: ProbeResult) -> SurveyResult | None:
        """Have containerd ask the hosts that the probe could not test, because it may have a CA or proxy.

        Return None if containerd reaches none of them either.
        """
        probes, misses = self._probes, 0
        for host in result.hosts:
            is_tested = _has_answered(host) or host.outcome is ProbeOutcome.THROTTLED
            if is_tested or probes.logins is None or host.endpoint is None:
                continue
            outcome, found_with = await probes.logins.ask_as_guest(image, host)
            if outcome is ProbeOutcome.FOUND:
                await probes.access.record_served(image, host.endpoint, probes.unix_ms())
                return SurveyResult(SurveyEnding.ANSWERED, misses + found_with)
            if not outcome.is_failure:
                misses = TEST_PULL_MISSES
            if outcome is ProbeOutcome.DENIED and await self._has_last_word(image, host):
                await probes.access.record_refused(image, probes.unix_ms())
                return SurveyResult(SurveyEnding.ANSWERED, misses)
        return SurveyResult(SurveyEnding.UNANSWERED, misses) if misses else None


def _has_answered(host: ProbeResult) -> bool:
    """Another digest than the image's counts as a refusal."""
    return host.is_refusal or host.outcome is ProbeOutcome.FOUND


def _is_suspicious(host: ProbeResult) -> bool:
    return host.status in SUSPICIOUS_STATUSES or host.is_unverified_refusal
