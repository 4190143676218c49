"""Sends *surveys*: probes of a working registry that learn what the mirror must know in an outage.

A survey shows whether probes can complete, whether a repository or an image is public, and whether the
registry behind a pull-through cache is reachable. Checks reveal none of that.

At startup, a mirror surveys the registries of its node's images.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final

from spegel_gossip.endpoint.resolve.grants import open_key
from spegel_gossip.endpoint.resolve.outages.shared_probes import ProbeRunner
from spegel_gossip.interfaces.facts import Fact
from spegel_gossip.oci.reference import Reference, repository_of
from spegel_gossip.probes.results import Contact, ProbeKind
from spegel_gossip.util.bounded import BoundedTable

SURVEY_INTERVAL_MS: Final = 3_600_000
"""Age at which the cluster's knowledge of whether a repository is public is renewed after a pull."""

SURVEY_RETRY_MS: Final = 600_000
"""Replaces `SURVEY_INTERVAL_MS` after a survey whose probe did not complete."""

MAX_SURVEYED: Final = 4_096
"""At the limit, the oldest repository may be probed again, or the oldest postponed survey is dropped."""


class Surveyor:
    def __init__(self, probes: ProbeRunner, is_paused: Callable[[], bool]) -> None:
        self._probes = probes
        self._is_paused = is_paused
        self._postponed: BoundedTable[str, Callable[[], None]] = BoundedTable(MAX_SURVEYED)
        self._due_at_ms: BoundedTable[str, int] = BoundedTable(MAX_SURVEYED)

    def survey_repository(self, name: Reference) -> None:
        self._queue(self._survey, name, repository_of(name))

    def survey_registry(self, name: Reference) -> None:
        self._queue(self._survey, name, name.registry)

    def survey_image(self, image: Reference) -> None:
        """Open a digest to every pod under the policy `login`, if the registry serves it without a login."""
        self._queue(self._survey_image, image, str(image))

    def resume(self) -> None:
        """Start the surveys that a pause has postponed. Without them, an outage might not be covered."""
        postponed = self._postponed
        self._postponed = BoundedTable(MAX_SURVEYED)
        for queue in postponed.values():
            queue()

    def _queue(self, survey: Callable[[Reference], Awaitable[None]], name: Reference, subject: str) -> None:
        now_ms = self._probes.unix_ms()
        if self._is_paused():
            self._postponed[subject] = partial(self._queue, survey, name, subject)
        elif now_ms >= self._due_at_ms.get(subject, 0):
            self._due_at_ms[subject] = now_ms + SURVEY_RETRY_MS
            self._probes.start_soon(partial(survey, name))

    async def _survey(self, name: Reference) -> None:
        probes = self._probes
        is_known = probes.unix_ms() - await probes.access.surveyed_at_ms(name) < SURVEY_INTERVAL_MS
        if is_known and await probes.adopt_contact(name.registry) is Contact.COMPLETED:
            return
        run = probes.start(name, ProbeKind.RESOLVE)
        await run.done.wait()
        if run.result.contact is Contact.COMPLETED:
            # Behind a cache or a header, there may never be a fact that postpones the next survey.
            self._due_at_ms[repository_of(name)] = probes.unix_ms() + SURVEY_INTERVAL_MS
        if run.result.server is None and run.result.has_cache:
            probes.publish(
                name, ProbeKind.RESOLVE, await probes.send(name, ProbeKind.RESOLVE, skips_caches=True)
            )

    async def _survey_image(self, image: Reference) -> None:
        probes = self._probes
        access = self._probes.access
        key = open_key(image)
        # In turn, so that one denial serves all images of a private repository.
        async with probes.registry(image.registry).survey_turn:
            if access.facts.known(key) or await access.facts.lookup(key):
                return
            if await access.may_be_public(image, since_ms=probes.unix_ms() - SURVEY_INTERVAL_MS):
                result = await probes.send(image, ProbeKind.RESOLVE, skips_caches=True)
                probes.reachability.record(image.registry, result)
                if result.proves_public and result.digest in {None, image.digest}:
                    access.facts.publish(key, Fact(1))
                await access.record_visibility(image, result, probes.unix_ms())
