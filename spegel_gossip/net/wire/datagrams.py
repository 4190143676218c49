"""Datagrams between members: sealed, opened once, and handed out by kind.

    clear header   version u8 (0 plaintext, 1 sealed), sender's name (u8 length, UTF-8), boot u64,
                   counter u64
    inner          cluster hash u64, target's name hash u64 (0: whoever listens here), kind u8, body

The inner part is sealed with AES-256-GCM; the clear header is its associated data and the counter its
nonce, under a key derived for this life of the sender. All numbers are big-endian. The target is named
because addresses are used again: a ping for the pod that had this address yesterday is not answered.
"""

from __future__ import annotations

import errno
import socket
import struct
from collections.abc import Callable
from dataclasses import dataclass
from enum import IntEnum
from functools import lru_cache

import trio
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from prometheus_client import Counter

from spegel_gossip.errors import ConfigError, DecodeError
from spegel_gossip.net.wire import metrics
from spegel_gossip.net.wire.credentials import Credentials, Mismatch, first_counter
from spegel_gossip.net.wire.metrics import QuietLog
from spegel_gossip.swim.address import Address
from spegel_gossip.swim.names import MAX_NAME_BYTES, name_hash
from spegel_gossip.util.bounded import BoundedTable


class EnvelopeError(DecodeError):
    """A datagram that is not for us; `reason` is one of a fixed few, for the metrics."""

    def __init__(self, reason: str) -> None:
        self.reason = reason
        super().__init__(f"datagram dropped: {reason}")


WINDOW = 2048
"""Counters behind the newest one that may still arrive, in any order.

A sender numbers all its datagrams with one counter, so we see gaps; at 1,000
datagrams a second this is two seconds of reordering.
"""

MAX_SENDERS = 16_384
BOOTS_PER_SENDER = 2
"""The newest boots of a name that are listened to.

Two, because the last datagrams of a life may arrive after the first of the next, and
because two processes with one name must both be heard for the conflict to be seen.
"""


class ReplayWindow:
    """The counters seen of one life of one sender."""

    __slots__ = ("_newest", "_seen")

    def __init__(self) -> None:
        self._newest = -1
        self._seen = 0  # bit i: counter `newest - i` was seen

    def accept(self, counter: int) -> bool:
        """Mark a counter; False if it was seen, or is too old to know."""
        ahead = counter - self._newest
        if ahead > 0:
            kept = self._seen << ahead if ahead < WINDOW else 0
            self._seen = (kept & ((1 << WINDOW) - 1)) | 1
            self._newest = counter
            return True
        if -ahead >= WINDOW or self._seen >> -ahead & 1:
            return False
        self._seen |= 1 << -ahead
        return True


class ReplayGuard:
    """The windows of all senders. Ask it only about what was authenticated."""

    def __init__(self) -> None:
        self._boots: BoundedTable[str, dict[int, ReplayWindow]] = BoundedTable(MAX_SENDERS)

    def accept(self, name: str, boot: int, counter: int) -> bool:
        """Mark a datagram as seen; False if it is a replay, or of a life older than the last two."""
        # Put back each time, so that who is silent for longest is forgotten first.
        windows = self._boots[name] = self._boots.get(name, {})
        window = windows.get(boot)
        if window is None:
            if len(windows) >= BOOTS_PER_SENDER:
                oldest = min(windows)
                if boot < oldest:
                    return False
                del windows[oldest]
            window = windows[boot] = ReplayWindow()
        return window.accept(counter)


class DatagramKind(IntEnum):
    """The part of the program a datagram is for. On the wire: only append."""

    GOSSIP = 1
    DIRECTORY = 2
    """The swarm's messages too: `swarm.codec.is_fetch_message` tells them apart."""


MAX_DATAGRAM = 1200
"""Bytes of a whole datagram: passes every overlay network unfragmented (QUIC's choice, RFC 9000 14.1)."""

PLAINTEXT = 0
SEALED = 1
ANYBODY = 0
"""The target hash of a datagram for whoever listens: gossip to a seed whose name is not known."""

TAG_BYTES = 16
_LIFE = struct.Struct("!QQ")  # boot, counter
_INNER = struct.Struct("!QQB")  # cluster, target, kind

_MISMATCHES = {
    "key": Mismatch.KEY_OR_CLUSTER,  # both go into the key that seals
    "sealed": Mismatch.NO_KEY_HERE,
    "unsealed": Mismatch.NO_KEY,
    "cluster": Mismatch.CLUSTER,
}
"""Reasons to drop a datagram that tell how its sender is configured."""


@dataclass(frozen=True, slots=True)
class OpenedDatagram:
    """A datagram that is authentic and for us."""

    name: str
    boot: int
    kind: int
    """A `DatagramKind`, or a number of a newer release."""

    body: bytes


class Envelope:
    """Seals what we send and opens what arrives."""

    def __init__(self, credentials: Credentials) -> None:
        self._credentials = credentials
        self._replays = ReplayGuard()
        self._counter = first_counter()
        self._name = credentials.name.encode()
        self._name_hash = name_hash(credentials.name)
        self.max_body = MAX_DATAGRAM - (2 + len(self._name) + _LIFE.size + _INNER.size + TAG_BYTES)
        """Bytes of a body that fit into a datagram of ours; the same sealed and in clear."""

    def seal(self, kind: DatagramKind, body: bytes, *, target: str) -> bytes:
        """Return the datagram.

        Args:
            kind: what the body is about
            body: at most `max_body` bytes
            target: the member it is for; empty for whoever listens

        Raises:
            ValueError: the body is too long.
        """
        if len(body) > self.max_body:
            raise ValueError(f"a body of {len(body)} bytes; {self.max_body} fit")
        mine = self._credentials
        self._counter += 1
        is_sealed = mine.seals_for(target)
        version = SEALED if is_sealed else PLAINTEXT
        header = bytes((version, len(self._name))) + self._name + _LIFE.pack(mine.boot, self._counter)
        inner = _INNER.pack(mine.cluster_hash, name_hash(target) if target else ANYBODY, kind) + body
        if mine.keyring is None or not is_sealed:
            return header + inner
        key = mine.keyring.primary
        cipher = mine.ciphers.derive(key, name=mine.name, boot=mine.boot)
        mine.ciphers.keep(cipher, key, name=mine.name, boot=mine.boot)
        return header + cipher.encrypt(_nonce(self._counter), inner, header)

    def open_untrusted(self, data: bytes) -> OpenedDatagram:
        """Return what a datagram holds.

        Raises:
            EnvelopeError: for everything that is not an authentic, new datagram for us.
        """
        header = _parse_header_untrusted(data)
        try:
            return self._open_inner_untrusted(data, *header)
        except EnvelopeError as exc:
            if exc.reason in _MISMATCHES:
                self._credentials.strangers.turned_away(header[1], _MISMATCHES[exc.reason])
            raise

    def _open_inner_untrusted(
        self, data: bytes, version: int, name: str, boot: int, counter: int, inner_at: int
    ) -> OpenedDatagram:
        mine = self._credentials
        if version == SEALED:
            inner = self._decrypt_untrusted(data, inner_at, name=name, boot=boot, counter=counter)
        elif mine.keyring is not None and not mine.accepts_plaintext:
            raise EnvelopeError("unsealed")
        else:
            inner = data[inner_at:]
        if len(inner) < _INNER.size:
            raise EnvelopeError("garbage")
        cluster, target, kind = _INNER.unpack_from(inner)
        if cluster != mine.cluster_hash:
            raise EnvelopeError("cluster")
        if target != self._name_hash and not (target == ANYBODY and kind == DatagramKind.GOSSIP):
            raise EnvelopeError("target")
        # In plaintext mode a window would only help an attacker: one forged counter
        # far ahead would silence the real sender.
        if version == SEALED and not self._replays.accept(name, boot, counter):
            raise EnvelopeError("replay")
        mine.heard(name, sealed=version == SEALED)
        return OpenedDatagram(name=name, boot=boot, kind=kind, body=inner[_INNER.size :])

    def _decrypt_untrusted(self, data: bytes, inner_at: int, *, name: str, boot: int, counter: int) -> bytes:
        mine = self._credentials
        if mine.keyring is None:
            raise EnvelopeError("sealed")
        header, sealed = data[:inner_at], data[inner_at:]
        for key in mine.keyring.keys:
            cipher = mine.ciphers.derive(key, name=name, boot=boot)
            inner = _try_key(cipher, counter, sealed, header)
            if inner is not None:
                mine.ciphers.keep(cipher, key, name=name, boot=boot)
                return inner
        raise EnvelopeError("key")


def _try_key(cipher: AESGCM, counter: int, sealed: bytes, header: bytes) -> bytes | None:
    try:
        return cipher.decrypt(_nonce(counter), sealed, header)
    except InvalidTag:
        return None


def _parse_header_untrusted(data: bytes) -> tuple[int, str, int, int, int]:
    """Return version, name, boot, counter and where the inner part begins."""
    if len(data) < 2 or len(data) > MAX_DATAGRAM:
        raise EnvelopeError("garbage")
    version, name_bytes = data[0], data[1]
    if version not in {PLAINTEXT, SEALED}:
        raise EnvelopeError("version")
    inner_at = 2 + name_bytes + _LIFE.size
    if not 0 < name_bytes <= MAX_NAME_BYTES or len(data) < inner_at:
        raise EnvelopeError("garbage")
    try:
        name = data[2 : 2 + name_bytes].decode()
    except UnicodeDecodeError as exc:
        raise EnvelopeError("garbage") from exc
    boot, counter = _LIFE.unpack_from(data, 2 + name_bytes)
    return version, name, boot, counter, inner_at


def _nonce(counter: int) -> bytes:
    return counter.to_bytes(12, "big")


BURST = 64
"""Datagrams taken from the socket in one turn; then others on the loop have theirs."""

MAX_ADDRESSES = 4096
"""Senders' addresses kept in their checked form; checking one takes as long as opening its datagram."""

_SEND_FAILURES = {
    errno.EAGAIN: "buffer_full",
    errno.ENOBUFS: "buffer_full",
    errno.ENETUNREACH: "unreachable",
    errno.EHOSTUNREACH: "unreachable",
    errno.ENETDOWN: "unreachable",
    errno.EADDRNOTAVAIL: "unreachable",
    errno.EAFNOSUPPORT: "unreachable",
    errno.EPERM: "forbidden",  # what a local firewall rule answers
    errno.EACCES: "forbidden",
    errno.EMSGSIZE: "too_large",
}

_Counters = tuple[Counter, Counter]


def _counters(direction: str) -> dict[int, _Counters]:
    # Looked up once and not for each datagram, which costs more than to count it.
    return {
        kind.value: (
            metrics.DATAGRAMS.labels(kind.name.lower(), direction),
            metrics.DATAGRAM_BYTES.labels(kind.name.lower(), direction),
        )
        for kind in DatagramKind
    }


_SENT = _counters("sent")
_RECEIVED = _counters("received")


@dataclass(frozen=True, slots=True)
class Sender:
    """Who sent a datagram; name and boot are authentic when a key is set."""

    name: str
    boot: int
    address: Address
    """Where it came from, which need not be an address the member advertises."""


DatagramHandler = Callable[[bytes, Sender], None]


class Datagrams:
    """The one owner of the UDP socket."""

    def __init__(self, sock: socket.socket, credentials: Credentials) -> None:
        """Take a bound, non-blocking socket; whoever opened it closes it."""
        self._sock = sock
        self._is_v6 = sock.family == socket.AF_INET6
        self._envelope = Envelope(credentials)
        self._handlers: dict[int, DatagramHandler] = {}
        self._log_dropped = QuietLog("datagram dropped")
        self._log_unsent = QuietLog("datagram not sent")
        self._log_failed = QuietLog("datagram failed")
        self.max_body = self._envelope.max_body
        """Bytes of a body that fit into one datagram of ours."""

    def handle(self, kind: DatagramKind, handler: DatagramHandler) -> None:
        """Have all datagrams of one kind passed to `handler`, as they arrive.

        It runs on the receiving task, so it must not take long. It may raise
        `DecodeError`: the datagram is counted and dropped. Any other exception is a bug,
        which is logged; the datagram is dropped as well.
        """
        if kind in self._handlers:
            raise RuntimeError(f"{kind.name} has a handler already")
        self._handlers[kind] = handler

    def send(self, kind: DatagramKind, body: bytes, *, to: Address, target: str) -> None:
        """Send without waiting; what the kernel does not take is counted and lost, as UDP is.

        Args:
            kind: who handles it there
            body: at most `max_body` bytes
            to: where
            target: the member it is for; empty only for a seed whose name is not known
        """
        data = self._envelope.seal(kind, body, target=target)
        host = f"::ffff:{to.host}" if self._is_v6 and ":" not in to.host else to.host
        try:
            self._sock.sendto(data, (host, to.port))
        except OSError as exc:
            metrics.UNSENT.labels(_why_unsent(exc)).inc()
            self._log_unsent(to=str(to), target=target, reason=str(exc))
            return
        _count(_SENT[kind], data)

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Receive until cancelled."""
        task_status.started()
        while True:
            await trio.lowlevel.wait_readable(self._sock)
            for _ in range(BURST):
                try:
                    # One byte more, so that a datagram that is too long is seen to be.
                    data, source = self._sock.recvfrom(MAX_DATAGRAM + 1)
                except BlockingIOError:
                    break
                except OSError as exc:
                    # Errors that ICMP brought for something we sent: not about this datagram.
                    metrics.DROPPED.labels("socket").inc()
                    self._log_dropped(reason=str(exc))
                    break
                self._receive(data, source[0], source[1])
            else:
                await trio.lowlevel.checkpoint()

    def _receive(self, data: bytes, host: str, port: int) -> None:
        try:
            opened = self._envelope.open_untrusted(data)
            handler = self._handler(opened.kind)
            sender = Sender(opened.name, opened.boot, checked_address(host, port))
            handler(opened.body, sender)
        except EnvelopeError as exc:
            self._drop(exc.reason, exc, host, port)
            return
        except DecodeError as exc:
            self._drop("body", exc, host, port)
            return
        except ConfigError as exc:  # a source port of 0, which only a forger sends
            self._drop("source", exc, host, port)
            return
        except Exception as exc:  # noqa: BLE001 - one datagram that meets a bug must not end the node
            metrics.DROPPED.labels("internal").inc()
            self._log_failed.failed(exc, sender=f"{host} port {port}")
            return
        _count(_RECEIVED[opened.kind], data)

    def _handler(self, kind: int) -> DatagramHandler:
        try:
            return self._handlers[kind]
        except KeyError as exc:
            raise EnvelopeError("kind") from exc

    def _drop(self, reason: str, exc: Exception, host: str, port: int) -> None:
        metrics.DROPPED.labels(reason).inc()
        self._log_dropped(sender=f"{host} port {port}", reason=str(exc))


@lru_cache(maxsize=MAX_ADDRESSES)
def checked_address(host: str, port: int) -> Address:
    """Return an address that the kernel gave, as `Address.make` does."""
    return Address.make(host, port)


def _why_unsent(exc: OSError) -> str:
    # A v6 address and a socket that is v4 only: the resolver says so, not the kernel.
    if isinstance(exc, socket.gaierror):
        return "unreachable"
    return _SEND_FAILURES.get(exc.errno or 0, "other")


def _count(counters: _Counters, data: bytes) -> None:
    datagrams, octets = counters
    datagrams.inc()
    octets.inc(len(data))
