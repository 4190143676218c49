"""A discrete-event clock, and hosts whose uplinks and downlinks are shared by their flows.

A flow has one chunk under way, which queues first at the sender's uplink and then at the receiver's downlink.
Flows therefore share a link equally. TCP and packet headers cost nothing.
"""

import heapq
import math
from dataclasses import dataclass
from itertools import count

MBIT = 125_000.0
"""Bytes per second."""


class Clock:
    def __init__(self):
        self.now = 0.0
        self._events = []
        self._order = count()

    def after(self, delay, action, *arguments):
        heapq.heappush(self._events, (self.now + delay, next(self._order), action, arguments))

    def run(self, until, is_over):
        events = self._events
        while events and events[0][0] <= until and not is_over():
            self.now, _, action, arguments = heapq.heappop(events)
            action(*arguments)


@dataclass(eq=False)
class Host:
    """A host's link rates in bytes/s."""

    down: float
    up: float
    zone: str = ""
    site: float | None = 0.0
    """The round-trip time from the first site. All sites lie on one line, and None is near all of them."""

    is_cut: bool = False
    """Whether all of its packets are lost."""

    sent: int = 0
    up_free_at: float = 0.0
    down_free_at: float = 0.0


class Flow:
    """Moves bytes between hosts, and calls `on_chunk(count, is_last)` as they arrive, until it is closed."""

    def __init__(self, net, source, target, length, on_chunk, *, rate=math.inf, disk=None):
        """`rate` limits this flow alone. It also waits while the `disk` that it writes to is busy."""
        self._rate, self._disk, self._free_at = rate, disk, 0.0
        self.is_open = True
        self._net, self._source, self._target = net, source, target
        self._left, self._on_chunk = length, on_chunk
        net.clock.after(net.delay(source, target), self._send)

    def _send(self):
        source, clock = self._source, self._net.clock
        if self.is_open and not (source.is_cut or self._target.is_cut):
            # A slow link gets smaller chunks, as it interleaves its flows packet by packet.
            size = min(self._left, self._net.chunk, math.ceil(min(source.up, self._target.down) / 20))
            self._free_at = clock.now + size / self._rate
            source.up_free_at = max(source.up_free_at, clock.now) + size / source.up
            clock.after(source.up_free_at - clock.now, self._queue, size)

    def _queue(self, size):
        target, clock = self._target, self._net.clock
        self._source.sent += size
        self._net.between_zones += size * (self._source.zone != target.zone and bool(self._source.zone))
        self._net.between_sites += size * (self._source.site not in {None, target.site})
        seconds = size / target.down
        target.down_free_at = max(target.down_free_at, clock.now - seconds) + seconds
        if target.down_free_at > clock.now:
            clock.after(target.down_free_at - clock.now, self._arrive, size)
        else:
            self._arrive(size)

    def _arrive(self, size):
        if self.is_open:
            self._left -= size
            self._on_chunk(size, not self._left)
            clock = self._net.clock
            wait = max(self._free_at - clock.now, self._disk.busy_for() if self._disk else 0)
            if self._left and wait > 0:
                clock.after(wait, self._send)
            elif self._left:
                self._send()


class Net:
    def __init__(self, *, latency, chunk):
        self.clock = Clock()
        self.latency, self.chunk = latency, chunk
        self.between_zones = self.between_sites = 0

    def delay(self, source, target):
        return self.latency + (
            0 if None in {source.site, target.site} else abs(source.site - target.site) / 2
        )

    def send(self, source, target, action, *arguments):
        """Deliver a small message, which takes no bandwidth."""
        if not (source.is_cut or target.is_cut):
            self.clock.after(self.delay(source, target), action, *arguments)
