"""Sets when glibc's allocator returns freed memory to the kernel. With another C library, this does nothing.

glibc shrinks a heap only from its end, so one live object keeps everything below it. Without trimming, a node
would stay as large as it was during its largest transfer or listing of containerd's content.
"""

import ctypes
from typing import Final

from spegel_gossip.swarm.pieces import MAX_PIECE, MEMORY_BUDGET
from spegel_gossip.util.wakeups import sleep_until_beat

TRIM_INTERVAL: Final = 10.0
"""Seconds between trims. Trimming after every `free` would cost a page fault for each page of a transfer."""

_M_TRIM_THRESHOLD: Final = -1
_M_MMAP_THRESHOLD: Final = -3
_M_ARENA_MAX: Final = -8


def configure_heap() -> None:
    if mallopt := getattr(ctypes.CDLL(None), "mallopt", None):
        # No trim releases the end of a thread's own heap, and the GIL serialises the threads anyway.
        mallopt(_M_ARENA_MAX, 1)
        # By default, glibc releases the heap's end whenever two pieces are free there.
        mallopt(_M_TRIM_THRESHOLD, MEMORY_BUDGET)
        # That call also fixes this threshold, whose default would give each piece a mapping of its own.
        mallopt(_M_MMAP_THRESHOLD, 2 * MAX_PIECE)


async def trim_heap() -> None:
    """Release the heap's free pages periodically."""
    malloc_trim = getattr(ctypes.CDLL(None), "malloc_trim", None)
    while malloc_trim is not None:
        await sleep_until_beat(TRIM_INTERVAL)
        malloc_trim(ctypes.c_size_t(0))
