"""Lets one node download a digest for all: the first that claims it at the digest's ring owner.

A claim never expires. A node that gets nothing from the claimant names it in a second request, and so takes
the claim over. No pull knows of claims, so no pull ever waits for a base. While a node joins or leaves,
the rings can name different owners, and each owner lets one node download the digest.
"""

from typing import Final
from urllib.parse import urlencode

from spegel_gossip.interfaces.keys import RepositoryBlob, pack_key
from spegel_gossip.interfaces.routing import Peer
from spegel_gossip.net.wire.client import PeerClient
from spegel_gossip.net.wire.response import WireError
from spegel_gossip.net.wire.server import PeerExchange, PeerRequest, PeerServer
from spegel_gossip.routing.lookup.router import Lookup
from spegel_gossip.util.bounded import BoundedTable

CLAIMS_PATH: Final = "/bases/claims"

MAX_CLAIMS: Final = 4_096
"""At the limit, the oldest claim is forgotten, which can cost a second download."""


class Claims:
    def __init__(self, lookup: Lookup, client: PeerClient, server: PeerServer) -> None:
        self._lookup = lookup
        self._client = client
        self._name = lookup.directory.name
        self._claimants: BoundedTable[str, str] = BoundedTable(MAX_CLAIMS)
        server.route(CLAIMS_PATH, self._serve, method="POST")

    def owners(self, key: RepositoryBlob) -> tuple[str, ...]:
        return self._lookup.directory.live_owners(pack_key(key))

    async def claim(self, key: RepositoryBlob, owner: str, *, failed: str, time_limit: float) -> Peer | None:
        """Return the node that downloads a digest, or None if this node should.

        Raises:
            WireError: the owner does not respond, or does not serve pods.
        """
        subject = f"{key.repository}@{key.digest}"
        if (peer := self._lookup.peer(owner)) is None:  # This node is the owner.
            return self._lookup.peer(self._decide(subject, self._name, failed))
        path = f"{CLAIMS_PATH}?{urlencode({'subject': subject, 'failed': failed})}"
        response = await self._client.call(peer, "POST", path, timeout=time_limit)
        if response.status != 200:
            raise WireError(owner, f"the peer responded with HTTP {response.status}")
        return self._lookup.peer(response.body.decode(errors="replace"))

    def _decide(self, subject: str, requester: str, failed: str) -> str:
        claimant = self._claimants.get(subject, requester)
        if claimant == failed or claimant not in self._lookup.directory.members:
            claimant = requester
        self._claimants[subject] = claimant
        return claimant

    async def _serve(self, request: PeerRequest, exchange: PeerExchange) -> None:
        query = request.query
        claimant = self._decide(query.get("subject", ""), request.sender, query.get("failed", ""))
        await exchange.respond(200, body=claimant.encode())
