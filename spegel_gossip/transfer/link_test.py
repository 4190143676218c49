"""Measures how many more bytes/s this node's link can carry, by moving filler as a blob would move.

`GET /link-test/filler?bytes=N` returns N bytes. `GET /link-test/read-me?bytes=N` makes the peer download such
bytes from the requester, and returns their rate.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Final

import trio

from spegel_gossip.errors import DecodeError
from spegel_gossip.interfaces.routing import Peer
from spegel_gossip.net.splice.delivery import BodyWriter, Throttle, TransferError
from spegel_gossip.net.wire.client import PeerClient
from spegel_gossip.net.wire.response import WireError
from spegel_gossip.net.wire.server import PeerExchange, PeerRequest, PeerServer
from spegel_gossip.routing.swarm.bypass import TEST_TIMEOUT, LinkTest

FILLER_PATH: Final = "/link-test/filler"
READ_ME_PATH: Final = "/link-test/read-me"

SETUP_TIMEOUT: Final = 1.0
"""Seconds allowed for connecting before the measurement, and for a sender to finish after it."""

MAX_DIGITS: Final = 15

_FILLER: Final = memoryview(os.urandom(256 << 10))
"""Random bytes, so that a compressing tunnel cannot make a link look faster."""


class LinkTester:
    def __init__(
        self,
        client: PeerClient,
        server: PeerServer,
        *,
        find_peer: Callable[[str], Peer | None],
        throttle: Throttle | None = None,
    ) -> None:
        self._client = client
        self._find_peer = find_peer
        self._throttle = throttle
        server.route(FILLER_PATH, self._send_filler)
        server.route(READ_ME_PATH, self._read_requester)

    async def measure(self, test: LinkTest) -> float:
        """Return the rate of the filler in bytes/s. A partner that fails contributes nothing."""
        partners = [peer for peer in map(self._find_peer, test.partners) if peer is not None]
        if not (test.is_upload and partners):
            return await self._download(partners, test.size)
        with suppress(WireError, DecodeError):
            response = await self._client.call(
                partners[0], "GET", f"{READ_ME_PATH}?bytes={test.size}", timeout=2 * SETUP_TIMEOUT
            )
            return _number_untrusted(response.body.decode(errors="replace"))
        return 0.0

    async def _download(self, partners: Sequence[Peer], size: int) -> float:
        """Return the lower of the rates over the whole test and over its second half.

        A traffic shaper's burst inflates the first half, and a pause of this process can inflate the second.
        """
        moved, scope = 0, trio.CancelScope()
        marks: list[tuple[float, int]] = []

        def on_bytes(count: int) -> None:
            nonlocal moved
            moved, now = moved + count, trio.current_time()
            if moved >= size:
                scope.cancel()
            elif len(marks) == 1 and (2 * moved >= size or 2 * (now - started_at) >= TEST_TIMEOUT):
                marks.append((now, moved))

        with trio.move_on_after(SETUP_TIMEOUT):
            await self._read_from(partners, 0, lambda _count: None)
        marks.append((started_at := trio.current_time(), 0))
        with scope, trio.move_on_after(TEST_TIMEOUT):
            await self._read_from(partners, size, on_bytes)
        now = trio.current_time()
        return min(((moved - before) / (now - at) for at, before in marks if now > at), default=0.0)

    async def _read_from(self, partners: Sequence[Peer], size: int, on_bytes: Callable[[int], None]) -> None:
        async def read(peer: Peer) -> None:
            with suppress(WireError, OSError):
                response = await self._client.open(peer, "GET", f"{FILLER_PATH}?bytes={size}")
                left, buffer = response.content_length - len(response.head), bytearray(len(_FILLER))
                try:
                    on_bytes(len(response.head))
                    while left > 0 and (count := await response.socket.recv_into(buffer)):
                        left -= count
                        on_bytes(count)
                finally:
                    response.close(drained=not left)

        async with trio.open_nursery() as nursery:
            for peer in partners:
                nursery.start_soon(read, peer)

    async def _send_filler(self, request: PeerRequest, exchange: PeerExchange) -> None:
        size = _number_untrusted(request.query.get("bytes", ""))
        sock = await exchange.start(200, {}, content_length=size)
        writer = BodyWriter(sock, progress_timeout=SETUP_TIMEOUT, throttle=self._throttle)
        with trio.move_on_after(TEST_TIMEOUT + SETUP_TIMEOUT), suppress(TransferError):
            while writer.moved < size:
                await writer.write_paced(_FILLER[: size - writer.moved])
                await trio.lowlevel.checkpoint()
        exchange.finish(sent=writer.moved)

    async def _read_requester(self, request: PeerRequest, exchange: PeerExchange) -> None:
        size, peer = _number_untrusted(request.query.get("bytes", "")), self._find_peer(request.sender)
        rate = await self._download([] if peer is None else [peer], size)
        await exchange.respond(200, body=b"%d" % rate)


def _number_untrusted(text: str) -> int:
    if not (text.isascii() and text.isdecimal() and len(text) <= MAX_DIGITS):
        raise DecodeError(f"a link test needs a number of at most {MAX_DIGITS} digits, got {text[:40]!r}")
    return int(text)
