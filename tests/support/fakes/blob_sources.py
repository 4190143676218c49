"""Blobs to send, from a file, from memory, and from peers that fail on cue."""

import os
import socket
import struct
from collections.abc import Sequence
from dataclasses import dataclass, field
from enum import Enum, auto
from pathlib import Path

import trio

from spegel_gossip.interfaces.routing import AllHoldersFailedError
from spegel_gossip.net.channel import Channel
from spegel_gossip.oci.digest import Digest

PIECE = 64 << 10
"""Bytes a scripted source sends at once."""

HEALTHY_STALL_TIMEOUT = 20.0


class FileReader:
    """A BlobReader over a real file."""

    def __init__(self, path: Path) -> None:
        self._fd: int | None = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
        self.size = os.fstat(self._fd).st_size

    @property
    def is_closed(self) -> bool:
        return self._fd is None

    def fileno(self) -> int | None:
        """Return the file's descriptor."""
        return self._fd

    async def read_at(self, offset: int, length: int) -> bytes:
        await trio.lowlevel.checkpoint()
        if self._fd is None:
            raise ValueError("read after close")
        return os.pread(self._fd, length, offset)

    async def aclose(self) -> None:
        if self._fd is not None:
            os.close(self._fd)
            self._fd = None


class MemoryReader:
    """A BlobReader without a file descriptor, like the gRPC reader. It can fail at a chosen offset."""

    def __init__(self, data: bytes, *, fail_at: int | None = None, failure: Exception | None = None) -> None:
        """Reads from offset `fail_at` onwards raise `failure`, or return no data if it is None."""
        self.size = len(data)
        self.is_closed = False
        self._data = data
        self._fail_at = len(data) if fail_at is None else fail_at
        self._failure = failure

    def fileno(self) -> int | None:
        """Return None, because there is no file."""
        return None

    async def read_at(self, offset: int, length: int) -> bytes:
        await trio.lowlevel.checkpoint()
        if offset >= self._fail_at and self._failure is not None:
            raise self._failure
        return self._data[offset : min(offset + length, self._fail_at)]

    async def aclose(self) -> None:
        """Record that the reader was closed."""
        self.is_closed = True


class Ending(Enum):
    """How a scripted source ends its response after sending its bytes."""

    CLOSE = auto()
    STALL = auto()
    RESET = auto()


@dataclass(frozen=True, slots=True)
class ScriptedSource:
    """One source of a `ScriptedStream`."""

    gives: int | None = None
    """The number of bytes to send, or None for the rest of the blob."""

    ending: Ending = Ending.STALL
    """By default the connection stays open, as with keep-alive."""

    head: int = 0
    """How many of the bytes come along with the response head."""


@dataclass(frozen=True, slots=True)
class ScriptedSegment:
    """The response body that a scripted source is sending."""

    source: str
    head: bytes
    length: int
    stall_timeout: float
    channel: Channel

    is_wanted = True

    def on_waiting(self) -> None:
        pass

    def on_received(self, count: int, *, waited: float) -> None:
        pass


@dataclass
class ScriptedStream:
    """A BlobStream whose sources send over real sockets and fail as scripted."""

    data: bytes
    sources: Sequence[ScriptedSource]
    nursery: trio.Nursery
    start: int = 0
    stop: int = -1
    head: bytes = b""
    stall_timeout: float = 0.3
    """Seconds without data after which a stalling source is abandoned."""

    delivered: int | None = None
    asked: list[int] = field(default_factory=list)
    """The start offset of each requested segment."""

    _segments: list[ScriptedSegment] = field(default_factory=list)

    def __post_init__(self) -> None:
        """Default to the whole blob."""
        self.digest = Digest.of(self.data)
        self.size = len(self.data)
        if self.stop < 0:
            self.stop = self.size

    @property
    def source(self) -> str:
        """The current source."""
        return f"source-{len(self.asked) - 1}"

    async def next_segment(self, offset: int) -> ScriptedSegment:
        """Switch to the next source, or raise if none is left."""
        if len(self.asked) == len(self.sources):
            raise AllHoldersFailedError(self.digest, [f"source-{i}: failed" for i in range(len(self.asked))])
        script = self.sources[len(self.asked)]
        self.asked.append(offset)
        rest = self.data[offset : self.stop]
        given = rest if script.gives is None else rest[: script.gives]
        receiving, sending = await _loopback_pair()
        stalls = script.ending is Ending.STALL and len(given) < len(rest)
        # A busy test machine must not make a healthy source time out.
        timeout = self.stall_timeout if stalls else HEALTHY_STALL_TIMEOUT
        segment = ScriptedSegment(self.source, given[: script.head], len(rest), timeout, receiving)
        self._segments.append(segment)
        self.nursery.start_soon(_feed, sending, given[script.head :], script.ending)
        return segment

    def blocked(self, *, is_blocked: bool) -> None:
        pass

    async def aclose(self, *, delivered: int) -> None:
        """Record the number of delivered bytes on the first call."""
        await trio.lowlevel.checkpoint()
        if self.delivered is None:
            self.delivered = delivered
        for segment in self._segments:
            segment.channel.socket.close()


async def _loopback_pair() -> tuple[Channel, socket.socket]:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        sending = socket.create_connection(listener.getsockname())
        receiving, _ = listener.accept()
    await trio.lowlevel.checkpoint()
    return Channel(trio.socket.from_stdlib_socket(receiving)), sending


async def _feed(sending: socket.socket, data: bytes, ending: Ending) -> None:
    sending.setblocking(False)
    with trio.socket.from_stdlib_socket(sending) as sock:
        view = memoryview(data)
        try:
            while view:
                view = view[await sock.send(view[:PIECE]) :]
            if ending is Ending.STALL:
                await sock.recv(1)
            elif ending is Ending.RESET:
                sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        except OSError:
            return
