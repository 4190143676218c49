"""Estimates a registry's download rate, to decide whether to use the registry instead of slow peers.

The estimates are conservative, because the mirror cannot cancel a download from the registry.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, field
from typing import Final

from spegel_gossip.oci.digest import Digest
from spegel_gossip.routing.swarm.bottleneck import ASSUMED_RATE, SLOW_RATIO
from spegel_gossip.routing.swarm.downloads import STEP_BYTES
from spegel_gossip.routing.swarm.rates import MEMORY, RATE_WINDOW, RECENT
from spegel_gossip.util.bounded import BoundedTable

MIN_SAMPLE_BYTES: Final = 4 * STEP_BYTES
"""Bytes that must arrive before a rate is computed, because containerd writes in chunks of 1 MiB."""

MIN_SAMPLE_SECONDS: Final = 0.02
"""The minimum duration of a measurement, because the writes of several blobs can be reported at once."""

TRIAL_BYTES: Final = 4 * MIN_SAMPLE_BYTES
"""The size of the trial download from an unmeasured registry, not counting the first MiB of each blob.

It exceeds one sample, because the first write of a small blob can cover most of the blob. A second trial
would have to wait in containerd's queue behind the downloads from the slow peer.
"""

MAX_TRIAL_BLOBS: Final = 256


@dataclass(slots=True)
class Upstream:
    """The measured download rate and the last failure of one registry."""

    _rate: float = 0.0
    _measured_at: float = -math.inf
    _written_at: float = 0.0
    _sample_seconds: float = 0.0
    _sample_bytes: int = 0
    _trial: BoundedTable[Digest, int] = field(default_factory=lambda: BoundedTable(MAX_TRIAL_BLOBS))
    """The blobs that are downloaded to measure the rate, with the bytes that each adds to the sample."""
    _trial_at: float = -math.inf
    _failed_at: float = -math.inf

    def received(self, count: int, now: float, *, is_first: bool) -> None:
        """Count bytes that containerd wrote, and update the registry's rate once enough have arrived.

        A blob's first write is not measured, because the blob may have waited in containerd's queue.
        """
        seconds, self._written_at = now - self._written_at, now
        if is_first:
            if seconds > RECENT:
                self._sample_seconds, self._sample_bytes = 0.0, 0
            return
        self._sample_bytes += count
        self._sample_seconds += seconds
        if self._sample_bytes >= MIN_SAMPLE_BYTES and self._sample_seconds >= MIN_SAMPLE_SECONDS:
            self.measured(self._sample_bytes / self._sample_seconds, now)
            if self._sample_seconds >= RATE_WINDOW:
                self._sample_seconds, self._sample_bytes = 0.0, 0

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

        An unmeasured registry gets a trial, which blobs may join until it is large enough for a measurement.
        Those blobs get an estimate based on `link_rate`, this node's network speed in bytes/s. The estimate
        is capped, so that a reasonably fast peer is still preferred to the registry.
        """
        if now < self._failed_at + MEMORY:
            return 0.0
        if now >= self._trial_at + MEMORY:
            self._trial.clear()
        may_try = digest in self._trial or sum(self._trial.values()) < TRIAL_BYTES
        assumed = min(max(ASSUMED_RATE, link_rate), SLOW_RATIO * ASSUMED_RATE)
        return self.known_rate(now) or (assumed if may_try else 0.0)

    def reserve_trial(self, digest: Digest, remaining_bytes: int, now: float) -> None:
        """Add a blob to the trial that measures the registry's rate."""
        self._trial[digest], self._trial_at = max(0, remaining_bytes - STEP_BYTES), now

    def release_trial(self, digest: Digest) -> None:
        """Remove a blob from the trial, because it is complete or comes from a peer after all."""
        self._trial.pop(digest, None)
