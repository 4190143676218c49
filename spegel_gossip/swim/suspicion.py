"""Lifeguard's suspicion timer, which gets shorter as more members suspect the same member."""

import math

from spegel_gossip.swim.config import SwimConfig
from spegel_gossip.util.backoff import Timers


def suspicion_timeout(*, confirmations: int, wanted: int, minimum: float, maximum: float) -> float:
    """Return the seconds from the start of a suspicion until the member is declared dead.

    The timeout starts at `maximum` and falls with each other member that confirms the suspicion. It reaches
    `minimum` after `wanted` confirmations (Lifeguard, section IV-B, LHA-Suspicion):

        maximum - (maximum - minimum) * log(confirmations + 1) / log(wanted + 1)

    The first confirmation shortens it most. A single accuser may just be slow itself, but two rarely are.
    """
    if wanted < 1:
        # The cluster is too small to confirm the suspicion, so do not wait for confirmations.
        return minimum
    fraction = math.log(confirmations + 1) / math.log(wanted + 1)
    return max(minimum, maximum - (maximum - minimum) * fraction)


def shortest_suspicion(config: SwimConfig, n: int) -> float:
    """Return the minimum seconds from suspecting a member to declaring it dead, with `n` members."""
    return config.suspicion_alpha * max(1.0, math.log10(max(1, n))) * config.probe_interval


def confirmations_wanted(config: SwimConfig, n: int) -> int:
    """Return the number of confirmations that reduce a suspicion timeout to its minimum (Lifeguard's K).

    The result is 0 if a cluster of `n` members is too small to provide that many.
    """
    return config.confirmations_wanted if n - 2 >= config.confirmations_wanted else 0


class Suspicion:
    """The timer that runs from when a member is suspected until it is declared dead."""

    def __init__(self, *, accuser: str, n: int, config: SwimConfig, now: float) -> None:
        self.started_at = now
        self._accusers = [accuser]
        self._wanted = confirmations_wanted(config, n)
        self._minimum = shortest_suspicion(config, n)
        self._maximum = self._minimum * config.suspicion_beta
        self.ends_at = now + self._timeout()

    @property
    def accusers(self) -> tuple[str, ...]:
        """The members that raised or confirmed the suspicion, earliest first."""
        return tuple(self._accusers)

    def confirm(self, accuser: str) -> bool:
        """Record that `accuser` also suspects the member, and return whether that shortened the timeout.

        If so, the caller must disseminate the confirmation, so that other members count it too.
        """
        if accuser in self._accusers or len(self._accusers) > self._wanted:
            return False
        self._accusers.append(accuser)
        self.ends_at = self.started_at + self._timeout()
        return True

    def postpone(self, seconds: float) -> None:
        self.started_at += seconds
        self.ends_at += seconds

    def _timeout(self) -> float:
        return suspicion_timeout(
            confirmations=len(self._accusers) - 1,
            wanted=self._wanted,
            minimum=self._minimum,
            maximum=self._maximum,
        )


class Suspicions:
    """The active suspicion timers by member name, with fast access to the earliest deadline.

    Speed matters because the earliest deadline is read after every datagram, and during a network partition
    each side suspects every member of the other side.
    """

    def __init__(self, config: SwimConfig) -> None:
        self._config = config
        self._running: dict[str, Suspicion] = {}
        self._ends = Timers()

    def __contains__(self, name: str) -> bool:
        return name in self._running

    def get(self, name: str) -> Suspicion | None:
        return self._running.get(name)

    def begin(self, name: str, *, accuser: str, n: int, now: float) -> None:
        """Start the timer after which the suspected member `name` is declared dead, replacing any old one."""
        suspicion = self._running[name] = Suspicion(accuser=accuser, n=n, config=self._config, now=now)
        self._ends.set(name, suspicion.ends_at)

    def confirm(self, name: str, accuser: str) -> bool:
        suspicion = self._running.get(name)
        if suspicion is None or not suspicion.confirm(accuser):
            return False
        self._ends.set(name, suspicion.ends_at)
        return True

    def end(self, name: str) -> None:
        self._running.pop(name, None)
        self._ends.clear(name)

    def postpone(self, seconds: float) -> None:
        """Extend all suspicion timeouts, because no messages were read while this process was paused."""
        for name, suspicion in self._running.items():
            suspicion.postpone(seconds)
            self._ends.set(name, suspicion.ends_at)

    def next_end_at(self) -> float | None:
        return self._ends.next_at()

    def ended(self, now: float) -> list[str]:
        """Return the members whose suspicions have expired, earliest first."""
        return self._ends.due(now)
