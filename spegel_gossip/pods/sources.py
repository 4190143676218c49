"""Orders the sources of a manifest or a blob, and remembers the peers that have kept a build waiting."""

import math
from collections.abc import AsyncGenerator
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

import trio

from spegel_gossip.interfaces.keys import RepositoryBlob
from spegel_gossip.interfaces.routing import Peer, RoutingError
from spegel_gossip.net.wire.response import WireError
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.reference import Reference, pinned, repository_of
from spegel_gossip.pods.claims import Claims
from spegel_gossip.routing.lookup.router import Lookup
from spegel_gossip.swarm.schedule import SLACK
from spegel_gossip.transfer.peers import MAX_PEERS
from spegel_gossip.transfer.requests import HolderFailedError, StopReason
from spegel_gossip.transfer.swarm import Swarm
from spegel_gossip.util.bounded import BoundedTable

MAX_TRIES: Final = 2
"""Holders, and also claimants, that are tried before the registry."""

AVOID_INTERVAL: Final = 30.0
"""Seconds for which a silent or slow peer comes after the registry. A build then waits for it only once."""


@dataclass(frozen=True, slots=True)
class Part:
    """A manifest, a config or a layer, as a part of one repository."""

    image: Reference
    digest: Digest

    is_in_outage: bool = False
    """Whether the cluster has resolved the image's name, so that the registry is the last resort."""

    @property
    def name(self) -> Reference:
        return pinned(self.image, self.digest)

    @property
    def key(self) -> RepositoryBlob:
        return RepositoryBlob(repository_of(self.image), self.digest)


@dataclass(frozen=True, slots=True)
class PeerSource:
    peer: Peer

    is_claimant: bool = False
    """Whether the peer is still downloading the part, and so is only as fast as the registry."""

    is_last_resort: bool = False


class PartSources:
    def __init__(self, lookup: Lookup, claims: Claims, swarm: Swarm) -> None:
        self._lookup = lookup
        self._claims = claims
        self._reach = swarm.engine.reach
        self.peers = swarm.peers
        self._avoided_until: BoundedTable[str, float] = BoundedTable(MAX_PEERS)

    async def holders(self, part: Part) -> list[Peer]:
        """Return the peers with a complete copy, the nearest first."""
        with suppress(RoutingError):
            suspects = self.peers.suspects.of(part.digest)
            return [one for one in (await self._lookup.lookup(part.key)).holders if one.name not in suspects]
        return []

    async def has_good_holder(self, part: Part) -> bool:
        return any(self._beats_registry(one.name, part) for one in await self.holders(part))

    async def in_order(self, part: Part) -> AsyncGenerator[PeerSource | None]:
        """Yield the next source whenever the one before has failed. None stands for the registry."""
        holders = (await self.holders(part))[: self.peers.config.max_sources]
        if not part.is_in_outage:
            good = [one for one in holders if self._beats_registry(one.name, part)][:MAX_TRIES]
            for holder in good:
                yield PeerSource(holder)
            failed = ""
            for _ in range(MAX_TRIES):
                if (claimant := await self._claim(part, failed)) is None:
                    break
                if claimant not in good and self._beats_registry(claimant.name, part):
                    yield PeerSource(claimant, is_claimant=True)
                failed = claimant.name
            yield None
        for holder in holders:
            yield PeerSource(holder, is_last_resort=True)
        if part.is_in_outage:
            yield None

    def failed(self, source: PeerSource, failure: HolderFailedError) -> None:
        if failure.reason.is_timeout or failure.reason is StopReason.SLOW:
            self._avoid(source.peer.name)

    def _avoid(self, name: str) -> None:
        self._avoided_until[name] = trio.current_time() + AVOID_INTERVAL

    def _is_avoided(self, name: str) -> bool:
        return trio.current_time() < self._avoided_until.get(name, -math.inf)

    def _beats_registry(self, name: str, part: Part) -> bool:
        is_near = self._lookup.distance(name) <= self._reach(part.image.registry)
        return is_near and not self._is_avoided(name) and name not in self.peers.suspects.of(part.digest)

    async def _claim(self, part: Part, failed: str) -> Peer | None:
        owners = [one for one in self._claims.owners(part.key) if not self._is_avoided(one)]
        time_limit = self.peers.stretched(SLACK / MAX_TRIES)
        for owner in owners[:MAX_TRIES]:
            try:
                return await self._claims.claim(part.key, owner, failed=failed, time_limit=time_limit)
            except WireError:
                self._avoid(owner)
        return None
