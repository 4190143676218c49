"""Tells which images this node's containers use, and so which ones the kubelet could remove."""

from __future__ import annotations

import math
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final, NoReturn

import trio

from spegel_gossip.interfaces.content import ContentStoreError, walk_local
from spegel_gossip.oci.descriptor import Descriptor
from spegel_gossip.oci.digest import Digest
from spegel_gossip.stores.containerd.service import SOURCE_LABEL, ContainerdService
from spegel_gossip.stores.containerd.store import ContainerdStore
from spegel_gossip.stores.inventory import ImageRecord

MAX_USE_AGE: Final = 30.0
"""Seconds after which containerd is asked again, because the mirror gets no events about containers."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ImageUse:
    manifests: frozenset[Digest] = frozenset()
    """The manifests of all images, including spares. A running pull has no image yet."""

    used_manifests: frozenset[Digest] = frozenset()
    used_layers: frozenset[Digest] = frozenset()

    unused_layers: Mapping[Digest, Descriptor] = field(default_factory=dict)
    """The layers that only pulled or imported images without a container have."""

    spare_layers: frozenset[Digest] = frozenset()
    """The layers that only spares have."""

    unpinned_imports: frozenset[str] = frozenset()
    """The images that the kubelet may remove, although they were imported, built or named on this node.

    Those in use count too, because their containers can end at any moment.
    """


class ImageUseWatch:
    """Asks containerd in the background, so that a slow response never delays the freeing of space."""

    def __init__(self, store: ContainerdStore) -> None:
        self._store = store
        self._known = ImageUse()
        self._expires_at = -math.inf
        self._is_due = trio.Event()
        self._loaded = trio.Event()

    def known(self, *, may_be_old: bool = False) -> ImageUse:
        """Return the latest result, and have it renewed if it is old."""
        if not may_be_old and trio.current_time() >= self._expires_at:
            self._is_due.set()
        return self._known

    def expire(self) -> None:
        self._expires_at = -math.inf

    async def renew(self) -> None:
        """Wait for a new result, or for a failure. The work continues if the caller is cancelled."""
        self._is_due.set()
        await self._loaded.wait()

    async def run(self) -> NoReturn:
        while True:
            await self._is_due.wait()
            loaded, self._is_due, self._loaded = self._loaded, trio.Event(), trio.Event()
            self._expires_at = trio.current_time() + MAX_USE_AGE
            with suppress(ContentStoreError):
                self._known = await read_image_use(self._store)
            loaded.set()


async def read_image_use(store: ContainerdStore) -> ImageUse:
    """Raises `ContentStoreError` if containerd does not respond."""
    pinned = await store.link.call(ContainerdService.pinned_images)
    in_use = await store.link.call(ContainerdService.images_in_use) | pinned
    labels = {one.digest: one.labels for one in await store.link.call(ContainerdService.manifests)}
    by_root: dict[Digest, list[ImageRecord]] = {}
    for record in await store.link.call(ContainerdService.images):
        by_root.setdefault(record.target.digest, []).append(record)
    manifests, used_manifests, used, spare = set[Digest](), set[Digest](), set[Digest](), set[Digest]()
    unused: dict[Digest, Descriptor] = {}
    imports: set[str] = set()
    for root, records in by_root.items():
        await trio.lowlevel.checkpoint()
        own = [one for one in records if one.spare_of is None]
        for visit in await walk_local(store, root):
            manifest = visit.manifest
            # `ctr` also fetches the manifests of other platforms, but nothing that they list.
            if manifest is None or manifest.config is None or manifest.config.digest not in store.blobs():
                continue
            manifests.add(visit.digest)
            image_id, layers = str(manifest.config.digest), {one.digest: one for one in manifest.layers}
            if image_id in in_use or any(one.name in in_use for one in records):
                used_manifests.add(visit.digest)
                used.update(layers)
            elif own:
                unused |= layers
            else:
                spare.update(layers)
            if image_id not in pinned and visit.digest in labels:
                imports |= {one.name for one in own if not _was_pulled(one, labels[visit.digest], image_id)}
    return ImageUse(
        manifests=frozenset(manifests),
        used_manifests=frozenset(used_manifests),
        used_layers=frozenset(used),
        unused_layers={digest: layer for digest, layer in unused.items() if digest not in used},
        spare_layers=frozenset(spare - used - unused.keys()),
        unpinned_imports=frozenset(imports),
    )


def _was_pulled(record: ImageRecord, manifest_labels: Mapping[str, str], image_id: str) -> bool:
    """Return whether a pull has stored this name. CRI adds a record with the image's ID to every image."""
    sources = ",".join(value for key, value in manifest_labels.items() if key.startswith(SOURCE_LABEL))
    name = record.reference
    return record.name == image_id or bool(
        name and name.repository in sources.split(",") and not record.is_imported
    )
