"""Decides when a reader asks for a second lease, because the registry would be faster than its origins.

A second lease costs a copy and cannot be cancelled, so it needs evidence from both ends. Each origin must be
limited by its own link or containerd, and the reader must show that its link has room for twice as much.
Rates are only compared with each other.
"""

from __future__ import annotations

import math
import random
from collections import deque
from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass
from typing import Final

from spegel_gossip.routing.swarm.fetch import Fetch
from spegel_gossip.routing.swarm.messages import Limit
from spegel_gossip.routing.swarm.slots import SLOTS, STEP_BYTES
from spegel_gossip.util.bounded import BoundedTable

HEADROOM: Final = 2.0
"""How many times its origins' rate a reader must be able to receive in addition."""

RATE_WINDOW: Final = 0.5
"""Seconds over which a rate is measured."""

BEST_OF: Final = 2.0
"""Seconds over which an origin's best rate counts. One low sample is no evidence."""

EVIDENCE_TTL: Final = 5.0
"""Seconds for which a link test, a registry check or a verdict on an origin is valid."""

REGISTRY_TTL: Final = 600.0
"""Seconds for which a node remembers a registry's rate. A failed second lease counts as a rate of 0."""

MAX_READ_DELAY: Final = 1.0
"""Seconds for which the registry's bytes wait in containerd's sockets, from which containerd is the limit."""

MAX_CPU_SHARE: Final = 1 / 3
"""A mirror that runs or waits for a CPU for more of its time cannot tell its own delays from a peer's."""

TEST_PARTNERS: Final = 3
TEST_TIMEOUT: Final = 0.25
MIN_TEST_BYTES: Final = 2 << 20

MAX_REMEMBERED: Final = 1_024
"""Maximum number of origins, and of registries, about which a node keeps evidence."""


class Meter:
    """Computes the recent rate of a counter from periodic samples."""

    def __init__(self) -> None:
        self.total = 0.0
        self._samples: deque[tuple[float, float]] = deque()

    def sample(self, now: float) -> None:
        if self._samples and self._samples[-1][0] <= now - RATE_WINDOW:
            self.restart()  # the node was idle, or did not get to run
        self._samples.append((now, self.total))
        while len(self._samples) > 2 and self._samples[1][0] <= now - RATE_WINDOW:
            self._samples.popleft()

    def restart(self) -> None:
        self._samples.clear()

    @property
    def seconds(self) -> float:
        return self._samples[-1][0] - self._samples[0][0] if self._samples else 0.0

    @property
    def rate(self) -> float:
        return (self._samples[-1][1] - self._samples[0][1]) / self.seconds if self.seconds else 0.0


@dataclass(frozen=True, slots=True)
class LinkTest:
    """An order to measure how many more bytes/s this node's link can carry, by moving filler."""

    partners: tuple[str, ...]
    rate: float
    """The rate that the caller wants to see. It sizes the test."""

    is_upload: bool = False
    """Whether to send the filler, with downloads paused, instead of receiving it."""

    @property
    def size(self) -> int:
        """The bytes after which the test ends early."""
        return max(MIN_TEST_BYTES, int(self.rate * TEST_TIMEOUT / 8))


class Bypass:
    def __init__(self, neighbours: Callable[[], list[str]], rng: random.Random) -> None:
        """`neighbours` returns the reachable members of this node's zone that can take part in a test."""
        self._neighbours = neighbours
        self._rng = rng
        self.received, self.uploaded, self.cpu = Meter(), Meter(), Meter()
        self.unread_bytes = 0
        """The bytes that have reached this node and wait for containerd. The driver updates it."""

        self._ingested = Meter()
        self._fetching_since: tuple[float, float] | None = None
        """When this node began to fetch from registries without a break, and its ingested total then."""

        self._awaited_since: dict[str, float] = {}
        self._limits: BoundedTable[str, deque[tuple[float, Limit]]] = BoundedTable(MAX_REMEMBERED)
        self._limited: BoundedTable[str, tuple[float, float]] = BoundedTable(MAX_REMEMBERED)
        self._spare_rates: deque[tuple[float, float]] = deque(maxlen=2)
        self._registry_rates: BoundedTable[str, tuple[float, float]] = BoundedTable(MAX_REMEMBERED)
        self._checks: BoundedTable[str, tuple[float, bool]] = BoundedTable(MAX_REMEMBERED)
        self.test: LinkTest | None = None
        """The test in progress."""

        self.orders: list[LinkTest | Fetch] = []
        """Work for the driver: a test to run, or a request whose registry must be checked."""

    # Measurements.

    def sample(self, now: float, *, awaited: Iterable[str], is_fetching: bool, is_uploading: bool) -> None:
        """Sample the meters. `awaited` names the sources for whose bytes this node is waiting now."""
        if not is_uploading:
            self.uploaded.restart()
        for meter in (self.received, self.uploaded, self.cpu, self._ingested):
            meter.sample(now)
        self._awaited_since = {name: self._awaited_since.get(name, now) for name in awaited}
        self._fetching_since = (self._fetching_since or (now, self._ingested.total)) if is_fetching else None

    def ingested(self, count: int) -> None:
        """Count bytes that containerd has written from a registry."""
        self._ingested.total += count

    def registry_measured(self, registry: str, rate: float, now: float) -> None:
        if rate < math.inf:
            self._registry_rates[registry] = now, rate

    def limit_received(self, origin: str, limit: Limit, now: float) -> None:
        limits = self._limits[origin] = self._limits.get(origin) or deque()
        limits.append((now, limit))
        while limits[0][0] <= now - BEST_OF:
            limits.popleft()
        rate = limit.downlink_rate or math.inf
        best = max(limit.upload_rate for _, limit in limits)
        if self._awaited_since.get(origin, now) <= now - RATE_WINDOW and best:
            rate = min(rate, best)
        if rate < math.inf:
            self._limited[origin] = now, rate
        elif best > self._limit_of(origin, now):
            del self._limited[origin]

    def tested(self, spare_rate: float, now: float) -> None:
        self.test = None
        self._spare_rates.append((now, spare_rate))

    def checked(self, registry: str, now: float, *, is_serving: bool) -> None:
        self._checks[registry] = now, is_serving

    # Decisions.

    def own_limit(self, leases: int, now: float, *, is_gateway: bool) -> Limit | None:
        """Return what an origin with `leases` unfinished leases tells its readers, if anything."""
        if self.is_busy:
            return None
        upload_rate = self.uploaded.rate if self.uploaded.seconds >= RATE_WINDOW else 0.0
        downlink_rate = 0.0
        rate = self.received.rate if is_gateway and not leases else self.registry_rate(leases, now)
        if leases and upload_rate > rate:
            upload_rate = 0.0  # the uplink keeps up with the registry, so it is not the limit
        if leases and self.unread_bytes >= rate * MAX_READ_DELAY:
            downlink_rate = rate
        elif 0 < rate < math.inf:
            # Two tests must agree, because a false limit could cost alike nodes a second copy.
            spare = self._spare_rate(rate, now, without=(), attempts=2)
            downlink_rate = rate + spare if spare is not None and spare < rate else 0.0
        return Limit(0, math.ceil(upload_rate), math.ceil(downlink_rate))

    def registry_rate(self, leases: int, now: float) -> float:
        """Return an upper bound for this node's download rate from registries, or infinity if unknown."""
        since, total = self._fetching_since or (now, 0.0)
        if now <= since:
            return math.inf
        unwritten = min(leases, SLOTS) * STEP_BYTES
        return max(self._ingested.rate, (self._ingested.total - total + unwritten) / (now - since))

    def is_faster_than_origins(self, fetch: Fetch, now: float) -> bool:
        """Return whether this node could download at least twice as fast as its origins can deliver."""
        limit = max(sum(self._limit_of(origin, now) for origin in fetch.origins), self.received.rate)
        registry_rate = self._known_rate(fetch, now)
        if self.is_busy or limit >= (math.inf if registry_rate is None else registry_rate):
            return False
        spare = self._spare_rate(HEADROOM * limit, now, without=fetch.origins, attempts=1)
        return spare is not None and spare >= HEADROOM * limit

    def is_registry_serving(self, fetch: Fetch, now: float) -> bool:
        """Return whether the registry is known to serve blobs. containerd cannot return after a 404."""
        if fetch.registry is None or self._known_rate(fetch, now) == 0:
            return False
        checked_at, is_serving = self._checks.get(fetch.registry, (-math.inf, False))
        if checked_at <= now - EVIDENCE_TTL:
            self._checks[fetch.registry], is_serving = (math.inf, False), False
            self.orders.append(fetch)
        return is_serving

    @property
    def is_paused(self) -> bool:
        """Whether downloads must rest, because their bytes would delay a test's acknowledgements."""
        return self.test is not None and self.test.is_upload

    @property
    def is_busy(self) -> bool:
        return not self.cpu.seconds or self.cpu.rate > MAX_CPU_SHARE

    def _limit_of(self, origin: str, now: float) -> float:
        at, rate = self._limited.get(origin, (-math.inf, 0.0))
        return rate if now < at + EVIDENCE_TTL else math.inf

    def _known_rate(self, fetch: Fetch, now: float) -> float | None:
        at, rate = self._registry_rates.get(fetch.registry or "", (-math.inf, 0.0))
        return rate if now < at + REGISTRY_TTL else None

    def _spare_rate(
        self, wanted: float, now: float, *, without: Collection[str], attempts: int
    ) -> float | None:
        """Return the best recent test result. If that may be too low, order a test and return None."""
        rates = [rate for at, rate in self._spare_rates if now < at + EVIDENCE_TTL]
        if len(rates) >= attempts or max(rates, default=0.0) >= wanted:
            return max(rates, default=0.0)
        if self.test is None:
            others = [name for name in self._neighbours() if name not in without]
            if others:
                self.test = LinkTest(tuple(self._rng.sample(others, min(len(others), TEST_PARTNERS))), wanted)
            elif len(without) == 1:
                # A pair can only compare the two directions of its link. If several origins seem slow and
                # no other member can tell, the likely cause is the reader's own downlink.
                self.test = LinkTest(tuple(without), wanted, is_upload=True)
            else:
                return 0.0
            self.orders.append(self.test)
        return None
