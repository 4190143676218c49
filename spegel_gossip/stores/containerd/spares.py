"""Lists containerd's images, and accounts for the spares among them: packed ones, and warm images."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from functools import partial
from typing import TYPE_CHECKING

import trio
from prometheus_client import Gauge

from spegel_gossip.interfaces.content import (
    ContentStoreError,
    ContentStoreUnavailableError,
    local_document,
    local_manifest,
)
from spegel_gossip.interfaces.spares import Confirm, CopySpaceError, Image, ImageDates, LocalImage
from spegel_gossip.oci.descriptor import Descriptor
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.image_config import ImageConfig, parse_image_config_untrusted
from spegel_gossip.oci.manifest import Manifest, ManifestKind, parse_manifest_untrusted
from spegel_gossip.oci.platforms import normalize, runs
from spegel_gossip.oci.reference import Reference
from spegel_gossip.oci.walk import image_entries, walk
from spegel_gossip.stores.containerd import space
from spegel_gossip.stores.containerd.copier import ImageCopier
from spegel_gossip.stores.containerd.copy_kind import CopyKind
from spegel_gossip.stores.containerd.service import GC_REFERENCE, ContainerdService
from spegel_gossip.stores.containerd.space import DEFAULT_SPARE_BUDGET, DiskSpace, SpaceLimits, unpacked_size
from spegel_gossip.stores.inventory import ImageRecord
from spegel_gossip.util.findings import Finding

if TYPE_CHECKING:
    from spegel_gossip.stores.containerd.snapshots import Snapshotter, Usage
    from spegel_gossip.stores.containerd.unpack import Layer

SPARE_BYTES = Gauge("spegel_gossip_spare_bytes", "Disk space of this node's spare copies and warm images.")


@dataclass(frozen=True, slots=True, kw_only=True)
class _Cost:
    """The bytes that spares take in the content store, and the bytes and inodes of their snapshots."""

    packed: int
    unpacked: int
    inodes: int

    @property
    def size(self) -> int:
        return self.packed + self.unpacked


class ContainerdSpares:
    """A `SpareStore` that keeps spares in containerd."""

    def __init__(
        self,
        copier: ImageCopier,
        limits: SpaceLimits,
        *,
        warms_images: bool,
        on_evicted: Callable[[Image], None],
    ) -> None:
        """`on_evicted` is called for each image that another program, usually the kubelet, has removed.

        Without a budget in `limits`, the default applies.
        """
        self._copier, self._platform = copier, normalize(copier.platform)
        self._unpacker = copier.unpacker if warms_images else None
        self._configs: dict[Digest, ImageConfig] = {}
        self._stored_at: dict[Digest, float] = {}
        self._snapshotter: Snapshotter | None = None
        self._unpacked: dict[str, dict[Digest, Usage]] = {}
        """The disk usage of each layer's snapshot, by the key of the warm image."""
        self._retention = copier.retention
        self._on_evicted = on_evicted
        self._store = copier.retention.store
        self._has_budget = limits.budget is not None
        self._limits = limits if self._has_budget else replace(limits, budget=DEFAULT_SPARE_BUDGET)
        self._manifests: dict[Digest, Manifest] = {}
        self._refreshing = trio.Lock()
        self.images: dict[str, LocalImage] = {}

    @property
    def obstacle(self) -> Finding | None:
        return None if self._snapshotter is None else self._snapshotter.obstacle(has_budget=self._has_budget)

    @property
    def is_giving_way(self) -> bool:
        return self._unpacker is not None and self._unpacker.is_giving_way

    def headroom(self, *added: Image, without: Collection[Image] = (), reserved: int = 0) -> int:
        spares = self._spares_after(added, without)
        before, after = self._cost(self._spares()), self._cost(spares)
        growth = after.size - before.size
        if (disk := self._retention.disk_space()) is not None:
            # Deleting blobs frees hardly any inodes, so a lack of them only stops new copies.
            if added and not self._limits.floor.has_inodes(disk):
                return -1
            # Kept layers fill the disk up to the floor. Those that no container uses give way to spares.
            needed = {blob.digest for image in spares for blob in image.blobs}
            releasable = sum(
                size for digest, size in self._retention.unused().items() if digest not in needed
            )
            elsewhere = after.unpacked - before.unpacked if self._is_separate(self._image_disk()) else 0
            disk = replace(disk, free=disk.free + releasable + elsewhere)
        return self._limits.headroom(disk, used=before.size, reserved=reserved) - growth

    def has_room_unpacked(self, *added: Image, without: Collection[Image] = (), reserved: int = 0) -> bool:
        if (disk := self._image_disk()) is None:
            return True  # The budget stands in for the floor.
        before, after = self._cost(self._spares()), self._cost(self._spares_after(added, without))
        floor, growth = self._limits.floor, after.unpacked - before.unpacked
        # No manifest tells how many files a pull will create, so none can be freed for it in advance.
        # Instead, warm images leave as many inodes above the floor as they take.
        has_inodes = floor.has_inodes(disk, reserved=2 * after.inodes - before.inodes)
        return has_inodes and (not self._is_separate(disk) or floor.headroom(disk) >= growth + reserved)

    async def refresh(self) -> None:
        async with self._refreshing:
            if not self._store.availability().is_connected:
                raise ContentStoreUnavailableError(
                    "the mirror is not connected to containerd, or has not listed its content yet"
                )
            await self._copier.delete_stale_leases()
            if self._unpacker is not None:
                with suppress(ContentStoreError):  # CRI may still be starting. Unpacking asks again.
                    self._snapshotter = await self._unpacker.snapshotter()
            records = await self._store.link.call(ContainerdService.images)
            images: dict[str, LocalImage] = {}
            for record in _without_aliases([record for record in records if record.spare_of is None]):
                for image in await self._platforms(record):
                    images[image.key] = self._local(image, is_spare=False, is_used=True)
            for record in (record for record in records if record.spare_of is not None):
                if (spare := await self._spare(record)) is None:
                    continue
                if spare.is_warm:
                    with suppress(ContentStoreError):  # The estimate stands until the next refresh.
                        await self._measure(spare)
                if spare.key in images and await self._is_kept_by_containerd(spare):
                    await self._delete(spare)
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
            SPARE_BYTES.set(self._cost(self._spares()).size)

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
        content = await self._copier.read_manifest(image.manifest.digest)
        return replace(image, parts=parse_manifest_untrusted(content, image.manifest.media_type).children)

    async def add(self, image: Image, confirm: Confirm | None = None) -> Image:
        before, after = self._cost(self._spares()), self._cost([*self._spares(), image])
        added = (
            after.packed - before.packed
            if self._is_separate(self._image_disk())
            else after.size - before.size
        )
        await self._retention.make_room_for_spare(added, {blob.digest for blob in image.blobs})
        image = await self._copier.copy(
            image,
            _kind_of(image),
            plan=self._plan if image.is_warm else None,
            check=partial(self._check_room, image),
            confirm=confirm,
        )
        async with self._refreshing:
            # Listed before the refresh, so that even an immediate eviction is noticed.
            self.images = {image.key: self._local(image, is_spare=True, is_used=False)} | self.images
        await self.refresh()
        return image

    async def remove(self, image: Image) -> None:
        if image.is_warm:  # If it was pulled, `--keep-layers` saw no request for its layers.
            await self._retention.keep(image.manifest.digest)
        async with self._refreshing:
            await self._delete(image)
            self.images = {key: local for key, local in self.images.items() if key != image.key}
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

    def _check_room(self, image: Image) -> None:
        # The superseded warm images, which go as soon as this one is ready, need no reserve of inodes.
        disk = self._image_disk() if image.is_warm else None
        has_room = disk is None or (
            self._limits.floor.has_inodes(disk)
            and (not self._is_separate(disk) or self._limits.floor.headroom(disk) >= 0)
        )
        if not has_room or self.headroom() < 0:
            raise CopySpaceError(
                "the copy reached --min-free-space: free up disk space or inodes on this node"
            )

    async def _measure(self, image: Image) -> None:
        if image.key not in self._unpacked and self._unpacker and (config := await self._config(image)):
            usages = zip(image.parts[1:], await self._unpacker.usages(config.diff_ids), strict=False)
            self._unpacked[image.key] = {layer.digest: usage for layer, usage in usages if usage}

    def _image_disk(self) -> DiskSpace | None:
        """Return the space on the file system of the snapshots, or None if it cannot be measured."""
        directory = None if self._snapshotter is None else self._snapshotter.directory
        return None if directory is None else space.measure(directory)

    def _is_separate(self, image_disk: DiskSpace | None) -> bool:
        """Return whether the snapshots are known to be on another file system than the content store."""
        content_disk = None if image_disk is None else self._store.disk_space()
        return (
            image_disk is not None and content_disk is not None and image_disk.device != content_disk.device
        )

    def _spares_after(self, added: Iterable[Image], without: Iterable[Image]) -> list[Image]:
        deleted = {image.key for image in without}
        return [*(image for image in self._spares() if image.key not in deleted), *added]

    def _cost(self, images: Iterable[Image]) -> _Cost:
        """Return the disk usage of spares. A warm image's excludes the layers that this node uses anyway."""
        packed: dict[Digest, int] = {}
        estimated: dict[Digest, int] = {}
        measured: dict[Digest, Usage] = {}
        used: set[Digest] | None = None
        for image in images:
            blobs: Iterable[Descriptor] = image.blobs
            if image.is_warm:
                if used is None:
                    own = (local.image for local in self.images.values() if local.is_used)
                    used = {blob.digest for one in own for blob in one.parts}
                blobs = [blob for blob in image.blobs if blob.digest not in used]
                estimated |= {
                    one.digest: unpacked_size(one) for one in image.parts[1:] if one.digest not in used
                }
                measured |= self._unpacked.get(image.key, {})
            packed |= {blob.digest: blob.size for blob in blobs}
        return _Cost(
            packed=sum(packed.values()),
            unpacked=sum(measured[key].size if key in measured else size for key, size in estimated.items()),
            inodes=sum(measured[key].inodes for key in estimated if key in measured),
        )

    def _is_native(self, config: ImageConfig) -> bool:
        """A fallback architecture also runs here, but containerd prefers the native one."""
        is_same = normalize(config.platform).architecture == self._platform.architecture
        return is_same and runs(config.platform, self._platform)

    async def _config(self, image: Image) -> ImageConfig | None:
        if not image.parts:
            return None
        digest = image.parts[0].digest
        if digest not in self._configs:
            content = await local_document(self._store, digest)
            if content is not None and (config := parse_image_config_untrusted(content)) is not None:
                self._configs[digest] = config
        return self._configs.get(digest)

    async def _spare(self, record: ImageRecord) -> Image | None:
        """Return the image of a spare's record. A record with a tag, as 0.3.0 made them, is renamed."""
        for packed in await self._platforms(record):
            image = replace(packed, is_warm=CopyKind.of(record.name) is CopyKind.WARM)
            if record.name == CopyKind.PACKED.record_name(image, ":"):
                await self._copier.create_record(image, CopyKind.PACKED)
                await self._store.link.call(lambda service: service.delete_image(record.name))
                return image
            if record.name == _kind_of(image).record_name(image):
                return image
        return None

    async def _delete(self, image: Image) -> None:
        await self._store.link.call(lambda service: service.delete_image(_kind_of(image).record_name(image)))

    def _spares(self) -> list[Image]:
        return [local.image for local in self.images.values() if local.is_spare]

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
    return CopyKind.WARM if image.is_warm else CopyKind.PACKED


def unix_time(text: str) -> float:
    """Parse an image's `created` to the millisecond. Return 0 if it is invalid or before 1970."""
    try:
        moment = datetime.fromisoformat(text.upper())
    except ValueError:
        return 0
    return max(0, round(moment.replace(tzinfo=moment.tzinfo or UTC).timestamp(), 3))
