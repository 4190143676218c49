"""Measures event loop lag: how late a sleeping task wakes up."""

from collections.abc import Callable

import structlog
import trio
from prometheus_client import Histogram

from spegel_gossip.util.wakeups import next_beat

LOOP_LAG_SECONDS = Histogram(
    "spegel_gossip_loop_lateness_seconds",
    "Event loop lag: how late a sleeping task woke up. This lag adds to the latency of every request.",
    buckets=(0.001, 0.002, 0.004, 0.008, 0.015, 0.03, 0.05, 0.1, 0.25, 0.5, 1, 2.5),
)

log = structlog.get_logger(__name__)

SAMPLE_INTERVAL = 1.0
"""Seconds between measurements. They share the wake-up of the other periodic checks, and so cost little."""

FREEZE_THRESHOLD = 3.0
"""Seconds of lag that indicate a paused machine or container. Peers declare the node dead soon after."""


async def monitor_loop_lag(on_freeze: Callable[[float], None] = lambda _seconds: None) -> None:
    """Measure event loop lag until cancelled.

    If the lag shows that the process was paused, `on_freeze` is called with the lag in seconds.
    """
    while True:
        due_at = next_beat(SAMPLE_INTERVAL)
        await trio.sleep_until(due_at)
        late = max(0.0, trio.current_time() - due_at)
        LOOP_LAG_SECONDS.observe(late)
        if late >= FREEZE_THRESHOLD:
            log.warning(
                "the process was frozen, and peers may have declared it dead; check for a paused machine "
                "or container, or CPU starvation",
                seconds=round(late, 1),
            )
            on_freeze(late)
