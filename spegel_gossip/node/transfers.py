"""Builds the components that move blobs between nodes."""

from __future__ import annotations

from typing import Final

from spegel_gossip.config import NodeConfig
from spegel_gossip.config.values import Store
from spegel_gossip.interfaces.content import ContentStore
from spegel_gossip.ledger.downloads import Downloads
from spegel_gossip.membership.gossip.driver import Gossip
from spegel_gossip.net.splice.delivery import Throttle
from spegel_gossip.net.splice.pump import Pump
from spegel_gossip.net.wire.client import PeerClient
from spegel_gossip.net.wire.server import PeerServer
from spegel_gossip.node.machine import Machine
from spegel_gossip.registry.resolve.resolver import Resolver
from spegel_gossip.routing.lookup.router import Lookup
from spegel_gossip.routing.swarm.node import SwarmNode
from spegel_gossip.transfer.config import TransferConfig
from spegel_gossip.transfer.fetcher import PeerBlobFetcher
from spegel_gossip.transfer.link_test import LinkTester
from spegel_gossip.transfer.peers import Peers
from spegel_gossip.transfer.server import TransferServer
from spegel_gossip.transfer.swarm import Swarm

_RELEASES_WITHOUT_PIECES: Final = ("0.1.", "0.2.", "0.3.")


def make_transfers(
    config: NodeConfig,
    *,
    store: ContentStore,
    lookup: Lookup,
    gossip: Gossip,
    resolver: Resolver,
    downloads: Downloads,
    client: PeerClient,
    server: PeerServer,
    pump: Pump,
    machine: Machine,
) -> tuple[PeerBlobFetcher, Swarm]:
    """Return the fetcher and the swarm's driver, and register the routes that serve peers.

    With `--no-swarm` the node stays out of swarms, but still coordinates the blobs that it owns.
    """

    def has_pieces(name: str) -> bool:
        member = gossip.get(name)
        return member is None or not member.record.version.startswith(_RELEASES_WITHOUT_PIECES)

    limits = TransferConfig(
        max_uploads=config.max_uploads,
        max_partial_uploads=config.max_partial_uploads,
        upload_rate=config.upload_limit,
    )
    throttle = None if config.upload_limit is None else Throttle(config.upload_limit)
    peers = Peers(
        lookup, client, limits, zone=config.zone, downloads=downloads, registry_serves=resolver.serves_blob
    )
    engine = SwarmNode(
        lookup.directory,
        machine.rng,
        can_yield=config.store is Store.CONTAINERD,  # `pull` treats an empty response as a failure
        can_reach=lookup.can_reach,
        is_blocked=lambda name: gossip.tcp_failure(name) is not None,
        has_pieces=has_pieces,
    )
    swarm = Swarm(
        engine,
        store=store,
        peers=peers,
        tester=LinkTester(client, server, find_peer=lookup.peer, throttle=throttle),
        find_peer=lookup.peer,
        send=lookup.send_swarm_message,
        bypass_registry=resolver.confirming_registry if config.bypass_slow_peers else lambda _digest: None,
        lacks_registry=resolver.lacks_registry,
        cpu_clock=machine.cpu_clock,
    )
    lookup.carry_swarm(swarm.receive)
    lookup.directory.attach_swarm(engine.owner.describe, swarm.holder_added)
    TransferServer(store, server, limits, pump=pump, throttle=throttle, swarm=swarm)
    return PeerBlobFetcher(peers, swarm if config.swarm else None), swarm
