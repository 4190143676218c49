"""Sends and serves the TCP requests of the membership protocol: table exchanges (push-pulls) and pings.

After each call into `Swim`, the `flush` callback sends the messages and events that the call queued.
"""

from collections.abc import Callable

import structlog
import trio

from spegel_gossip.errors import DecodeError
from spegel_gossip.interfaces.routing import Peer
from spegel_gossip.membership.gossip.joining import SeedFailure, seed_failure
from spegel_gossip.membership.gossip.tcp_watch import PADDING, PING_PATH
from spegel_gossip.net.wire.client import PeerClient
from spegel_gossip.net.wire.metrics import RateLimitedLog
from spegel_gossip.net.wire.response import WireError
from spegel_gossip.net.wire.server import PeerExchange, PeerRequest
from spegel_gossip.swim.address import Address
from spegel_gossip.swim.engine import Swim
from spegel_gossip.swim.exchanges import Turns
from spegel_gossip.swim.outbox import PushPull, Stream, TcpPing
from spegel_gossip.util.bounded import BoundedTable

log = structlog.get_logger(__name__)

PUSH_PULL_PATH = "/gossip/push-pull"

PUSH_PULL_TIMEOUT = 10.0
"""Timeout in seconds for each HTTP request of a membership table exchange (memberlist's TCPTimeout)."""

MAX_SERVED_PUSH_PULLS = 16
"""Maximum number of membership table exchange requests served concurrently.

At 5,000 members a response can reach 500 kB, and thousands of nodes contact the same seed when a cluster
starts.

At the limit, further requests wait.
"""

MAX_SEED_FAILURES = 64
"""Maximum number of seeds whose last error is kept. At the limit, `doctor` omits the oldest."""


class Streams:
    def __init__(self, engine: Swim, client: PeerClient, flush: Callable[[], None]) -> None:
        self._engine = engine
        self._client = client
        self._flush = flush
        self._serving = trio.CapacityLimiter(MAX_SERVED_PUSH_PULLS)
        self._log_failed = RateLimitedLog("unhandled exception in a membership table exchange")
        self.seed_failures: BoundedTable[Address, SeedFailure] = BoundedTable(MAX_SEED_FAILURES)
        self.open_count = 0
        """Number of outgoing TCP exchanges in progress."""
        self._merging = 0
        self._has_merged = False

    @property
    def awaits_members(self) -> bool:
        """Whether a peer's table is being merged, or the first one may be under way."""
        return self._merging > 0 or (self.open_count > 0 and not self._has_merged)

    def open(self, stream: Stream, nursery: trio.Nursery) -> None:
        """Start a table exchange or TCP ping in the background. `Swim` limits how many run at once."""
        self.open_count += 1
        nursery.start_soon(self._run, stream)

    async def serve_push_pull(self, request: PeerRequest, exchange: PeerExchange) -> None:
        """Respond to a peer's request to synchronise membership tables."""
        async with self._serving:
            body = await self._run_in_steps(
                self._engine.answer_push_pull_in_turns(request.body, request.sender)
            )
            self._has_merged |= not body  # only a request with entries has an empty response
            await exchange.respond(200, body=body, sealed=True)

    async def serve_ping(self, request: PeerRequest, exchange: PeerExchange) -> None:
        """Respond to a ping over TCP. The response is padded on request, to test large packets."""
        wanted = request.query.get("bytes", "")
        padding = PADDING if wanted == str(PADDING) else 0
        await exchange.respond(200, body=bytes(padding), sealed=True)

    async def _run(self, stream: Stream) -> None:
        try:
            match stream:
                case PushPull():
                    await self._push_pull(stream)
                case TcpPing():
                    await self._tcp_ping(stream)
        finally:
            self.open_count -= 1
            self._flush()

    async def _push_pull(self, exchange: PushPull) -> None:
        engine = self._engine
        peer = Peer(exchange.peer, "", exchange.addresses)
        try:
            response = await self._post(peer, engine.push_pull_hashes(trio.current_time()))
            claims = await self._run_in_steps(engine.push_pull_claims_in_turns(response, exchange))
            self._has_merged |= engine.n > 1
            if claims is not None:
                await self._post(peer, claims)
        except Exception as exc:  # noqa: BLE001 - a bug triggered by a response must not stop the node
            if not isinstance(exc, WireError | DecodeError):
                self._log_failed.failed(exc, peer=exchange.peer)
            elif not exchange.peer:
                self.seed_failures[exchange.addresses[0]] = seed_failure(exchange.addresses[0], exc)
            # Only at debug level, because this failure repeats often while a seed node is down.
            log.debug(
                "membership table exchange with a peer failed",
                peer=exchange.peer,
                addresses=[str(address) for address in exchange.addresses],
                reason=str(exc),
            )
            engine.push_pull_failed(exchange, trio.current_time())
        else:
            self.seed_failures.pop(exchange.addresses[0], None)
            engine.push_pull_done(exchange, trio.current_time())

    async def _run_in_steps[T](self, turns: Turns[T]) -> T:
        """Run the generator `turns` to completion, yielding to the event loop after each step."""
        next(turns)
        self._merging += 1
        try:
            while True:
                try:
                    turns.send(trio.current_time())
                finally:
                    self._flush()
                await trio.lowlevel.checkpoint()
        except StopIteration as end:
            result: T = end.value
            return result
        finally:
            self._merging -= 1

    async def _post(self, peer: Peer, body: bytes) -> bytes:
        response = await self._client.call(peer, "POST", PUSH_PULL_PATH, body=body, timeout=PUSH_PULL_TIMEOUT)
        if response.status != 200:
            raise DecodeError(f"the membership table exchange failed with HTTP {response.status}")
        return response.body

    async def _tcp_ping(self, ping: TcpPing) -> None:
        peer = Peer(ping.peer, "", ping.addresses)
        try:
            response = await self._client.call(peer, "GET", PING_PATH)
        except WireError:
            return
        if response.status == 200:
            self._engine.tcp_ping_answered(ping, trio.current_time())
