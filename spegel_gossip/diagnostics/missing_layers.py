"""Warns about base layers that no node has, although later releases keep building on them.

containerd never downloads a layer that it has already unpacked. If it discarded a base layer before the
mirror could keep it, no pull on this node brings it back. Every later release then lacks outage cover too.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final

import trio

from spegel_gossip.interfaces.content import ContentStore, ContentStoreError, walk_local
from spegel_gossip.interfaces.routing import HoldersSkippedError, NoHolderError, Router, RoutingError
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.reference import Reference, pinned
from spegel_gossip.oci.walk import image_entries
from spegel_gossip.util.concurrency import map_concurrently
from spegel_gossip.util.findings import RECHECK_TIMEOUT, Check, Finding, format_count, format_names

CHECK_INTERVAL: Final = 600.0
"""Seconds between checks. `doctor` also starts one."""

CONCURRENT_LOOKUPS: Final = 8


@dataclass(eq=False, kw_only=True)
class MissingLayers:
    store: ContentStore
    router: Router

    images: Callable[[], list[tuple[Reference, Digest]]]
    """Returns the pulled and imported images that the filters allow, in the order of their arrival."""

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
                "download the layers again on one node, with `ctr -n k8s.io content fetch "
                f"{pinned(*self._lost[0])}` (add --user NAME for a private image); pulling the image again "
                "does not restore them",
                cause="containerd has discarded base layers that no other node has",
            )

    async def _check(self) -> None:
        with suppress(ContentStoreError):
            # Newest first, because a layer stays for as long as the image with which it is fetched.
            incomplete = [one for one in reversed(self.images()) if one[0].tag_name not in self.store.tags()]
            gaps = {image: await self._gaps(image[1]) for image in incomplete}
            layers = list({layer: None for missing in gaps.values() for layer in missing})
            results = await map_concurrently(self._is_lost, layers, limit=CONCURRENT_LOOKUPS)
            lost = {layer for layer, is_lost in zip(layers, results, strict=True) if is_lost}
            self._lost = [image for image, missing in gaps.items() if not lost.isdisjoint(missing)]

    async def _gaps(self, root: Digest) -> list[Digest]:
        """Return the layers of an image that this node lacks below one that it has.

        An image with no layers at all is from before the install, as on every new node of some platforms.
        """
        stored, gaps = self.store.blobs(), []
        for visit in await walk_local(self.store, root, image_entries):
            layers = [one.digest for one in visit.manifest.layers if not one.urls] if visit.manifest else []
            top = max((at for at, layer in enumerate(layers) if layer in stored), default=0)
            gaps += [layer for layer in layers[:top] if layer not in stored]
        return gaps

    async def _is_lost(self, layer: Digest) -> bool:
        try:
            await self.router.lookup(layer)
        except RoutingError as exc:
            return isinstance(exc, NoHolderError) and not isinstance(exc, HoldersSkippedError)
        return False
