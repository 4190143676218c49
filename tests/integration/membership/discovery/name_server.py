"""A name server for SRV queries, and its replies."""

import struct
from collections.abc import Callable

import trio

from spegel_gossip.net.wire.sockets import open_peer_sockets
from spegel_gossip.swim.address import Address

NAME = "_peers-udp._udp.mirror.svc.cluster.local"
QUESTION = b"".join(bytes([len(label)]) + label.encode() for label in NAME.split(".")) + b"\0\0\x21\0\x01"
ANSWER, TRUNCATED, NO_SUCH_NAME, REFUSED = 0x8180, 0x8380, 0x8183, 0x8185

Reply = Callable[[bytes], bytes]


def replying(*targets: tuple[str, int], flags: int = ANSWER) -> Reply:
    def reply(question: bytes) -> bytes:
        assert question[12:].startswith(QUESTION)
        records = b""
        for host, port in targets:
            name = b"".join(bytes([len(label)]) + label.encode() for label in host.split(".")) + b"\0"
            data = struct.pack("!HHH", 0, 0, port) + name
            records += b"\xc0\x0c" + struct.pack("!HHIH", 33, 1, 5, len(data)) + data
        return question[:2] + struct.pack("!HHHHH", flags, 1, len(targets), 0, 0) + QUESTION + records

    return reply


class NameServer:
    """A scripted name server on loopback, with UDP and TCP on one port."""

    def __init__(self, by_datagram: Reply | None, by_stream: Reply | None) -> None:
        self._by_datagram = by_datagram
        self._by_stream = by_stream

    async def run(self, *, task_status: trio.TaskStatus[Address]) -> None:
        sockets = open_peer_sockets("127.0.0.1", 0)  # a port that is free for both
        udp, tcp = map(trio.socket.from_stdlib_socket, (sockets.udp, sockets.tcp))
        with udp, tcp:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._serve_datagrams, udp)
                nursery.start_soon(self._serve_streams, tcp)
                task_status.started(Address("127.0.0.1", sockets.port))

    async def _serve_datagrams(self, udp: trio.socket.SocketType) -> None:
        while True:
            question, sender = await udp.recvfrom(4096)
            if self._by_datagram is not None:
                # First send a late response to a different query, which the client must ignore.
                await udp.sendto(b"\0\0" + self._by_datagram(question)[2:], sender)
                await udp.sendto(self._by_datagram(question), sender)

    async def _serve_streams(self, tcp: trio.socket.SocketType) -> None:
        while True:
            sock, _ = await tcp.accept()
            with sock:
                question = (await sock.recv(4096))[2:]
                if self._by_stream is not None:
                    answer = self._by_stream(question)
                    framed = struct.pack("!H", len(answer)) + answer
                    # In two pieces, as a network may deliver it.
                    await sock.send(framed[:30])
                    await sock.send(framed[30:])
