"""Sends directory messages over UDP, or over HTTP when they are too long or UDP is blocked."""

from collections import deque
from collections.abc import Callable
from typing import Final

import structlog

from spegel_gossip.interfaces.routing import Peer
from spegel_gossip.net.wire.client import PeerClient
from spegel_gossip.net.wire.datagrams import DatagramKind, Datagrams
from spegel_gossip.net.wire.response import WireError
from spegel_gossip.routing.directory.messages import Outgoing
from spegel_gossip.routing.lookup import metrics
from spegel_gossip.swim.address import Address

log = structlog.get_logger(__name__)

BATCH_PATH: Final = "/directory/batch"
"""The HTTP endpoint for directory messages that cannot be sent over UDP."""

STREAM_TIMEOUT: Final = 10.0
"""Timeout in seconds for sending a message over HTTP. Must be below `advertisement.BATCH_TIMEOUT`."""

MAX_STREAMS: Final = 8
"""Maximum number of concurrent HTTP requests, so that peers are not flooded when many nodes join at once."""

MAX_WAITING: Final = 8_192
"""Maximum number of messages queued for HTTP. At the limit, the oldest is dropped, like a lost packet."""

TCP_ONLY_INTERVAL: Final = 60.0
"""Seconds to keep using TCP for a member that did not respond over UDP."""


class Transport:
    """Sends routing messages to peers, choosing the address and protocol (UDP or HTTP) for each peer."""

    def __init__(
        self,
        own: tuple[Address, ...],
        datagrams: Datagrams,
        client: PeerClient,
        *,
        is_udp_blocked: Callable[[str], bool],
        wake_driver: Callable[[], None],
    ) -> None:
        """`own` are this node's addresses, which determine the usable address families."""
        self._is_udp_blocked = is_udp_blocked
        self.set_own_addresses(own)
        self._datagrams = datagrams
        self._client = client
        self._peers: dict[str, Peer] = {}
        self._last_address: dict[str, Address] = {}
        self._tcp_only_until: dict[str, float] = {}
        self.streams: deque[Outgoing] = deque(maxlen=MAX_WAITING)
        self._wake_driver = wake_driver

    def set_own_addresses(self, own: tuple[Address, ...]) -> None:
        self._has_v6 = any(":" in address.host for address in own)
        self._has_v4 = any(":" not in address.host for address in own)

    def put(self, peer: Peer) -> None:
        """Add or update a member."""
        self._peers[peer.name] = peer

    def remove(self, name: str) -> None:
        for table in (self._peers, self._last_address, self._tcp_only_until):
            table.pop(name, None)

    def peer(self, name: str) -> Peer | None:
        """Return the live peer with this name, or None if there is none."""
        return self._peers.get(name)

    def record_address(self, name: str, address: Address) -> None:
        """Record the address that a member's datagrams come from."""
        peer = self._peers.get(name)
        if peer is not None and address in peer.addresses:
            self._last_address[name] = address

    def mark_tcp_only(self, name: str, now: float) -> None:
        """Record that a member responded over TCP but not over UDP."""
        if name in self._peers:
            self._tcp_only_until[name] = now + TCP_ONLY_INTERVAL

    def send(self, message: Outgoing, now: float) -> None:
        """Send a message over UDP, or queue it in `streams` if it has to go over HTTP."""
        peer = self._peers.get(message.to)
        if peer is None:
            return
        is_long = len(message.body) > self._datagrams.max_body
        if message.by_stream or is_long or self._is_tcp_only(message.to, now):
            self.streams.append(message)
            self._wake_driver()
        else:
            self.reply(message.body, to=self._address(peer), target=message.to)

    def reply(self, body: bytes, *, to: Address, target: str) -> None:
        """Send `body` in one datagram to the member named `target`, at the address `to`."""
        self._datagrams.send(DatagramKind.DIRECTORY, body, to=to, target=target)

    async def stream(self, message: Outgoing) -> bytes | None:
        """Send a message over HTTP, and return the response or None on failure.

        The caller limits concurrency to `MAX_STREAMS`.
        """
        peer = self._peers.get(message.to)
        if peer is None:
            return None
        try:
            response = await self._client.call(
                peer, "POST", BATCH_PATH, body=message.body, timeout=STREAM_TIMEOUT
            )
        except WireError as exc:
            metrics.BATCHES.labels("failed").inc()
            log.debug("cannot send a directory request to a peer over TCP", to=message.to, reason=str(exc))
            return None
        is_accepted = response.status == 200
        metrics.BATCHES.labels("answered" if is_accepted else "refused").inc()
        return response.body if is_accepted else None

    def _is_tcp_only(self, name: str, now: float) -> bool:
        # This transport's own TCP-only mark expires, because nothing else would retry UDP. The membership
        # layer reports UDP as blocked until its own pings get through.
        return self._tcp_only_until.get(name, 0.0) > now or self._is_udp_blocked(name)

    def _address(self, peer: Peer) -> Address:
        last_address = self._last_address.get(peer.name)
        if last_address in peer.addresses and last_address is not None:
            return last_address
        # For a dual-stack member, use an address family that this node has too.
        for address in peer.addresses:
            if self._has_v6 if ":" in address.host else self._has_v4:
                return address
        return peer.addresses[0]
