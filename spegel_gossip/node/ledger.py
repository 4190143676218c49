"""Connects the pull ledger: the store's events go in, and reports for diagnostics come out.

The ledger is no diagnostic, because the swarm's deadline reads an image's size from it.
"""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass

import trio

from spegel_gossip.interfaces.content import (
    BlobAdded,
    ContentEvent,
    ContentStore,
    ImageChanged,
    TagChanged,
    local_manifest,
    walk_local,
)
from spegel_gossip.ledger.downloads import SourceKind
from spegel_gossip.ledger.pulls import ImageManifests, Ledger, LedgerListener, PullRecord
from spegel_gossip.node.tasks import TaskFailures
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.manifest import MAX_MANIFEST_BYTES
from spegel_gossip.oci.reference import Reference


@dataclass(eq=False, kw_only=True)
class LedgerFeed:
    """Passes the store's events to the ledger, with the manifests that they concern."""

    ledger: Ledger
    store: ContentStore
    is_pulled: Callable[[ImageChanged], Awaitable[bool]]
    """Returns whether an image was pulled from one of the registries that the mirror is configured for."""

    wall_clock: Callable[[], float]

    async def on_content(self, event: ContentEvent) -> None:
        ledger, now = self.ledger, trio.current_time()
        ledger.on_content(event, now)
        match event:
            case BlobAdded(digest, size) if size <= MAX_MANIFEST_BYTES and ledger.may_be_manifest(
                digest, now
            ):
                if (manifest := await local_manifest(self.store, digest)) is not None:
                    ledger.manifest_read(digest, manifest, trio.current_time())
            case ImageChanged(name, digest, is_spare=True):
                ledger.copy_stored(name, digest)
            case ImageChanged(name, digest):
                manifests = await self._manifests(name, digest)
                is_unseen = ledger.image_stored(name, digest, manifests, trio.current_time())
                is_recent = self.wall_clock() - event.updated_at <= now - ledger.observing_since
                if is_unseen and is_recent and await self.is_pulled(event):
                    ledger.bypassed(name, digest, manifests, trio.current_time())
            case TagChanged(tag, target):
                # A pull that only restores missing layers leaves the image's record unchanged.
                name = Reference(tag.registry, tag.repository, tag.tag, None)
                if ledger.images.get(name) == target.digest and not ledger.is_copy(target.digest):
                    manifests = await self._manifests(name, target.digest)
                    ledger.image_stored(name, target.digest, manifests, trio.current_time())
            case _:
                pass

    async def _manifests(self, name: Reference, root: Digest) -> ImageManifests:
        visits = await walk_local(self.store, root) if self.ledger.is_news(name, root) else []
        return {visit.digest: visit.manifest for visit in visits if visit.manifest is not None}


class LedgerListeners(LedgerListener):
    """Passes the ledger's reports to diagnostics.

    The ledger reports from inside requests and downloads. A listener's exception therefore counts as a
    failure of the listener's own task, and does not reach the pull.
    """

    def __init__(self, failures: TaskFailures) -> None:
        self._failures = failures
        self._listeners: list[tuple[str, LedgerListener]] = []

    def subscribe(self, task: str, listener: LedgerListener) -> None:
        self._listeners.append((task, listener))

    def on_received(self, peer: str, count: int) -> None:
        self._tell(lambda listener: listener.on_received(peer, count))

    def on_counted(self, kind: SourceKind, count: int) -> None:
        self._tell(lambda listener: listener.on_counted(kind, count))

    def on_pulled(self, name: Reference, pull: PullRecord, layers: int) -> None:
        self._tell(lambda listener: listener.on_pulled(name, pull, layers))

    def _tell(self, report: Callable[[LedgerListener], None]) -> None:
        for task, listener in self._listeners:
            try:
                report(listener)
            except Exception as exc:  # noqa: BLE001 - logged
                self._failures.record(task, exc)
