"""Experiments on simulated SWIM clusters, for the `membership` benchmark."""

from __future__ import annotations

import gc
import random
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass

from engines.swim.cluster import SimCluster
from engines.swim.network import nothing_dropped
from spegel_gossip.swim.config import SwimConfig
from spegel_gossip.swim.events import MemberDied, MemberJoined, MemberLeft, MembershipEvent

STEP = 0.1
QUIET_TIME = 10.0
"""Seconds after a join until all push-pulls that follow it are over."""

PLAIN_SWIM = SwimConfig(
    suspicion_alpha=5.0,
    confirmations_wanted=0,
    max_local_health=1,
    has_buddy_system=False,
    distrusts_late_wakes=False,
)
LIFEGUARD = SwimConfig(suspicion_alpha=5.0)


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

    def __init__(self, n: int, *, seed: int, config: SwimConfig | None = None) -> None:
        self.n = n
        self.rng = random.Random(seed)
        self.pairs = 0
        """The number of (observer, member) pairs in which the observer considers the member live."""
        self.known_by: dict[str, dict[str, float]] = {}
        """When each observer learned of a member, by member and then observer."""
        self.declared_dead: dict[str, dict[str, float]] = {}
        """When each observer declared a member dead, by member and then observer."""
        self.cluster = SimCluster(n, seed=seed, config=config, on_event=self._on_event)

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


@dataclass
class StallTotals:
    """False positives and traffic, summed over stall experiments."""

    deaths: int = 0
    """Healthy members declared dead, counted once per observer."""

    datagrams: int = 0
    datagram_bytes: int = 0


def false_deaths(
    config: SwimConfig, total: StallTotals, *, n: int, stalling: int, stall_time: float, run_time: float,
    seconds: float, seed: int,
) -> None:  # fmt: skip
    """Run the Lifeguard paper's interval experiment for `seconds`, and add the results to `total`.

    `stalling` of the `n` members repeatedly stall for `stall_time` seconds and run for `run_time` seconds. A
    stalled member neither sends nor receives, but its timers still fire.
    """
    observed = ObservedCluster(n, seed=seed, config=config)
    observed.join_all()
    observed.clear_deaths()
    cluster = observed.cluster
    stalled = [f"n{number}" for number in observed.rng.sample(range(n), stalling)]
    before = sent_so_far(observed)

    def count() -> None:
        for member, observers in observed.declared_dead.items():
            if member not in stalled:
                total.deaths += len(observers)
        observed.clear_deaths()

    ends_at = cluster.now + seconds
    while cluster.now < ends_at:
        for name in stalled:
            cluster.stall(name)
        cluster.run_for(stall_time)
        for name in stalled:
            cluster.unstall(name)
        cluster.run_for(run_time)
        count()
    after = sent_so_far(observed)
    total.datagrams += after[0] - before[0]
    total.datagram_bytes += after[1] - before[1]


def sent_so_far(observed: ObservedCluster) -> tuple[int, int]:
    """Return the number of datagrams that the cluster has sent, and their payload bytes."""
    traffic = observed.cluster.network.traffic.values()
    return sum(one.datagrams for one in traffic), sum(one.datagram_bytes for one in traffic)
