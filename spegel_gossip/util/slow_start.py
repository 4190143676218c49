"""The time that TCP's slow start adds to a download on a new connection."""

import math
from typing import Final

INITIAL_WINDOW: Final = 14_600
"""The bytes that TCP sends in its first round trip. Slow start doubles them with each further one."""


def slow_start_round_trips(size: int) -> float:
    """Return the round trips that `size` bytes take on a link of unlimited bandwidth."""
    return math.log2(1 + size / INITIAL_WINDOW)
