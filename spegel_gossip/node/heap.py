"""Makes glibc's allocator return freed memory to the kernel. With another C library, this does nothing.

glibc shrinks a heap only from its end, so one live object keeps everything below it. Without trimming, a node
would stay as large as it was during its largest transfer or listing of containerd's content.
"""

from __future__ import annotations

import ctypes
from typing import Final

from spegel_gossip.util.wakeups import sleep_until_beat

TRIM_INTERVAL: Final = 10.0
"""Seconds between trims. Trimming after every `free` would cost a page fault for each page of a transfer."""

_M_ARENA_MAX: Final = -8


def use_one_heap() -> None:
    """Give new threads no heaps of their own, whose ends no trim releases. The GIL serialises them anyway."""
    if mallopt := getattr(ctypes.CDLL(None), "mallopt", None):
        mallopt(_M_ARENA_MAX, 1)


async def trim_heap() -> None:
    """Release the heap's free pages periodically."""
    malloc_trim = getattr(ctypes.CDLL(None), "malloc_trim", None)
    while malloc_trim is not None:
        await sleep_until_beat(TRIM_INTERVAL)
        malloc_trim(ctypes.c_size_t(0))
