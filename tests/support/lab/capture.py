"""Records a namespace's packets, and damages bytes on their way to its peer."""

import socket
import struct
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from lab.network import Namespace

_ETH_P_ALL = 0x0003
_SOL_PACKET, _PACKET_STATISTICS = 263, 6
_SO_TIMESTAMP, _SO_RCVBUFFORCE = 29, 33
_TIMEVAL = struct.Struct("ll")
_BUFFER = 256 << 20
_POLL_INTERVAL = 0.05


@contextmanager
def capture(namespace: Namespace, device: str = "eth0") -> Iterator[list[bytes]]:
    """Yield a list that has every IP packet of `device` once the block has ended."""
    packets: list[bytes] = []
    with timed_capture(namespace, device) as timed:
        yield packets
    packets += (packet for _, packet in timed)


@contextmanager
def timed_capture(namespace: Namespace, device: str = "eth0") -> Iterator[list[tuple[float, bytes]]]:
    """Like `capture`, with each packet's time on the wall clock."""
    packets: list[tuple[float, bytes]] = []
    with namespace.entered():
        tap = socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM)
        tap.setsockopt(socket.SOL_SOCKET, _SO_TIMESTAMP, 1)
        tap.setsockopt(socket.SOL_SOCKET, _SO_RCVBUFFORCE, _BUFFER)
        tap.bind((device, _ETH_P_ALL))
    with tap:
        yield packets
        tap.setblocking(False)
        with suppress(BlockingIOError):
            while True:
                packet, [(_, _, stamp)], _, _ = tap.recvmsg(1 << 17, socket.CMSG_SPACE(_TIMEVAL.size))
                seconds, microseconds = _TIMEVAL.unpack(stamp)
                packets.append((seconds + microseconds / 1e6, packet))
        _, dropped = struct.unpack("II", tap.getsockopt(_SOL_PACKET, _PACKET_STATISTICS, 8))
    assert not dropped, "the capture is incomplete"


def between(packets: list[bytes], *addresses: str) -> bytes:
    """Join the IPv4 packets whose source and destination are both among `addresses`."""
    ends = {socket.inet_aton(address) for address in addresses}
    return b"".join(packet for packet in packets if {packet[12:16], packet[16:20]} <= ends)


@contextmanager
def flipping_a_bit(namespace: Namespace, port: int, *, at: int) -> Iterator[threading.Event]:
    """Relay new connections to `port`, and flip one bit of the first that has sent `at` bytes from there.

    The event is set once the bit is flipped. The connections stay redirected until `heal`.
    """
    flipped, ended = threading.Event(), threading.Event()
    sockets: list[socket.socket] = []
    threads: list[threading.Thread] = []

    def carry(source: socket.socket, sink: socket.socket, *, may_flip: bool) -> None:
        passed = 0
        with suppress(OSError):
            while data := bytearray(source.recv(1 << 16)):
                if may_flip and passed <= at < passed + len(data) and not flipped.is_set():
                    flipped.set()
                    data[at - passed] ^= 1
                passed += len(data)
                sink.sendall(data)
        with suppress(OSError):
            sink.shutdown(socket.SHUT_RDWR)

    def accept(listener: socket.socket) -> None:
        while not ended.is_set():
            with suppress(OSError):  # a timeout, or the port is closed
                sockets.append(near := listener.accept()[0])
                sockets.append(far := namespace.connect(namespace.address, port))
                far.settimeout(None)
                for ends, may_flip in (((near, far), False), ((far, near), True)):
                    threads.append(threading.Thread(target=carry, args=ends, kwargs={"may_flip": may_flip}))
                    threads[-1].start()

    with namespace.redirected(port) as listener:
        listener.settimeout(_POLL_INTERVAL)
        acceptor = threading.Thread(target=accept, args=[listener])
        acceptor.start()
        try:
            yield flipped
        finally:
            ended.set()
            acceptor.join()
            for sock in sockets:
                with suppress(OSError):
                    sock.shutdown(socket.SHUT_RDWR)
            for thread in threads:
                thread.join()
            for sock in sockets:
                sock.close()
