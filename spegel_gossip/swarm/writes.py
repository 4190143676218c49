"""Times containerd's writes of the bytes that the mirror sends it.

A write is timed from when its last byte was sent until the file's modification time. A mirror that notices it
late therefore does not make containerd look slow.
"""

from __future__ import annotations

import math
from collections import deque
from typing import Final

from spegel_gossip.swarm.pieces import STEP_BYTES
from spegel_gossip.swarm.schedule import SLIP_TIMEOUT

MAX_SENDS: Final = 64
"""Maximum number of a response's unwritten sends that are remembered. The earliest are forgotten."""

MAX_WRITES: Final = 128
"""The number of writes that count. On a busy node, some are immediate and others wait long for a CPU."""

Sends = deque[tuple[int, float]]
"""The offset that a response had reached after each send, and the time of that send."""


class WriteTimer:
    """Times the writes of one pull."""

    def __init__(self) -> None:
        self.pace = 0.0
        """The seconds that containerd needs to store a byte, or 0 if unknown. It errs on the low side."""

        self._paces: deque[float] = deque(maxlen=MAX_WRITES)
        self._written_at = -math.inf

    def written(self, sends: Sends, *, offset: int, count: int, at: float) -> None:
        """Record that a blob has grown by `count` bytes to `offset`, and drop the sends before that."""
        while sends and sends[0][0] < offset:
            sends.popleft()
        if not sends or count < STEP_BYTES or at < self._written_at:
            return
        # A write that waited for another blob's write took only the time since then.
        seconds, self._written_at = max(0.0, at - max(sends[0][1], self._written_at)), at
        if seconds < SLIP_TIMEOUT:  # a pause says nothing about the other bytes
            self._paces.append(seconds / count)
            others = sorted(self._paces)[:-1]  # and the slowest write may have been a hiccup
            self.pace = sum(others) / max(1, len(others))
