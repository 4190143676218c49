"""Decides whether one registry is down for this node. docs/internals/resolving.md gives the rules.

The two errors are not equal. A false outage serves a stale tag or skips a login, while a missed outage costs
one retry. So an outage needs proof that containerd fails too, and any sign of life ends it. The proof is
expensive, so all pulls share it for as long as their own probes keep failing in the same way.

This module does no I/O.
"""

from __future__ import annotations

import math
from enum import Enum, auto
from typing import Final

from spegel_gossip.endpoint.resolve.probe import TEST_TIMEOUT, Opinion, ProbeResult, Progress

MEMORY: Final = 600.0
"""Seconds after which a failed probe is forgotten. The kubelet retries a pull within 300 s."""

TESTS_FOR_PROOF: Final = 2
"""Tests that must fail in a row. A healthy registry has transient errors too."""

TEST_INTERVAL: Final = 5.0
"""Seconds for which the result of a test stands."""

WATCHED_TEST_INTERVAL: Final = TEST_TIMEOUT + 2.0
"""The same while a watcher repeats the test, which gives the next one time to end."""

IDLE_TIMEOUT: Final = 60.0
"""Seconds after which a proof that no pull has needed is dropped."""


class OutageState(Enum):
    UP = auto()

    FAILING = auto()
    """The latest probe has failed, and there is no proof that containerd would."""

    DOWN = auto()
    """Tests have failed too. The cluster resolves each name whose own probe fails."""

    BLOCKED = auto()
    """containerd gets further than the probes, so only a retry waits for one."""


class FirstStep(Enum):
    CHECK = auto()
    """Test cheaply whether the registry is there, without a manifest request."""

    PROBE = auto()
    """Resolve the name anonymously."""

    DEFER = auto()
    """Leave the name to containerd without waiting."""


_UP, _FAILING, _DOWN, _BLOCKED = OutageState


class OutageDetector:
    """Where a method takes `at`, that is when the request began. Older evidence never replaces newer."""

    def __init__(self) -> None:
        self.failure: ProbeResult | None = None
        """The latest probe's result, if it has failed."""

        self.round = 0
        """Grows with each sign of life. A test that began in an earlier round proves nothing."""

        self._state = _UP
        self._observed_at = self._blocked_at = -math.inf
        self._failed_at = self._tested_at = self._needed_at = -math.inf
        self._failed_tests = self._overdue_checks = 0
        self._opinion: Opinion | None = None
        self._repository = ""

    def state(self, now: float) -> OutageState:
        if self._state is _DOWN and now - self._needed_at >= IDLE_TIMEOUT:
            self._begin_round(_FAILING)
        if self._state is _FAILING and now - self._failed_at >= MEMORY:
            self._recover()
        return self._state

    # -- what a pull does -----------------------------------------------------------------------

    def first_step(self, now: float, *, is_held: bool, is_retry: bool) -> FirstStep:
        """`is_retry` is whether containerd has tried the name and failed."""
        state = self.state(now)
        if is_retry:
            return FirstStep.PROBE
        if state is _UP:
            return FirstStep.CHECK
        # For a name that the cluster lacks, a probe would only repeat the error of the last one.
        is_known = self.failure and self.failure.status and now - self._failed_at < TEST_INTERVAL
        return FirstStep.DEFER if state is _BLOCKED or (is_known and not is_held) else FirstStep.PROBE

    @property
    def has_stayed_slow(self) -> bool:
        """Whether a second check is overdue, with no sign of life since the first.

        A held image then gets a probe. The first retry may be queued behind many pods that fail slowly.
        """
        return self._overdue_checks > 1

    def is_stuck(self, so_far: ProbeResult) -> bool:
        """Return whether a running probe waits only where the last one timed out, and has got no further."""
        if self.failure is None or not so_far.outcome.is_failure:
            return False
        timeouts = {host.endpoint for host in self.failure.hosts if host.is_slow and not host.is_pending}
        waiting = {host.endpoint for host in so_far.hosts if host.is_pending}
        return waiting <= timeouts and self._is_repeat(so_far, among=self.failure.hosts)

    def needs_proof(self, now: float) -> None:
        """Record that the cluster is about to resolve a name."""
        self.state(now)
        self._needed_at = now

    def is_proved(self, repository: str, now: float) -> bool:
        return self.state(now) is _DOWN and self._is_fresh(now) and self._applies_to(repository)

    def tests_due(self, repository: str, now: float) -> int:
        """Return how many tests must fail before the cluster may resolve a name. 0 if it is decided."""
        state = self.state(now)
        if self.failure is None or self.is_proved(repository, now):
            return 0
        if state is _DOWN:
            return 1 if self._is_like_probes() else TESTS_FOR_PROOF
        if not self._is_fresh(now):
            return TESTS_FOR_PROOF
        return TESTS_FOR_PROOF - self._failed_tests if self._failed_tests else 0

    def needs_watcher(self, now: float) -> bool:
        """Return whether tests take so long that no pull should wait for the next one."""
        return self.state(now) is _DOWN and self._is_watched()

    def may_probes_prove(self, now: float) -> bool:
        """Return whether more probes may serve as tests, where containerd cannot make a test pull."""
        return self.state(now) is not _BLOCKED or now - self._blocked_at >= MEMORY

    @property
    def is_unconfirmed(self) -> bool:
        """Whether the latest test could not tell if containerd fails as the probes do."""
        return self._opinion is Opinion.UNSURE

    # -- evidence -------------------------------------------------------------------------------

    def probed(self, result: ProbeResult, at: float, now: float) -> None:
        state = self.state(now)
        if at < self._observed_at:
            return
        if not result.is_pending:
            self._observed_at = at
        if not result.outcome.is_failure:
            self._recover()
            return
        is_repeat = self.failure is not None and self._is_repeat(result, among=self.failure.failures)
        if not (is_repeat or (state is _BLOCKED and result.progress is Progress.NONE)):
            self._begin_round(_FAILING)
        self.failure, self._failed_at = result, now

    def checked_in_vain(self, result: ProbeResult) -> None:
        """Record a check's error or delay. That proves no outage, because containerd never requests /v2/."""
        blocked_at_step = Progress.NONE if self.failure is None else self.failure.progress
        if self._state is _BLOCKED and result.progress > blocked_at_step:
            self._recover()
        self._overdue_checks += result.is_overdue

    def tested(self, repository: str, opinion: Opinion, at: float, now: float) -> None:
        """Record a test of the current round."""
        if self.state(now) is _DOWN:
            # One test renews a proof only if it repeats an error that the probes meet too.
            is_renewal = opinion is self._opinion and self._is_like_probes()
            self._state, self._failed_tests = _FAILING, int(is_renewal)
        elif not self._is_fresh(at):
            self._failed_tests = 0
        self._opinion, self._repository, self._tested_at = opinion, repository, now
        self._failed_tests = self._failed_tests + 1 if opinion.is_failure else 0
        if self._failed_tests >= TESTS_FOR_PROOF:
            self._state = _DOWN
        elif opinion is Opinion.GOT_FURTHER:
            self._state, self._blocked_at = _BLOCKED, now

    def revived(self, at: float) -> None:
        """Record that containerd has got through, with no failed probe beside it."""
        if at >= self._observed_at and self._state is not _BLOCKED:
            self._observed_at = at
            self._recover()

    def blocked(self, at: float, now: float) -> None:
        """Record that containerd, on any node, has pulled while its probe could not connect."""
        self._blocked_at = at
        can_connect = self.failure is not None and self.failure.progress > Progress.NONE
        if self.state(now) in {_UP, _FAILING} and not can_connect:
            self._begin_round(_BLOCKED)

    def _recover(self) -> None:
        self._begin_round(_UP)
        self.failure, self._overdue_checks = None, 0

    def _begin_round(self, state: OutageState) -> None:
        self._state, self.round = state, self.round + 1
        self._failed_tests, self._opinion, self._tested_at = 0, None, -math.inf

    @staticmethod
    def _is_repeat(result: ProbeResult, *, among: tuple[ProbeResult, ...]) -> bool:
        earlier = {host.endpoint: host.progress for host in among}
        return all(
            one.endpoint in earlier and one.progress <= earlier[one.endpoint] for one in result.failures
        )

    def _is_fresh(self, now: float) -> bool:
        is_watched = self._state is _DOWN and self._is_watched()
        return now - self._tested_at < (WATCHED_TEST_INTERVAL if is_watched else TEST_INTERVAL)

    def _is_watched(self) -> bool:
        return (
            self.failure is not None
            and self._is_like_probes()
            and any(host.is_slow for host in self.failure.failures)
        )

    def _applies_to(self, repository: str) -> bool:
        return repository == self._repository or self._is_like_probes()

    def _is_like_probes(self) -> bool:
        """Return False if containerd gets a server error that probes do not.

        Probes then go elsewhere, and cannot show whether only the tested repository is broken.
        """
        hosts = () if self.failure is None else self.failure.failures
        return self._opinion is not Opinion.SERVER_ERROR or any(host.status >= 500 for host in hosts)
