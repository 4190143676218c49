"""Keeps the list of private digests (`oci/allowed_blobs.py`) bounded, and saves it across restarts.

The images alone cannot restore the list: an allowed image may keep a layer after its filtered image is gone.
"""

from collections.abc import Callable, Collection
from pathlib import Path
from typing import Final

import msgspec

from spegel_gossip.oci.allowed_blobs import AllowedBlobs, Repository
from spegel_gossip.oci.digest import Digest
from spegel_gossip.util.saved_table import SavedTable

FILE_NAME: Final = "private.json"

MAX_ABSENT: Final = 20_000
"""Room for private digests that the store lacks. A stored one is never evicted, as that would expose it.

At the limit, the older half is forgotten.
"""


class PrivateBlobs:
    def __init__(
        self,
        allowed: AllowedBlobs,
        state_dir: Path | None,
        *,
        stored: Collection[Digest],
        is_filtered: Callable[[str, str], bool],
    ) -> None:
        """Restore the digests whose repositories are still filtered. `stored` is a live view."""
        self._allowed = allowed
        self._stored = stored
        self.state_file = SavedTable(
            None if state_dir is None else state_dir / FILE_NAME,
            snapshot=allowed.private.copy,
            to_json=lambda table: {str(digest): repository for digest, repository in table.items()},
            loss="after a restart, a layer of a removed filtered image is shared if another image lists it",
        )
        for text, repository in (self.state_file.read(_parse_untrusted) or {}).items():
            if is_filtered(*repository) and (digest := Digest.parse_or_none(text)) is not None:
                allowed.exclude(*repository, [digest])

    def added(self) -> None:
        if len(self._allowed.private) > len(self._stored) + MAX_ABSENT:
            absent = [digest for digest in self._allowed.private if digest not in self._stored]
            for digest in absent[: len(absent) // 2]:
                self._allowed.forget(digest)
        self.state_file.changed()

    def blob_removed(self, digest: Digest) -> None:
        if digest in self._allowed.private:
            self._allowed.forget(digest)
            self.state_file.changed()


def _parse_untrusted(data: bytes) -> dict[str, Repository]:
    try:
        return msgspec.json.decode(data, type=dict[str, Repository])
    except msgspec.DecodeError as exc:
        raise ValueError(f"malformed {FILE_NAME}: {exc}") from exc
