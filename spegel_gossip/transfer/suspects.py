"""Remembers who sent each recent blob, and who sent one that turned out to be corrupt.

containerd verifies only the whole blob. The sole sender of a corrupt blob is *banned* for that digest.
Several senders are *suspects*, each until it has checked its copy. The mirror verifies a manifest itself, so
its sender is never accused.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from spegel_gossip.oci.digest import Digest
from spegel_gossip.util.bounded import BoundedTable

BAN_TIMEOUT: Final = 600.0
"""Seconds for which a corrupt download of a blob is remembered."""

MAX_SUSPECT_BLOBS: Final = 4_096
"""At the limit, no peer is blamed if the oldest blob is corrupt. containerd still rejects it."""


class Suspects:
    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._senders: BoundedTable[Digest, dict[str, None]] = BoundedTable(MAX_SUSPECT_BLOBS)
        self._accused: BoundedTable[Digest, tuple[float, dict[str, bool]]] = BoundedTable(MAX_SUSPECT_BLOBS)

    def record_sender(self, digest: Digest, name: str) -> None:
        self._senders.setdefault(digest, {})[name] = None

    def forget_senders(self, digest: Digest) -> None:
        self._senders.pop(digest, None)

    def accuse_senders(self, digest: Digest) -> tuple[str, ...]:
        """Record that the latest download of a blob was corrupt, and return its senders."""
        senders = tuple(self._senders.pop(digest, ()))
        if senders:
            accused = self.of(digest) | dict.fromkeys(senders, len(senders) == 1)
            self._accused[digest] = self._clock() + BAN_TIMEOUT, accused
        return senders

    def acquit(self, digest: Digest, name: str) -> None:
        """Record that a peer has found its copy intact. That does not lift a ban."""
        if self.of(digest).get(name) is False:
            del self.of(digest)[name]

    def of(self, digest: Digest) -> dict[str, bool]:
        """Return the peers that may have corrupted a blob. The value is whether the peer is banned."""
        until, accused = self._accused.get(digest, (0.0, {}))
        return accused if accused and self._clock() < until else {}

    def names(self) -> set[str]:
        return {name for digest in self._accused for name in self.of(digest)}
