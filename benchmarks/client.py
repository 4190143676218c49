"""A minimal HTTP client that discards large bodies in the kernel (MSG_TRUNC).

A client that copied the bytes would be the bottleneck, and would make all servers look equally fast.
"""

from __future__ import annotations

import json
import selectors
import socket
import time
from collections.abc import Sequence
from dataclasses import dataclass
from types import TracebackType
from typing import Any, Self

READ_BYTES = 4 << 20
LOW_WATER = 256 << 10
"""Bytes that must be buffered before the client wakes, so that it does not wake for every segment."""

TIMEOUT = 120.0


@dataclass(frozen=True)
class Response:
    status: int
    headers: dict[str, str]
    body: bytes


class Connection:
    """A persistent HTTP connection."""

    def __init__(self, host: str, port: int) -> None:
        self.socket = socket.create_connection((host, port), timeout=TIMEOUT)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._host = host
        self._low_water = 1

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.socket.close()

    def request(self, path: str) -> None:
        """Send a GET request."""
        self.socket.sendall(f"GET {path} HTTP/1.1\r\nHost: {self._host}\r\n\r\n".encode())

    def head(self) -> tuple[int, dict[str, str], bytes]:
        """Read the response head. Returns the status, the headers and any body bytes already received."""
        data = b""
        while b"\r\n\r\n" not in data:
            more = self.socket.recv(16 << 10)
            if not more:
                raise ConnectionError(f"closed after {data[:100]!r}")
            data += more
        text, _, rest = data.partition(b"\r\n\r\n")
        first, *lines = text.decode("latin-1").split("\r\n")
        headers = {name.lower(): value.strip() for name, _, value in (line.partition(":") for line in lines)}
        return int(first.split()[1]), headers, rest

    def get(self, path: str) -> Response:
        """Send a GET request and read the whole response."""
        self.request(path)
        return self.response()

    def response(self) -> Response:
        """Read a whole response."""
        status, headers, body = self.head()
        length = int(headers.get("content-length", "0"))
        while len(body) < length:
            more = self.socket.recv(length - len(body))
            if not more:
                raise ConnectionError(f"ended {length - len(body)} bytes early")
            body += more
        return Response(status, headers, body)

    def drop_body(self) -> int:
        """Read a response, discard its body, and return the body's length."""
        status, headers, rest = self.head()
        if status != 200:
            raise ConnectionError(f"unexpected status {status}")
        length = int(headers["content-length"])
        left = length - len(rest)
        buffer = bytearray(READ_BYTES)
        while left > 0:
            self.set_low_water(left)
            moved = self.socket.recv_into(buffer, min(left, READ_BYTES), socket.MSG_TRUNC)
            if moved == 0:
                raise ConnectionError(f"ended {left} bytes early")
            left -= moved
        self.set_low_water(1)
        return length

    def set_low_water(self, left: int) -> None:
        """Set the socket's wake-up threshold for a body with `left` bytes remaining."""
        low_water = LOW_WATER if left >= LOW_WATER else 1
        if low_water != self._low_water:
            self._low_water = low_water
            self.socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, low_water)


def fetch_all(port: int, paths: Sequence[str], *, connections: int, host: str = "127.0.0.1") -> float:
    """Fetch all paths over a pool of connections, and return the elapsed seconds."""
    selector = selectors.DefaultSelector()
    waiting = list(reversed(paths))
    started_at = time.monotonic()
    for _ in range(min(connections, len(waiting))):
        connection = Connection(host, port)
        connection.request(waiting.pop())
        selector.register(connection.socket, selectors.EVENT_READ, connection)
    while selector.get_map():
        ready = selector.select(TIMEOUT)
        if not ready:
            raise ConnectionError(f"no response for {TIMEOUT:g} s")
        for key, _ in ready:
            connection = key.data
            response = connection.response()
            if response.status != 200:
                raise ConnectionError(f"unexpected status {response.status}")
            closes = response.headers.get("connection", "").lower() == "close"
            if closes or not waiting:
                selector.unregister(connection.socket)
                connection.socket.close()
            if closes and waiting:  # a server may limit the requests per connection
                connection = Connection(host, port)
                selector.register(connection.socket, selectors.EVENT_READ, connection)
            if waiting:
                connection.request(waiting.pop())
    return time.monotonic() - started_at


def get_json(host: str, port: int, path: str) -> dict[str, Any]:
    """Fetch and parse a JSON document."""
    with Connection(host, port) as connection:
        document: dict[str, Any] = json.loads(connection.get(path).body)
        return document
