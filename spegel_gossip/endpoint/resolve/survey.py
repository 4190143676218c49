"""Learns, while a registry is up, what an outage requires and checks do not reveal.

That is whether probes can complete, whether a repository is public, and whether the registry behind a
pull-through cache is reachable.
"""

from __future__ import annotations

from functools import partial
from typing import Final

from spegel_gossip.endpoint.resolve.probe import Depth, Progress
from spegel_gossip.endpoint.resolve.probe_runner import ProbeRunner
from spegel_gossip.oci.reference import Reference, repository_of
from spegel_gossip.util.bounded import BoundedTable

SURVEY_INTERVAL_MS: Final = 3_600_000
"""Age at which the cluster's knowledge of whether a repository is public is renewed after a pull."""

SURVEY_RETRY_MS: Final = 600_000
"""The same after a survey whose probe did not complete."""

MAX_SURVEYED: Final = 4_096
"""At the limit, the oldest repository may be probed again."""


class Surveyor:
    def __init__(self, probes: ProbeRunner) -> None:
        self._probes = probes
        self._due_at_ms: BoundedTable[str, int] = BoundedTable(MAX_SURVEYED)

    def survey_repository(self, name: Reference) -> None:
        self._queue(name, repository_of(name))

    def survey_registry(self, name: Reference) -> None:
        self._queue(name, name.registry)

    def _queue(self, name: Reference, subject: str) -> None:
        now_ms = self._probes.unix_ms()
        if now_ms >= self._due_at_ms.get(subject, 0):
            self._due_at_ms[subject] = now_ms + SURVEY_RETRY_MS
            self._probes.start_soon(partial(self._survey, name))

    async def _survey(self, name: Reference) -> None:
        probes = self._probes
        is_known = probes.unix_ms() - await probes.access.surveyed_at_ms(name) < SURVEY_INTERVAL_MS
        if is_known and await probes.adopt_progress(name.registry) is Progress.COMPLETED:
            return
        run = probes.start(name, Depth.RESOLVE)
        await run.done.wait()
        if run.result.progress is Progress.COMPLETED:
            # Behind a cache or a header, there may never be a fact that postpones the next survey.
            self._due_at_ms[repository_of(name)] = probes.unix_ms() + SURVEY_INTERVAL_MS
        if run.result.server is None and run.result.has_cache:
            probes.publish(name, Depth.RESOLVE, await probes.send(name, Depth.RESOLVE, skips_caches=True))
