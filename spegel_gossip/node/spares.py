"""Sets up spares: the copies for `--min-copies`, and the store that warm images share."""

from collections.abc import Iterator
from contextlib import suppress
from functools import partial

import structlog

from spegel_gossip.config import NodeConfig
from spegel_gossip.interfaces.content import ContentStoreUnavailableError
from spegel_gossip.interfaces.spares import Image
from spegel_gossip.net.wire.response import WireError
from spegel_gossip.node.assembly import Parts
from spegel_gossip.node.storage import holds_spares
from spegel_gossip.node.tasks import Supervisor
from spegel_gossip.node.warming import Warming
from spegel_gossip.oci.reference import Reference
from spegel_gossip.replication.spares.census import Census
from spegel_gossip.replication.spares.offer import OFFER_PATH, Reply, encode_offer
from spegel_gossip.replication.spares.receiver import SpareReceiver
from spegel_gossip.replication.spares.replicator import Replicator
from spegel_gossip.replication.spares.room import Room
from spegel_gossip.ring.ring import MAX_MEMBERS
from spegel_gossip.stores.containerd.copies.copier import ImageCopier
from spegel_gossip.stores.containerd.copies.deletion import delete_copies
from spegel_gossip.stores.containerd.copies.records import CopyKind
from spegel_gossip.stores.containerd.copies.spares import ContainerdSpares
from spegel_gossip.stores.containerd.store import ContainerdStore
from spegel_gossip.util.bounded import BoundedTable
from spegel_gossip.util.findings import Finding

log = structlog.get_logger(__name__)

MAX_PASSIVE_MEMBERS = MAX_MEMBERS
"""Members that are known to run without `--min-copies`. At the limit, the oldest is asked again."""


class Spares:
    def __init__(self, parts: Parts, copier: ImageCopier) -> None:
        self._parts, self._keeper, config = parts, copier.keeper, parts.config
        self._cluster = _Cluster(parts)
        self.store = ContainerdSpares(
            copier,
            has_budget=config.spare_budget is not None,
            warms_images=config.warms_images,
            on_evicted=self._on_evicted,
            on_given_up=lambda image: self.room.on_given_up(image),
        )
        self.room: Room = Room(self.store)
        self.warming = Warming(parts, self.store, self.room)
        self._replicator: Replicator | None = None

    def findings(self) -> Iterator[Finding]:
        if self._replicator is not None:
            yield from self._replicator.findings()

    def _on_evicted(self, image: Image) -> None:
        # Kept layers make the kubelet collect, so that is no reason for a warning or a growing back-off.
        if self._keeper.may_be_collecting():
            self.room.refuse(image)
        else:
            self.room.on_evicted(image)

    def images(self) -> list[Image]:
        """Return the local images, including spares and warm images, if this node holds such copies."""
        held = self.store.images.values() if holds_spares(self._parts.config) else ()
        return [local.image for local in held]

    def start(self, tasks: Supervisor) -> None:
        config = self._parts.config
        self.warming.start(tasks)
        if not all(_kept_kinds(config).values()):
            tasks.start_soon("spare-cleanup", _remove_leftovers, self._keeper.store, config)
        if holds_spares(config):
            self._keeper.manage(self.store)
        if config.min_copies > 1:
            self._start_replication(tasks)

    def _start_replication(self, tasks: Supervisor) -> None:
        parts, config, cluster = self._parts, self._parts.config, self._cluster
        receiver = SpareReceiver(
            room=self.room,
            is_used=cluster.is_used,
            copies_wanted=config.copies_wanted,
            retry_interval=config.spare_delay,
            is_paused=parts.declarations.is_paused,
        )
        replicator = Replicator(
            node=config.node_name,
            store=self.store,
            census=cluster.census,
            room=self.room,
            receiver=receiver,
            copies_wanted=config.copies_wanted,
            delay=config.spare_delay,
            ttl=config.spare_ttl,
            zones=lambda: parts.lookup.ring.zones,
            send_offer=cluster.send_offer,
            is_passive=cluster.is_passive,
            is_registry_up=cluster.is_registry_up,
            adopt_name=cluster.adopt_name,
            is_paused=parts.declarations.is_paused,
        )
        parts.peer_server.route(OFFER_PATH, receiver.serve)
        self._replicator = replicator
        tasks.start_soon("spare-receiver", receiver.run)
        tasks.start_soon("spare-replicator", replicator.run)
        tasks.subscribe("spare-replicator", replicator.on_content)


class _Cluster:
    def __init__(self, parts: Parts) -> None:
        self._parts = parts
        self._passive_boots: BoundedTable[str, int] = BoundedTable(MAX_PASSIVE_MEMBERS)
        facts = parts.lookup.facts
        self.census = Census(
            facts=facts,
            key_of=parts.repositories.key_of,
            advertisers=facts.advertisers,
            wall_clock=parts.clock.now,
        )

    async def is_used(self, image: Image) -> bool:
        return bool((await self.census.count(image, self.is_passive)).users)

    def is_passive(self, name: str) -> bool:
        member = self._parts.gossip.get(name)
        return member is not None and self._passive_boots.get(name) == member.record.boot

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
        return await self._parts.upstreams.is_up(name)

    async def adopt_name(self, image: Image) -> None:
        # The store reports one image per tag, and this node may hold another version of the tag.
        for manifest in image.manifests:
            self._parts.catalog.scope.add(image.name, manifest.digest)
        self._parts.repositories.add_spare(image)
        await self._parts.catalog.copy_confirmation(image.name, image.root.digest)


def _kept_kinds(config: NodeConfig) -> dict[CopyKind, bool]:
    return {
        CopyKind.PACKED: config.min_copies > 1,
        CopyKind.WARM: config.warms_images,
        CopyKind.BASE: bool(config.pod_images),
    }


async def _remove_leftovers(store: ContainerdStore, config: NodeConfig) -> None:
    """Delete the kinds of spares that only an earlier run was set to keep, once containerd is reachable."""
    is_kept = _kept_kinds(config)
    remove = partial(delete_copies, kinds=frozenset(kind for kind in is_kept if not is_kept[kind]))
    while True:
        reconnected = store.link.connected
        with suppress(ContentStoreUnavailableError):
            if count := await store.link.call(remove):
                log.info("removed the spare copies that the settings no longer ask for", count=count)
            return
        await reconnected.wait()
