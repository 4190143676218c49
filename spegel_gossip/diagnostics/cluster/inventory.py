"""Lists this node's images with their sizes, platforms and cover. Manifests are read only on request."""

import sys
from collections.abc import Awaitable, Callable, Container, Iterable, Sequence
from dataclasses import dataclass, field
from itertools import takewhile
from typing import Final

import trio

from spegel_gossip.diagnostics.cluster.reports import ReportedImage
from spegel_gossip.diagnostics.cover import CoverGap, Forecast, HeldImage
from spegel_gossip.interfaces.content import (
    ContentEvent,
    ContentStore,
    ImageChanged,
    ImageRemoved,
    local_document,
    walk_local,
)
from spegel_gossip.interfaces.spares import Image
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.filters import ContentFilter
from spegel_gossip.oci.manifest import (
    MAX_SIZE,
    Manifest,
    ManifestKind,
    Platform,
    parse_config_platform_untrusted,
)
from spegel_gossip.oci.platforms import normalize
from spegel_gossip.oci.reference import Reference, repository_of
from spegel_gossip.oci.walk import all_entries, image_entries
from spegel_gossip.util.concurrency import map_concurrently

READ_TIMEOUT: Final = 1.0
"""Seconds that `ImageInventory.images` may spend reading manifests. The next call reads the rest."""

CONCURRENT_READS: Final = 16
"""Number of manifests read at once. Each read waits for a worker thread, which is slow on a busy node."""

IMAGES_PER_TURN: Final = 256


@dataclass(slots=True)
class _Contents:
    """A cached summary of an image: its size, its platforms, and which of its blobs are stored locally."""

    size: int = 0
    is_complete: bool = False
    platforms: tuple[str, ...] = ()
    other_platforms: tuple[str, ...] = ()
    manifests: tuple[Digest, ...] = ()
    parts: tuple[Digest, ...] = ()
    """The configs and layers of the complete platforms."""

    present: list[Digest] = field(default_factory=list)
    absent: list[Digest] = field(default_factory=list)


type Forecasts = Callable[[Sequence[HeldImage]], Awaitable[list[Forecast] | None]]


async def _no_forecasts(images: Sequence[HeldImage]) -> list[Forecast]:
    return [Forecast(CoverGap.UNASSESSED)] * len(images)


async def _no_manifests() -> Container[Digest]:
    return ()


class ImageInventory:
    def __init__(
        self,
        store: ContentStore,
        filters: ContentFilter,
        spares: Callable[[], Iterable[Image]] = tuple,
        current: Callable[[Reference, Digest], tuple[Digest, int]] = lambda _name, digest: (digest, 0),
        forecast: Forecasts = _no_forecasts,
        idle_manifests: Callable[[], Awaitable[Container[Digest]]] = _no_manifests,
        is_offered: Callable[[str, Digest], bool] = lambda _repository, _digest: True,
        is_sandbox: Callable[[Digest], bool] = lambda _manifest: False,
    ) -> None:
        """`spares` returns more images to list, each of which may be another version of a local tag.

        `current` returns the digest that a local image's tag means now, and the version of that knowledge.
        `idle_manifests` returns the manifests that no container is known to use.
        `is_offered` tells whether peers can get a stored blob under a repository.
        `is_sandbox` tells whether a manifest is that of CRI's sandbox image.
        """
        self._current = current
        self._forecast = forecast
        self._is_offered = is_offered
        self._is_sandbox = is_sandbox
        self._idle_manifests = idle_manifests
        self._store = store
        self._filters = filters
        self._targets: dict[Reference, Digest] = {}
        self._contents: dict[Digest, _Contents] = {}
        self.spares = spares

    async def on_content(self, event: ContentEvent) -> None:
        if isinstance(event, ImageChanged | ImageRemoved) and event.name in self._targets:
            self._contents.pop(self._targets.pop(event.name), None)
        if isinstance(event, ImageChanged):
            self._targets[event.name] = event.digest

    async def images(self, *, with_use: bool = True) -> list[ReportedImage] | None:
        """Return the local images that the filters allow, or None if that needs another call.

        Without `with_use`, containerd is not asked for its containers, and every image counts as in use.
        """
        listed = self._listed()
        known, unread = {}, []
        for number, digest in enumerate({digest for _, digest in listed}):
            if number % IMAGES_PER_TURN == 0:
                await trio.lowlevel.checkpoint()
            if digest in self._contents and self._is_current(self._contents[digest]):
                known[digest] = self._contents[digest]
            else:
                unread.append(digest)
        self._contents = dict(known)
        deadline = trio.current_time() + READ_TIMEOUT

        async def read(digest: Digest) -> None:
            known[digest] = self._contents[digest] = await self._read(digest)

        in_time = takewhile(lambda _digest: trio.current_time() < deadline, unread)
        await map_concurrently(read, in_time, limit=CONCURRENT_READS)
        if any(digest not in known for digest in unread):
            return None
        warm = {(image.name, image.root.digest) for image in self.spares() if image.is_warm}
        bases = {(image.name, image.root.digest) for image in self.spares() if image.is_base}
        held = [
            HeldImage(name, digest, known[digest].manifests, is_copy=self._targets.get(name) != digest)
            for name, digest in listed
        ]
        if (forecasts := await self._forecast(held)) is None:
            return None
        idle = await self._idle_manifests() if with_use else ()
        return [
            self._report(
                image,
                known[image.digest],
                forecast,
                idle,
                is_warm=(image.name, image.digest) in warm,
                is_base=(image.name, image.digest) in bases,
            )
            for image, forecast in zip(held, forecasts, strict=True)
        ]

    def used(self) -> list[tuple[Reference, Digest]]:
        """Return the local images that the filters allow, without the spares."""
        spares = {(image.name, image.root.digest) for image in self.spares()}
        return [image for image in self._listed() if image not in spares]

    def _report(
        self,
        image: HeldImage,
        contents: _Contents,
        forecast: Forecast,
        idle: Container[Digest],
        *,
        is_warm: bool,
        is_base: bool,
    ) -> ReportedImage:
        name, digest, gap = image.name, image.digest, forecast.gap
        if gap is CoverGap.NO_LOGIN and any(map(self._is_sandbox, contents.manifests)):
            gap = CoverGap.SANDBOX
        current, version = self._current(name, digest) if name.tag else (digest, 0)
        repository = repository_of(name)
        is_offered = all(self._is_offered(repository, part) for part in contents.parts)
        return ReportedImage(
            repository,
            name.tag or "",
            str(digest),
            contents.size,
            contents.is_complete and is_offered,
            contents.platforms,
            is_warm,
            moved_to="" if current == digest else str(current),
            tag_version=version,
            is_unshared_import=gap is CoverGap.IMPORT,
            gap=(gap if is_offered else CoverGap.WITHHELD).value,
            needs_outage=forecast.needs_outage,
            needs_key=forecast.needs_key,
            is_in_use=not any(manifest in idle for manifest in contents.manifests),
            other_platforms=contents.other_platforms,
            is_base=is_base,
        )

    def _listed(self) -> list[tuple[Reference, Digest]]:
        images = dict.fromkeys(
            [*self._targets.items(), *((one.name, one.root.digest) for one in self.spares())]
        )
        # CRI records each tag under its digest too. That alias would also reveal a filtered tag's image.
        tagged = {(name.registry, name.repository, digest) for name, digest in images if name.tag}
        return [
            (name, digest)
            for name, digest in images
            if (name.tag or (name.registry, name.repository, digest) not in tagged)
            and self._filters.allows_image(name)
        ]

    def _is_current(self, contents: _Contents) -> bool:
        is_stored = self._store.blobs().__contains__
        return all(map(is_stored, contents.present)) and not any(map(is_stored, contents.absent))

    async def _read(self, root: Digest) -> _Contents:
        contents = _Contents()
        visits = await walk_local(self._store, root, image_entries)
        for visit in visits:
            (contents.absent if visit.manifest is None else contents.present).append(visit.digest)
            if visit.manifest is not None and not all_entries(visit.manifest):
                await self._add_platform(contents, visit.manifest, visit.platform)
        contents.manifests = tuple(visit.digest for visit in visits if visit.manifest is not None)
        listed = {sys.intern(platform_name(visit.platform)) for visit in visits if visit.platform}
        contents.other_platforms = tuple(sorted(listed.difference(contents.platforms)))
        return contents

    async def _add_platform(self, contents: _Contents, manifest: Manifest, platform: Platform | None) -> None:
        sizes = {part.digest: part.size for part in manifest.children}
        absent = {digest for digest in sizes if digest not in self._store.blobs()}
        contents.present += sizes.keys() - absent
        contents.absent += absent
        size = min(sum(sizes.values()), MAX_SIZE)
        if absent:
            contents.size = contents.size or size
            return
        contents.size = max(contents.size, size) if contents.is_complete else size
        contents.is_complete = True
        contents.parts += tuple(sizes)
        if platform := platform or await self._platform_in_config(manifest):
            contents.platforms = tuple(sorted({*contents.platforms, platform_name(platform)}))

    async def _platform_in_config(self, manifest: Manifest) -> Platform | None:
        if manifest.kind is not ManifestKind.IMAGE or manifest.config is None:
            return None
        return parse_config_platform_untrusted(
            await local_document(self._store, manifest.config.digest) or b""
        )


def platform_name(platform: Platform) -> str:
    """Return the canonical name without a default variant: linux/arm64, not linux/aarch64/v8."""
    platform = normalize(platform)
    plain = Platform(platform.os, platform.architecture)
    return str(plain if normalize(plain) == platform else platform)
