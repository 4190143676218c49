"""Keeps layers on nodes where containerd discards them after unpacking (`discard_unpacked_layers`).

With that setting containerd omits the labels by which a manifest references its layers, and its garbage
collector deletes them when the pull ends. The mirror adds equivalent labels of its own to the manifest's
record, so they survive restarts and disappear when the kubelet removes the image.
"""

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Final

from prometheus_client import Gauge

from spegel_gossip.interfaces.content import local_manifest
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.filters import ContentFilter
from spegel_gossip.oci.manifest import Manifest
from spegel_gossip.oci.walk import walk
from spegel_gossip.stores.containerd.disk.image_use import read_image_use
from spegel_gossip.stores.containerd.disk.rule import KeptLayer
from spegel_gossip.stores.containerd.service import (
    GC_REFERENCE,
    SOURCE_LABEL,
    ContainerdService,
    ManifestRecord,
)
from spegel_gossip.stores.containerd.store import ContainerdStore

KEPT_BYTES = Gauge(
    "spegel_gossip_kept_layer_bytes",
    "Size of the layers that the mirror keeps although containerd has `discard_unpacked_layers` on.",
)

KEEP_LABEL: Final = f"{GC_REFERENCE}spegel-gossip."
"""The prefix of the manifest labels that protect layers from containerd's garbage collector.

Each label's name ends with the layer's position in the manifest.
"""

SEEN_LABEL: Final = "spegel-gossip/seen"
"""Marks a manifest whose layers the mirror meant to keep. Images from before the install lack it."""


@dataclass(eq=False, kw_only=True)
class LayerLabels:
    """Sets and removes the labels. The async methods raise `ContentStoreUnavailableError`."""

    store: ContainerdStore
    filters: ContentFilter

    is_enabled: bool
    """If false, the layers that an earlier run has kept are released."""

    may_discard: Callable[[], bool]
    """Returns whether containerd may discard layers after unpacking. If not, there is nothing to keep."""

    kept: Sequence[KeptLayer] = field(default=(), init=False)
    """The layers that are on disk only because of the labels, as of the last `refresh`."""

    has_discarding: bool = field(default=False, init=False)
    """Whether containerd has pulled an image without labels of its own for the layers."""

    _manifests: dict[Digest, Manifest | None] = field(default_factory=dict, init=False)

    @property
    def is_active(self) -> bool:
        return self.is_enabled and self.may_discard()

    async def refresh(self) -> list[tuple[ManifestRecord, Manifest | None]]:
        """Reload `kept` from containerd, and return all manifests, including those of running pulls."""
        records = await self.store.link.call(ContainerdService.manifests)
        manifests = self._manifests = {
            record.digest: self._manifests.get(record.digest)
            or await local_manifest(self.store, record.digest)
            for record in records
        }
        self.has_discarding = any(map(discards, records))
        self.kept = kept_layers(records, self.store.blobs())
        KEPT_BYTES.set(sum(layer.size for layer in self.kept))
        return [(record, manifests[record.digest]) for record in records]

    def incomplete_manifests(self) -> set[Digest]:
        """Return the manifests of the last `refresh` that lack a layer, including those of running pulls."""
        stored = self.store.blobs()
        return {
            digest
            for digest, manifest in self._manifests.items()
            if manifest is not None and any(layer.digest not in stored for layer in manifest.layers)
        }

    async def label(self, record: ManifestRecord, layers: Sequence[Digest], *, is_pulled: bool) -> None:
        """Label a manifest to keep `layers`, which must be all of its layers or none.

        `is_pulled` is false if containerd is pulling another image that shares a layer with this manifest.
        """
        labels = {SEEN_LABEL: "true"} if is_pulled else {}
        labels |= {f"{KEEP_LABEL}{n}": str(layer) for n, layer in enumerate(layers)}
        if self.is_active and discards(record) and not labels.items() <= record.labels.items():
            await self.store.link.call(lambda service: service.set_labels(record.digest, labels))

    async def release(self, layers: Collection[Digest]) -> None:
        texts = set(map(str, layers))
        await self._release(lambda _manifest, layer: layer in texts)

    async def release_unwanted(self) -> None:
        """Reload `kept`, and release the layers of excluded images, or all layers if keeping is disabled."""
        unwanted = {one.digest for one, _ in await self.refresh() if discards(one) and retention_labels(one)}
        if self.is_enabled and unwanted:
            unwanted &= await self._filtered_manifests()
        if unwanted:
            await self._release(lambda manifest, _layer: manifest in unwanted)

    async def expected_manifests(self) -> set[Digest]:
        """Return the manifests that were pulled since the install, and whose images containers use."""
        if not self.is_enabled:
            return set()
        records = await self.store.link.call(ContainerdService.manifests)
        seen = {one.digest for one in records if SEEN_LABEL in one.labels}
        if not seen:
            return set()
        return seen & (await read_image_use(self.store)).used_manifests

    async def _release(self, is_released: Callable[[Digest, str], bool]) -> None:
        await self.store.link.call(partial(release, is_released=is_released))
        await self.refresh()

    async def _filtered_manifests(self) -> set[Digest]:
        """Return the manifest digests of the images that the operator's filters exclude from the mirror.

        An image with several names is excluded only if all of its names are.

        Filters match image names, but containerd names an image only when its pull ends. Layers are therefore
        retained first, and released later if the image turns out to be excluded.
        """
        if not self.filters.is_set:
            return set()
        images = await self.store.link.call(ContainerdService.images)
        tagged = {image.target.digest for image in images if image.tag is not None}
        allowed: set[Digest] = set()
        excluded: set[Digest] = set()
        for image in images:
            root = image.target.digest
            if image.tag is not None:
                is_allowed = self.filters.allows_image(image.tag)
            elif root not in tagged and (name := image.reference) is not None:
                is_allowed = self.filters.allows(name.registry, name.repository)
            else:
                continue
            visits = await walk(root, partial(local_manifest, self.store))
            (allowed if is_allowed else excluded).update(visit.digest for visit in visits)
        return excluded - allowed


def release(service: ContainerdService, is_released: Callable[[Digest, str], bool]) -> int:
    """Let containerd delete selected layers that the mirror has kept on disk. This call blocks.

    Each layer is kept by a label on its manifest. The label is removed if `is_released(manifest_digest,
    layer_digest)` returns True, and garbage collection then runs. Returns the number of labels removed.
    """
    count = 0
    for record in service.manifests():
        keys = [key for key, layer in retention_labels(record).items() if is_released(record.digest, layer)]
        if keys:
            # Releases before 0.11.0 did not mark the manifests.
            service.set_labels(record.digest, dict.fromkeys(keys, "") | {SEEN_LABEL: "true"})
            count += len(keys)
    if count:
        service.collect_garbage()
    return count


def release_all(service: ContainerdService) -> int:
    """Remove all of the mirror's retention labels, and return how many were removed. This call blocks."""
    count = release(service, lambda _manifest, _layer: True)
    for record in service.manifests():
        if SEEN_LABEL in record.labels:
            service.set_labels(record.digest, {SEEN_LABEL: ""})
    return count


def discards(record: ManifestRecord) -> bool:
    """Return whether a manifest lacks containerd's own labels for its layers."""
    return f"{GC_REFERENCE}l.0" not in record.labels


def retention_labels(record: ManifestRecord) -> dict[str, str]:
    return {key: layer for key, layer in record.labels.items() if key.startswith(KEEP_LABEL)}


def kept_layers(records: Sequence[ManifestRecord], sizes: Mapping[Digest, int]) -> list[KeptLayer]:
    retained: dict[str, float] = {}
    manifests: dict[str, set[Digest]] = {}
    referenced = set()
    latest: dict[tuple[str, str], ManifestRecord] = {}
    for record in sorted(records, key=lambda record: record.created_at):
        for key, value in record.labels.items():
            if key.startswith(KEEP_LABEL):
                retained[value] = record.created_at
                manifests.setdefault(value, set()).add(record.digest)
            elif key.startswith(GC_REFERENCE):
                referenced.add(value)
            elif key.startswith(SOURCE_LABEL):
                latest[key, value] = record
    of_latest = {layer for record in latest.values() for layer in retention_labels(record).values()}
    return [
        KeptLayer(
            digest=digest,
            size=sizes[digest],
            pulled_at=pulled_at,
            is_latest=text in of_latest,
            manifests=frozenset(manifests[text]),
        )
        for text, pulled_at in retained.items()
        if text not in referenced and (digest := Digest.parse_or_none(text)) is not None and digest in sizes
    ]
