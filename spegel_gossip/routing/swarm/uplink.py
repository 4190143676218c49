"""Measures this node's upload rates to find slow network links.

A low rate can also mean that there is little to send. The rate shows a link's capacity only while the link is
*saturated*, meaning that data is queued for it. Only the sender can see that queue.
"""

from __future__ import annotations

import math
from collections import Counter, deque
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final, NamedTuple

from spegel_gossip.routing.swarm.rates import MEMORY, RATE_WINDOW, RECENT, Meter, Peak

SAMPLES: Final = 12
"""The number of samples from which an upload rate is calculated.

With a fixed time window instead, a pause of this process would look like a slow link.
"""

SAMPLE_INTERVAL: Final = RATE_WINDOW / SAMPLES

MIN_BUSY_UPLINK: Final = 9
"""This node's uplink counts as saturated only if this many recent samples found data waiting to be sent."""

MIN_BUSY_LINK: Final = 3
"""The link to a peer counts as saturated only if this many recent samples found data queued for it.

The threshold is low because uploads to different peers may take turns.
"""

MIN_BURST_BYTES: Final = 1 << 20

SAMPLES_PER_REPORT: Final = 3

MAX_TREND: Final = 2.5
"""The factor by which the upload rate must rise or fall to count as unsteady.

The first half of a measurement window is compared with the second half. A change this large indicates TCP's
slow start or a stall.
"""


@dataclass(eq=False, slots=True)
class Upload:
    """One response body that is being sent to a peer."""

    reader: str
    poll: Callable[[], tuple[int, int]]
    """A callback that returns (bytes acknowledged by the peer, bytes available to send so far)."""
    delivered: int = 0


class _Sample(NamedTuple):
    delivered: int
    seconds: float
    has_backlog: bool


class Uplink:
    """Measures this node's upload rate to each peer, and detects saturated links."""

    def __init__(self) -> None:
        self._uploads: dict[Upload, None] = {}
        self._links: dict[str, deque[_Sample]] = {}
        self._unsampled: Counter[str] = Counter()
        self._saturated: dict[str, tuple[float, float]] = {}
        """For each downloading peer: the time at which its link was last saturated, and the bytes/s then."""
        self._sampled_at = -math.inf
        self._rounds = 0
        self._all: deque[_Sample] = deque(maxlen=SAMPLES)
        self.total = Meter()
        self.capacity = Peak(MEMORY)
        """This node's estimated upload capacity in bytes/s: the highest rate measured under load."""
        self.peak = Peak(RECENT)

    def opened(self, upload: Upload, now: float) -> None:
        """Start measuring the rate of a new upload."""
        if not self._links:
            self._sampled_at, self._rounds = now, 0
            self._all.clear()
        self._uploads[upload] = None
        self._links.setdefault(upload.reader, deque(maxlen=SAMPLES))

    def closed(self, upload: Upload, *, delivered: int) -> None:
        """Stop sampling an upload. `delivered` is the total number of bytes that it sent."""
        del self._uploads[upload]
        self._unsampled[upload.reader] += max(0, delivered - upload.delivered)

    def readers(self) -> list[str]:
        """Return the names of the peers that are currently downloading from this node."""
        return list(dict.fromkeys(upload.reader for upload in self._uploads))

    def share_of(self, reader: str) -> float:
        """Return the fraction of this node's active uploads that go to the peer `reader`."""
        return sum(upload.reader == reader for upload in self._uploads) / max(1, len(self._uploads))

    def saturated_readers(self, now: float, *, below: float = math.inf) -> int:
        """Count the peers whose link from this node was recently saturated at under `below` bytes/s.

        A link is saturated when data is queued for it faster than it can be sent.
        """
        return sum(now < at + RECENT and rate < below for at, rate in self._saturated.values())

    def next_sample_at(self) -> float:
        """Return the time at which to call `sample` next, or infinity if there are no uploads to measure."""
        return self._sampled_at + SAMPLE_INTERVAL if self._links else math.inf

    def sample(self, now: float) -> dict[str, float]:
        """Measure the progress of all uploads, if a measurement is due.

        Every `SAMPLES_PER_REPORT` measurements, return the upload rate in bytes/s to each peer whose link is
        saturated (has data waiting to be sent). Otherwise return an empty dict.
        """
        if now < self.next_sample_at():
            return {}
        self._poll(now)
        self._rounds += 1
        if self._rounds % SAMPLES_PER_REPORT:
            return {}
        rates = {reader: _rate(link) for reader, link in self._links.items()}
        self.peak.add(_rate(self._all), now)
        readers = self.readers()
        self._links = {name: link for name, link in self._links.items() if rates[name] or name in readers}
        is_busy = _is_busy(self._all, MIN_BUSY_UPLINK) and _is_steady(self._all)
        if is_busy or sum(sample.delivered for sample in self._all) >= MIN_BURST_BYTES:
            self.capacity.add(_busy_rate(self._all), now)
        saturated = {
            name: _busy_rate(link)
            for name, link in self._links.items()
            if is_busy and rates[name] and _is_busy(link, MIN_BUSY_LINK)
        }
        recent = {name: seen for name, seen in self._saturated.items() if now < seen[0] + RECENT}
        self._saturated = recent | {name: (now, rate) for name, rate in saturated.items()}
        return saturated

    def _poll(self, now: float) -> None:
        seconds, self._sampled_at = min(now - self._sampled_at, 2 * SAMPLE_INTERVAL), now
        moved, self._unsampled = self._unsampled, Counter()
        backlogged = set()
        for upload in self._uploads:
            delivered, available = upload.poll()
            if delivered > upload.delivered:
                moved[upload.reader] += delivered - upload.delivered
                upload.delivered = delivered
            if delivered < available:
                backlogged.add(upload.reader)
        for reader, link in self._links.items():
            link.append(_Sample(moved[reader], seconds, reader in backlogged))
        self._all.append(_Sample(moved.total(), seconds, bool(backlogged)))
        self.total.add(moved.total(), now)


def _rate(link: deque[_Sample]) -> float:
    return sum(sample.delivered for sample in link) / max(RATE_WINDOW, sum(sample.seconds for sample in link))


def _busy_rate(link: deque[_Sample]) -> float:
    seconds = sum(sample.seconds for sample in link if sample.has_backlog)
    return sum(sample.delivered for sample in link) / max(SAMPLE_INTERVAL, seconds)


def _is_busy(link: deque[_Sample], samples: int) -> bool:
    return len(link) == SAMPLES and sum(sample.has_backlog for sample in link) >= samples


def _is_steady(link: deque[_Sample]) -> bool:
    counts = [sample.delivered for sample in link]
    low, high = sorted((sum(counts[: SAMPLES // 2]), sum(counts[SAMPLES // 2 :])))
    return high < MAX_TREND * low
