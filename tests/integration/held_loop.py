"""Simulates a task that blocks the event loop."""

import time


def hold_the_loop(seconds: float) -> None:
    """Block the event loop for `seconds`."""
    until = time.monotonic() + seconds
    while time.monotonic() < until:
        pass
