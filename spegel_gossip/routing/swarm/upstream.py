"""The registry as a source: its measured rate, and when it may replace slow peers.

The mirror cannot take back a download that it handed to the registry, so each condition is conservative.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Final

from spegel_gossip.oci.digest import Digest
from spegel_gossip.routing.swarm.bottleneck import ASSUMED_RATE, SLOW_RATIO
from spegel_gossip.routing.swarm.rates import MEMORY, RATE_WINDOW

MIN_SAMPLE_BYTES: Final = 4 << 20
"""Bytes before a rate counts; containerd writes in steps of 1 MiB."""


@dataclass(slots=True)
class Upstream:
    """What this node has seen of one registry."""

    _rate: float = 0.0
    _measured_at: float = -math.inf
    _sample_since: float = 0.0
    _sample_bytes: int = 0
    _trial: Digest | None = None
    _trial_at: float = -math.inf
    _failed_at: float = -math.inf

    def start_sample(self, now: float) -> None:
        """Start to measure: this node was not fetching from the registry until now."""
        self._sample_since, self._sample_bytes = now, 0

    def received(self, count: int, now: float) -> None:
        """Count bytes that arrived under a lease."""
        self._sample_bytes += count
        seconds = now - self._sample_since
        if self._sample_bytes >= MIN_SAMPLE_BYTES and seconds > 0:
            self.measured(self._sample_bytes / seconds, now)
            if seconds >= RATE_WINDOW:
                self.start_sample(now)

    def measured(self, rate: float, now: float) -> None:
        """Record a rate that this node or a peer measured."""
        self._rate, self._measured_at = rate, now

    def failed(self, now: float) -> None:
        """Record that a fetch failed, so that retries stay with the peers."""
        self._failed_at = now

    def known_rate(self, now: float) -> float:
        """Return the last measured rate, or 0 if there is none."""
        return self._rate if now < self._measured_at + MEMORY else 0.0

    def expected_rate(self, digest: Digest, now: float, *, link_rate: float = 0.0) -> float:
        """Return the download rate to expect for a blob. An unmeasured registry gets one blob as a trial.

        `link_rate` is this node's rate in a speed test. It raises the expectation for a trial, but never so
        far that the registry would replace a peer that delivers `ASSUMED_RATE`.
        """
        if now < self._failed_at + MEMORY:
            return 0.0
        may_try = self._trial == digest or now >= self._trial_at + MEMORY
        assumed = min(max(ASSUMED_RATE, link_rate), SLOW_RATIO * ASSUMED_RATE)
        return self.known_rate(now) or (assumed if may_try else 0.0)

    def reserve_trial(self, digest: Digest, now: float) -> None:
        """Reserve the trial for a blob whose request offers to use the registry."""
        self._trial, self._trial_at = digest, now

    def release_trial(self, digest: Digest) -> None:
        """Release the reservation: the blob is read from a peer after all."""
        if self._trial == digest:
            self._trial, self._trial_at = None, -math.inf
