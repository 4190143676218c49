"""Sends *surveys*: probes of a working registry that learn what the mirror must know in an outage.

A survey shows whether probes can complete, whether a repository or an image is public, and whether the
registry behind a pull-through cache is reachable. Checks reveal none of that.

At startup, a mirror surveys the registries of its node's images.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Final

import trio

from spegel_gossip.endpoint.resolve.grants import open_key
from spegel_gossip.endpoint.resolve.outages.shared_probes import ProbeRunner
from spegel_gossip.interfaces.facts import Fact
from spegel_gossip.oci.reference import Reference, repository_of
from spegel_gossip.probes.results import Contact, ProbeKind, ProbeResult
from spegel_gossip.util.bounded import BoundedTable

SURVEY_INTERVAL_MS: Final = 3_600_000
"""Age at which the cluster's knowledge of whether a repository is public is renewed after a pull."""

SURVEY_RETRY_MS: Final = 600_000
"""Replaces `SURVEY_INTERVAL_MS` after a survey whose probe did not complete."""

MAX_SURVEYED: Final = 4_096
"""At the limit, the oldest repository may be probed again, or the oldest waiting survey is dropped."""

SUSPICIOUS_STATUSES: Final = frozenset({400, 403, 404})
"""The statuses that a firewall such as CrowdSec counts. It does not count a 401.

CrowdSec bans an address that gets these statuses for more than ten paths, and forgets one path every 10 s. A
survey has no login, so some registries respond with one of these statuses for each private repository.
"""

REFUSAL_PAUSE: Final = 30.0
"""Seconds for which a project's surveys wait after one of `SUSPICIOUS_STATUSES`."""

_Survey = Callable[[], Awaitable[Sequence[ProbeResult]]]
"""Runs one survey, and returns the results of the probes that it has sent."""


class Surveyor:
    """Runs each project's surveys one at a time, and pauses after a response that a firewall counts.

    The repositories of a project are usually all public or all private, so a pause rarely delays a public
    repository. The newest survey goes first, so that it need not wait for a backlog of private repositories.
    """

    def __init__(self, probes: ProbeRunner, is_paused: Callable[[], bool]) -> None:
        self._probes = probes
        self._is_paused = is_paused
        self._postponed: BoundedTable[str, Callable[[], None]] = BoundedTable(MAX_SURVEYED)
        self._due_at_ms: BoundedTable[str, int] = BoundedTable(MAX_SURVEYED)
        self._waiting: dict[str, BoundedTable[str, _Survey]] = {}
        """By project and subject. A project has an entry while a task works on its surveys."""

    def survey_repository(self, name: Reference) -> None:
        self._request(_project_of(name), repository_of(name), partial(self._survey, name))

    def survey_registry(self, name: Reference) -> None:
        self._request(_project_of(name), name.registry, partial(self._survey, name))

    def survey_image(self, image: Reference) -> None:
        """Open a digest to every pod under the policy `login`, if the registry serves it without a login."""
        self._request(_project_of(image), str(image), partial(self._survey_image, image))

    def resume(self) -> None:
        """Start the surveys that a pause has postponed. Without them, an outage might not be covered."""
        postponed = self._postponed
        self._postponed = BoundedTable(MAX_SURVEYED)
        for request in postponed.values():
            request()

    def _request(self, project: str, subject: str, survey: _Survey) -> None:
        now_ms = self._probes.unix_ms()
        if self._is_paused():
            self._postponed[subject] = partial(self._request, project, subject, survey)
        elif now_ms >= self._due_at_ms.get(subject, 0):
            self._due_at_ms[subject] = now_ms + SURVEY_RETRY_MS
            if project not in self._waiting:
                self._waiting[project] = BoundedTable(MAX_SURVEYED)
                self._probes.start_soon(partial(self._run_queue, project))
            self._waiting[project][subject] = survey

    async def _run_queue(self, project: str) -> None:
        waiting = self._waiting[project]
        try:
            while waiting:
                await self._run(project, *waiting.popitem())
        finally:
            del self._waiting[project]

    async def _run(self, project: str, subject: str, survey: _Survey) -> None:
        if self._is_paused():
            self._due_at_ms.pop(subject, None)
            self._request(project, subject, survey)
        elif any(result.status in SUSPICIOUS_STATUSES for result in await survey()):
            await trio.sleep(REFUSAL_PAUSE)

    async def _survey(self, name: Reference) -> list[ProbeResult]:
        probes = self._probes
        is_known = probes.unix_ms() - await probes.access.surveyed_at_ms(name) < SURVEY_INTERVAL_MS
        if is_known and await probes.adopt_contact(name.registry) is Contact.COMPLETED:
            return []
        run = probes.start(name, ProbeKind.RESOLVE)
        await run.done.wait()
        if run.result.contact is Contact.COMPLETED:
            # Behind a cache or a header, there may never be a fact that postpones the next survey.
            self._due_at_ms[repository_of(name)] = probes.unix_ms() + SURVEY_INTERVAL_MS
        if run.result.server is None and run.result.has_cache:
            direct = await probes.send(name, ProbeKind.RESOLVE, skips_caches=True)
            probes.publish(name, ProbeKind.RESOLVE, direct)
            return [run.result, direct]
        return [run.result]

    async def _survey_image(self, image: Reference) -> list[ProbeResult]:
        probes = self._probes
        access = self._probes.access
        key = open_key(image)
        if access.facts.known(key) or await access.facts.lookup(key):
            return []
        # One denial serves all images of a private repository.
        if not await access.may_be_public(image, since_ms=probes.unix_ms() - SURVEY_INTERVAL_MS):
            return []
        result = await probes.send(image, ProbeKind.RESOLVE, skips_caches=True)
        probes.reachability.record(image.registry, result)
        if result.proves_public and result.digest in {None, image.digest}:
            access.facts.publish(key, Fact(1))
        await access.record_visibility(image, result, probes.unix_ms())
        return [result]


def _project_of(name: Reference) -> str:
    """Return the registry, with the first part of the repository's name if that name has several."""
    first, has_more, _ = name.repository.partition("/")
    return f"{name.registry}/{first}" if has_more else name.registry
