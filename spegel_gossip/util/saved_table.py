"""Saves files in the state directory off the event loop, so that a hung disk holds up nothing else."""

import json
from collections import deque
from collections.abc import Callable
from pathlib import Path
from typing import Final

import trio

from spegel_gossip.util.durable import StateFile
from spegel_gossip.util.resources import run_in_thread

MAX_TABLE_BYTES: Final = 64 * 1024 * 1024
"""Maximum size of a file. It fits the maximum number of tags, even with the longest names."""

SAVE_INTERVAL: Final = 2.0
"""Seconds to batch changes before writing."""

EXIT_TIMEOUT: Final = 4.0
"""Seconds for which a stopping node waits for the disk."""


class StateWriter:
    """Writes a state file in at most one thread. While that is busy, only the newest content waits."""

    def __init__(self, file: StateFile) -> None:
        self._file = file
        self._waiting: deque[Callable[[], bytes]] = deque(maxlen=1)
        self._thread = trio.CapacityLimiter(1)

    def put(self, render: Callable[[], bytes]) -> None:
        """Set the content for the next flush. `render` runs in the thread."""
        self._waiting.append(render)

    async def flush(self) -> None:
        """Wait until the content is written. If this is cancelled, a write that has begun continues."""
        if self._waiting or self._thread.borrowed_tokens:
            await run_in_thread(self._write, limiter=self._thread, abandon_on_cancel=True)

    async def flush_on_exit(self) -> None:
        with trio.move_on_after(EXIT_TIMEOUT, shield=True):
            await self.flush()

    def _write(self) -> None:
        while self._waiting:
            self._file.write(self._waiting.pop()())


class SavedTable[Table]:
    """A table that is saved as JSON after each batch of changes."""

    def __init__(
        self,
        path: Path | None,
        *,
        snapshot: Callable[[], Table],
        to_json: Callable[[Table], object],
        loss: str,
    ) -> None:
        """Without `path`, nothing is saved. `to_json` runs in a thread. For `loss`, see `StateFile`."""
        self._file = None if path is None else StateFile(path, max_bytes=MAX_TABLE_BYTES, loss=loss)
        self._writer = None if self._file is None else StateWriter(self._file)
        self._snapshot, self._to_json = snapshot, to_json
        self._changed = trio.Event()

    def read[Content](self, parse: Callable[[bytes], Content]) -> Content | None:
        return None if self._file is None else self._file.read(parse)

    def changed(self) -> None:
        self._changed.set()

    def mark_saved(self) -> None:
        """Record that the file matches the table."""
        self._changed = trio.Event()

    async def run(self) -> None:
        """Write the file after each batch of changes, and when cancelled."""
        if (writer := self._writer) is None:
            return
        try:
            await self._keep_saved(writer)
        except Exception:
            self.changed()  # The batch may be lost, so the next run must not wait for another change.
            raise

    async def _keep_saved(self, writer: StateWriter) -> None:
        try:
            while True:
                await self._changed.wait()
                await trio.sleep(SAVE_INTERVAL)
                self._put_changes(writer)
                await writer.flush()
        finally:
            self._put_changes(writer)
            await writer.flush_on_exit()

    def _put_changes(self, writer: StateWriter) -> None:
        if self._changed.is_set():
            self.mark_saved()
            table = self._snapshot()
            writer.put(lambda: json.dumps(self._to_json(table)).encode())
