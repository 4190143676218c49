"""Speed tests: short transfers between two nodes that check whether their link reaches a given rate.

The tests have two uses. First, they detect a slow node before it is chosen to download from the registry,
because the mirror cannot cancel that download. Second, they locate the bottleneck of a slow download, which
may be the sending peer, the registry or the whole network.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Generator, Sequence
from dataclasses import dataclass
from typing import Final

from spegel_gossip.routing.swarm.bottleneck import ASSUMED_RATE, SIMILAR_RATIO, SLOW_RATIO

TEST_DURATION: Final = 0.125
"""The target duration of a speed test, in seconds. It determines how many bytes the test sends."""

MAX_TEST_DURATION: Final = 0.5

MIN_TEST_BYTES: Final = 1 << 20
"""Minimum bytes to send in a speed test, unless that would take longer than `MAX_TEST_DURATION`.

Rate limiters let small bursts through at full speed, so a smaller test could make a slow link look fast.
"""

MAX_TEST_BYTES: Final = 4 << 20

PEERS_PER_CHECK: Final = 2
"""How many peers a node tests its own link with. One is not enough, because that peer may be slow."""

LIVENESS_FRACTION: Final = 1 / 64
"""The fraction of its reported download rate that a peer must reach to show that it is still responding.

The value is so low that even a slow peer reaches it.
"""

REQUIRED_SPEEDUP: Final = SLOW_RATIO + 1
"""How many times faster than a slow download a speed test with another peer must be.

Such a result shows that this node's own link is not the bottleneck.
"""


@dataclass(frozen=True, slots=True, eq=False)
class SpeedTest:
    """Tests whether the link to a peer carries `rate` bytes per second in both directions at once."""

    peer: str
    rate: float
    is_download_only: bool = False
    """Whether to test only the direction from the peer to this node."""

    @property
    def size(self) -> int:
        """The number of bytes to transfer in each direction."""
        size = max(self.rate * TEST_DURATION, MIN_TEST_BYTES)
        return math.ceil(min(size, MAX_TEST_BYTES, self.rate * MAX_TEST_DURATION))

    @property
    def timeout(self) -> float:
        """Seconds after which the test has failed and its transfers are cancelled."""
        return self.size / self.rate


Check = Generator[SpeedTest, bool, bool]
"""A series of speed tests. The generator yields each test, is sent its result, and returns a conclusion."""


def is_own_link_fast(peers: Sequence[str], rate: float = ASSUMED_RATE / SLOW_RATIO) -> Check:
    """Test whether this node can transfer `rate` bytes per second with at least one of `peers`."""
    for peer in peers:
        if (yield SpeedTest(peer, rate)):
            return True
    return False


def is_source_slow(source: str, rate: float, *, own_link: Check) -> Check:
    """Test whether the peer `source` is the bottleneck of a download that runs at `rate` bytes per second.

    A false positive can cause a duplicate download from the registry, so all four steps must hold:

    1. `source` fails a speed test.
    2. The check `own_link` passes, which shows that this node's link is fine.
    3. `source` passes a test at a very low rate, which shows that its process is not merely paused.
    4. `source` fails the first test again.
    """
    return (
        not (yield SpeedTest(source, SIMILAR_RATIO * rate))
        and (yield from own_link)
        and (yield SpeedTest(source, LIVENESS_FRACTION * rate))
        and not (yield SpeedTest(source, SIMILAR_RATIO * rate))
    )


class SpeedTests:
    """Runs one series of speed tests at a time.

    The caller does the transfers and reports their completion.
    """

    def __init__(self) -> None:
        self.deadline = math.inf
        """The time at which the running speed test times out and counts as failed."""
        self._running: tuple[Check, SpeedTest, Callable[[float], None]] | None = None
        self._unstarted: list[SpeedTest] = []

    @property
    def is_running(self) -> bool:
        return self._running is not None

    @property
    def has_unstarted(self) -> bool:
        return bool(self._unstarted)

    def start(self, check: Check, now: float, *, if_true: Callable[[float], None]) -> None:
        """Start a series of speed tests, replacing any that is running.

        If the series returns True, `if_true` is called with the current time.
        """
        self._begin(check, next(check), if_true, now)

    def drain(self) -> list[SpeedTest]:
        """Return and clear the list of speed tests that the caller must start."""
        tests, self._unstarted = self._unstarted, []
        return tests

    def completed(self, test: SpeedTest, now: float) -> None:
        """Record that both transfers of a test have finished. A test that has timed out is ignored."""
        if self._running is not None and self._running[1] is test:
            self._conclude(now, has_passed=True)

    def handle_timer(self, now: float) -> None:
        if now >= self.deadline:
            self._conclude(now, has_passed=False)

    def _begin(self, check: Check, test: SpeedTest, if_true: Callable[[float], None], now: float) -> None:
        self._running, self.deadline = (check, test, if_true), now + test.timeout
        self._unstarted.append(test)

    def _conclude(self, now: float, *, has_passed: bool) -> None:
        if self._running is None:
            return
        (check, _, if_true), self._running, self.deadline = self._running, None, math.inf
        try:
            self._begin(check, check.send(has_passed), if_true, now)
        except StopIteration as conclusion:
            if conclusion.value:
                if_true(now)
