"""Lists containerd's images, and accounts for the spares among them: packed ones, warm images and bases."""

from collections.abc import AsyncIterator, Callable, Iterable, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import Final

import trio
from prometheus_client import Gauge

from spegel_gossip.interfaces.content import (
    ContentStoreError,
    local_document,
    local_manifest,
)
from spegel_gossip.interfaces.spares import Confirm, CopySpaceError, Image, ImageDates, LocalImage, Priority
from spegel_gossip.oci.descriptor import Descriptor
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.image_config import ImageConfig, parse_image_config_untrusted
from spegel_gossip.oci.manifest import Manifest, ManifestKind, parse_manifest_untrusted
from spegel_gossip.oci.platforms import normalize, runs
from spegel_gossip.oci.reference import Reference
from spegel_gossip.oci.walk import image_entries, walk
from spegel_gossip.stores.containerd.copies.copier import ImageCopier
from spegel_gossip.stores.containerd.copies.records import CopyKind
from spegel_gossip.stores.containerd.disk.rule import (
    Rank,
    StoredCopy,
    choose_deletions,
    copy_bytes,
    has_inodes,
)
from spegel_gossip.stores.containerd.disk.space import unpacked_size
from spegel_gossip.stores.containerd.service import GC_REFERENCE, ContainerdService
from spegel_gossip.stores.inventory import ImageRecord
from spegel_gossip.util.findings import Finding
lazy from spegel_gossip.stores.containerd.copies.snapshots import Snapshotter, Usage
lazy from spegel_gossip.stores.containerd.copies.unpack import Layer

SPARE_BYTES = Gauge("spegel_gossip_spare_bytes", "Disk space of this node's spare copies and warm images.")

_RANKS: Final = {
    Priority.BASE: Rank.STORED_BASE,
    Priority.UNUSED: Rank.UNUSED_SPARE,
    Priority.WARM: Rank.WARM_IMAGE,
    Priority.USED: Rank.USED_SPARE,
}
_RANKS_WHEN_ADDED: Final = _RANKS | {Priority.BASE: Rank.NEW_BASE}


@dataclass(slots=True)
class UnfinishedCopy:
    image: Image
    """The caller replaces it if the copy is recorded under another name."""

    written: Callable[[Descriptor], int]
    """Returns how many of a blob's bytes are stored."""

    must_end: bool = False
    ended: trio.Event = field(default_factory=trio.Event)


class ContainerdSpares:
    """A `SpareStore` that keeps spares in containerd, and the keeper's `CopyHolder`."""

    def __init__(
        self,
        copier: ImageCopier,
        *,
        has_budget: bool,
        warms_images: bool,
        on_evicted: Callable[[Image], None],
        on_given_up: Callable[[Image], None],
    ) -> None:
        """`on_evicted` is called for each image that another program, usually the kubelet, has removed.

        `on_given_up` is called for each copy that the keeper has deleted. `has_budget` is whether the
        operator has set `--spare-budget`.
        """
        self._copier, self._platform = copier, normalize(copier.platform)
        self._unpacker = copier.unpacker if warms_images else None
        self._configs: dict[Digest, ImageConfig] = {}
        self._stored_at: dict[Digest, float] = {}
        self._snapshotter: Snapshotter | None = None
        self._unpacked: dict[str, dict[Digest, Usage]] = {}
        """The disk usage of each layer's snapshot, by the key of the warm image."""
        self._keeper, self._store, self._deleter = copier.keeper, copier.keeper.store, copier.deleter
        self._on_evicted, self._on_given_up = on_evicted, on_given_up
        self._has_budget = has_budget
        self._ranks: dict[str, tuple[Priority, float]] = {}
        self._unfinished: dict[str, UnfinishedCopy] = {}
        self._manifests: dict[Digest, Manifest] = {}
        self._refreshing = trio.Lock()
        self._listed_revision: int | None = None
        """The store's revision when `images` was listed, or None if a copy was added or removed since."""
        self._has_failed_read = False
        """Whether a detail of the listed images is missing, so that the next refresh must try again."""
        self._sizes: list[StoredCopy] = []
        self._sized_for: object = None
        self.images: dict[str, LocalImage] = {}

    @property
    def obstacle(self) -> Finding | None:
        return None if self._snapshotter is None else self._snapshotter.obstacle(has_budget=self._has_budget)

    @property
    def is_waiting_for_pull(self) -> bool:
        return self._unpacker is not None and self._unpacker.is_waiting_for_pull

    def fits(self, images: Sequence[Image], priority: Priority) -> bool:
        state, added = self._keeper.state(), self._sized_as_added(images, priority)
        return has_inodes(state) and not choose_deletions(state, added=added).exceeded

    def rank(self, image: Image, priority: Priority, *, dispensability: float = 0) -> None:
        self._ranks[image.key] = priority, dispensability

    def stored_copies(self) -> Sequence[StoredCopy]:
        """The keeper calls this each second, so the sizes are computed again only after a change."""
        labels = self._keeper.labels
        inputs = self.images, dict(self._ranks), dict(self._unpacked), labels.kept, labels.may_discard()
        if self._unfinished or inputs != self._sized_for:
            self._sizes = self._size_copies()
        self._sized_for = None if self._unfinished else inputs
        return self._sizes

    def _size_copies(self) -> list[StoredCopy]:
        ranked = [
            (one.image, Rank.NEW_BASE if one.image.is_base else Rank.UNFINISHED_COPY, 0.0)
            for one in self._unfinished.values()
        ]
        for image in (local.image for local in self.images.values() if local.is_spare):
            default = Priority.WARM if image.is_warm else Priority.USED
            if image.is_base:
                default = Priority.BASE
            priority, dispensability = self._ranks.get(image.key, (default, 0))
            ranked.append((image, _RANKS[priority], dispensability))
        return [self._so_far(copy) for copy in self._sized(ranked)] if ranked else []

    def _so_far(self, copy: StoredCopy) -> StoredCopy:
        """Reduce an unfinished copy's sizes to what it has stored."""
        unfinished = self._unfinished.get(copy.key)
        if unfinished is None or copy.rank not in {Rank.NEW_BASE, Rank.UNFINISHED_COPY}:
            return copy
        blobs = (one for one in unfinished.image.blobs if one.digest in copy.blobs)
        stored = self._store.blobs()
        return replace(
            copy,
            blobs={one.digest: unfinished.written(one) for one in blobs},
            snapshots={key: size if key in stored else 0 for key, size in copy.snapshots.items()},
            inodes={},
        )

    def _sized_as_added(self, images: Iterable[Image], priority: Priority) -> list[StoredCopy]:
        return self._sized((image, _RANKS_WHEN_ADDED[priority], 0) for image in images)

    def snapshot_directory(self) -> Path | None:
        return None if self._snapshotter is None else self._snapshotter.directory

    async def give_up(self, copy: StoredCopy) -> None:
        if (unfinished := self._unfinished.get(copy.key)) is not None:
            unfinished.must_end = True
            await unfinished.ended.wait()
        if (local := self.images.get(copy.key)) is not None and local.is_spare:
            self._on_given_up(local.image)
            await self.remove(local.image)

    async def refresh(self) -> None:
        async with self._refreshing:
            self._store.require_listed()
            await self._deleter.delete_stale_leases()
            revision = self._store.revision
            if revision != self._listed_revision or self._has_failed_read:
                self._listed_revision = None
                self._has_failed_read = False
                await self._list_images()
                self._listed_revision = revision

    async def _list_images(self) -> None:
        if self._unpacker is not None:
            try:
                self._snapshotter = await self._unpacker.snapshotter()
            except ContentStoreError:  # CRI may still be starting. Unpacking asks again.
                self._has_failed_read = True
        records = await self._store.link.call(ContainerdService.images)
        images: dict[str, LocalImage] = {}
        for record in _without_aliases([record for record in records if record.spare_of is None]):
            for image in await self._platforms(record):
                images[image.key] = self._local(image, is_spare=False, is_used=True)
        for record in (record for record in records if record.spare_of is not None):
            if (spare := await self._spare(record)) is None:
                continue
            if spare.is_warm:
                try:
                    await self._measure(spare)
                except ContentStoreError:  # The estimate stands until the next refresh.
                    self._has_failed_read = True
            if spare.key in images and await self._is_kept_by_containerd(spare):
                await self._deleter.delete_record(_kind_of(spare).record_name(spare))
            else:
                images[spare.key] = self._local(spare, is_spare=True, is_used=spare.key in images)
        remaining = {local.image.manifest.digest for local in images.values()}
        for local in self.images.values():
            if local.image.manifest.digest not in remaining:
                self._on_evicted(local.image)
        self.images = images
        self._forget_deleted()
        self._stored_at = {key: at for key, at in self._stored_at.items() if key in remaining}
        self._unpacked = {key: usages for key, usages in self._unpacked.items() if key in images}
        self._ranks = {key: rank for key, rank in self._ranks.items() if key in images}
        SPARE_BYTES.set(copy_bytes(self._keeper.state()))
        self._keeper.note_change()

    async def dates(self, image: Image) -> ImageDates | None:
        if (config := await self._config(image)) is None or not self._is_native(config):
            return None
        digest = image.manifest.digest
        if (stored_at := self._stored_at.get(digest)) is None:
            stored_at = await self._store.stored_at(digest)
            stored_at = self._stored_at[digest] = stored_at or image.updated_at
        return ImageDates(built_at=unix_time(config.created), stored_at=stored_at)

    async def describe(self, name: Reference, root: Digest) -> list[Image]:
        self._forget_deleted()  # A node that keeps no copies never refreshes.
        if (manifest := await self._manifest(root)) is None:
            return []
        target = Descriptor(root, await self._store.size(root), manifest.media_type)
        return await self._platforms(ImageRecord(str(name), target, self._copier.wall_clock()))

    async def with_layers(self, image: Image) -> Image:
        content = await self._copier.read_manifest(image.name, image.manifest.digest)
        return replace(image, parts=parse_manifest_untrusted(content, image.manifest.media_type).children)

    async def add(self, image: Image, priority: Priority, confirm: Confirm | None = None) -> Image:
        await self.make_room([image], priority)
        unfinished = UnfinishedCopy(image, lambda blob: self._copier.progress([blob]))
        async with self.adding(unfinished, priority):
            unfinished.image = await self._copier.copy(
                image,
                _kind_of(image),
                plan=self._plan if image.is_warm else None,
                check=partial(self.check_room, unfinished),
                confirm=confirm,
            )
        return unfinished.image

    async def make_room(self, images: Sequence[Image], priority: Priority) -> None:
        """Delete the content whose place these images take. Ask `fits` first."""
        await self._keeper.make_room(added=self._sized_as_added(images, priority))

    @asynccontextmanager
    async def adding(self, unfinished: UnfinishedCopy, priority: Priority) -> AsyncIterator[None]:
        """Account for a copy while the block stores it. The block must call `check_room` throughout."""
        key = unfinished.image.key
        self._unfinished[key] = unfinished
        self._keeper.note_change()
        try:
            yield
            image = unfinished.image
            async with self._refreshing:
                # Listed before the refresh, so that even an immediate eviction is noticed.
                self.images = {image.key: self._local(image, is_spare=True, is_used=False)} | self.images
                self._listed_revision = None
                self.rank(image, priority)
        finally:
            del self._unfinished[key]
            unfinished.ended.set()
        await self.refresh()

    async def remove(self, image: Image) -> None:
        unpacked = [image.manifest.digest] if image.is_warm else []
        async with self._refreshing:
            await self._deleter.delete_record(_kind_of(image).record_name(image), keep_layers_of=unpacked)
            self.images = {key: local for key, local in self.images.items() if key != image.key}
            self._listed_revision = None
        await self.refresh()

    def _forget_deleted(self) -> None:
        stored = self._store.blobs()
        self._manifests = {key: one for key, one in self._manifests.items() if key in stored}
        self._configs = {key: one for key, one in self._configs.items() if key in stored}

    async def _plan(self, manifest: bytes, config: ImageConfig | None) -> Sequence[Layer]:
        if self._unpacker is None or config is None or not self._is_native(config):
            raise ContentStoreError(f"the image's config does not describe layers for {self._platform}")
        self._snapshotter = await self._unpacker.snapshotter()
        if self.obstacle is not None:
            raise ContentStoreError(self.obstacle.summary)
        return self._unpacker.plan(manifest, config.diff_ids)

    def check_room(self, unfinished: UnfinishedCopy) -> None:
        """Raise `CopySpaceError` if a copy must end."""
        # The superseded warm images, which go as soon as this one is ready, need no reserve of inodes.
        state = self._keeper.measure()
        disk = state.snapshots if unfinished.image.is_warm else None
        lacks_inodes = disk is not None and self._keeper.limits.floor.inode_headroom(disk) < 0
        if unfinished.must_end or lacks_inodes or self._keeper.must_go(unfinished.image.key, state):
            raise CopySpaceError(
                "the copy reached --min-free-space, or a pull needs its space: free up disk space or inodes "
                "on this node"
            )

    async def _measure(self, image: Image) -> None:
        if image.key not in self._unpacked and self._unpacker and (config := await self._config(image)):
            usages = zip(image.parts[1:], await self._unpacker.usages(config.diff_ids), strict=False)
            self._unpacked[image.key] = {layer.digest: usage for layer, usage in usages if usage}

    def _sized(self, ranked: Iterable[tuple[Image, Rank, float]]) -> list[StoredCopy]:
        """Return each image's disk usage once stored."""
        own = {blob.digest for one in self.images.values() if one.is_used for blob in one.image.parts}
        kept = {one.digest for one in self._keeper.labels.kept}
        may_discard = self._keeper.labels.may_discard()
        copies = []
        for image, rank, dispensability in ranked:
            # A warm image does not fetch the layers that are unpacked. A packed one restores their blobs.
            free = set() if may_discard and not image.is_warm else own - kept
            blobs = {one.digest: one.size for one in image.blobs if one.digest not in free}
            layers = [one for one in image.parts[1:] if image.is_warm and one.digest not in own]
            usages = self._unpacked.get(image.key, {})
            snapshots = {one.digest: unpacked_size(one) for one in layers}
            snapshots |= {digest: usages[digest].size for digest in snapshots if digest in usages}
            inodes = {digest: usages[digest].inodes if digest in usages else 0 for digest in snapshots}
            copies.append(
                StoredCopy(
                    key=image.key,
                    rank=rank,
                    dispensability=dispensability,
                    blobs=blobs,
                    snapshots=snapshots,
                    inodes=inodes,
                )
            )
        return copies

    def _is_native(self, config: ImageConfig) -> bool:
        """Return False even for a fallback architecture, because containerd prefers the native image."""
        is_same = normalize(config.platform).architecture == self._platform.architecture
        return is_same and runs(config.platform, self._platform)

    async def _config(self, image: Image) -> ImageConfig | None:
        if not image.parts:
            return None
        digest = image.parts[0].digest
        if digest not in self._configs:
            content = await local_document(self._store, digest)
            if content is None and digest in self._store.blobs():
                self._has_failed_read = True
            if content is not None and (config := parse_image_config_untrusted(content)) is not None:
                self._configs[digest] = config
        return self._configs.get(digest)

    async def _spare(self, record: ImageRecord) -> Image | None:
        """Return the image of a spare's record. A record with a tag, as 0.3.0 made them, is renamed."""
        kind = CopyKind.of(record.name)
        for packed in await self._platforms(record):
            image = replace(packed, is_warm=kind is CopyKind.WARM, is_base=kind is CopyKind.BASE)
            if record.name == CopyKind.PACKED.record_name(image, ":"):
                await self._copier.create_record(image, CopyKind.PACKED)
                await self._deleter.delete_record(record.name)
                return image
            if record.name == _kind_of(image).record_name(image):
                return image
        return None

    def _local(self, image: Image, *, is_spare: bool, is_used: bool) -> LocalImage:
        is_complete = all(blob.digest in self._store.blobs() for blob in image.parts)
        return LocalImage(image=image, is_complete=is_complete, is_spare=is_spare, is_used=is_used)

    async def _is_kept_by_containerd(self, image: Image) -> bool:
        labels = await self._store.link.call(lambda service: service.blob_labels(image.manifest.digest))
        return f"{GC_REFERENCE}l.0" in (labels or {})

    async def _platforms(self, record: ImageRecord) -> list[Image]:
        """Return one `Image` per platform of a containerd image, skipping those with no local manifest."""
        await trio.lowlevel.checkpoint()
        if record.reference is None:
            return []
        return [
            Image(
                name=record.reference,
                manifests=(record.target, *(entry.descriptor for entry in visit.path)),
                parts=visit.manifest.children,
                updated_at=record.updated_at,
            )
            for visit in await walk(record.target.digest, self._manifest, image_entries)
            if visit.manifest is not None and visit.manifest.kind is ManifestKind.IMAGE
        ]

    async def _manifest(self, digest: Digest) -> Manifest | None:
        if digest not in self._store.blobs():
            return None
        if digest not in self._manifests and (manifest := await local_manifest(self._store, digest)):
            self._manifests[digest] = manifest
        if digest not in self._manifests:
            self._has_failed_read = True
        return self._manifests.get(digest)


def _without_aliases(records: list[ImageRecord]) -> list[ImageRecord]:
    """Return the image records without the `repository@digest` alias that CRI adds for each tag.

    A copy of the tagged image also serves pulls by digest, so the alias need not be replicated.
    """
    aliases = {
        replace(record.reference, tag=None, digest=record.target.digest)
        for record in records
        if record.reference and record.tag
    }
    return [record for record in records if record.reference not in aliases]


def _kind_of(image: Image) -> CopyKind:
    if image.is_base:
        return CopyKind.BASE
    return CopyKind.WARM if image.is_warm else CopyKind.PACKED


def unix_time(text: str) -> float:
    """Parse an image's `created` to the millisecond. Return 0 if it is invalid or before 1970."""
    try:
        moment = datetime.fromisoformat(text.upper())
    except ValueError:
        return 0
    return max(0, round(moment.replace(tzinfo=moment.tzinfo or UTC).timestamp(), 3))
