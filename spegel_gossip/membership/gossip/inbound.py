"""Checks that other members can reach this node, by asking them to connect back.

A node cannot test its own firewall or advertised address: its outbound connections work either way.
"""

import random
from collections.abc import Awaitable, Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Final

import trio

from spegel_gossip.interfaces.routing import Peer
from spegel_gossip.membership.gossip.tcp_watch import TCP_CHECK_TIMEOUT, TcpFailure, TcpFault, probe_tcp
from spegel_gossip.net.wire.client import PeerClient
from spegel_gossip.net.wire.response import WireError
from spegel_gossip.net.wire.server import PeerExchange, PeerRequest
from spegel_gossip.swim.address import Address
from spegel_gossip.util.findings import Check, Finding, format_names

CONNECT_BACK_PATH: Final = "/gossip/connect-back"
"""The path at which a member asks a peer to connect back to it.

The response body is `RESULT HOST`. RESULT is `OK` or the name of a `TcpFault`, and HOST is the source address
of the request.
"""

JOIN_DELAY: Final = 2.0
"""Seconds between joining and first checking that peers can connect to this node.

The delay lets the other members learn of this node.
"""

CHECK_INTERVAL: Final = 900.0
RECHECK_INTERVAL: Final = 30.0
"""Seconds before checking again that peers can connect to this node, after a failed or inconclusive check."""

CONFIRMATIONS: Final = 2
"""Number of additional members that are asked to connect back after the first attempt fails."""


@dataclass(frozen=True, slots=True)
class ConnectBack:
    """The result of a member's attempt to connect to this node."""

    member: str
    fault: TcpFault | None
    source_host: str
    """This node's IP address, as seen by the member that was asked to connect back."""


class InboundCheck:
    def __init__(
        self,
        request: Callable[[Peer], Awaitable[ConnectBack | None]],
        sample_peers: Callable[[int], Sequence[Peer]],
    ) -> None:
        self._request = request
        self._sample_peers = sample_peers
        self._failures: list[ConnectBack] = []
        self.has_joined = trio.Event()

    async def run(self, rng: random.Random) -> None:
        await self.has_joined.wait()
        await trio.sleep(JOIN_DELAY)
        while True:
            interval = CHECK_INTERVAL if await self.check() else RECHECK_INTERVAL
            await trio.sleep(interval * rng.uniform(0.75, 1.25))

    async def check(self) -> bool:
        """Ask a few members to connect to this node, and return whether any of them succeeded."""
        peers = self._sample_peers(1 + CONFIRMATIONS)
        results: list[ConnectBack] = []

        async def attempt(peer: Peer) -> None:
            if (result := await self._request(peer)) is not None:
                results.append(result)

        with trio.move_on_after(TCP_CHECK_TIMEOUT):
            for group in (peers[:1], peers[1:] or peers):
                async with trio.open_nursery() as nursery:
                    for peer in group:
                        nursery.start_soon(attempt, peer)
                if any(result.fault is None for result in results):
                    self._failures = []
                    return True
        self._failures = results
        return False

    def findings(self, advertised: Sequence[Address]) -> Iterator[Finding]:
        if not self._failures or (fault := self._failures[0].fault) is None:
            return
        source = self._failures[0].source_host
        if source in {address.host for address in advertised}:
            source = ""
        names = format_names(sorted({result.member for result in self._failures}))
        failure = TcpFailure("this node", advertised[0], fault, "", source)
        # An unconfirmed failure may be the fault of that one peer.
        report = Check.PEER_TCP.fail if len(self._failures) > 1 else Check.PEER_TCP.warn
        yield report(
            f"{names} cannot reach this node at {failure.address}: {failure.symptom}",
            failure.remedy(source="the other nodes"),
            cause="peers cannot connect to the node's advertised address",
        )


async def request_connect_back(client: PeerClient, peer: Peer) -> ConnectBack | None:
    """Ask `peer` to connect to this node, and return the result.

    Return None if the peer is unreachable, or does not know this node yet.
    """
    try:
        response = await client.call(peer, "POST", CONNECT_BACK_PATH, body=b"", timeout=TCP_CHECK_TIMEOUT)
    except WireError:
        return None
    match response.status, response.body[:256].decode(errors="replace").split():
        case 200, [result, host, *_] if result == "OK" or result in TcpFault.__members__:
            return ConnectBack(peer.name, TcpFault.__members__.get(result), host)
        case _:
            return None


async def serve_connect_back(
    client: PeerClient, peer_of: Callable[[str], Peer | None], request: PeerRequest, exchange: PeerExchange
) -> None:
    """Handle a connect-back request by probing its sender over TCP, and respond with the result.

    The addresses come from the member table, so the request cannot direct the probe at another host.
    """
    peer = peer_of(request.sender)
    if peer is None:
        await exchange.respond(404, sealed=True)
        return
    failure = await probe_tcp(client, peer)
    result = "OK" if failure is None else failure.fault.name
    await exchange.respond(200, body=f"{result} {request.address.host}".encode(), sealed=True)
