"""Tells which images this node's containers use, and so which images the kubelet could remove."""

import math
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import Final, NoReturn

import trio

from spegel_gossip.interfaces.content import (
    ContentStoreError,
    pull_source,
    walk_local,
)
from spegel_gossip.oci.descriptor import Descriptor
from spegel_gossip.oci.digest import Digest
from spegel_gossip.stores.containerd.service import ContainerdService, pull_sources_in
from spegel_gossip.stores.containerd.store import ContainerdStore
from spegel_gossip.stores.inventory import ImageRecord

MAX_USE_AGE: Final = 30.0
"""Seconds after which containerd is asked again, because the mirror gets no events about containers."""

READ_RETRY_INTERVAL: Final = 2.0

READ_TIMEOUT: Final = 0.5
"""Seconds for which a deletion waits for a new result. The fallback without CRI gets as long again."""

FIRST_READ_TIMEOUT: Final = 3.0
"""Replaces `READ_TIMEOUT` before the first result. Both waits fit into the kubelet's 10 s between checks."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ImageUse:
    manifests: frozenset[Digest] = frozenset()
    """The manifests of all images, including spares. A running pull has no image yet."""

    used_manifests: frozenset[Digest] = frozenset()
    used_layers: frozenset[Digest] = frozenset()

    sandbox_manifests: frozenset[Digest] = frozenset()
    """The manifests of CRI's sandbox image, `pause`, unless a pod's own container runs that image too."""

    unused_layers: Mapping[Digest, Descriptor] = field(default_factory=dict)
    """The layers of pulled or imported images, unless an image in use shares them."""

    spare_layers: frozenset[Digest] = frozenset()
    """The layers that belong only to spares."""

    idle_layers: frozenset[Digest] = frozenset()
    """The layers of which CRI has confirmed that nothing uses them. Any other layer may be in use."""

    unpinned_imports: frozenset[str] = frozenset()
    """The images that the kubelet may remove, although they were imported, built or named on this node.

    Images in use count too, because their containers can end at any moment.
    """


class ImageUseWatch:
    """Asks containerd in the background, so that a slow response never delays the freeing of space."""

    def __init__(self, store: ContainerdStore) -> None:
        self._store = store
        self._known: ImageUse | None = None
        self._expires_at = -math.inf
        self._is_due = trio.Event()
        self._next_read = trio.Event()
        self._running_read: trio.Event | None = None
        """Each of these events is set when its read has ended."""

    def known(self, *, may_be_old: bool = False) -> ImageUse:
        """Return the latest result, and start a new read in the background if that result has expired."""
        if not may_be_old and trio.current_time() >= self._expires_at:
            self._is_due.set()
        return self._known or ImageUse()

    def expire(self) -> None:
        self._expires_at = -math.inf

    async def renew_if_old(self) -> None:
        if self._known is None or trio.current_time() >= self._expires_at:
            await self.renew()

    async def renew(self) -> None:
        """Wait briefly for a new result. If CRI is slow or fails, fall back to containerd's own API.

        If that fails too, the previous result stays in use.
        """
        earlier = self._known
        timeout = FIRST_READ_TIMEOUT if earlier is None else READ_TIMEOUT
        with trio.move_on_after(timeout):
            if earlier is None and self._running_read is not None:
                await self._running_read.wait()
            else:
                self._is_due.set()
                await self._next_read.wait()
        if self._known is earlier:
            with trio.move_on_after(timeout), suppress(ContentStoreError):
                estimate = await _read_without_cri(self._store, earlier or ImageUse())
                if self._known is earlier:
                    self._known = estimate

    async def run(self) -> NoReturn:
        while True:
            await self._is_due.wait()
            self._is_due = trio.Event()
            self._running_read, self._next_read = self._next_read, trio.Event()
            self._expires_at = trio.current_time() + MAX_USE_AGE
            try:
                self._store.require_listed()
                self._known = await read_image_use(self._store)
            except ContentStoreError:
                self._expires_at = trio.current_time() + READ_RETRY_INTERVAL
            self._running_read.set()
            self._running_read = None


async def read_image_use(store: ContainerdStore) -> ImageUse:
    """Raises `ContentStoreError` if containerd does not respond."""
    # The images come first, so that no image is newer than the list of containers.
    images = await store.link.call(ContainerdService.images)
    pinned = await store.link.call(ContainerdService.pinned_images)
    in_use = await store.link.call(ContainerdService.images_in_use)
    return await _classify(store, images, in_use=in_use, pinned=pinned)


async def _read_without_cri(store: ContainerdStore, earlier: ImageUse) -> ImageUse:
    """Add to the layers in use, but not to the idle layers: only CRI knows volumes, pins and moved tags."""
    images = await store.link.call(ContainerdService.images)
    in_use = await store.link.call(ContainerdService.container_images)
    use = await _classify(store, images, in_use=in_use, pinned=())
    return replace(
        use,
        used_layers=use.used_layers | earlier.used_layers,
        sandbox_manifests=earlier.sandbox_manifests,
        idle_layers=use.idle_layers & earlier.idle_layers,
        unpinned_imports=earlier.unpinned_imports,  # The kubelet removes no image without CRI either.
    )


async def _classify(
    store: ContainerdStore, images: Sequence[ImageRecord], *, in_use: Collection[str], pinned: Collection[str]
) -> ImageUse:
    labels = {one.digest: one.labels for one in await store.link.call(ContainerdService.manifests)}
    by_root: dict[Digest, list[ImageRecord]] = {}
    for record in images:
        by_root.setdefault(record.target.digest, []).append(record)
    manifests, used_manifests, used, spare = set[Digest](), set[Digest](), set[Digest](), set[Digest]()
    unused: dict[Digest, Descriptor] = {}
    imports: set[str] = set()
    sandboxes: set[Digest] = set()
    for root, records in by_root.items():
        await trio.lowlevel.checkpoint()
        own = [one for one in records if one.spare_of is None]
        for visit in await walk_local(store, root):
            manifest = visit.manifest
            # `ctr` also fetches the manifests of other platforms, but not their configs and layers.
            if manifest is None or manifest.config is None or manifest.config.digest not in store.blobs():
                continue
            manifests.add(visit.digest)
            image_id, layers = str(manifest.config.digest), {one.digest: one for one in manifest.layers}
            # CRI's containers are known by their image's ID, and its sandboxes by a name.
            is_used_by_name = any(one.name in in_use for one in records)
            if is_used_by_name and image_id in pinned and image_id not in in_use:
                sandboxes.add(visit.digest)
            if is_used_by_name or image_id in in_use or image_id in pinned:
                used_manifests.add(visit.digest)
                used.update(layers)
            elif own:
                unused |= layers
            else:
                spare.update(layers)
            if image_id not in pinned and visit.digest in labels:
                imports |= local_names(own, labels[visit.digest]) - {image_id}  # CRI adds that record.
    return ImageUse(
        manifests=frozenset(manifests),
        used_manifests=frozenset(used_manifests),
        used_layers=frozenset(used),
        sandbox_manifests=frozenset(sandboxes),
        unused_layers={digest: layer for digest, layer in unused.items() if digest not in used},
        spare_layers=frozenset(spare - used - unused.keys()),
        idle_layers=frozenset((spare | unused.keys()) - used),
        unpinned_imports=frozenset(imports),
    )


def local_names(records: Sequence[ImageRecord], manifest_labels: Mapping[str, str]) -> set[str]:
    """Return the names of one image that no pull is known to have stored."""
    sources = pull_sources_in(manifest_labels)
    names = [record.reference for record in records if record.reference is not None]

    def was_pulled(record: ImageRecord) -> bool:
        name = record.reference
        if name is None or record.is_imported or pull_source(name) not in sources:
            return False
        # The labels omit the port. If the names differ in it, the digest that CRI adds to a pull decides.
        alike = [other for other in names if pull_source(other) == pull_source(name)]
        if all(other.registry == name.registry for other in alike):
            return True
        return any(other.registry == name.registry and other.digest is not None for other in alike)

    return {record.name for record in records if not was_pulled(record)}
