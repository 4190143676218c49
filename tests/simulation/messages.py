"""Just enough HTTP/1.1 for the models, without copying bodies."""

from contextlib import closing, suppress
from dataclasses import dataclass, field

import trio

from simulation.network import MemoryEnd


class UnexpectedEofError(ConnectionError):
    def __str__(self):
        return "unexpected EOF"


@dataclass
class Request:
    method: str
    target: str
    headers: dict
    body: bytes = b""

    @property
    def path(self):
        return self.target.partition("?")[0]

    @property
    def offset(self):
        return int(self.headers.get("range", "bytes=0-").removeprefix("bytes=").partition("-")[0])


@dataclass
class Response:
    status: int
    headers: dict = field(default_factory=dict)
    body: bytes = b""
    ends_after: int | None = None
    """Close the connection after this many bytes of the body."""

    def for_range(self, request):
        if "range" in request.headers:
            size, first = len(self.body), request.offset
            last = int(request.headers["range"].partition("-")[2] or size - 1)
            self.status, self.body = 206, memoryview(self.body)[first : last + 1]
            self.headers["content-range"] = f"bytes {first}-{last}/{size}"
        return self

    def head(self):
        return _head(f"HTTP/1.1 {self.status} -", {**self.headers, "content-length": len(self.body)})


class Connection:
    def __init__(self, end):
        self.end = end
        self._rest = b""
        self._left = 0
        self._is_chunked = False

    @property
    def is_reusable(self):
        return not (self._left or self._is_chunked or self._rest) and self.end.is_idle

    async def request(self, request):
        """Send a request, and return the response without its body."""
        self.end.send(_head(f"{request.method} {request.target} HTTP/1.1", request.headers) + request.body)
        line, headers = await self.read_head()
        if request.method != "HEAD":
            self._is_chunked = headers.get("transfer-encoding") == "chunked"
            self._left = int(headers.get("content-length", 0))
        return Response(int(line.split()[1]), headers)

    async def read_head(self):
        first, *lines = (await self._read_until(b"\r\n\r\n")).decode().split("\r\n")
        return first, {name.lower(): text for name, _, text in (line.partition(": ") for line in lines)}

    async def read(self):
        """Return the next bytes of the response's body, or b"" at its end."""
        while self._is_chunked and not self._left:
            if line := await self._read_until(b"\r\n"):
                self._left = int(line, 16)
                if not self._left:
                    await self._read_until(b"\r\n")
                    self._is_chunked = False
        if not self._left:
            return b""
        data = memoryview(self._rest or await self._receive())
        data, self._rest = data[: self._left], data[self._left :]
        self._left -= len(data)
        return data

    async def _read_until(self, separator):
        buffer = bytes(self._rest)
        while (at := buffer.find(separator)) < 0:
            buffer += await self._receive()
        self._rest = memoryview(buffer)[at + len(separator) :]
        return buffer[:at]

    async def _receive(self):
        if not (data := await self.end.receive()):
            raise UnexpectedEofError
        return data


async def serve(host, port, handler):
    """Respond to each request with the result of `handler(request, client)`."""

    async def converse(end, client):
        connection = Connection(end)
        with closing(end), suppress(ConnectionError):
            while True:
                line, headers = await connection.read_head()
                request = Request(*line.split()[:2], headers)
                response = await handler(request, client)
                end.send(response.head())
                body = memoryview(b"" if request.method == "HEAD" else response.body)[: response.ends_after]
                end.send(body)
                if response.ends_after is not None:
                    return

    def on_connect(client):
        nursery.start_soon(converse, end := MemoryEnd(), client)
        return end

    async with trio.open_nursery() as nursery:
        host.listeners[port] = on_connect
        await trio.sleep_forever()


def _head(line, headers):
    return "".join([line, *(f"\r\n{name}: {text}" for name, text in headers.items()), "\r\n\r\n"]).encode()
