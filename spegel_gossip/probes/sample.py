"""Times the beginning of a blob, to tell whether a download from the registry would be slow.

A short download is slower than a long one. The result therefore errs on the high side: it may show that the
registry is slow, but never that it is fast. The exception is a transparent proxy, which hides the distance to
the registry, so that slow start passes for a slow link.
"""

import math
from collections.abc import AsyncIterable
from typing import Final

import trio

from spegel_gossip.util.slow_start import INITIAL_WINDOW, slow_start_round_trips

SAMPLE_BYTES: Final = 1 << 20
SAMPLE_TIMEOUT: Final = 1.0
"""A sample ends after this many bytes or seconds."""

SAMPLE_ROUND_TRIPS: Final = 10
"""If round trips are long, it may take this many instead, so that it outlasts slow start."""

NOISE: Final = 0.05
"""Seconds that the mirror's own work and a short queue may add to a sample."""


async def time_sample(body: AsyncIterable[bytes], round_trip: float) -> float:
    """Return the most bytes per second that a download would get, or infinity if the sample cannot tell."""
    started_at = trio.current_time()
    count = 0
    with trio.move_on_after(max(SAMPLE_TIMEOUT, SAMPLE_ROUND_TRIPS * round_trip)):
        async for chunk in body:
            count += len(chunk)
            if count > SAMPLE_BYTES:  # the server has ignored the end of the range
                break
    slow_start = round_trip * slow_start_round_trips(count)
    seconds = trio.current_time() - started_at - slow_start - NOISE
    # A response that stops within its first window shows a pause, and no rate.
    return count / seconds if seconds > 0 and count > INITIAL_WINDOW else math.inf
