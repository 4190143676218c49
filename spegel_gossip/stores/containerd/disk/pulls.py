"""Detects the start of each pull, and asks the keeper to keep the pull's layers and to free space."""

from collections.abc import Awaitable, Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from typing import Final, NoReturn

import trio

from spegel_gossip.interfaces.content import ContentEvent, ContentStoreError, PartialChanged
from spegel_gossip.oci.descriptor import Descriptor
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.manifest import Manifest
from spegel_gossip.stores.containerd.disk.image_use import read_image_use
from spegel_gossip.stores.containerd.disk.keeper import DiskKeeper
from spegel_gossip.stores.containerd.disk.space import unpacked_size
from spegel_gossip.util.bounded import BoundedTable

PROTECT_TIMEOUT: Final = 2.0
"""Seconds that a blob request waits for labels and disk space. The work then continues in the background."""

CANCEL_DELAY: Final = 0.5
"""Seconds for which the requests of a cancelled prefetch are held, so that it downloads nothing."""

MAX_HANDLED: Final = 4_096
"""At the limit, the oldest layer that is labelled to be kept is checked again."""

type Veto = Callable[[Digest, int], Awaitable[bool]]
"""Takes a pull's manifest and the bytes that it needs, and returns whether it has cancelled that pull."""


def remaining_layers(manifests: Sequence[Manifest], active: Collection[Digest]) -> list[Descriptor]:
    """Return the layers that the pulls of the `active` blobs fetch. `manifests` are ordered newest first.

    containerd skips the layers that are already unpacked, and fetches every layer above them.
    A layer that several manifests list is attributed to the newest manifest.
    """
    layers: dict[Digest, Descriptor] = {}
    for manifest in manifests:
        for position, layer in enumerate(manifest.layers):
            if layer.digest in active and layer.digest not in layers:
                layers |= {later.digest: later for later in manifest.layers[position:]}
    return list(layers.values())


class PullSpace:
    def __init__(self, keeper: DiskKeeper) -> None:
        self.keeper, self._store = keeper, keeper.store
        self._requested: set[Digest] = set()
        self._handled: BoundedTable[Digest, None] = BoundedTable(MAX_HANDLED)
        """The layers that `protect` skips. A request for their image's config starts a new pull."""
        self._has_requests = trio.Event()
        self._prepared = trio.Event()
        self._is_running = False
        self._veto: Veto | None = None
        self._vetoed: BoundedTable[Digest, None] = BoundedTable(MAX_HANDLED)
        """The layers of cancelled prefetches. Such a layer gets space only if its download continues."""

    async def protect(self, digest: Digest) -> None:
        """Keep the layers of the image that contains this blob, and free the space that its pull needs.

        Call this before responding to containerd's request for the blob. At that point the manifest is
        stored, and the layers cannot have been collected yet because the pull is still running.
        """
        if self._request(digest):
            with trio.move_on_after(PROTECT_TIMEOUT):
                await self._prepared.wait()

    async def on_content(self, event: ContentEvent) -> None:
        """Start the work of `protect` when a download begins, which covers pulls that bypass the mirror."""
        if isinstance(event, PartialChanged):
            offset = event.status.offset
            has_begun = offset == 0 and event.digest not in self._vetoed
            has_continued = offset > 0 and event.digest in self._vetoed
            if has_begun or has_continued:
                self._request(event.digest)

    async def run(self) -> NoReturn:
        self._is_running = True
        try:
            while True:
                await self._has_requests.wait()
                requested, prepared = self._requested, self._prepared
                self._requested, self._has_requests, self._prepared = set(), trio.Event(), trio.Event()
                with suppress(ContentStoreError):  # The pull's next request retries.
                    await self._prepare(requested)
                prepared.set()
        finally:
            self._is_running = False

    async def reserve(self, manifest: Digest, layers: Sequence[Descriptor]) -> None:
        """Free the space for a prefetch that copies and unpacks these layers without a pull."""
        await self._reserve({manifest: await self._absent(layers)}, {})

    @contextmanager
    def vetoing(self, veto: Veto) -> Iterator[None]:
        """Within the block, ask `veto` before freeing space for a pull. Prefetches run one at a time."""
        self._veto, self._handled = veto, BoundedTable(MAX_HANDLED)
        try:
            yield
        finally:
            self._veto = None

    def _request(self, digest: Digest) -> bool:
        if digest in self._handled or not (self._is_running and (self.keeper.may_store or self._veto)):
            return False
        self._requested.add(digest)
        self._has_requests.set()
        return True

    async def _prepare(self, requested: set[Digest]) -> None:
        manifests: dict[Digest, Manifest] = {}
        pulls: dict[Digest, list[Descriptor]] = {}
        active = requested | {digest for digest in self._store.partials() if digest not in self._vetoed}
        for record, manifest in sorted(
            await self.keeper.labels.refresh(), key=lambda one: -one[0].created_at
        ):
            if manifest is None or active.isdisjoint(part.digest for part in manifest.children):
                continue
            manifests[record.digest] = manifest
            is_new = manifest.config is not None and manifest.config.digest in requested
            if not requested.isdisjoint(part.digest for part in manifest.children):
                await self.keeper.keep_layers(record, manifest, is_pulled=is_new)
            if is_new:
                for layer in manifest.layers:
                    self._handled.pop(layer.digest, None)
            attributed = {layer.digest for layers in pulls.values() for layer in layers}
            pulls[record.digest] = remaining_layers([manifest], active - attributed)
        await self._reserve(pulls, manifests)
        for layer in remaining_layers(list(manifests.values()), requested):
            if layer.digest not in self._vetoed:
                self._handled[layer.digest] = None

    async def _reserve(
        self, pulls: Mapping[Digest, Sequence[Descriptor]], manifests: Mapping[Digest, Manifest]
    ) -> None:
        """Free the space for the layers that each manifest's pull has yet to fetch."""
        needed: dict[Digest, Descriptor] = {}
        vetoed: set[Digest] = set()
        for digest, layers in pulls.items():
            whole = manifests[digest].layers if digest in manifests else layers
            is_new = any(layer.digest not in self._handled for layer in layers)
            if is_new and (refused := await self._ask_veto(digest, layers, whole)):
                vetoed |= refused
            elif layers:
                self.keeper.note_pull(digest, [layer.digest for layer in whole])
                needed |= {layer.digest: layer for layer in layers}
        for digest in vetoed:
            self._vetoed[digest] = None
        for digest in needed:
            self._vetoed.pop(digest, None)
        if (size := self._space_for(needed.values())) > 0:
            await self.keeper.make_room(pull=size, needed=needed)
        if vetoed:
            await trio.sleep(CANCEL_DELAY)
            self._requested -= vetoed

    async def _ask_veto(
        self, digest: Digest, remaining: Sequence[Descriptor], whole: Sequence[Descriptor]
    ) -> set[Digest]:
        """Return the layers of a manifest's pull if the veto has cancelled it, and otherwise none."""
        if (veto := self._veto) is None:
            return set()
        # containerd requests layers in any order, so it may still request lower layers.
        layers = {*remaining, *await self._absent(whole)}
        return {layer.digest for layer in layers} if await veto(digest, self._space_for(layers)) else set()

    async def _absent(self, layers: Sequence[Descriptor]) -> list[Descriptor]:
        """Return the layers that no image on this node has."""
        use = await read_image_use(self._store)
        present = {*use.used_layers, *use.unused_layers, *use.spare_layers}
        return [layer for layer in layers if layer.digest not in present]

    def _space_for(self, layers: Collection[Descriptor]) -> int:
        stored, partials = self._store.blobs(), self._store.partials()
        size = sum(unpacked_size(layer) for layer in layers)
        size += sum(layer.size for layer in layers if layer.digest not in stored)
        return size - sum(partials[layer.digest].offset for layer in layers if layer.digest in partials)
