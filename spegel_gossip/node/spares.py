"""Sets up image replication, which keeps `--min-copies` copies of each image in the cluster."""

from __future__ import annotations

import time
from contextlib import suppress

import structlog
import trio

from spegel_gossip.diagnostics.cluster.inventory import ImageInventory
from spegel_gossip.interfaces.content import ContentStoreUnavailableError, Emit
from spegel_gossip.interfaces.spares import Image
from spegel_gossip.net.wire.response import WireError
from spegel_gossip.node.assembly import Parts
from spegel_gossip.oci.reference import Reference
from spegel_gossip.replication.spares.census import Census
from spegel_gossip.replication.spares.offer import OFFER_PATH, Reply, encode_offer
from spegel_gossip.replication.spares.receiver import Receiver
from spegel_gossip.replication.spares.replicator import Replicator
from spegel_gossip.replication.spares.room import Room
from spegel_gossip.ring.ring import MAX_MEMBERS
from spegel_gossip.routing.lookup.sessions import HolderSessions
from spegel_gossip.stores.containerd.retention import LayerRetention
from spegel_gossip.stores.containerd.space import SpaceLimits
from spegel_gossip.stores.containerd.spares import ContainerdSpares, remove_all
from spegel_gossip.stores.containerd.store import ContainerdStore
from spegel_gossip.transfer.config import BACKGROUND_CONFIG
from spegel_gossip.transfer.fetcher import PeerBlobFetcher
from spegel_gossip.util.bounded import BoundedTable

log = structlog.get_logger(__name__)


def start_spares(
    parts: Parts, retention: LayerRetention, inventory: ImageInventory, nursery: trio.Nursery
) -> list[Emit]:
    """Start the tasks that maintain the extra image copies required by `--min-copies`.

    Return the callbacks to which the caller must pass the content store's events.
    """
    config, store = parts.config, retention.store
    if config.min_copies == 1:
        nursery.start_soon(_remove_leftovers, store)
        return []
    cluster = _Cluster(parts)
    spares = ContainerdSpares(
        retention,
        SpaceLimits(config.min_free_space, config.spare_budget),
        on_evicted=lambda image: room.refuse(image),
    )
    room: Room = Room(spares)
    census = Census(
        facts=parts.lookup.facts, advertisers=parts.lookup.facts.advertisers, wall_clock=time.time
    )

    async def is_used(image: Image) -> bool:
        return bool((await census.count(image, cluster.is_passive)).users)

    inventory.other_versions = lambda: [
        (local.image.name, local.image.root.digest) for local in spares.images.values()
    ]
    # A fetcher outside the swarm: it takes no fetch lease, and its transfers are not reported as pulls.
    fetcher = PeerBlobFetcher(
        HolderSessions(parts.lookup), parts.peer_client, BACKGROUND_CONFIG, zone=config.zone
    )
    receiver = Receiver(
        store=spares,
        room=room,
        is_used=is_used,
        fetcher=fetcher,
        copies_wanted=config.copies_wanted,
        retry_interval=config.spare_delay,
        prepare=lambda image: parts.resolver.catalog.expect_spare(image.name, image.root.digest),
        on_wrong_blob=fetcher.reject,
    )
    replicator = Replicator(
        node=config.node_name,
        store=spares,
        census=census,
        room=room,
        receiver=receiver,
        copies_wanted=config.copies_wanted,
        delay=config.spare_delay,
        ttl=config.spare_ttl,
        zones=lambda: parts.lookup.ring.zones,
        send_offer=cluster.send_offer,
        is_passive=cluster.is_passive,
        is_registry_up=cluster.is_registry_up,
        adopt_name=cluster.adopt_name,
    )
    retention.release_spares = receiver.give_way
    parts.peer_server.route(OFFER_PATH, receiver.serve)
    parts.diagnosis.add(replicator.findings)
    nursery.start_soon(receiver.run)
    nursery.start_soon(replicator.run)
    return [receiver.on_content, replicator.on_content]


class _Cluster:
    def __init__(self, parts: Parts) -> None:
        self._parts = parts
        self._passive_boots: BoundedTable[str, int] = BoundedTable(MAX_MEMBERS)

    def is_passive(self, name: str) -> bool:
        member = self._parts.gossip.get(name)
        has_refused = member is not None and self._passive_boots.get(name) == member.record.boot
        return has_refused or self._parts.resolver.catalog.is_legacy(name)

    async def send_offer(self, name: str, image: Image) -> Reply:
        peer, member = self._parts.lookup.peer(name), self._parts.gossip.get(name)
        if peer is None or member is None:
            return Reply.DECLINED
        try:
            response = await self._parts.peer_client.call(peer, "POST", OFFER_PATH, body=encode_offer(image))
        except WireError:
            return Reply.DECLINED
        if response.status == Reply.UNSUPPORTED:
            self._passive_boots[name] = member.record.boot
        return Reply.ACCEPTED if response.status == Reply.ACCEPTED else Reply.DECLINED

    async def is_registry_up(self, name: Reference) -> bool:
        return await self._parts.resolver.upstreams.is_up(name)

    async def adopt_name(self, image: Image) -> None:
        resolver = self._parts.resolver
        # The store reports one image per tag, and this node may hold another version of the tag.
        for manifest in image.manifests:
            resolver.scope.add(image.name, manifest.digest)
        await resolver.catalog.copy_confirmation(image.name, image.root.digest)


async def _remove_leftovers(store: ContainerdStore) -> None:
    """Delete the spare copies left by an earlier run with `--min-copies`, once containerd is reachable."""
    while True:
        reconnected = store.link.connected
        with suppress(ContentStoreUnavailableError):
            if count := await store.link.call(remove_all):
                log.info("removed the spare image copies, because --min-copies is 1", count=count)
            return
        await reconnected.wait()
