"""The HTTP client and server for bandwidth tests between two nodes.

`GET /speed-test/send?rate=N` returns filler bytes. `GET /speed-test/receive?rate=N` makes the peer download
such bytes from the requester. Each direction thus takes the same path as a blob, including its firewalls.
"""

from __future__ import annotations

import math
import os
from collections.abc import Callable
from contextlib import suppress
from typing import Final

import trio

from spegel_gossip.errors import DecodeError
from spegel_gossip.interfaces.routing import Peer
from spegel_gossip.net.wire.client import PeerClient
from spegel_gossip.net.wire.response import PeerResponse, WireError
from spegel_gossip.net.wire.server import PeerExchange, PeerRequest, PeerServer
from spegel_gossip.routing.swarm.speed_tests import SpeedTest

SEND_PATH: Final = "/speed-test/send"
RECEIVE_PATH: Final = "/speed-test/receive"

MAX_RATE_DIGITS: Final = 20

_FILLER: Final = memoryview(os.urandom(256 << 10))
"""Random bytes, so that a compressing tunnel cannot make a link look faster."""


class PeerSpeedTester:
    """Runs bandwidth tests against peers, and responds to their tests. Implements `SpeedTester`."""

    def __init__(
        self,
        client: PeerClient,
        server: PeerServer,
        *,
        find_peer: Callable[[str], Peer | None],
        max_rate: Callable[[], float] = lambda: math.inf,
    ) -> None:
        """Register the speed test's send and receive endpoints on `server`.

        Args:
            client: sends requests to peers.
            server: receives requests from peers.
            find_peer: returns the named peer, or None if it is unknown or does not support speed tests.
            max_rate: returns this node's maximum rate in bytes/s, given its upload limit and containerd's
                write speed. A test that requires a higher rate fails.
        """
        self._client = client
        self._find_peer = find_peer
        self._max_rate = max_rate
        server.route(SEND_PATH, self._send)
        server.route(RECEIVE_PATH, self._receive)

    def can_test_with(self, name: str) -> bool:
        return self._find_peer(name) is not None

    async def passes(self, test: SpeedTest) -> bool:
        results: list[bool] = []

        async def request(path: str) -> None:
            results.append(await self._get(path, test))

        async with trio.open_nursery() as nursery:
            if not test.is_download_only:
                nursery.start_soon(request, RECEIVE_PATH)
            nursery.start_soon(request, SEND_PATH)
        return all(results)

    async def _get(self, path: str, test: SpeedTest) -> bool:
        """Return whether the peer responds with 200 and a complete body before the test times out."""
        if (peer := self._find_peer(test.peer)) is None:
            return False
        is_complete = False
        with trio.move_on_after(test.timeout), suppress(WireError, OSError):
            response = await self._client.open(peer, "GET", f"{path}?rate={math.ceil(test.rate)}")
            try:
                size = test.size if path == SEND_PATH else 0
                is_complete = (
                    response.status == 200
                    and response.content_length >= size
                    and await _discard_body(response)
                )
            finally:
                response.close(drained=is_complete)
        return is_complete

    async def _send(self, request: PeerRequest, exchange: PeerExchange) -> None:
        test = _parse_untrusted(request)
        if test.rate > self._max_rate():
            await exchange.respond(409)
            return
        sock, sent = await exchange.start(200, {}, content_length=test.size), 0
        # The peer closes the connection when its test times out.
        with trio.move_on_after(test.timeout), suppress(OSError):
            while sent < test.size:
                sent += await sock.send(_FILLER[: test.size - sent])
        exchange.finish(sent=sent)

    async def _receive(self, request: PeerRequest, exchange: PeerExchange) -> None:
        await exchange.respond(200 if await self._get(SEND_PATH, _parse_untrusted(request)) else 409)


async def _discard_body(response: PeerResponse) -> bool:
    """Read a response body without keeping it, and return whether it was complete."""
    buffer, remaining = bytearray(len(_FILLER)), response.content_length - len(response.head)
    while remaining > 0 and (count := await response.socket.recv_into(buffer)):
        remaining -= count
    return remaining == 0


def _parse_untrusted(request: PeerRequest) -> SpeedTest:
    rate = request.query.get("rate", "")
    if request.method != "GET" or not (rate.isdecimal() and len(rate) <= MAX_RATE_DIGITS and int(rate)):
        raise DecodeError("a speed test must be a GET request with a positive `rate` parameter")
    return SpeedTest(request.sender, int(rate))
