"""Links with a rate and a latency, and TCP and UDP over them. No IP socket is opened.

A node's data path reads and writes descriptors, so its end of a connection is one of a real pair of Unix
sockets. The models' ends are in memory.
"""

import contextvars
import errno
import math
import os
import random
import socket
import struct
from collections import deque
from dataclasses import dataclass, field

import trio
from trio._socket import _SocketType

from simulation.clock import BYTE_SECONDS, PROCESS
from simulation.congestion import CongestionWindow

HOST = contextvars.ContextVar("host")
MBIT = 125_000
LOOPBACK = "127.0.0.1"
ZONE_LATENCY = 0.0005

TURN_SECONDS = 0.1
"""The flows on a link take turns, and one round lasts at most this long."""

ARP_TIMEOUT = 3
PACKET, MAX_TURN = 1500, 1 << 20
SEND_BUFFER, RECEIVE_WINDOW = 256 << 10, 2 << 20

TCP_INFO = struct.Struct("68xI76xI")
"""The fields `tcpi_rtt` and `tcpi_min_rtt`, in microseconds."""


class Link:
    def __init__(self, mbit):
        self.rate = mbit * MBIT
        self.free_at = 0.0
        self.flows = 0


class SiteLink:
    def __init__(self, site):
        self.latency, self.down, self.up = site.latency, Link(site.rate), Link(site.rate)


@dataclass(eq=False)
class Host:
    ip: str
    down: Link
    up: Link
    latency: float
    zone: str = ""
    route: Link | None = None
    site: SiteLink | None = None
    per_connection: float | None = None
    is_registry: bool = False
    is_hosted: bool = False
    """Whether connections to this host pay for a TLS handshake and for slow start."""
    loss: float = 0
    queue: float = 0
    """Seconds for which other incoming packets wait while a download from a registry fills `down`."""
    queued_until: float = 0
    is_absent: bool = False
    drops_probes: bool = False
    listeners: dict = field(default_factory=dict)
    """By port: a function that takes the client's host and returns the server's end of a connection."""
    udp: Udp | None = None
    sent: int = 0
    """Bytes sent over TCP."""
    sent_to_other_sites: int = 0
    received: int = 0
    """Bytes received over TCP from other hosts."""

    def is_apart_from(self, other):
        return bool(self.site and other.site) and self.site is not other.site

    def loss_to(self, other):
        return 0 if other is self or other.is_registry else self.loss

    def wait_from(self, source, now):
        """Return the seconds that a packet waits in this host's queue. The downloads pay in bandwidth."""
        return self.queue if now <= self.queued_until and source is not self and not source.is_registry else 0


class Network(trio.abc.SocketFactory, trio.abc.HostnameResolver):
    def __init__(self, clock, seed=0):
        self.clock = clock
        self.rng = random.Random(seed)
        self.hosts = {}
        self.names = {}
        self._rules = []
        self._stalled = []
        self._sockets = {}

    def add_rule(self, rule):
        """`rule(source, target, step)` is true if the step fails.

        The steps are "dns", "connect", "udp", "tcp", and "send", which is "tcp" without the handshake.
        """
        self._rules.append(rule)

    def remove_rule(self, rule):
        self._rules.remove(rule)
        stalled, self._stalled = self._stalled, []
        for flow in stalled:
            self.clock.call_at(self.clock.now + 0.2, flow.resume)  # TCP's shortest retransmission timeout

    def fails(self, source, target, *steps):
        if source is target or not self._rules:
            return False
        return any(rule(source, target, step) for rule in self._rules for step in steps)

    def delay(self, source, target):
        if source is target:
            return 0.0
        between_sites = source.site.latency + target.site.latency if source.is_apart_from(target) else 0
        return source.latency + target.latency + ZONE_LATENCY * (source.zone != target.zone) + between_sites

    def look_up(self, name):
        target = self.names.get(name) or self.hosts.get(name)
        if name == LOOPBACK:
            return HOST.get()
        if target is None or (name in self.names and self.fails(HOST.get(), target, "dns")):
            raise socket.gaierror(socket.EAI_NONAME, "no such host")
        return target

    async def connect(self, name, port, make_end):
        """Open a connection from the current host, and return the end that `make_end` made for it."""
        source, target, backoff = HOST.get(), self.look_up(name), 1
        if target.is_absent:
            await trio.sleep(ARP_TIMEOUT)
            raise OSError(errno.EHOSTUNREACH, "no route to host")
        while self.fails(source, target, "tcp"):
            await trio.sleep(backoff)
            backoff *= 2
        waits = target.wait_from(source, self.clock.now) + source.wait_from(target, self.clock.now)
        await trio.sleep(2 * self.delay(source, target) + waits)
        if port not in target.listeners or self.fails(source, target, "connect"):
            raise ConnectionRefusedError(errno.ECONNREFUSED, "connection refused")
        near, far = make_end(), target.listeners[port](source)
        near.out, far.out = Flow(self, source, target, near, far), Flow(self, target, source, far, near)
        near.into, far.into = far.out, near.out
        if target.is_hosted:
            near.out.wait_for_handshake()
        return near

    def close(self):
        for sock in self._sockets:
            sock.close()

    def socket(self, family=socket.AF_INET, type=socket.SOCK_STREAM, proto=0):  # noqa: A002 - trio's signature
        if family == socket.AF_UNIX:
            return trio.socket.from_stdlib_socket(socket.socket(family, type, proto))
        return NodeSocket(self, PROCESS.get())

    async def getaddrinfo(self, host, port, family=0, type=0, proto=0, flags=0):  # noqa: A002 - trio's signature
        await trio.lowlevel.checkpoint()
        return [(socket.AF_INET, type, proto, "", (self.look_up(host.decode()).ip, port or 0))]

    async def getnameinfo(self, sockaddr, flags):
        raise socket.gaierror(socket.EAI_NONAME, "no such host")


class Flow:
    """One direction of a connection. An empty chunk is the FIN."""

    def __init__(self, network, source, target, sender, receiver):
        self._network, self._clock = network, network.clock
        self._source, self._target, self._sender, self._receiver = source, target, sender, receiver
        self._delay = network.delay(source, target)
        links = [source.up, target.down] if source is not target else []
        if source.is_apart_from(target):
            links += [source.site.up, target.site.down]
        if source.is_registry:
            links.append(target.route)
        if source.per_connection:
            links.append(Link(source.per_connection))
        self._links = [link for link in links if link]
        self._window = RECEIVE_WINDOW + 2 * self._delay * min((link.rate for link in self._links), default=0)
        self._queue = deque()
        self._is_sending = self._is_counted = False
        self._unread = 0
        self.queued = 0
        self._arrives_at = 0.0
        self._congestion = None
        has_queue = (source.queue or target.queue) and source is not target and not source.is_registry
        if (loss := source.loss_to(target)) or source.is_hosted or has_queue:
            self._congestion = CongestionWindow(2 * self._delay, loss, network.rng)

    def wait_for_handshake(self):
        """Hold back the first request for the one round trip of TLS 1.3. Nothing is encrypted."""
        self._is_sending = True
        self._clock.call_at(self._clock.now + 2 * self._delay, self.resume)

    def put(self, data):
        self._queue.append(data)
        self.queued += len(data or b"")

    def consumed(self, count):
        self._unread -= count
        self.send()

    def discard(self):
        self._queue.clear()
        self.queued = 0

    def reset(self):
        """Tell the receiver that the sender has abandoned the connection."""
        self.discard()
        self.put(None)
        self.send()

    def resume(self):
        self._is_sending = False
        self.send()

    def send(self):
        if self._is_sending:
            return
        is_ready = bool(self._queue) and (self._unread < self._window or not self._queue[0])
        if self._congestion and not self._congestion.is_open:
            is_ready = False
        if is_ready and self._network.fails(self._source, self._target, "tcp", "send"):
            self._network._stalled.append(self)
            self._is_sending, is_ready = True, False
        if is_ready != self._is_counted:
            self._is_counted = is_ready
            for link in self._links:
                link.flows += 1 if is_ready else -1
        if is_ready:
            self._is_sending = True
            self._take_turn()

    def _take_turn(self):
        if self._source.per_connection:
            self._links[-1].rate = self._source.per_connection * MBIT
        share = min((link.rate / link.flows for link in self._links), default=math.inf)
        room, chunks, size = int(min(MAX_TURN, max(2 * PACKET, share * TURN_SECONDS))), [], 0
        if self._congestion:
            room = min(room, self._congestion.next_burst(self._clock.now))
        while self._queue and size < room:
            chunk = self._queue.popleft()
            if chunk and len(chunk) > room - size:
                view = memoryview(chunk)
                self._queue.appendleft(view[room - size :])
                chunk = view[: room - size]
            chunks.append(chunk)
            size += len(chunk or b"")
        self.queued -= size
        self._unread += size
        self._source.sent += size
        self._target.received += size * (self._source is not self._target)
        self._source.sent_to_other_sites += size * self._source.is_apart_from(self._target)
        now = sent_at = self._clock.now
        for link in self._links:
            link.free_at = max(link.free_at, now) + size / link.rate
            # A single packet does not wait for the other flows' turns, which stand for many packets.
            sent_at = max(sent_at, link.free_at if size > PACKET else now + size / link.rate)
        if self._fills_queue():
            self._target.queued_until = max(self._target.queued_until, sent_at)
        wait = self._target.wait_from(self._source, now)
        if self._congestion:
            sent_at += self._congestion.send(size, now)
            round_trip = 2 * self._delay + wait + self._source.wait_from(self._target, now)
            self._clock.call_at(sent_at + round_trip, self._acknowledged, size)
        self._clock.call_at(sent_at, self._sent, chunks, wait)

    def _fills_queue(self):
        """Return whether this is a download with more to send, and the receiver's link is its bottleneck."""
        if not (self._source.is_registry and self.queued):
            return False
        down = self._target.down
        return all(down.rate / down.flows < one.rate / one.flows for one in self._links if one is not down)

    def _acknowledged(self, size):
        self._congestion.acknowledge(size)
        self.send()

    def _sent(self, chunks, wait):
        self._arrives_at = max(self._arrives_at, self._clock.now + self._delay + wait)
        self._clock.call_at(self._arrives_at, self._receiver.arrive, chunks)
        self._sender.refill()
        self.resume()


class MemoryEnd:
    """A model's end of a connection."""

    def __init__(self):
        self._inbox = deque()
        self._readers = trio.lowlevel.ParkingLot()
        self._is_closed = self._is_reset = False

    @property
    def is_idle(self):
        return not (self._inbox or self._is_closed)

    def send(self, data):
        if self._is_reset:
            raise ConnectionResetError(errno.ECONNRESET, "connection reset by peer")
        if data:
            self.out.put(data)
            self.out.send()

    async def receive(self):
        """Return the next chunk, which is empty at the end of the stream."""
        while not self._inbox:
            await self._readers.park()
        if self._inbox[0] is None:
            raise ConnectionResetError(errno.ECONNRESET, "connection reset by peer")
        chunk = self._inbox.popleft() if self._inbox[0] else b""
        self.into.consumed(len(chunk))
        return chunk

    def close(self):
        if not self._is_closed:
            self._is_closed = True
            if any(self._inbox):
                self.out.reset()
            else:
                self.out.put(b"")
                self.out.send()

    def arrive(self, chunks):
        if self._is_closed:
            if None in chunks:
                self.out.discard()
            elif any(chunks):
                self.out.reset()
            return
        self._inbox.extend(chunks)
        self._readers.unpark_all()
        if None in chunks:
            self._is_reset = True
            self.out.discard()

    def refill(self):
        """Do nothing, because `send` queues whole messages."""


class SocketEnd:
    """The kernel's side of a node's socket."""

    def __init__(self, network, sock, process):
        self._network, self._sock, self._process = network, sock, process
        self._inbox = deque()
        self._is_readable = self._has_sent_fin = self._has_got_fin = self._is_closed = False
        network._sockets[sock] = None
        network.clock.watch(sock, self._on_change)

    def arrive(self, chunks):
        if self._is_closed:
            if any(chunks):
                self.out.reset()
        elif None in chunks:
            self._close()
            self.out.discard()
        else:
            self._inbox.extend(chunks)
            self._flush()

    def refill(self):
        while self._is_readable and self.out.queued < SEND_BUFFER:
            try:
                data = self._sock.recv(SEND_BUFFER)
            except BlockingIOError:
                self._is_readable = False
            except ConnectionError:
                self._abandon()
            else:
                self._process.charge(len(data) * BYTE_SECONDS)
                self.out.put(data)
                if not data:
                    self._has_sent_fin, self._is_readable = True, False
                    self._close_if_finished()

    def _on_change(self):
        self._flush()
        self._is_readable = not (self._has_sent_fin or self._is_closed)
        self.refill()
        self.out.send()

    def _flush(self):
        while self._inbox:
            chunk = self._inbox[0]
            try:
                if not chunk:
                    self._inbox.clear()
                    self._has_got_fin = True
                    self._sock.shutdown(socket.SHUT_WR)
                    return self._close_if_finished()
                sent = self._sock.send(chunk)
            except BlockingIOError:
                return None
            except ConnectionError:
                return self._abandon()
            self._inbox.popleft()
            if sent < len(chunk):
                self._inbox.appendleft(memoryview(chunk)[sent:])
            self._process.charge(sent * BYTE_SECONDS)
            self.into.consumed(sent)
        return None

    def _abandon(self):
        self._close()
        self.out.reset()

    def _close_if_finished(self):
        if self._has_sent_fin and self._has_got_fin:
            self._close()

    def _close(self):
        self._is_closed, self._is_readable = True, False
        self._inbox.clear()
        del self._network._sockets[self._sock]
        self._network.clock.close(self._sock)


class NodeSocket(_SocketType):
    """What a node takes for a TCP socket."""

    def __init__(self, network, process):
        own, self._far = socket.socketpair(type=socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
        super().__init__(own)
        self._network, self._process = network, process
        self._round_trip = 0.0
        network._sockets[self._far] = network._sockets[own] = None

    def end(self):
        return SocketEnd(self._network, self._far, self._process)

    async def connect(self, address):
        if self._network.look_up(address[0]).drops_probes:
            await trio.sleep_forever()
        await self._network.connect(address[0], address[1], self.end)
        self._round_trip = 2 * self._network.delay(HOST.get(), self._network.look_up(address[0]))

    def getsockopt(self, level, option, *size):
        if (level, option) != (socket.IPPROTO_TCP, socket.TCP_INFO):
            return super().getsockopt(level, option, *size)
        return TCP_INFO.pack(*[round(self._round_trip * 1e6)] * 2)[: size[0]]

    def setsockopt(self, *_arguments):
        pass


class Listener(trio.socket.SocketType):
    """What a node takes for a listening TCP socket."""

    def __init__(self, network, port):
        self._network, self._port, self._host, self._process = network, port, HOST.get(), PROCESS.get()
        self._backlog, self._accepted = trio.open_memory_channel(math.inf)
        self._is_open = True
        self._host.listeners[port] = self._on_connect

    def _on_connect(self, source):
        sock = NodeSocket(self._network, self._process)
        self._backlog.send_nowait((sock, (LOOPBACK if source is self._host else source.ip, 50_000)))
        return sock.end()

    async def accept(self):
        return await self._accepted.receive()

    def close(self):
        if self._is_open:
            self._is_open = False
            del self._host.listeners[self._port]
            while self._accepted.statistics().current_buffer_used:
                self._accepted.receive_nowait()[0].close()

    def __enter__(self):
        return self

    def __exit__(self, *_error):
        self.close()


class Udp:
    """What a node takes for a UDP socket. Datagrams are delayed, but use no bandwidth."""

    family = socket.AF_INET

    def __init__(self, network, port):
        self._network, self._port, self._host = network, port, HOST.get()
        self._queue = deque()
        self._event = os.eventfd(0, os.EFD_NONBLOCK)
        self._host.udp = self

    def fileno(self):
        return self._event

    def close(self):
        self._host.udp = None
        os.close(self._event)

    def sendto(self, data, address):
        network, target = self._network, self._network.hosts[address[0]]
        is_lost = network.rng.random() < self._host.loss_to(target)
        if not (is_lost or network.fails(self._host, target, "udp")):
            now = network.clock.now
            arrives_at = now + network.delay(self._host, target) + target.wait_from(self._host, now)
            network.clock.call_at(arrives_at, self._arrive, target, bytes(data))

    def _arrive(self, target, data):
        if (udp := target.udp) is not None:
            if not udp._queue:
                os.eventfd_write(udp._event, 1)
            udp._queue.append((data, (self._host.ip, self._port)))

    def recvfrom(self, _size):
        if not self._queue:
            raise BlockingIOError
        if len(self._queue) == 1:
            os.eventfd_read(self._event)
        return self._queue.popleft()
