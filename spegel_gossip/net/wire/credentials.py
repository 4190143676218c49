"""This node's identity and keys, and the list of peers rejected for a different key or cluster name.

A rejected node's name is unauthenticated, so it is only displayed and never acted on.
"""

import secrets
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from enum import StrEnum
from itertools import count
from pathlib import Path

import structlog
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from spegel_gossip.errors import ConfigError
from spegel_gossip.net.wire.keyring import KEY_BYTES, Keyring, load_keyring
from spegel_gossip.swim.names import name_hash
from spegel_gossip.util.bounded import BoundedTable
from spegel_gossip.util.resources import run_in_thread
from spegel_gossip.util.wakeups import sleep_until_beat

log = structlog.get_logger(__name__)

MAX_REJECTED_PEERS = 64
"""Maximum number of rejected nodes tracked. Further ones are not logged."""

REJECTION_MAX_AGE = 3600.0
"""When the list of rejected nodes is full, entries older than this many seconds are dropped."""


class Mismatch(StrEnum):
    """The way in which a rejected node's cluster key or cluster name differs from the local one.

    Each value completes a sentence that starts with the rejected node's name.
    """

    KEY = "has another cluster key"
    NO_KEY = "has no cluster key"
    NO_KEY_HERE = "has a cluster key, and this node has none"
    CLUSTER = "has another cluster name"
    KEY_OR_CLUSTER = "has another cluster key or cluster name"

    @property
    def remedy(self) -> str:
        """Advice on fixing the mismatch, assuming that the rejected node belongs in this cluster."""
        match self:
            case Mismatch.KEY | Mismatch.NO_KEY | Mismatch.NO_KEY_HERE:
                return "give all nodes the same --cluster-key-file"
            case Mismatch.CLUSTER:
                return "give all nodes the same --cluster-name"
            case Mismatch.KEY_OR_CLUSTER:
                return "give all nodes the same --cluster-key-file and --cluster-name"


@dataclass(slots=True)
class RejectedPeer:
    """A node that was rejected because of its cluster key or cluster name."""

    name: str
    """The name that the node reported. It is not authenticated."""

    mismatch: Mismatch
    rejected_at: float


class RejectedPeers:
    """Tracks nodes that were rejected for their cluster key or cluster name, without repeating warnings."""

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._known: dict[str, RejectedPeer] = {}

    def record(self, name: str, mismatch: Mismatch) -> None:
        """Record that a node's message was rejected."""
        if not (name and name.isprintable()):
            return  # noise on the port, not a node
        now = self._clock()
        known = self._known.get(name)
        if known is not None:
            known.rejected_at = now
            if mismatch in {known.mismatch, Mismatch.KEY_OR_CLUSTER}:
                return  # no more specific than the known reason
        elif len(self._known) >= MAX_REJECTED_PEERS:
            self._known = {peer.name: peer for peer in self.recent(REJECTION_MAX_AGE)}
            if len(self._known) >= MAX_REJECTED_PEERS:
                return
        self._known[name] = RejectedPeer(name, mismatch, now)
        log.warning(
            "rejected a node with a different cluster key or name",
            name=name,
            problem=mismatch.value,
            remedy=mismatch.remedy,
        )

    def joined(self, name: str) -> None:
        """Remove a node from the list of rejected peers, because it has now joined the cluster."""
        self._known.pop(name, None)

    def recent(self, seconds: float) -> list[RejectedPeer]:
        """Return the nodes rejected within the last `seconds`."""
        earliest = self._clock() - seconds
        return [peer for peer in self._known.values() if peer.rejected_at >= earliest]


MAX_CIPHERS = 1_024
"""Maximum number of cached ciphers, at 1.5 kB each. Every start of a member adds up to two.

At the limit, the oldest cipher is derived again when it is needed, which takes 10 microseconds.
"""

MAX_ENCRYPTING_PEERS = 16_384
"""At the limit, a migrating node sends plaintext to the oldest peer until that peer's next message."""

COUNTER_START_BITS = 48
_NONCE_BYTES = 12


def first_counter() -> int:
    """Return a random starting value for a nonce counter.

    A nonce must never be used twice with the same key. The key is derived from the node's boot ID, which
    normally changes on every restart. The ID can repeat if the clock is set back and the state directory is
    read-only. A random 48-bit starting value makes nonce reuse unlikely even then.
    """
    return secrets.randbits(COUNTER_START_BITS)


@dataclass(slots=True)
class Credentials:
    """This node's identity and keys, shared by all peer traffic.

    AES-GCM ciphers are derived from a cluster key with HKDF-SHA256. Each sender gets a new one whenever it
    restarts, so a counter is a safe nonce. `use` is a label that gives each kind of
    traffic its own cipher, and is empty for datagrams.

    `keyring` may be replaced at run time. Derived ciphers are cached by key, so the change applies at once.
    """

    name: str
    """This node's member name."""

    boot: int
    """A 64-bit number that identifies this run of the process."""

    cluster: str
    """The cluster name. Messages from other clusters are rejected."""

    keyring: Keyring | None
    """The cluster keys, or None in plaintext mode, where nothing is encrypted or signed."""

    accepts_plaintext: bool = False
    """Whether to accept plaintext despite having a keyring, while migrating to or from encryption.

    Traffic to a peer is then encrypted only if the peer's last message was encrypted.
    """

    rejected_peers: RejectedPeers = field(init=False, default_factory=RejectedPeers)
    """Nodes rejected for having a different key or cluster name."""

    body_counters: Iterator[int] = field(init=False, default_factory=lambda: count(first_counter()))
    """The nonces of HTTP bodies. Requests and responses share a cipher, so they must share the counter."""

    _ciphers: BoundedTable[tuple[bytes, str, int, bytes], AESGCM] = field(
        init=False, repr=False, default_factory=lambda: BoundedTable(MAX_CIPHERS)
    )
    _encrypting_peers: BoundedTable[str, None] = field(
        init=False, default_factory=lambda: BoundedTable(MAX_ENCRYPTING_PEERS)
    )

    def seals_for(self, peer: str) -> bool:
        """Return whether traffic to a peer is encrypted and signed."""
        return self.keyring is not None and (not self.accepts_plaintext or peer in self._encrypting_peers)

    def record_peer_mode(self, peer: str, *, sealed: bool) -> None:
        """Record whether a peer's latest message was encrypted, so that this node replies the same way.

        This only matters while the cluster migrates to or from encryption (`accepts_plaintext`).
        """
        if not self.accepts_plaintext:
            return
        if not sealed:
            self._encrypting_peers.pop(peer, None)
        elif peer not in self._encrypting_peers:
            self._encrypting_peers[peer] = None

    @property
    def cluster_hash(self) -> int:
        """The 64-bit hash of the cluster name."""
        return name_hash(self.cluster)

    def encrypt(self, plain: bytes, associated: bytes, *, counter: int, use: bytes = b"") -> bytes:
        if self.keyring is None:
            raise RuntimeError("cannot encrypt without a cluster key")
        source = self.keyring.primary, self.name, self.boot, use
        cipher = self._ciphers.setdefault(source, self._cipher(*source))
        return cipher.encrypt(counter.to_bytes(_NONCE_BYTES, "big"), plain, associated)

    def decrypt_untrusted(
        self, sealed: bytes, associated: bytes, *, sender: str, boot: int, counter: int, use: bytes = b""
    ) -> bytes | None:
        """Decrypt a message from one run of `sender`, or return None if no cluster key authenticates it."""
        if self.keyring is None:
            return None
        for key in self.keyring.keys:
            cipher = self._cipher(key, sender, boot, use)
            try:
                plain = cipher.decrypt(counter.to_bytes(_NONCE_BYTES, "big"), sealed, associated)
            except InvalidTag:
                continue
            # Caching earlier would let an attacker fill the cache with made-up names.
            self._ciphers.setdefault((key, sender, boot, use), cipher)
            return plain
        return None

    def _cipher(self, key: bytes, sender: str, boot: int, use: bytes) -> AESGCM:
        if (cached := self._ciphers.get((key, sender, boot, use))) is not None:
            return cached
        salt = sender.encode() + boot.to_bytes(8, "big")
        return AESGCM(HKDF(SHA256(), KEY_BYTES, salt, self.cluster.encode() + use).derive(key))


RELOAD_INTERVAL = 10.0
"""Seconds between keyring reloads. The kubelet takes about a minute to update a mounted Secret."""


async def run_keyring_reload(path: Path, credentials: Credentials) -> None:
    """Reload the keyring file periodically, keeping the current keys if it is missing or invalid.

    The file is polled rather than watched: it is small, and a Secret volume is updated by swapping a symbolic
    link two directories up.
    """
    problem = ""
    while True:
        await sleep_until_beat(RELOAD_INTERVAL)
        try:
            found = await run_in_thread(load_keyring, path, abandon_on_cancel=True)
        except ConfigError as exc:
            if str(exc) != problem:
                log.warning("cannot reload the keyring; keeping the current keys", problem=str(exc))
            problem = str(exc)
            continue
        problem = ""
        if found != credentials.keyring:
            credentials.keyring = found
            log.info("reloaded the cluster keys because the key file changed", keys=len(found.keys))
