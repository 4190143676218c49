"""Saves a table to a JSON file in the state directory, in batches and off the event loop."""

from __future__ import annotations

import json
from collections.abc import Callable
from pathlib import Path
from typing import Final, Generic, TypeVar

import trio

from spegel_gossip.util.durable import StateFile

MAX_FILE_BYTES: Final = 64 * 1024 * 1024
"""Maximum size of a file. It fits the maximum number of tags, even with the longest names."""

SAVE_INTERVAL: Final = 2.0
"""Seconds to batch changes before writing."""

Table = TypeVar("Table")
Content = TypeVar("Content")


class SavedTable(Generic[Table]):
    def __init__(
        self,
        path: Path | None,
        *,
        snapshot: Callable[[], Table],
        to_json: Callable[[Table], object],
        loss: str,
    ) -> None:
        """Without `path`, nothing is saved. `to_json` runs in a thread. For `loss`, see `StateFile`."""
        self._file = None if path is None else StateFile(path, max_bytes=MAX_FILE_BYTES, loss=loss)
        self._snapshot, self._to_json = snapshot, to_json
        self._changed = trio.Event()

    def read(self, parse: Callable[[bytes], Content]) -> Content | None:
        return None if self._file is None else self._file.read(parse)

    def changed(self) -> None:
        self._changed.set()

    def mark_saved(self) -> None:
        """Record that the file matches the table."""
        self._changed = trio.Event()

    async def run(self) -> None:
        """Write the file after each batch of changes, and when cancelled."""
        try:
            while self._file is not None:
                await self._changed.wait()
                await trio.sleep(SAVE_INTERVAL)
                self.mark_saved()
                with trio.CancelScope(shield=True):
                    await trio.to_thread.run_sync(self._write, self._snapshot())
        finally:
            self.save()

    def save(self) -> None:
        """Write unsaved changes now. This blocks."""
        if self._changed.is_set():
            self._write(self._snapshot())

    def _write(self, table: Table) -> None:
        if self._file is not None:
            self._file.write(json.dumps(self._to_json(table)).encode())
