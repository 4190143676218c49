"""Estimates a registry's download rate, to decide whether to use the registry instead of slow peers.

The estimates are conservative, because the mirror cannot cancel a download from the registry.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Final

from spegel_gossip.oci.digest import Digest
from spegel_gossip.routing.swarm.bottleneck import ASSUMED_RATE, SLOW_RATIO
from spegel_gossip.routing.swarm.rates import MEMORY, RATE_WINDOW

MIN_SAMPLE_BYTES: Final = 4 << 20
"""Bytes that must arrive before a rate is computed, because containerd writes in chunks of 1 MiB."""


@dataclass(slots=True)
class Upstream:
    """The measured download rate and the last failure of one registry."""

    _rate: float = 0.0
    _measured_at: float = -math.inf
    _sample_since: float = 0.0
    _sample_bytes: int = 0
    _trial: Digest | None = None
    _trial_at: float = -math.inf
    _failed_at: float = -math.inf

    def start_sample(self, now: float) -> None:
        """Start a new measurement of the registry's download rate."""
        self._sample_since, self._sample_bytes = now, 0

    def received(self, count: int, now: float) -> None:
        """Count bytes received from the registry, and update its rate once enough have arrived."""
        self._sample_bytes += count
        seconds = now - self._sample_since
        if self._sample_bytes >= MIN_SAMPLE_BYTES and seconds > 0:
            self.measured(self._sample_bytes / seconds, now)
            if seconds >= RATE_WINDOW:
                self.start_sample(now)

    def measured(self, rate: float, now: float) -> None:
        """Record the upstream registry's download rate in bytes/s, as measured by this node or a peer."""
        self._rate, self._measured_at = rate, now

    def failed(self, now: float) -> None:
        """Record a failed download from the registry. For a while, even slow peers are then preferred."""
        self._failed_at = now

    def known_rate(self, now: float) -> float:
        """Return the registry's download rate in bytes/s, or 0 if it has not been measured recently."""
        return self._rate if now < self._measured_at + MEMORY else 0.0

    def expected_rate(self, digest: Digest, now: float, *, link_rate: float = 0.0) -> float:
        """Return the expected bytes/s for downloading a blob from the registry, or 0 to avoid the registry.

        The result is 0 after a recent failure. Otherwise it is the recently measured rate, if there is one.

        Measuring the rate takes one trial download. The trial blob gets an estimate, and all other blobs get
        0. The estimate is based on `link_rate`, this node's network speed in bytes/s. It is capped, so that a
        reasonably fast peer is still preferred to the registry.
        """
        if now < self._failed_at + MEMORY:
            return 0.0
        may_try = self._trial == digest or now >= self._trial_at + MEMORY
        assumed = min(max(ASSUMED_RATE, link_rate), SLOW_RATIO * ASSUMED_RATE)
        return self.known_rate(now) or (assumed if may_try else 0.0)

    def reserve_trial(self, digest: Digest, now: float) -> None:
        """Choose this blob to be downloaded from the registry in order to measure the registry's speed."""
        self._trial, self._trial_at = digest, now

    def release_trial(self, digest: Digest) -> None:
        """Undo `reserve_trial`, so that another blob can be used to measure the registry's speed.

        Call this if the reserved blob is downloaded from a peer after all.
        """
        if self._trial == digest:
            self._trial, self._trial_at = None, -math.inf
