"""Stops a prefetch whose image would not fit even after the kubelet has removed all unused images.

Only containerd has the node's credentials, so the image's size is unknown until its pull has begun. The check
therefore runs while the request for the first layer waits, before any kept layer is deleted for the pull.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace

import trio

from spegel_gossip.interfaces.content import ContentNotFoundError, pull_source, walk_local
from spegel_gossip.interfaces.pulling import PullFailedError, PullProblem
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.reference import Reference
from spegel_gossip.stores.containerd.disk.image_use import read_image_use
from spegel_gossip.stores.containerd.disk.pulls import PullSpace
from spegel_gossip.stores.containerd.disk.rule import headroom
from spegel_gossip.stores.containerd.disk.space import unpacked_size
from spegel_gossip.util.findings import format_bytes


@dataclass(frozen=True, slots=True)
class PrefetchRoom:
    space: PullSpace

    @contextmanager
    def guard(self, image: Reference, root: Callable[[], Digest | None]) -> Iterator[None]:
        """Cancel the block and raise `PullFailedError` if `image` does not fit. This is a `RoomGuard`."""
        reason = ""

        async def veto(manifest: Digest, size: int) -> bool:
            nonlocal reason
            if not await self._belongs(manifest, image, root()):
                return False
            if reason := reason or await self._shortage(size):
                scope.cancel()
            return bool(reason)

        with trio.CancelScope() as scope, self.space.vetoing(veto):
            yield
        if scope.cancelled_caught:
            raise PullFailedError(PullProblem.NO_SPACE, reason)

    async def _belongs(self, manifest: Digest, image: Reference, root: Digest | None) -> bool:
        """Return whether the prefetch pulls this manifest. Without `root`, compare only the repository."""
        store = self.space.keeper.store
        if root is not None:
            return any(visit.digest == manifest for visit in await walk_local(store, root))
        with suppress(ContentNotFoundError):
            return pull_source(image) in await store.pull_sources(manifest)
        return False

    async def _shortage(self, size: int) -> str:
        """Return why `size` bytes do not fit, or an empty string."""
        keeper = self.space.keeper
        use, stored = await read_image_use(keeper.store), keeper.store.blobs()
        state = replace(keeper.measure(), has_unpinned_import=bool(use.unpinned_imports))
        if state.content is None:
            return ""
        # The kubelet must not collect if it would also remove an imported image.
        removable = {} if use.unpinned_imports else use.unused_layers
        blobs = {*removable, *use.spare_layers, *(layer.digest for layer in keeper.labels.kept)}
        room = headroom(state, state.content) + sum(stored.get(digest, 0) for digest in blobs)
        room += sum(map(unpacked_size, removable.values()))
        if size <= room:
            return ""
        return (
            f"the image may take {format_bytes(size)} of disk space, but even without the images that can "
            f"be pulled again, only {format_bytes(max(room, 0))} are left above --min-free-space: free up "
            "space, or override this check with --force"
        )
