"""Remembers who sent each recent blob, and decides whom to avoid and whom to blame if it was corrupt.

containerd verifies only the whole blob, so every sender of a corrupt one is asked to check its copy:

| the sender's verdict | avoided for this blob | named by `doctor` |
|---|---|---|
| none yet, or corrupt | yes | yes |
| intact, and it sent the whole blob | yes | yes |
| intact, or it only relayed a download | from the second time | no |

The registry can spoil the one download that a herd shares. If its readers avoided each other, each retry
would cost a copy. But one node's route to the registry may spoil every download, so a sender is cleared only
once. The mirror verifies a manifest itself, so its sender is never accused.
"""

from collections.abc import Callable
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import Final

from spegel_gossip.oci.digest import Digest
from spegel_gossip.util.bounded import BoundedTable

BAN_TIMEOUT: Final = 600.0
"""Seconds for which a corrupt download of a blob is remembered."""

MAX_SUSPECT_BLOBS: Final = 4_096
"""At the limit, no peer is blamed if the oldest blob is corrupt. containerd still rejects it."""


class CopyVerdict(Enum):
    """What a sender of a corrupt blob has said about its own copy."""

    UNKNOWN = auto()
    CORRUPT = auto()
    INTACT = auto()

    RELAYED = auto()
    """It has no copy to check, or it got its intact copy after a corrupt download of its own."""


@dataclass(slots=True)
class _Senders:
    peers: dict[str, None] = field(default_factory=dict)
    includes_registry: bool = False


@dataclass(slots=True, kw_only=True)
class _Accusation:
    is_sole_sender: bool
    is_repeated: bool
    verdict: CopyVerdict = CopyVerdict.UNKNOWN

    @property
    def is_blamed(self) -> bool:
        if self.verdict is CopyVerdict.INTACT:
            return self.is_sole_sender
        return self.verdict is not CopyVerdict.RELAYED


class Suspects:
    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._senders: BoundedTable[Digest, _Senders] = BoundedTable(MAX_SUSPECT_BLOBS)
        self._accused: BoundedTable[Digest, tuple[float, dict[str, _Accusation]]] = BoundedTable(
            MAX_SUSPECT_BLOBS
        )

    def record_sender(self, digest: Digest, name: str) -> None:
        self._senders.setdefault(digest, _Senders()).peers[name] = None

    def record_registry(self, digest: Digest) -> None:
        """Record that containerd downloads all or a part of a blob from the registry."""
        self._senders.setdefault(digest, _Senders()).includes_registry = True

    def forget_senders(self, digest: Digest) -> None:
        self._senders.pop(digest, None)

    def accuse_senders(self, digest: Digest) -> tuple[str, ...]:
        """Record that the latest download of a blob was corrupt, and return the peers that sent it."""
        senders, accused = self._senders.pop(digest, _Senders()), self._accusations(digest)
        is_sole_sender = len(senders.peers) == 1 and not senders.includes_registry
        for name in senders.peers:
            accused[name] = _Accusation(is_sole_sender=is_sole_sender, is_repeated=name in accused)
        self._accused[digest] = self._clock() + BAN_TIMEOUT, accused
        return tuple(senders.peers)

    def was_corrupt(self, digest: Digest) -> bool:
        """Return whether this node has recently had a corrupt download of a blob, from any source."""
        return digest in self._accused and self._clock() < self._accused[digest][0]

    def to_check(self, digest: Digest) -> list[str]:
        """Return the senders whose verdict is open. One that relayed may have stored a corrupt copy since."""
        is_open = {CopyVerdict.UNKNOWN, CopyVerdict.RELAYED}
        return [name for name, one in self._accusations(digest).items() if one.verdict in is_open]

    def record_verdict(self, digest: Digest, name: str, verdict: CopyVerdict) -> None:
        if name in self.to_check(digest):
            self._accusations(digest)[name].verdict = verdict

    def of(self, digest: Digest) -> list[str]:
        """Return the peers from which a blob must not be downloaded."""
        return [name for name, one in self._accusations(digest).items() if one.is_blamed or one.is_repeated]

    def names(self) -> set[str]:
        """Return the peers that are blamed for any blob."""
        accused = (self._accusations(digest) for digest in self._accused)
        return {name for senders in accused for name, one in senders.items() if one.is_blamed}

    def _accusations(self, digest: Digest) -> dict[str, _Accusation]:
        return self._accused[digest][1] if self.was_corrupt(digest) else {}
