"""Sets up the upkeep of containerd's store: keeping unpacked layers, and discarding corrupt downloads."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from spegel_gossip.config import NodeConfig
from spegel_gossip.endpoint.resolve.resolver import Resolver
from spegel_gossip.interfaces.routing import Router, RoutingError
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.reference import Reference
from spegel_gossip.stores.containerd.disk.keeper import DiskKeeper
from spegel_gossip.stores.containerd.disk.labels import LayerLabels
from spegel_gossip.stores.containerd.disk.space import DEFAULT_SPARE_BUDGET, SpaceLimits
from spegel_gossip.stores.containerd.store import ContainerdStore


def holds_spares(config: NodeConfig) -> bool:
    return config.min_copies > 1 or config.warms_images


def make_keeper(
    config: NodeConfig, store: ContainerdStore, router: Router, may_discard: Callable[[], bool]
) -> DiskKeeper:
    labels = LayerLabels(
        store=store, filters=config.content_filter, is_enabled=config.keep_layers, may_discard=may_discard
    )
    limits = SpaceLimits(
        floor=config.min_free_space,
        layer_budget=config.keep_layers_budget,
        copy_budget=config.spare_budget or DEFAULT_SPARE_BUDGET,
    )
    return DiskKeeper(labels, limits, node=config.node_name, find_holders=partial(_holders, router))


async def settle_downloads(store: ContainerdStore, resolver: Resolver, name: Reference) -> None:
    """Discard any corrupt download that an earlier pull from the repository of `name` has left."""

    def is_needed(digest: Digest) -> bool:
        earlier = resolver.blobs.name_of(digest)
        return earlier is not None and (earlier.registry, earlier.repository) == (
            name.registry,
            name.repository,
        )

    await store.verifier.settle(is_needed)


async def _holders(router: Router, digest: Digest) -> list[str]:
    try:
        return [peer.name for peer in (await router.lookup(digest)).holders]
    except RoutingError:
        return []
