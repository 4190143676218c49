"""Fakes for testing the fetcher: a router with fixed results, and peers with scripted responses."""

import socket
import struct
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field

import trio

from fakes.blob_sources import Ending
from fakes.memory_peers import MemoryRouter
from spegel_gossip.interfaces.routing import Holders, NoHolderError, Peer
from spegel_gossip.net.channel import Channel
from spegel_gossip.net.wire.tls import PeerTls
from spegel_gossip.oci.digest import Digest
from spegel_gossip.swim.address import Address


class TableRouter(MemoryRouter):
    """A Router that returns the holders set by the test, and records the reports about them."""

    def __init__(self) -> None:
        super().__init__()
        self.size = 0
        """The size reported for every blob."""

        self.lookups: list[Digest] = []
        self.unreachable: list[str] = []
        self._answers: list[Sequence[Peer]] = [()]

    def name_holders(self, *answers: Sequence[Peer]) -> None:
        """Set the results of successive lookups. The last result repeats."""
        self._answers = list(answers)

    async def lookup(self, digest: Digest) -> Holders:
        await trio.lowlevel.checkpoint()
        self.lookups.append(digest)
        holders = self._answers.pop(0) if len(self._answers) > 1 else self._answers[0]
        if not holders or not self.is_reachable:
            raise self._failure(digest) if not self.is_reachable else NoHolderError(digest)
        return Holders(tuple(holders), self.size)

    def peer(self, name):
        return next((peer for peer in self._answers[0] if peer.name == name), None)

    def report_holder(self, name: str, *, is_reachable: bool) -> None:
        if not is_reachable:
            self.unreachable.append(name)


@dataclass(frozen=True, slots=True)
class RawAnswer:
    """The exact response that a scripted holder sends."""

    status: int
    headers: Mapping[str, str] = field(default_factory=dict)
    body: bytes = b""
    ending: Ending = Ending.STALL
    piece: int = 0
    """Bytes of the body sent at once; 0 for all of them."""

    pause: float = 0.0
    """Seconds between two pieces, and before the first."""

    def encode(self) -> bytes:
        """Encode the response head without adding any header, not even Content-Length."""
        lines = [
            f"HTTP/1.1 {self.status} Whatever",
            *(f"{name}: {value}" for name, value in self.headers.items()),
        ]
        return "\r\n".join([*lines, "", ""]).encode()


class ScriptedHolder:
    """A TCP server that sends scripted responses, without checking signatures."""

    def __init__(self, name: str, answer: Callable[[str], RawAnswer | None], tls: PeerTls) -> None:
        """`answer` maps a request head to a response, or to None for no response."""
        self.name = name
        self.requests: list[str] = []
        self._answer, self._tls = answer, tls
        self._listener = socket.create_server(("127.0.0.1", 0), backlog=128)

    @property
    def peer(self) -> Peer:
        """The `Peer` by which the router refers to this server."""
        return Peer(self.name, "", (Address("127.0.0.1", self._listener.getsockname()[1]),))

    async def run(self) -> None:
        """Serve until cancelled."""
        listener = trio.SocketListener(trio.socket.from_stdlib_socket(self._listener))
        await trio.serve_listeners(self._serve, [listener])

    def close(self) -> None:
        """Stop listening."""
        self._listener.close()

    async def _serve(self, stream: trio.SocketStream) -> None:
        head = b""
        try:
            channel = await self._tls.accept(stream.socket)
            while not head.endswith(b"\r\n\r\n"):
                data = await channel.recv(65_536)
                if not data:
                    return
                head += data
            self.requests.append(head.decode())
            answer = self._answer(head.decode())
            if answer is None:
                await trio.sleep_forever()
            else:
                await self._send(channel, answer)
                await self._end(channel, answer.ending)
        except OSError:
            return

    async def _send(self, channel: Channel, answer: RawAnswer) -> None:
        if not answer.piece:
            await channel.send_all(answer.encode() + answer.body)
            return
        await channel.send_all(answer.encode())
        for start in range(0, len(answer.body), answer.piece):
            await trio.sleep(answer.pause)
            await channel.send_all(answer.body[start : start + answer.piece])

    async def _end(self, channel: Channel, ending: Ending) -> None:
        if ending is Ending.STALL:
            await channel.recv(65_536)
        elif ending is Ending.RESET:
            channel.socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
