"""Who this process is on the wire: its name, its keys, and who was turned away for having others.

What a stranger says of itself proves nothing, and anybody who reaches the port can say it. So it is
shown and never acted on.
"""

from __future__ import annotations

import secrets
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from enum import StrEnum
from pathlib import Path

import structlog
import trio
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from spegel_gossip.errors import ConfigError
from spegel_gossip.net.wire.keyring import KEY_BYTES, Keyring, load_keyring
from spegel_gossip.swim.names import name_hash
from spegel_gossip.util.bounded import BoundedTable

log = structlog.get_logger(__name__)

MAX_STRANGERS = 64
"""Names that are remembered; while there are so many, further ones are not logged."""

FORGOTTEN_AFTER = 3600.0
"""Seconds after which one that did not come again is forgotten."""


class Mismatch(StrEnum):
    """What another node has that differs from ours, in words that follow its name."""

    KEY = "has another cluster key"
    NO_KEY = "has no cluster key"
    NO_KEY_HERE = "has a cluster key, and this node has none"
    CLUSTER = "has another cluster name"
    KEY_OR_CLUSTER = "has another cluster key or cluster name"

    @property
    def remedy(self) -> str:
        """What to do if it should be a member."""
        match self:
            case Mismatch.KEY | Mismatch.NO_KEY | Mismatch.NO_KEY_HERE:
                return "give all nodes the same --cluster-key-file"
            case Mismatch.CLUSTER:
                return "give all nodes the same --cluster-name"
            case Mismatch.KEY_OR_CLUSTER:
                return "give all nodes the same --cluster-key-file and --cluster-name"


@dataclass(slots=True)
class Stranger:
    """Somebody who was turned away."""

    name: str
    """As it calls itself."""

    mismatch: Mismatch
    heard_at: float


class Strangers:
    """Remembers and logs them, each once."""

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        """Take a clock that only goes forward, in seconds."""
        self._clock = clock
        self._known: dict[str, Stranger] = {}

    def turned_away(self, name: str, mismatch: Mismatch) -> None:
        """Take in that something from somebody was not accepted."""
        if not (name and name.isprintable()):
            return  # no node, but noise on the port
        now = self._clock()
        known = self._known.get(name)
        if known is not None:
            known.heard_at = now
            if mismatch in {known.mismatch, Mismatch.KEY_OR_CLUSTER}:
                return  # nothing new, or less than is known
        elif len(self._known) >= MAX_STRANGERS:
            self._known = {one.name: one for one in self.recent(FORGOTTEN_AFTER)}
            if len(self._known) >= MAX_STRANGERS:
                return
        self._known[name] = Stranger(name, mismatch, now)
        log.warning(
            "a node was turned away; if it belongs to this cluster, it cannot take part",
            name=name,
            problem=mismatch.value,
            remedy=mismatch.remedy,
        )

    def joined(self, name: str) -> None:
        """Forget one that has become a member: it has our key and our cluster's name by now."""
        self._known.pop(name, None)

    def recent(self, seconds: float) -> list[Stranger]:
        """Return who came within so many seconds."""
        earliest = self._clock() - seconds
        return [one for one in self._known.values() if one.heard_at >= earliest]


MAX_CIPHERS = 16_384
"""Derived ciphers kept: two uses and two boots of 4,000 members. One costs 10 us to derive again."""


COUNTER_START_BITS = 48


def first_counter() -> int:
    """Return where a counter that serves as nonce begins.

    At 0 a boot that came back (the clock set back, and a state directory that cannot be
    written) would use every nonce again under the same key. At random it would need
    two lives whose counters overlap, out of 2^48.
    """
    return secrets.randbits(COUNTER_START_BITS)


@dataclass(slots=True)
class Credentials:
    """What proves who we are; one object for all of the wire.

    `keyring` may be replaced while the process runs: everything derived is looked up
    by key, so the next datagram uses the new one.
    """

    name: str
    """Our member name."""

    boot: int
    """This life of the process (u64)."""

    cluster: str
    """The cluster's name; members of another are not listened to."""

    keyring: Keyring | None
    """None: plaintext mode, nothing is sealed or signed."""

    accepts_plaintext: bool = False
    """With a keyring: a cluster is on its way from plaintext to sealed, or back. Both are
    understood, and every peer is spoken to as it speaks, so that nobody is shut out."""

    strangers: Strangers = field(init=False, default_factory=Strangers)
    """Who was turned away because it has others than these."""

    ciphers: CipherCache = field(init=False)
    _sealing: BoundedTable[str, None] = field(init=False, default_factory=lambda: BoundedTable(MAX_CIPHERS))

    def __post_init__(self) -> None:
        self.ciphers = CipherCache(self.cluster)

    def seals_for(self, peer: str) -> bool:
        """Return whether what a peer gets is sealed and signed."""
        return self.keyring is not None and (not self.accepts_plaintext or peer in self._sealing)

    def heard(self, peer: str, *, sealed: bool) -> None:
        """Note how a peer speaks; counts only while both ways are accepted."""
        if not self.accepts_plaintext:
            return
        if not sealed:
            self._sealing.pop(peer, None)
        elif peer not in self._sealing:
            self._sealing[peer] = None

    @property
    def cluster_hash(self) -> int:
        """The cluster's name as 64 bits."""
        return name_hash(self.cluster)


class CipherCache:
    """Ciphers by (cluster key, sender, boot, use), derived with HKDF-SHA256.

    A key for each life of each sender, so that a counter can be the nonce and no
    nonce budget is ever spent (docs/security.md).
    """

    def __init__(self, cluster: str) -> None:
        self._info = cluster.encode()
        self._ciphers: BoundedTable[tuple[bytes, str, int, bytes], AESGCM] = BoundedTable(MAX_CIPHERS)

    def derive(self, key: bytes, *, name: str, boot: int, use: bytes = b"") -> AESGCM:
        """Return the cipher; it is remembered only by `keep`.

        Args:
            key: one of the cluster keys
            name: the sender's name
            boot: the sender's boot
            use: nothing for datagrams; another purpose gets another key
        """
        found = self._ciphers.get((key, name, boot, use))
        if found is not None:
            return found
        salt = name.encode() + boot.to_bytes(8, "big")
        return AESGCM(HKDF(SHA256(), KEY_BYTES, salt, self._info + use).derive(key))

    def keep(self, cipher: AESGCM, key: bytes, *, name: str, boot: int, use: bytes = b"") -> None:
        """Remember a cipher that opened something.

        Only then, or anybody could fill the cache with names that do not exist.
        """
        self._ciphers.setdefault((key, name, boot, use), cipher)


LOOK_INTERVAL = 10.0
"""Seconds between two looks. The kubelet brings a changed secret within a minute or so."""


async def run_keyring_reload(path: Path, credentials: Credentials) -> None:
    """Take over the file's keys whenever they differ from those in use.

    The file is read rather than watched: a secret's volume swaps a symbolic link two
    directories up, and the file is one page. A file that is gone or damaged changes
    nothing: the keys in use go on working.
    """
    problem = ""
    while True:
        await trio.sleep(LOOK_INTERVAL)
        found = await trio.to_thread.run_sync(_load, path)
        if isinstance(found, str):
            if found != problem:
                log.warning("the keyring was not read again, the keys in use stay", problem=found)
            problem = found
            continue
        problem = ""
        if found != credentials.keyring:
            credentials.keyring = found
            log.info("the keyring changed", keys=len(found.keys))


def _load(path: Path) -> Keyring | str:
    """Return the keyring, or why there is none."""
    try:
        return load_keyring(path)
    except ConfigError as exc:
        return str(exc)
