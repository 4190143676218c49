"""Opens the store, and sets up its upkeep: keeping unpacked layers, and discarding corrupt downloads."""

from collections.abc import Callable
from dataclasses import dataclass, replace

from spegel_gossip.config import NodeConfig
from spegel_gossip.config.values import Store
from spegel_gossip.errors import ConfigError
from spegel_gossip.interfaces.content import ContentStore, ContentStoreUnavailableError
from spegel_gossip.node.machine import Machine
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.reference import Reference
from spegel_gossip.pullpath.containerd_config.checks import CRI_NAMESPACE, ConfigurationWatcher
from spegel_gossip.resolving.requested import RequestedBlobs
from spegel_gossip.routing.lookup.repositories import NodeRepositories
from spegel_gossip.stores.containerd.disk.keeper import DiskKeeper
from spegel_gossip.stores.containerd.disk.labels import LayerLabels
from spegel_gossip.stores.containerd.disk.pulls import PullSpace
from spegel_gossip.stores.containerd.disk.space import DEFAULT_SPARE_BUDGET, SpaceLimits
from spegel_gossip.stores.containerd.store import ContainerdStore
from spegel_gossip.stores.layout.store import LayoutStore
from spegel_gossip.stores.layout.watcher import LayoutConfig
from spegel_gossip.stores.layout.writer import LayoutWriter


@dataclass(frozen=True, slots=True, kw_only=True)
class StorageParts:
    store: ContentStore
    containerd: ContainerdStore | None = None
    """The same object as `store`, or None on a node that serves an image layout."""

    configuration: ConfigurationWatcher | None = None


async def open_storage(
    config: NodeConfig, machine: Machine, on_wrong_blob: Callable[[Digest], None]
) -> StorageParts:
    if config.store is not Store.CONTAINERD:
        return StorageParts(store=await open_layout(config, machine))
    settings = replace(config.containerd, open_channel=machine.open_containerd_channel)
    store = ContainerdStore(settings, on_wrong_blob=on_wrong_blob)
    return StorageParts(store=store, containerd=store, configuration=_watch_configuration(config, store))


async def open_layout(config: NodeConfig, machine: Machine) -> LayoutStore:
    """Return the store of `--layout-root`, creating the image layout if necessary."""
    root = config.layout_root_path
    try:
        await LayoutWriter(root, machine.wall_clock).create()
    except ContentStoreUnavailableError as exc:
        raise ConfigError(f"--layout-root: {exc}") from exc
    return LayoutStore(LayoutConfig(root=root))


def _watch_configuration(config: NodeConfig, store: ContainerdStore) -> ConfigurationWatcher:
    writes_for_cri = config.write_hosts and config.containerd_namespace == CRI_NAMESPACE
    directories = config.hosts_dir.directories if writes_for_cri else ()
    return ConfigurationWatcher(
        store.link, config.containerd.address, directories, keeps_layers=config.keep_layers
    )


def holds_spares(config: NodeConfig) -> bool:
    return config.min_copies > 1 or config.warms_images or bool(config.pod_images)


def make_pull_space(
    config: NodeConfig, storage: StorageParts, repositories: NodeRepositories
) -> PullSpace | None:
    if storage.containerd is None or storage.configuration is None:
        return None
    return PullSpace(make_keeper(config, storage.containerd, repositories, storage.configuration.may_discard))


def make_keeper(
    config: NodeConfig,
    store: ContainerdStore,
    repositories: NodeRepositories,
    may_discard: Callable[[], bool],
) -> DiskKeeper:
    labels = LayerLabels(
        store=store, filters=config.content_filter, is_enabled=config.keep_layers, may_discard=may_discard
    )
    limits = SpaceLimits(
        floor=config.min_free_space,
        layer_budget=config.keep_layers_budget,
        copy_budget=config.spare_budget or DEFAULT_SPARE_BUDGET,
    )
    return DiskKeeper(labels, limits, node=config.node_name, find_holders=repositories.other_holders)


async def settle_downloads(store: ContainerdStore, requested: RequestedBlobs, name: Reference) -> None:
    """Discard any corrupt download that an earlier pull from the repository of `name` has left."""

    def is_needed(digest: Digest) -> bool:
        earlier = requested.name_of(digest)
        return earlier is not None and (earlier.registry, earlier.repository) == (
            name.registry,
            name.repository,
        )

    await store.verifier.settle(is_needed)
