"""UDP datagrams between members: encryption, replay protection and dispatch by kind.

    header  version u8 (0 plaintext, 1 sealed), sender name (u8 length, UTF-8), boot u64, counter u64
    inner   cluster hash u64, target name hash u64 (0: any recipient), kind u8, body

The inner part is sealed with AES-256-GCM, using the header as associated data, the counter as nonce and a key
derived for each run of the sender's process (`boot`). Numbers are big-endian.

A datagram identifies its recipient (the target) by name, because IP addresses are reused. A pod
must not answer a ping meant for the previous holder of its address.
"""

import errno
import socket
import struct
from collections.abc import Callable
from dataclasses import dataclass
from enum import IntEnum
from functools import lru_cache

import trio
from prometheus_client import Counter

from spegel_gossip.errors import ConfigError, DecodeError
from spegel_gossip.net.wire import metrics
from spegel_gossip.net.wire.credentials import Credentials, Mismatch, first_counter
from spegel_gossip.net.wire.metrics import RateLimitedLog
from spegel_gossip.swim.address import Address
from spegel_gossip.swim.names import MAX_NAME_BYTES, name_hash
from spegel_gossip.util.bounded import BoundedTable


class EnvelopeError(DecodeError):
    """A datagram was rejected. `reason` comes from a fixed set and is used as a metric label."""

    def __init__(self, reason: str) -> None:
        self.reason = reason
        super().__init__(f"datagram dropped: {reason}")


REPLAY_WINDOW = 2048
"""Size of the replay window: how far a datagram's counter may lag behind the highest one received.

A sender uses one counter for all recipients, so each recipient sees gaps. At 1,000 datagrams per second, the
window allows for two seconds of reordering.
"""

MAX_SENDERS = 8_192
"""More than Kubernetes' 5,000 nodes. At the limit, the least recent sender loses its replay window."""
BOOTS_PER_SENDER = 2
"""Number of process runs per sender whose datagrams are accepted: the current run and the previous one.

A datagram sent before a restart can arrive late. Accepting two runs also lets this node detect two processes
that use the same node name.
"""


class ReplayWindow:
    """Detects replayed datagrams from one sender process, using a sliding window of message counters."""

    __slots__ = ("_newest", "_seen")

    def __init__(self) -> None:
        self._newest = -1
        self._seen = 0  # bit i: counter `newest - i` was seen

    def accept(self, counter: int) -> bool:
        """Record a counter. Return False if it is a duplicate or older than the window."""
        ahead = counter - self._newest
        if ahead > 0:
            kept = self._seen << ahead if ahead < REPLAY_WINDOW else 0
            self._seen = (kept & ((1 << REPLAY_WINDOW) - 1)) | 1
            self._newest = counter
            return True
        if -ahead >= REPLAY_WINDOW or self._seen >> -ahead & 1:
            return False
        self._seen |= 1 << -ahead
        return True


class ReplayGuard:
    """Detects replayed datagrams from any sender. Authenticate each datagram before checking it here."""

    def __init__(self) -> None:
        self._boots: BoundedTable[str, dict[int, ReplayWindow]] = BoundedTable(MAX_SENDERS)

    def accept(self, name: str, boot: int, counter: int) -> bool:
        """Record a datagram's counter. Return False for a replay, or for a run that is too old."""
        # Reinsert the entry, so that the least recently heard sender is evicted first.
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
    """The protocol that a datagram belongs to, which selects its handler. Existing values must not change."""

    GOSSIP = 1
    DIRECTORY = 2
    """Messages that track which nodes have which content, or that coordinate downloads between nodes."""


MAX_DATAGRAM = 1200
"""Maximum datagram size. It avoids fragmentation on overlay networks (as in QUIC, RFC 9000 14.1)."""

PLAINTEXT = 0
SEALED = 1
ANY_RECIPIENT = 0
"""A wildcard recipient for gossip datagrams, used when the recipient's name is unknown.

A datagram normally carries a hash of its recipient's name, and any other node drops it.
"""

TAG_BYTES = 16
_BOOT_AND_COUNTER = struct.Struct("!QQ")  # boot, counter
_INNER = struct.Struct("!QQB")  # cluster, target, kind

_MISMATCHES = {
    "key": Mismatch.KEY_OR_CLUSTER,  # the encryption key is derived from both
    "sealed": Mismatch.NO_KEY_HERE,
    "unsealed": Mismatch.NO_KEY,
    "cluster": Mismatch.CLUSTER,
}
"""Maps the reason for rejecting a datagram to the setting that differs between the sender and this node."""


@dataclass(frozen=True, slots=True)
class OpenedDatagram:
    """A received datagram that has been validated and, if it was encrypted, decrypted."""

    name: str
    boot: int
    kind: int
    """A `DatagramKind`, or an unknown value from a newer release."""

    body: bytes


class Envelope:
    """Encrypts outgoing datagrams, and authenticates and decrypts incoming ones."""

    def __init__(self, credentials: Credentials) -> None:
        self._credentials = credentials
        self._replays = ReplayGuard()
        self._counter = first_counter()
        self._name = credentials.name.encode()
        self._name_hash = name_hash(credentials.name)
        self.max_body = MAX_DATAGRAM - (
            2 + len(self._name) + _BOOT_AND_COUNTER.size + _INNER.size + TAG_BYTES
        )
        """Maximum size of a datagram body in bytes. It is the same with and without encryption."""

    def seal(self, kind: DatagramKind, body: bytes, *, target: str) -> bytes:
        """Build a datagram for member `target`. An empty target matches any recipient.

        Raises:
            ValueError: the body exceeds `max_body`.
        """
        if len(body) > self.max_body:
            raise ValueError(f"datagram body of {len(body)} bytes exceeds the limit of {self.max_body}")
        credentials = self._credentials
        self._counter += 1
        is_sealed = credentials.seals_for(target)
        version = SEALED if is_sealed else PLAINTEXT
        header = (
            bytes((version, len(self._name)))
            + self._name
            + _BOOT_AND_COUNTER.pack(credentials.boot, self._counter)
        )
        inner = (
            _INNER.pack(credentials.cluster_hash, name_hash(target) if target else ANY_RECIPIENT, kind) + body
        )
        return header + (credentials.encrypt(inner, header, counter=self._counter) if is_sealed else inner)

    def open_untrusted(self, data: bytes) -> OpenedDatagram:
        """Authenticate and decrypt a datagram.

        Raises:
            EnvelopeError: the datagram is malformed, forged, replayed or meant for another node.
        """
        header = _parse_header_untrusted(data)
        try:
            return self._open_inner_untrusted(data, *header)
        except EnvelopeError as exc:
            if exc.reason in _MISMATCHES:
                self._credentials.rejected_peers.record(header[1], _MISMATCHES[exc.reason])
            raise

    def _open_inner_untrusted(
        self, data: bytes, version: int, name: str, boot: int, counter: int, inner_at: int
    ) -> OpenedDatagram:
        credentials = self._credentials
        if version == SEALED:
            inner = self._decrypt_untrusted(data, inner_at, name=name, boot=boot, counter=counter)
        elif credentials.keyring is not None and not credentials.accepts_plaintext:
            raise EnvelopeError("unsealed")
        else:
            inner = data[inner_at:]
        if len(inner) < _INNER.size:
            raise EnvelopeError("garbage")
        cluster, target, kind = _INNER.unpack_from(inner)
        if cluster != credentials.cluster_hash:
            raise EnvelopeError("cluster")
        if target != self._name_hash and not (target == ANY_RECIPIENT and kind == DatagramKind.GOSSIP):
            raise EnvelopeError("target")
        # In plaintext mode a window would only help an attacker: one forged counter
        # far ahead would silence the real sender.
        if version == SEALED and not self._replays.accept(name, boot, counter):
            raise EnvelopeError("replay")
        credentials.record_peer_mode(name, sealed=version == SEALED)
        return OpenedDatagram(name=name, boot=boot, kind=kind, body=inner[_INNER.size :])

    def _decrypt_untrusted(self, data: bytes, inner_at: int, *, name: str, boot: int, counter: int) -> bytes:
        credentials = self._credentials
        if credentials.keyring is None:
            raise EnvelopeError("sealed")
        header, sealed = data[:inner_at], data[inner_at:]
        inner = credentials.decrypt_untrusted(sealed, header, sender=name, boot=boot, counter=counter)
        if inner is None:
            raise EnvelopeError("key")
        return inner


def _parse_header_untrusted(data: bytes) -> tuple[int, str, int, int, int]:
    """Parse a datagram's header into version, sender name, boot number, counter and payload offset."""
    if len(data) < 2 or len(data) > MAX_DATAGRAM:
        raise EnvelopeError("garbage")
    version, name_bytes = data[0], data[1]
    if version not in {PLAINTEXT, SEALED}:
        raise EnvelopeError("version")
    inner_at = 2 + name_bytes + _BOOT_AND_COUNTER.size
    if not 0 < name_bytes <= MAX_NAME_BYTES or len(data) < inner_at:
        raise EnvelopeError("garbage")
    try:
        name = data[2 : 2 + name_bytes].decode()
    except UnicodeDecodeError as exc:
        raise EnvelopeError("garbage") from exc
    boot, counter = _BOOT_AND_COUNTER.unpack_from(data, 2 + name_bytes)
    return version, name, boot, counter, inner_at


BURST = 64
"""Maximum number of datagrams to read before yielding to the event loop."""

MAX_ADDRESSES = 4096
"""Size of the cache of validated sender addresses. Validation costs as much as decryption."""

_SEND_FAILURES = {
    errno.EAGAIN: "buffer_full",
    errno.ENOBUFS: "buffer_full",
    errno.ENETUNREACH: "unreachable",
    errno.EHOSTUNREACH: "unreachable",
    errno.ENETDOWN: "unreachable",
    errno.EADDRNOTAVAIL: "unreachable",
    errno.EAFNOSUPPORT: "unreachable",
    errno.EPERM: "forbidden",  # blocked by a local firewall rule
    errno.EACCES: "forbidden",
    errno.EMSGSIZE: "too_large",
}

type _Counters = tuple[Counter, Counter]


def _counters(direction: str) -> dict[int, _Counters]:
    # Resolve the labels once: the lookup costs more than the increment.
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
    """The sender of a datagram. With a cluster key, its `name` and `boot` are authenticated."""

    name: str
    boot: int
    address: Address
    """The address that the datagram came from. It may differ from the address that the sender advertises."""


type DatagramHandler = Callable[[bytes, Sender], None]


class Datagrams:
    """Sends and receives all datagrams on the peer UDP socket."""

    def __init__(self, sock: socket.socket, credentials: Credentials) -> None:
        """`sock` must be bound and non-blocking. The caller closes it."""
        self._sock = sock
        self._is_v6 = sock.family == socket.AF_INET6
        self._envelope = Envelope(credentials)
        self._handlers: dict[int, DatagramHandler] = {}
        self._log_dropped = RateLimitedLog("dropped an incoming peer datagram")
        self._log_unsent = RateLimitedLog("cannot send a datagram to a peer")
        self._log_failed = RateLimitedLog("unhandled exception in datagram handler")
        self.max_body = self._envelope.max_body
        """Maximum size in bytes of a body passed to `send`."""

    def handle(self, kind: DatagramKind, handler: DatagramHandler) -> None:
        """Register the handler for a kind of datagram.

        The handler runs in the receive task and must be quick. If it raises `DecodeError`, the datagram is
        counted as dropped. Any other exception is also logged as a bug.
        """
        if kind in self._handlers:
            raise RuntimeError(f"a handler is already registered for {kind.name} datagrams")
        self._handlers[kind] = handler

    def send(self, kind: DatagramKind, body: bytes, *, to: Address, target: str) -> None:
        """Send a datagram without blocking. Socket errors are counted in a metric and not raised.

        `body` must not exceed `max_body` bytes. `target` is the recipient's name, or empty if it is unknown.
        """
        data = self._envelope.seal(kind, body, target=target)
        host = f"::ffff:{to.host}" if self._is_v6 and ":" not in to.host else to.host
        try:
            self._sock.sendto(data, (host, to.port))
        except OSError as exc:
            metrics.UNSENT.labels(_send_failure_reason(exc)).inc()
            self._log_unsent(to=str(to), target=target, reason=str(exc))
            return
        _count(_SENT[kind], data)

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Receive datagrams and pass them to their handlers, until cancelled."""
        task_status.started()
        while True:
            await trio.lowlevel.wait_readable(self._sock)
            for _ in range(BURST):
                try:
                    # Read one extra byte to detect oversized datagrams.
                    data, source = self._sock.recvfrom(MAX_DATAGRAM + 1)
                except BlockingIOError:
                    break
                except OSError as exc:
                    # An ICMP error for a datagram that we sent earlier.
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
        except DecodeError as exc:
            self._drop("body", exc, host, port)
        except ConfigError as exc:  # a source port of 0, which only a forger sends
            self._drop("source", exc, host, port)
        except Exception as exc:  # noqa: BLE001 - a bug in a handler must not stop the node
            metrics.DROPPED.labels("internal").inc()
            self._log_failed.failed(exc, sender=f"{host} port {port}")
        else:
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
    return Address.make(host, port)


def _send_failure_reason(exc: OSError) -> str:
    # Sending to an IPv6 address from an IPv4-only socket fails in the resolver, not in the kernel.
    if isinstance(exc, socket.gaierror):
        return "unreachable"
    return _SEND_FAILURES.get(exc.errno or 0, "other")


def _count(counters: _Counters, data: bytes) -> None:
    datagrams, octets = counters
    datagrams.inc()
    octets.inc(len(data))
