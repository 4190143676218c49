"""Decides when to test the network speed of this node and its peers.

Tests run before this node fetches from the upstream registry, and during long downloads from peers.
"""

from __future__ import annotations

import heapq
import math
from collections.abc import Callable, Mapping
from functools import partial
from typing import Final, NamedTuple

from spegel_gossip.routing.swarm.bottleneck import (
    ASSUMED_RATE,
    MIN_GAIN,
    RECHECK_INTERVAL,
    SIMILAR_RATIO,
    SLOW_RATIO,
)
from spegel_gossip.routing.swarm.downloads import STEP_BYTES
from spegel_gossip.routing.swarm.pulls import Pull
from spegel_gossip.routing.swarm.rates import RECENT
from spegel_gossip.routing.swarm.request import SwarmRequest
from spegel_gossip.routing.swarm.speed_tests import (
    PEERS_PER_CHECK,
    REQUIRED_SPEEDUP,
    Check,
    SpeedTest,
    SpeedTests,
    is_own_link_fast,
    is_source_slow,
)
from spegel_gossip.swim.names import name_hash
from spegel_gossip.util.backoff import backoff
from spegel_gossip.util.bounded import BoundedTable

MIN_TESTED_BYTES: Final = 32_000_000
"""The minimum size of an image pull, in bytes, for which a node tests its link speed first."""

DELAY_FRACTION: Final = 0.125
"""How long a slow node waits before it fetches from the registry, as a fraction of the expected pull time.

The wait lets a faster node fetch the image instead. A node counts as slow until it passes a speed test.
"""

MAX_DELAY: Final = 0.5
"""Maximum seconds for which a slow node waits to let a faster node fetch an image from the registry."""

RESTRICTED_DELAYS: Final = 4
"""How long a slow node may fetch only one blob at a time from the registry.

The value is a multiple of the delay that `DELAY_FRACTION` sets. The restriction leaves the other blobs to
faster nodes. It is temporary, because a fast node can fail its speed test by chance.
"""

FIRST_REPEAT: Final = 2.0
"""The initial backoff, in seconds, before a speed test is repeated.

Tests are repeated because a brief load spike can make a fast link fail.
"""

MAX_REMEMBERED: Final = 256


class Transfer(NamedTuple):
    """This node's downloads from the peer `source`: their total rate in bytes/s and the bytes left."""

    source: str
    rate: float
    remaining_bytes: int


class _LastCheck(NamedTuple):
    repeat_at: float = -math.inf
    rate: float = 0.0
    attempts: int = 0


class LinkChecks:
    """Schedules this node's speed tests. They stay within its zone, where traffic is cheap."""

    def __init__(self, name: str, zones: Mapping[str, str], can_test_with: Callable[[str], bool]) -> None:
        self.tests = SpeedTests()
        self._suspect_rate, self._suspect_again_at = 0.0, -math.inf
        self._name = self._last_peer = name
        self._zones = zones
        self._can_test_with = can_test_with
        self.first_lease_at = -math.inf
        """The earliest time at which this node may fetch its first blob from the registry.

        A node that has not passed its speed test waits, so that a faster node can fetch the blob instead.
        """
        self.unrestricted_at = -math.inf
        """The time from which this node may fetch several blobs from the registry at once.

        Until then, a node that has not passed its speed test leaves most blobs to faster nodes.
        """
        self._retry_at = math.inf
        self._checked: BoundedTable[tuple[str, str], _LastCheck] = BoundedTable(MAX_REMEMBERED)
        """The latest speed tests, keyed by (sending peer, tested node).

        Either end of a download can be slow, so the sending peer and this node are tested separately.
        """

    def must_test_first(self, request: SwarmRequest, pull: Pull, now: float) -> bool:
        """Return whether this node must run a speed test before it fetches the blob from upstream."""
        is_large = request.total >= STEP_BYTES and _size(request, pull) >= MIN_TESTED_BYTES
        if request.may_lease or request.offset or not is_large:
            return False
        is_due = pull.received_bytes < STEP_BYTES and now >= self.unrestricted_at + RECENT
        return now < self.unrestricted_at or (is_due and self.has_neighbour())

    def check_before_lease(
        self,
        request: SwarmRequest,
        pull: Pull,
        now: float,
        *,
        may_retry: bool,
        on_pass: Callable[[float], None],
    ) -> None:
        """Test this node's network speed before it fetches from the registry, unless it did so recently.

        Registry downloads are briefly delayed, so that a faster node can go first. If the test passes, the
        delay ends and `on_pass` is called with the current time.

        `may_retry` allows one retry of a failed test, because a busy network can make a fast node look slow.
        """

        def passed(at: float) -> None:
            self.lift_restrictions(at)
            on_pass(at)

        if now >= self.unrestricted_at + RECENT and (peers := self._peers()):
            delay = min(DELAY_FRACTION * _size(request, pull) / ASSUMED_RATE, MAX_DELAY)
            self.first_lease_at = self._retry_at = now + delay
            self.unrestricted_at = self.first_lease_at + RESTRICTED_DELAYS * delay
            self.tests.start(is_own_link_fast(peers), now, if_true=passed)
        elif may_retry and self._retry_at <= now < self.unrestricted_at and (peers := self._peers()):
            self._retry_at = math.inf
            self.tests.start(is_own_link_fast(peers), now, if_true=passed)

    def lift_restrictions(self, now: float) -> None:
        """Let this node download from the registry without the delay that a failed speed test imposes."""
        self.first_lease_at = self.unrestricted_at = now

    def check_source(self, transfer: Transfer, now: float, *, if_slow: Callable[[float], None]) -> None:
        """Start a speed test of the peer that this node is downloading from, if a test is due.

        If the peer turns out to be slow, `if_slow` is called with the current time.
        """
        if self._is_neighbour(transfer.source) and self._claim(transfer, transfer.source, now):
            check = is_source_slow(transfer.source, transfer.rate, own_link=self._check_own_link(transfer))
            self.tests.start(check, now, if_true=if_slow)

    def check_reader(
        self, transfer: Transfer, now: float, *, if_fast: Callable[[float, float], None]
    ) -> None:
        """Start a test of this node's own download speed, if a test is due.

        The target rate is `REQUIRED_SPEEDUP` times the rate of `transfer`. If a test download from other
        peers reaches that rate, `if_fast(target_rate, now)` is called.
        """
        if self.has_neighbour(but=transfer.source) and self._claim(transfer, self._name, now):
            rate = REQUIRED_SPEEDUP * transfer.rate
            self.tests.start(self._check_own_link(transfer), now, if_true=partial(if_fast, rate))

    def _check_own_link(self, transfer: Transfer) -> Check:
        """Test whether this node's link is much faster than `transfer`.

        Without a third node, the source takes part. It can pass only if its downlink alone is slow.
        """
        rate, peers = REQUIRED_SPEEDUP * transfer.rate, self._peers(but=transfer.source)
        if not peers:
            return (yield SpeedTest(transfer.source, rate, is_download_only=True))
        is_fast = yield from is_own_link_fast(peers, rate)
        if not is_fast and transfer.rate < ASSUMED_RATE / SLOW_RATIO:
            self._suspect_rate = transfer.rate
        return is_fast

    def take_suspect_rate(self, now: float) -> float:
        """Return the rate of a slow download during which this node's own link failed a test, or else 0.

        Such a node cannot tell whether it is slower than its peers, so its readers test it. Those tests only
        cost bandwidth if all links are slow, so a rate is returned at most once per `RECHECK_INTERVAL`.
        """
        rate, self._suspect_rate = self._suspect_rate, 0.0
        if not rate or now < self._suspect_again_at:
            return 0.0
        self._suspect_again_at = now + RECHECK_INTERVAL
        return rate

    def forget_sources(self) -> None:
        """Forget the recent speed tests, so that any peer can be tested again immediately."""
        self._checked.clear()

    def has_neighbour(self, *, but: str = "") -> bool:
        """Return whether this node's zone has a peer, other than `but`, to run a speed test with."""
        return any(name != but and self._is_neighbour(name) for name in self._zones)

    def _claim(self, transfer: Transfer, tested: str, now: float) -> bool:
        """Return whether to start a speed test now, and if so record the attempt.

        `tested` is the name of the node to test: this node or `transfer.source`. The wait between tests grows
        with each attempt. The wait is skipped if the transfer has become slower.
        """
        last = self._checked.get((transfer.source, tested), _LastCheck())
        is_due = now >= last.repeat_at or SIMILAR_RATIO * transfer.rate < last.rate
        gain = transfer.remaining_bytes / transfer.rate * (1 - 1 / REQUIRED_SPEEDUP)
        # A test slows concurrent transfers, so it must save more time if the rate is already acceptable.
        min_gain = MIN_GAIN if transfer.rate < ASSUMED_RATE / SIMILAR_RATIO else 2 * MIN_GAIN
        if self.tests.is_running or not is_due or gain < min_gain:
            return False
        interval = backoff(last.attempts, first=FIRST_REPEAT, longest=RECHECK_INTERVAL)
        self._checked[transfer.source, tested] = _LastCheck(now + interval, transfer.rate, last.attempts + 1)
        return True

    def _peers(self, *, but: str = "") -> list[str]:
        """Return the peers for the next speed test, excluding the peer named `but`.

        The peers in this node's zone take turns, to spread the load.
        """
        start = name_hash(self._last_peer) + 1
        neighbours = (name for name in self._zones if name != but and self._is_neighbour(name))
        peers = heapq.nsmallest(
            PEERS_PER_CHECK, neighbours, key=lambda name: (name_hash(name) - start) % 2**64
        )
        self._last_peer = peers[-1] if peers else self._name
        return peers

    def _is_neighbour(self, name: str) -> bool:
        is_near = name != self._name and self._zones.get(name) == self._zones.get(self._name)
        return is_near and self._can_test_with(name)


def _size(request: SwarmRequest, pull: Pull) -> int:
    return max(request.total, pull.missing_bytes)
