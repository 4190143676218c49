"""Warns about layers that no node has, although containers use them or later releases build on them.

containerd never downloads a layer that it has already unpacked. If it discarded a base layer before the
mirror could keep it, no pull on this node brings it back. Every later release then lacks outage cover too.
"""

from collections.abc import Awaitable, Callable, Collection, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Final

import trio
from prometheus_client import Gauge

from spegel_gossip.diagnostics.cover_remedies import fetch_remedy
from spegel_gossip.interfaces.content import ContentStore, ContentStoreError, walk_local
from spegel_gossip.interfaces.keys import BlobKey
from spegel_gossip.interfaces.routing import HoldersSkippedError, KeyOf, NoHolderError, Router, RoutingError
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.reference import Reference, pinned, repository_of
from spegel_gossip.oci.walk import image_entries
from spegel_gossip.util.concurrency import map_concurrently
from spegel_gossip.util.findings import RECHECK_TIMEOUT, Check, Finding, format_count, format_names

LOST_IMAGES = Gauge(
    "spegel_gossip_used_images_without_layers",
    "Images in use on this node that peers cannot pull in full. Each such image has a layer that no node "
    "has kept in compressed form. Images from before the mirror was installed are not counted.",
)

CHECK_INTERVAL: Final = 600.0
"""Seconds between checks. `doctor` also starts one."""

CONCURRENT_LOOKUPS: Final = 8


@dataclass(eq=False, kw_only=True)
class MissingLayers:
    store: ContentStore
    router: Router
    key_of: KeyOf

    images: Callable[[], list[tuple[Reference, Digest]]]
    """Returns the pulled and imported images that the filters allow, in the order of their arrival."""

    expected_manifests: Callable[[], Awaitable[Collection[Digest]]]
    """Returns the manifests that were pulled since the install, and whose images containers use."""

    prevention: str
    """How to keep layers in use from being deleted again."""

    _lost_in_use: list[tuple[Reference, Digest]] = field(default_factory=list, init=False)
    _lost: list[tuple[Reference, Digest]] = field(default_factory=list, init=False)

    async def run(self) -> None:
        while True:
            await trio.sleep(CHECK_INTERVAL)
            await self._check()

    async def refresh(self) -> None:
        with trio.move_on_after(RECHECK_TIMEOUT):
            await self._check()

    def findings(self) -> Iterator[Finding]:
        if self._lost:
            names = [str(name) for name, _ in self._lost]
            yield Check.LAYERS_KEPT.warn(
                f"a new node could not pull {format_count(len(names), 'image')} in an outage, because no "
                f"node has their base layers: {format_names(names)}",
                _remedy(*self._lost[0]),
                cause="containerd has discarded base layers that no other node has",
            )
        if self._lost_in_use:
            names = [str(name) for name, _ in self._lost_in_use]
            yield Check.LAYERS_KEPT.warn(
                f"containers use {format_count(len(names), 'image')} that another node could not pull in an "
                f"outage, because no node has their layers: {format_names(names)}",
                f"{_remedy(*self._lost_in_use[0])}; {self.prevention}",
                cause="no node has the layers of images in use",
            )

    async def _check(self) -> None:
        with suppress(ContentStoreError):
            # Newest first, because a layer stays for as long as the image with which it is fetched.
            incomplete = [one for one in reversed(self.images()) if one[0].tag_name not in self.store.tags()]
            expected = await self.expected_manifests() if incomplete else ()
            gaps = {image: await self._gaps(*image, expected) for image in incomplete}
            layers = list({layer: None for base, used in gaps.values() for layer in (*base, *used)})
            results = await map_concurrently(self._is_lost, layers, limit=CONCURRENT_LOOKUPS)
            lost = {layer for layer, is_lost in zip(layers, results, strict=True) if is_lost}
            in_use = [image for image, (_, used) in gaps.items() if not lost.isdisjoint(used)]
            self._lost = [image for image, (base, _) in gaps.items() if not lost.isdisjoint(base)]
            self._lost_in_use = [image for image in in_use if image not in self._lost]
            LOST_IMAGES.set(len({root for _, root in in_use}))

    async def _gaps(
        self, name: Reference, root: Digest, expected: Collection[Digest]
    ) -> tuple[list[BlobKey], list[BlobKey]]:
        """Return the missing layers below one that this node has, and all those of `expected` manifests.

        Another image with no layers at all is unused, or from before the install, as on every new node of
        some platforms.
        """
        stored, base, used = self.store.blobs(), [], []
        for visit in await walk_local(self.store, root, image_entries):
            layers = [one.digest for one in visit.manifest.layers if not one.urls] if visit.manifest else []
            top = max((at for at, layer in enumerate(layers) if layer in stored), default=0)
            base += [layer for layer in layers[:top] if layer not in stored]
            used += [layer for layer in layers if visit.digest in expected and layer not in stored]
        key_of = partial(self.key_of, repository_of(name))
        return list(map(key_of, base)), list(map(key_of, used))

    async def _is_lost(self, layer: BlobKey) -> bool:
        try:
            await self.router.lookup(layer)
        except RoutingError as exc:
            return isinstance(exc, NoHolderError) and not isinstance(exc, HoldersSkippedError)
        return False


def _remedy(name: Reference, root: Digest) -> str:
    return fetch_remedy(str(pinned(name, root)))
