"""Drives the pull ledger: feeds it store events and manifests, and logs one line per pulled image."""

from __future__ import annotations

from collections import Counter
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Final

import structlog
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
from spegel_gossip.ledger.downloads import Downloads, SourceKind
from spegel_gossip.ledger.pulls import ImageManifests, Ledger, PullRecord
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.manifest import MAX_MANIFEST_BYTES
from spegel_gossip.oci.reference import Reference
from spegel_gossip.transfer import metrics
from spegel_gossip.util.findings import format_count

log = structlog.get_logger(__name__)

SAMPLE_INTERVAL: Final = 4.0
MAX_SAMPLES: Final = 3
"""How many times, at most, to check during a slow pull whether any node has the blob being downloaded."""

_MEGA: Final = 1_000_000


def make_ledger(store: ContentStore) -> Ledger:
    downloads = Downloads(lambda kind, count: metrics.ARRIVED_BYTES.labels(kind.value).inc(count))
    ledger = Ledger(store.blobs(), store.partials(), downloads)
    ledger.on_pulled.append(_log_pull)
    return ledger


def _log_pull(name: Reference, pull: PullRecord, layers: int) -> None:
    if not (layers or pull.copied):
        return
    kinds = sum((download.kinds for download in pull.downloads.values()), Counter[SourceKind]())
    seconds, warm = pull.downloaded_at - pull.started_at, pull.copied.total()
    message = (
        f"image pulled: {format_count(layers, 'layer')}, {kinds.total() / _MEGA:.1f} MB: "
        f"upstream {pull.from_registry / _MEGA:.1f}, peers {pull.from_peers / _MEGA:.1f}, {seconds:.1f} s"
    )
    if warm:
        message += f"; {warm / _MEGA:.1f} MB were warm"
    log.info(
        message,
        image=str(name),
        layers=layers,
        bytes=kinds.total(),
        **{kind.value: kinds[kind] for kind in SourceKind},
        seconds=round(seconds, 3),
        **({"warm": warm} if warm else {}),
        **({"failed_peers": pull.failures} if pull.failures else {}),
    )


@dataclass(eq=False, kw_only=True)
class PullLog:
    ledger: Ledger
    store: ContentStore
    is_pulled: Callable[[ImageChanged], Awaitable[bool]]
    """Returns whether an image was pulled from one of the registries that the mirror is configured for."""

    has_complete_copy: Callable[[Digest], Awaitable[bool]]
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

    async def run(self) -> None:
        """Mark the slow pulls that wait for a blob that no node has in full, until cancelled.

        This must be checked during the pull, because afterwards this node has a copy itself.
        """
        while True:
            await trio.sleep(SAMPLE_INTERVAL)
            now = trio.current_time()
            for pull in self.ledger.unfinished(now):
                is_due = now - pull.started_at >= SAMPLE_INTERVAL and pull.samples < MAX_SAMPLES
                if is_due and pull.pending and not pull.is_registry_bound:
                    pull.samples += 1
                    pull.is_registry_bound = not await self.has_complete_copy(pull.pending[0].digest)
