"""Delays background uploads, such as extra copies for `--min-copies`, while this node serves a pull."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

import trio

from spegel_gossip.transfer.interface import MAX_BACKGROUND_PAUSE


class UploadPriority:
    """Counts the uploads that serve pulls, so that background uploads can wait for them to finish."""

    def __init__(self) -> None:
        self._foreground_uploads = 0
        self._waiting = trio.lowlevel.ParkingLot()

    @contextmanager
    def foreground(self) -> Iterator[None]:
        """Delay new background uploads for the duration of the context."""
        self._foreground_uploads += 1
        try:
            yield
        finally:
            self._foreground_uploads -= 1
            if not self._foreground_uploads:
                self._waiting.unpark_all()

    async def wait_until_idle(self) -> None:
        """Wait until no upload serves a pull, or for at most `MAX_BACKGROUND_PAUSE` seconds."""
        with trio.move_on_after(MAX_BACKGROUND_PAUSE):
            while self._foreground_uploads:
                await self._waiting.park()
