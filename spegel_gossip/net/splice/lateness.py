"""Measures how late the loop runs: a task that sleeps and looks at the clock when it wakes."""

from __future__ import annotations

from collections.abc import Callable

import structlog
import trio
from prometheus_client import Histogram

LOOP_LATENESS_SECONDS = Histogram(
    "spegel_gossip_loop_lateness_seconds",
    "How much later than due the event loop woke a task that slept: what every request waits for besides.",
    buckets=(0.001, 0.002, 0.004, 0.008, 0.015, 0.03, 0.05, 0.1, 0.25, 0.5, 1, 2.5),
)

log = structlog.get_logger(__name__)

SAMPLE_INTERVAL = 0.1
"""Seconds between looks while the loop has work."""

IDLE_INTERVAL = 0.8
"""Seconds between looks at a loop that is on time.

Ten wake-ups a second were half of all that an idle node did, and a seventh of a percent of
a core. That late times are looked at more often makes what is measured look worse than it
is, never better.
"""

PUNCTUAL = 0.004
"""Seconds of lateness that the kernel and a short turn of another task account for."""

FREEZE = 3.0
"""Seconds of lateness that no work explains: the machine or the container was stopped. Others take a
member for dead soon after."""


async def run_lateness_probe(on_freeze: Callable[[float], None] = lambda _seconds: None) -> None:
    """Observe the loop's lateness until cancelled; `on_freeze` hears for how many seconds it stood still."""
    interval = SAMPLE_INTERVAL
    while True:
        due_at = trio.current_time() + interval
        await trio.sleep_until(due_at)
        late = max(0.0, trio.current_time() - due_at)
        LOOP_LATENESS_SECONDS.observe(late)
        if late >= FREEZE:
            log.warning(
                "this process was not run for a while, and others may have taken it for dead: look for a "
                "paused machine or container, or one without processor time",
                seconds=round(late, 1),
            )
            on_freeze(late)
        interval = min(IDLE_INTERVAL, 2 * interval) if late < PUNCTUAL else SAMPLE_INTERVAL
