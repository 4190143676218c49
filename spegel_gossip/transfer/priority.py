"""Delays background uploads, such as extra copies for `--min-copies`, while this node serves a pull."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

import trio

from spegel_gossip.interfaces.transfer import MAX_BACKGROUND_PAUSE


class UploadPriority:
    """Counts the uploads that serve pulls, so that background uploads can wait for them to finish."""

    def __init__(self) -> None:
        self._foreground_uploads = 0
        self._waiting = trio.lowlevel.ParkingLot()

    @contextmanager
    def foreground(self) -> Iterator[None]:
        """Mark a high-priority upload as active inside the `with` block, so new background uploads wait."""
        self._foreground_uploads += 1
        try:
            yield
        finally:
            self._foreground_uploads -= 1
            if not self._foreground_uploads:
                self._waiting.unpark_all()

    async def wait_until_idle(self) -> None:
        """Wait until all high-priority uploads have finished, for at most `MAX_BACKGROUND_PAUSE` seconds."""
        with trio.move_on_after(MAX_BACKGROUND_PAUSE):
            while self._foreground_uploads:
                await self._waiting.park()
