"""Records the repositories to which blobs belong. `admission/repositories.py` defines this provenance.

After a restart, the local images restore the provenance. An image may list a blob that arrived later for
another repository, and looks just the same. Each such *doubt* is therefore saved in the state directory.
"""

import sys
from collections import deque
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Final

import msgspec

from spegel_gossip.oci.digest import Digest
from spegel_gossip.util.bounded import BoundedTable
from spegel_gossip.util.saved_table import SavedTable

FILE_NAME: Final = "doubted.json"

RECENT_RECORDS: Final = 4_096
"""The number of records that are kept although no local image needs them, because a pull may be running.

Older ones are forgotten each time that this many new ones have been added.
"""

MAX_EXPECTED: Final = 4_096
"""Requested blobs that have not arrived. At the limit, the oldest is recorded only when its pull ends."""

_Doubts = dict[Digest, dict[str, float]]


class Holdings:
    """A repository is named as `registry/repository`."""

    def __init__(self, state_dir: Path | None = None) -> None:
        self._provenance: dict[Digest, tuple[str, ...]] = {}
        self._recent: deque[tuple[str, Digest]] = deque(maxlen=RECENT_RECORDS)
        self._added_since_trim = 0
        self._expected: BoundedTable[Digest, tuple[str, bool] | None] = BoundedTable(MAX_EXPECTED)
        self._doubts: _Doubts = {}
        self.on_recorded: Callable[[str, Digest], None] = lambda _repository, _digest: None
        self.state_file: SavedTable[_Doubts] = SavedTable(
            None if state_dir is None else state_dir / FILE_NAME,
            snapshot=lambda: {digest: dict(times) for digest, times in self._doubts.items()},
            to_json=lambda table: {str(digest): times for digest, times in table.items()},
            loss="after a restart, each stored layer is shared under every local image that lists it",
        )
        for text, times in (self.state_file.read(_parse_untrusted) or {}).items():
            if (digest := Digest.parse_or_none(text)) is not None:
                self._doubts[digest] = times

    def repositories_of(self, digest: Digest) -> tuple[str, ...]:
        return self._provenance.get(digest, ())

    def has_provenance(self, repository: str, digest: Digest) -> bool:
        return repository in self.repositories_of(digest)

    def record(self, repository: str, digest: Digest) -> None:
        if self.has_provenance(repository, digest):
            return
        repository = sys.intern(repository)
        self._provenance[digest] = (*self.repositories_of(digest), repository)
        self._recent.append((repository, digest))
        self._added_since_trim += 1
        if self._doubts.get(digest, {}).pop(repository, None) is not None:
            self.state_file.changed()
        self.on_recorded(repository, digest)

    # Downloads.

    def expect(self, repository: str, digest: Digest, *, is_manifest: bool, is_keyless: bool = False) -> None:
        """Implements `Repositories.expect`."""
        earlier = self._expected.get(digest, (repository, is_manifest))
        is_contested = is_keyless and (earlier is None or earlier[0] != repository)
        self._expected[digest] = None if is_contested else (repository, is_manifest)

    def take_expected(self, digest: Digest) -> tuple[str, bool] | None:
        """Forget a download that has ended, and return the arguments of its `expect`."""
        return self._expected.pop(digest, None)

    # Doubts.

    def doubt(self, repository: str, digest: Digest, *, until: float) -> None:
        """Record that an image with the Unix time `until` lists a stored blob without provenance."""
        times = self._doubts.setdefault(digest, {})
        times[repository] = max(until, times.get(repository, until))
        self.state_file.changed()

    def doubted_until(self, repository: str, digest: Digest) -> float | None:
        return self._doubts.get(digest, {}).get(repository)

    def blob_removed(self, digest: Digest) -> None:
        if self._doubts.pop(digest, None) is not None:
            self.state_file.changed()

    # Bounds.

    @property
    def needs_trim(self) -> bool:
        return self._added_since_trim >= RECENT_RECORDS

    def trim(self, listed: Iterable[tuple[str, Digest]]) -> list[tuple[str, Digest]]:
        """Forget the doubts and the older records that no local image needs. Return those records."""
        needed = {*listed, *self._recent}
        self._added_since_trim = 0
        forgotten = [
            (one, digest)
            for digest, known in self._provenance.items()
            for one in known
            if (one, digest) not in needed
        ]
        for digest in {digest for _, digest in forgotten}:
            if kept := tuple(one for one in self._provenance.pop(digest) if (one, digest) in needed):
                self._provenance[digest] = kept
        for digest, times in list(self._doubts.items()):
            self._doubts[digest] = {one: at for one, at in times.items() if (one, digest) in needed}
            if not self._doubts[digest]:
                del self._doubts[digest]
        return forgotten


def _parse_untrusted(data: bytes) -> dict[str, dict[str, float]]:
    try:
        return msgspec.json.decode(data, type=dict[str, dict[str, float]])
    except msgspec.DecodeError as exc:
        raise ValueError(f"malformed {FILE_NAME}: {exc}") from exc
