"""Deletes the image records and containerd leases of copies. containerd then collects what they protected.

A containerd lease protects a copy until it has a record. Leases and records outlast the mirror, so each
deletion can be repeated after a crash.
"""

from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager, suppress
from functools import partial
from typing import Final

import trio

from spegel_gossip.interfaces.content import ContentStoreUnavailableError
from spegel_gossip.oci.digest import Digest
from spegel_gossip.stores.containerd.copies.records import CopyKind
from spegel_gossip.stores.containerd.service import ContainerdService
lazy from spegel_gossip.stores.containerd.copies.pull_journal import PrivatePull
lazy from spegel_gossip.stores.containerd.disk.keeper import DiskKeeper

CLEANUP_TIMEOUT: Final = 2.0
"""Seconds for which a copy that has failed or is cancelled waits for containerd to delete its leftovers."""


class CopyDeleter:
    def __init__(self, keeper: DiskKeeper) -> None:
        self._keeper, self._link = keeper, keeper.store.link
        self._deleting = trio.Lock()
        self._stale_leases = {lease for kind in CopyKind for lease in kind.containerd_leases}
        """The leases of unfinished copies that a crash, or an outage of containerd, may have left."""

    @asynccontextmanager
    async def protecting(self, lease: str) -> AsyncIterator[None]:
        """Hold one of a `CopyKind`'s containerd leases. Blobs without a record are deleted afterwards."""
        await self.delete_stale_leases()
        try:
            await self._link.call(lambda service: service.create_lease(lease))
            yield
        finally:
            self._stale_leases.add(lease)
            with trio.move_on_after(CLEANUP_TIMEOUT, shield=True), suppress(ContentStoreUnavailableError):
                await self.delete_stale_leases()

    async def delete_stale_leases(self) -> None:
        async with self._deleting:
            for lease in sorted(self._stale_leases):
                await self._link.call(partial(ContainerdService.delete_lease, lease=lease))
                self._stale_leases.discard(lease)

    async def delete_record(self, name: str, *, keep_layers_of: Iterable[Digest] = ()) -> None:
        """Delete a copy, but keep the layers of these manifests if the node has pulled them.

        The pull of an unpacked copy requests no layers, so `--keep-layers` has not protected them.
        """
        for manifest in keep_layers_of:
            await self._keeper.keep(manifest)
        await self._link.call(lambda service: service.delete_image(name))


def delete_pulled_names(service: ContainerdService, pull: PrivatePull) -> None:
    """Delete the records that only a private prefetch's pull has made. This call blocks."""
    names = [one.name for one in pull.own_records(service.images())]
    # A container is the only sign that a pod pulled the image during the prefetch, or after a crash in it.
    if names and service.images_in_use().isdisjoint(names):
        for name in names:
            service.delete_image(name)


def delete_copies(service: ContainerdService, kinds: frozenset[CopyKind] = frozenset(CopyKind)) -> int:
    """Delete the copies of some kinds, even unfinished ones, and return their number. This call blocks."""
    names = [record.name for record in service.images() if CopyKind.of(record.name) in kinds]
    for name in names:
        service.delete_image(name)
    for kind in kinds:
        for lease in kind.containerd_leases:
            service.delete_lease(lease)
    return len(names)
