"""Keeps this node's evidence about one registry. docs/internals/resolving.md explains the three rules.

1. Evidence belongs to the `Place` at which it was seen.
2. Only an unbroken `FailureRun` of failures is an outage.
3. A response is a success, however slow, and counts when it arrives.

The two errors are not equal. A false outage serves a stale tag or skips a login, while a missed outage costs
one retry. This module does no I/O.
"""

import math
from dataclasses import dataclass
from typing import Final, NamedTuple

from spegel_gossip.oci.endpoint import RegistryEndpoint
from spegel_gossip.probes.results import TEST_TIMEOUT, Contact, Opinion, ProbeResult, ResolveStep
from spegel_gossip.util.bounded import BoundedTable

RUN_LENGTH: Final = 12
"""Probes that must fail in a row. If half of all requests fail, such a run has a chance of 1 in 4,096.

An attempt can begin one run at the host and another at the repository, so its chance of a false outage stays
below 1 in 1,000.
"""

TESTS_FOR_PROOF: Final = 2
"""Test pulls that must fail in a row. If probes are blocked, one chance error must not prove an outage."""

TEST_INTERVAL: Final = 5.0
"""Seconds for which other pulls reuse the result of a test pull."""

WATCHED_TEST_INTERVAL: Final = TEST_TIMEOUT + 2.0
"""Replaces `TEST_INTERVAL` while a watcher repeats the test pull, so that the next test has time to end."""

IDLE_TIMEOUT: Final = 60.0
"""Seconds without a failure or a pull after which a run must be proved from the start."""

MEMORY: Final = 600.0
"""Seconds for which a failure makes first attempts wait for a probe. The kubelet retries within 300 s."""

MAX_PLACES: Final = 1_024
"""The places of one registry that are tracked. At the limit, the oldest place needs a new proof."""

HOST: Final = ""
"""The `Place.repository` of a request that names no repository."""


class Place(NamedTuple):
    host: RegistryEndpoint | None
    repository: str
    step: ResolveStep
    login: str | None = None

    @classmethod
    def of(cls, failure: ProbeResult, repository: str) -> Place:
        """Return the place of one host's failure. A failed connection counts for the whole host."""
        scope = HOST if failure.step is ResolveStep.CONNECTION else repository
        return cls(failure.endpoint, scope, failure.step, failure.login.key if failure.login else None)


@dataclass(eq=False, slots=True)
class FailureRun:
    """The failures at one place since the last response there. All pulls share the run."""

    place: Place

    failure: ProbeResult
    """The latest failure, which is pending only if every probe of the run is still waiting."""

    began_at: float
    active_at: float
    length: int = 0
    is_broken: bool = False

    is_confined: bool = False
    """Whether the host has responded at this step to another request, so that only the repository fails."""

    opinion: Opinion | None = None
    tested_repository: str = ""
    tested_at: float = -math.inf
    is_watched: bool = False

    needed_at: float = -math.inf
    was_proved: bool = False

    @property
    def is_of_host(self) -> bool:
        return self.place.repository == HOST

    @property
    def has_timed_out(self) -> bool:
        """Whether probes here are so slow to fail that a pull should not wait for its own probe to end."""
        return self.failure.is_slow and not self.failure.is_pending

    @property
    def is_like_probes(self) -> bool:
        """False if containerd gets a server error and probes do not.

        Probes then take another route than containerd, so a test pull counts only for the repository that it
        has tested.
        """
        return self.opinion is not Opinion.SERVER_ERROR or self.failure.status >= 500

    @property
    def is_unconfirmed(self) -> bool:
        """Whether the latest test has not failed."""
        return self.opinion is not None and not self.opinion.is_failure

    def touch(self, now: float) -> None:
        if now - self.active_at >= IDLE_TIMEOUT:
            self.length = 0
            self.opinion = None
        self.active_at = now

    def is_refuted(self, now: float) -> bool:
        return self.is_unconfirmed and self._is_fresh(now)

    def is_proved(self, own: ProbeResult, repository: str, now: float) -> bool:
        """Return whether the run is an outage for a pull whose probe has failed or stalled here."""
        has_failed = not own.is_pending or self.has_timed_out
        is_confirmed = not (self.tests_due(repository, now) or self.is_refuted(now))
        return has_failed and self.length >= RUN_LENGTH and is_confirmed and not self.is_broken

    def tests_due(self, repository: str, now: float) -> int:
        """Return how many test pulls must fail. One suffices to renew a proof that `is_like_probes`."""
        if self.opinion is None:
            return TESTS_FOR_PROOF
        if self._is_fresh(now) and (self.is_like_probes or repository == self.tested_repository):
            return 0
        return 1 if self.opinion.is_failure and self.is_like_probes else TESTS_FOR_PROOF

    def _is_fresh(self, now: float) -> bool:
        return now - self.tested_at < (WATCHED_TEST_INTERVAL if self.is_watched else TEST_INTERVAL)


class _Failure(NamedTuple):
    result: ProbeResult
    repository: str
    ended_at: float


class Evidence:
    """Where a method takes `began_at`, that is when the probe began. Older evidence never replaces newer."""

    def __init__(self) -> None:
        self._runs: BoundedTable[Place, FailureRun] = BoundedTable(MAX_PLACES)
        self._responded_at: BoundedTable[Place, float] = BoundedTable(MAX_PLACES)
        self._recovered_at: BoundedTable[str, float] = BoundedTable(MAX_PLACES)
        """By repository."""

        self._failure: _Failure | None = None
        """The latest probe, if it has failed at every host."""

        self._observed_at = self._blocked_at = self._proved_at = -math.inf

        self._blocked_step: ResolveStep | None = None
        """The step at which probes fail although containerd passes it."""

    # -- what is known --------------------------------------------------------------------------

    @property
    def are_probes_blocked(self) -> bool:
        """Whether containerd passes a step at which probes fail. If so, first attempts wait for no probe."""
        return self._blocked_step is not None

    def may_probes_prove(self, now: float) -> bool:
        """Return whether probes alone may prove an outage, where containerd cannot make a test pull."""
        return not self.are_probes_blocked or now - self._blocked_at >= MEMORY

    def runs(self, now: float, *, of_logins: bool = False) -> list[FailureRun]:
        runs = (run for run in self._runs.values() if (run.place.login is not None) == of_logins)
        return [run for run in runs if now - run.active_at < MEMORY]

    def runs_at(self, failure: ProbeResult, repository: str) -> list[FailureRun]:
        """Return the runs of the host and of the repository, at the step at which one host has failed."""
        places = {Place.of(failure, scope): None for scope in (HOST, repository)}
        return [run for place in places if (run := self._runs.get(place))]

    def is_suspect(self, repository: str, now: float) -> bool:
        """Return whether a probe has recently failed at a step that does not depend on the login."""
        steps = [run.place.step for run in self.runs(now) if run.place.repository == repository]
        if latest := self._latest(now):
            steps.append(latest.result.step)
        return not all(step.depends_on_login for step in steps)

    def failure_of(self, repository: str, now: float) -> tuple[ProbeResult, float] | None:
        """Return the latest failure with its age, if it concerns the repository or the whole host."""
        if (latest := self._latest(now)) is None:
            return None
        is_general = all(self.runs_at(host, HOST) for host in latest.result.failures)
        applies = is_general or latest.repository == repository
        return (latest.result, now - latest.ended_at) if applies else None

    def recovered_at(self, repository: str) -> float:
        """Return when a run of failures last ended. Attempts that failed before then prove nothing."""
        return max(self._recovered_at.get(scope, -math.inf) for scope in (HOST, repository))

    def _latest(self, now: float) -> _Failure | None:
        return self._failure if self._failure and now - self._failure.ended_at < MEMORY else None

    # -- requests -------------------------------------------------------------------------------

    def responded(self, host: ProbeResult, since: ResolveStep, repository: str, now: float) -> None:
        """End the runs at the steps that a probe has just passed, from `since` on."""
        for step in (one for one in ResolveStep if since <= one < host.step):
            for place in {Place.of(host, scope)._replace(step=step) for scope in (HOST, repository)}:
                self._responded_at[place] = now
                if run := self._runs.get(place):
                    self.recovered(run, now)

    def open(self, failure: ProbeResult, repository: str, began_at: float, now: float) -> FailureRun | None:
        """Return the run to which one host's failure belongs, or None if a response has come since."""
        place = Place.of(failure, repository)
        if self._responded_at.get(place, -math.inf) > began_at:
            return None
        run = self._runs[place] = self._runs.get(place) or FailureRun(place, failure, began_at, now)
        run.touch(now)
        if not failure.is_pending:
            run.failure = failure
        return run

    def failed(self, result: ProbeResult, repository: str, began_at: float, now: float) -> None:
        if result.has_unknown_hosts:
            return
        for host in result.failures:
            if run := self.open(host, repository, began_at, now):
                run.length += 1

    def probed(self, result: ProbeResult, repository: str, began_at: float, now: float) -> None:
        """Record the end of a probe of all hosts."""
        if result.outcome.is_failure:
            self.failed(result, repository, began_at, now)
        if began_at < self._observed_at:
            return
        self._observed_at = began_at
        self._failure = _Failure(result, repository, now) if result.outcome.is_failure else None
        if self._blocked_step is not None and result.step > self._blocked_step:
            self._blocked_step = None

    def recovered(self, run: FailureRun, at: float) -> None:
        if (run.length or run.was_proved) and run.place.login is None:
            self._recovered_at[run.place.repository] = at
        self._end(run)

    def _end(self, run: FailureRun) -> None:
        run.is_broken = True
        if self._runs.get(run.place) is run:
            del self._runs[run.place]

    # -- containerd -----------------------------------------------------------------------------

    def tested(self, run: FailureRun, opinion: Opinion, repository: str, now: float) -> None:
        run.opinion = opinion
        run.tested_repository = repository
        run.tested_at = now
        if opinion is Opinion.GOT_FURTHER and not run.place.step.depends_on_login:
            self._blocked_step = run.place.step
            self._blocked_at = now

    def proved(self, run: FailureRun, now: float) -> None:
        """Record that a pull relies on a run. containerd fails too, so probes are not at fault."""
        run.was_proved = True
        self._proved_at = now
        self._blocked_step = None

    def pulled(self, repository: str, at: float, *, has_cache: bool) -> None:
        """Record that a host resolved containerd's pull. With a cache, that host is unknown."""
        scopes = {repository} if has_cache else {repository, HOST}
        for run in [*self._runs.values()]:
            if run.place.repository in scopes and run.began_at <= at:
                if run.place.step.depends_on_login:  # Guests may still fail there.
                    self._end(run)
                else:
                    self.recovered(run, at)
        if at >= self._observed_at and not self.are_probes_blocked:
            self._observed_at = at
            self._failure = None

    def blocked(self, at: float, now: float) -> None:
        """Record that containerd, on any node, has pulled while its probe could not connect."""
        self._blocked_at = at
        can_connect = self._failure is not None and self._failure.result.contact > Contact.NONE
        is_down = at < self._proved_at and now - self._proved_at < IDLE_TIMEOUT
        if not (can_connect or is_down or self.are_probes_blocked):
            self._blocked_step = ResolveStep.CONNECTION
