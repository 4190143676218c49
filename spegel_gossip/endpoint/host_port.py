"""Keeps the endpoint to its own node where a hostPort forwards that node's loopback into a pod.

The pod's address is open to other pods, and some network plugins forward the port from all of the node's
addresses. So the endpoint checks where each request comes from.

A node usually reaches its pods from their gateway's address or from its own. It may use any other address
that it has, and a pod cannot list those. A test pull with a secret name shows which one containerd uses.
"""

from __future__ import annotations

import ipaddress
import math
import secrets
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from typing import Final, cast

import structlog
import trio

from spegel_gossip.interfaces.pulling import ImagePuller, PullFailedError
from spegel_gossip.net.http.connection import Exchange
from spegel_gossip.net.routes import IpAddress, IpNetwork
from spegel_gossip.oci.reference import Reference
from spegel_gossip.swim.address import Address
from spegel_gossip.util.bounded import BoundedTable

log = structlog.get_logger(__name__)

SOURCE_TEST_INTERVAL: Final = 30.0
"""Seconds between the test pulls that requests from unknown addresses can cause."""

SOURCE_TEST_TIMEOUT: Final = 2.0
"""Seconds for which such requests wait for the test."""

REFUSAL_LOG_INTERVAL: Final = 60.0

PEER_SOURCE_TTL: Final = 600.0
"""Seconds for which the source address of a peer's latest request counts as evidence of masquerading."""

MAX_PEER_SOURCES: Final = 64
"""Peers whose source address is remembered. At the limit, the peer with the oldest request is forgotten."""

_REPOSITORY: Final = "spegel-gossip"


@dataclass(slots=True)
class _ExpectedRequest:
    tag: str = field(default_factory=lambda: f"test-{secrets.token_hex(16)}")
    scope: trio.CancelScope = field(default_factory=trio.CancelScope)
    source: IpAddress | None = None

    @property
    def path(self) -> str:
        return f"/v2/{_REPOSITORY}/manifests/{self.tag}"


class HostPortGuard:
    def __init__(
        self,
        mirror: Address,
        *,
        node_addresses: Iterable[IpAddress],
        other_clients: Sequence[IpNetwork],
        puller: ImagePuller | None,
        is_paused: Callable[[], bool],
    ) -> None:
        """`mirror` is the address in hosts.toml, and `puller` pulls through the node's containerd."""
        self._mirror = mirror
        self._node_addresses = frozenset(node_addresses)
        self._other_clients = other_clients
        self._puller = puller
        self._is_paused = is_paused
        self._containerd_address: IpAddress | None = None
        self._expected: dict[str, _ExpectedRequest] = {}
        self._peer_sources: BoundedTable[str, tuple[str, float]] = BoundedTable(MAX_PEER_SOURCES)
        self._testing = trio.Lock()
        self._tested_at = -math.inf
        self._logged_at = -math.inf

        self.reached_at = -math.inf
        """When the node last sent a request to the mirror's address."""

    async def admits(self, exchange: Exchange) -> bool:
        """Return whether to respond to a request."""
        source = _ip_of(exchange.peer)
        if expected := self._expected.pop(exchange.request.path, None):
            expected.source = source
            expected.scope.cancel()
            # After a response, containerd would take the test pull to its next host.
            with exchange.cancel_on_disconnect():
                await trio.sleep(SOURCE_TEST_TIMEOUT)
            return False
        # Any client can send this header, so it only decides whether a test is worthwhile.
        if exchange.request.headers.get("host") == str(self._mirror):
            if not self._is_node(source):
                await self._test_if_due()
            if self._is_node(source):
                self.reached_at = trio.current_time()
        is_own_pod = source == _ip_of(exchange.connection.socket.getsockname())
        if is_own_pod or self._is_node(source) or any(source in one for one in self._other_clients):
            return True
        self._log_refusal(source)
        return False

    async def find_containerd(self) -> None:
        """Have containerd pull from the mirror's address, and admit the address that its request comes from.

        Naming the mirror as the registry works whether or not containerd reads hosts.toml. The caller sets
        the timeout.

        Raises:
            PullFailedError: the pull ended without a request to the mirror.
        """
        if self._puller is None or self._is_paused():
            return
        with self._until_requested() as expected:
            await self._puller.pull(Reference(str(self._mirror), _REPOSITORY, expected.tag, None))
        if expected.source is not None:
            self._containerd_address = expected.source
            self.reached_at = trio.current_time()

    async def is_masqueraded(self, address: Address) -> bool:
        """Return whether this pod's own request to `address` arrives here as one of the node.

        The caller sets the timeout.
        """
        with self._until_requested() as expected, suppress(OSError, trio.BrokenResourceError):
            async with await trio.open_tcp_stream(address.host, address.port) as stream:
                await stream.send_all(f"HEAD {expected.path} HTTP/1.1\r\nHost: {address}\r\n\r\n".encode())
                await stream.receive_some()
        return expected.source is not None and self._is_node(expected.source)

    def record_peer(self, name: str, source: Address) -> None:
        """Record the source address of an authenticated request from another node's mirror."""
        self._peer_sources[name] = source.host, trio.current_time()

    def masqueraded_peers(self) -> list[str]:
        """Return the peers whose latest request arrived from one of this node's addresses."""
        return sorted(
            name
            for name, (host, seen_at) in self._peer_sources.items()
            if trio.current_time() - seen_at < PEER_SOURCE_TTL and self._is_node(ipaddress.ip_address(host))
        )

    def _is_node(self, source: IpAddress) -> bool:
        return source in self._node_addresses or source == self._containerd_address

    async def _test_if_due(self) -> None:
        """Wait for the running test, or run a test if one is due. A paused mirror keeps its test due."""
        async with self._testing:
            if self._is_paused() or trio.current_time() < self._tested_at + SOURCE_TEST_INTERVAL:
                return
            self._tested_at = trio.current_time()
            with trio.move_on_after(SOURCE_TEST_TIMEOUT), suppress(PullFailedError):
                await self.find_containerd()

    @contextmanager
    def _until_requested(self) -> Iterator[_ExpectedRequest]:
        """Yield a request that no other client can guess, and cancel the block when it arrives."""
        expected = _ExpectedRequest()
        self._expected[expected.path] = expected
        try:
            with expected.scope:
                yield expected
        finally:
            self._expected.pop(expected.path, None)

    def _log_refusal(self, source: IpAddress) -> None:
        if trio.current_time() < self._logged_at + REFUSAL_LOG_INTERVAL:
            return
        self._logged_at = trio.current_time()
        log.warning(
            "refused a request from outside this node; to serve that client, add it with --registry-client",
            client=str(source),
        )


def _ip_of(socket_address: object) -> IpAddress:
    """A listener on `::` reports IPv4 addresses in their mapped form."""
    address = ipaddress.ip_address(cast("tuple[str, int]", socket_address)[0])
    if address.version == 6 and address.ipv4_mapped is not None:
        return address.ipv4_mapped
    return address
