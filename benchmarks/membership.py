"""Membership convergence and accuracy, with the real SWIM engine on a simulated network and clock.

The parts are the cluster sizes, `10` and `100`. Machine load does not affect them.
"""

import gc
import random
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from statistics import median

from benchmarks.harness import Bench, run
from engines.swim.cluster import SimCluster
from engines.swim.network import nothing_dropped
from spegel_gossip.swim.events import MemberDied, MemberJoined, MemberLeft, MembershipEvent

SIZES = (10, 100)
CRASHES = 20
STEP = 0.1
QUIET_TIME = 10.0
"""Seconds after a join until all push-pulls that follow it are over."""


@contextmanager
def gc_disabled() -> Iterator[None]:
    """Disable the garbage collector, whose scans of the member tables would dominate the run time."""
    gc.collect()
    gc.disable()
    try:
        yield
    finally:
        gc.enable()


class ObservedCluster:
    """A simulated cluster that records its members' membership events."""

    def __init__(self, n: int, *, seed: int) -> None:
        self.n = n
        self.rng = random.Random(seed)
        self.pairs = 0
        """The number of (observer, member) pairs in which the observer considers the member live."""
        self.known_by: dict[str, dict[str, float]] = {}
        """When each observer learned of a member, by member and then observer."""
        self.declared_dead: dict[str, dict[str, float]] = {}
        """When each observer declared a member dead, by member and then observer."""
        self.cluster = SimCluster(n, seed=seed, on_event=self._on_event)

    def _on_event(self, at: float, observer: str, event: MembershipEvent) -> None:
        match event:
            case MemberJoined(member):
                self.pairs += 1
                self.known_by.setdefault(member.name, {})[observer] = at
            case MemberDied(member):
                self.pairs -= 1
                self.declared_dead.setdefault(member.name, {})[observer] = at
            case MemberLeft():
                self.pairs -= 1
            case _:
                pass

    def run_until(self, condition: Callable[[], bool], *, within: float) -> float:
        """Run until the condition holds. Returns the simulated seconds, or infinity on timeout."""
        began_at = self.cluster.now
        while not condition():
            if self.cluster.now - began_at > within:
                return float("inf")
            self.cluster.run_for(STEP)
        return self.cluster.now - began_at

    def has_converged(self) -> bool:
        """Return whether every member considers all other members live."""
        return self.pairs == self.n * (self.n - 1)

    def join_all(self) -> float:
        """Run until all members have joined, and return the simulated seconds."""
        seconds = self.run_until(self.has_converged, within=60.0)
        self.cluster.run_for(QUIET_TIME)
        return seconds

    def clear_deaths(self) -> None:
        self.declared_dead.clear()


def dissemination(observed: ObservedCluster, *, newcomers: int) -> list[float]:
    """Add members one by one. Returns the seconds until 99 % of the cluster knew each new member."""
    seconds = []
    for number in range(newcomers):
        name = f"new{number}"
        began_at = observed.cluster.now
        seed = f"n{observed.rng.randrange(observed.n)}"
        observed.cluster.add(name, seeds=(seed,))
        observed.cluster.run_for(QUIET_TIME)
        times = sorted(observed.known_by[name].values())
        wanted = -(-99 * (observed.n + number) // 100)
        seconds.append(times[wanted - 1] - began_at if len(times) >= wanted else float("inf"))
    return seconds


def deaths(observed: ObservedCluster, *, trials: int) -> list[float]:
    """Crash members one by one. Returns the seconds until all other members detected each crash."""
    last = []
    for _ in range(trials):
        victim = f"n{observed.rng.randrange(1, observed.n)}"
        observed.clear_deaths()
        observed.cluster.run_for(observed.rng.random())
        died_at = observed.cluster.now
        observed.cluster.stop(victim)
        observed.pairs -= observed.n - 1  # the member table of the victim is gone
        declared_dead = observed.declared_dead.setdefault(victim, {})
        observed.run_until(
            lambda declared_dead=declared_dead: len(declared_dead) == observed.n - 1, within=90.0
        )  # type: ignore[misc]
        last.append(
            max(declared_dead.values()) - died_at if len(declared_dead) == observed.n - 1 else float("inf")
        )
        observed.cluster.restart(victim)
        observed.run_until(observed.has_converged, within=30.0)
        observed.cluster.run_for(QUIET_TIME)
    return last


def healing(observed: ObservedCluster, *, minutes: float) -> tuple[float, int]:
    """Partition the cluster in half, then reconnect it. Returns the seconds and deaths until it converges."""
    half = observed.n // 2
    observed.cluster.network.drop = lambda source, target: (
        (int(source[1:]) < half) != (int(target[1:]) < half)
    )
    observed.cluster.run_for(60.0 * minutes)
    observed.cluster.network.drop = nothing_dropped
    observed.clear_deaths()
    seconds = observed.run_until(observed.has_converged, within=300.0)
    return seconds, sum(map(len, observed.declared_dead.values()))


def measure(bench: Bench) -> None:
    for size in (10,) if bench.is_short else SIZES:
        with gc_disabled():
            bench.run_part(str(size), measure_convergence, size)


def measure_convergence(bench: Bench, size: int) -> None:
    """Take one cluster through its start, single crashes, a partition and single joins."""
    observed = ObservedCluster(size, seed=bench.seed)
    bench.figure("all join at once, s", observed.join_all())
    detection = deaths(observed, trials=CRASHES)
    bench.figure("crash known to all, median, s", median(detection))
    bench.figure("crash known to all, worst, s", max(detection))
    seconds, declared_dead = healing(observed, minutes=10.0)
    bench.at_most("partition healed, s", seconds, 60.0)
    bench.at_most("live members declared dead while healing", declared_dead, 0)
    observed.cluster.run_for(60.0)  # let the gossip about the merge finish
    bench.at_most("new member known to 99 %, worst, s", max(dissemination(observed, newcomers=20)), 2.0)


if __name__ == "__main__":
    run("membership", __doc__ or "", measure)
