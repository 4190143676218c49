"""Asks containerd which unfinished pulls it is still unpacking, because no event says that a pull has failed.

A pull prepares a layer's snapshot before it downloads the layer, and removes the snapshot if it fails. The
snapshot's name ends with the layer's chain ID. After a failure, the next garbage collection also deletes the
pull's manifest. Beside a remote snapshotter, only that deletion shows a failure.
"""

from collections.abc import Sequence, Set
from contextlib import closing, suppress
from dataclasses import dataclass
from typing import Final

import trio

from spegel_gossip.interfaces.content import ContentStore, ContentStoreError, local_document, walk_local
from spegel_gossip.ledger.pulls import PullRecord
from spegel_gossip.oci.image_config import parse_image_config_untrusted
from spegel_gossip.stores.containerd.copies.snapshots import LOCAL_SNAPSHOTTERS, SnapshotService
from spegel_gossip.stores.containerd.copies.unpack import chain_ids
from spegel_gossip.stores.containerd.store import ContainerdStore

SECOND_LOOK_AFTER: Final = 1.0
"""Seconds after which a pull is checked again, because a running one has no snapshot between two layers."""

UNPACKING_CHECK_TIMEOUT: Final = 5.0
"""At the limit, no pull counts as failed, and no stalled pull as running."""


@dataclass(frozen=True, slots=True)
class Unpacking:
    """A pull is in none of the sets if containerd was not asked, or does not show how the pull is doing."""

    running: Set[PullRecord] = frozenset()
    """The pulls that are unpacking a layer, or are waiting for its download."""

    failed: Set[PullRecord] = frozenset()
    """The pulls that have ended without an image, although they have no download left."""

    stopped: Set[PullRecord] = frozenset()
    """The pulls that have ended with an unfinished download."""


@dataclass(frozen=True, slots=True)
class _Progress:
    is_downloaded: bool
    has_lost_manifest: bool
    chain_ids: Set[str]
    """Empty if the image's config is unknown, so that any snapshot may be this pull's."""

    def has_ended(self, extracted: Set[str], *, is_all_listed: bool = True) -> bool:
        own = self.chain_ids & extracted if self.chain_ids else extracted
        return self.has_lost_manifest or (is_all_listed and self.is_downloaded and not own)


async def check_unpacking(store: ContentStore, pulls: Sequence[PullRecord]) -> Unpacking:
    if isinstance(store, ContainerdStore) and pulls:
        with trio.move_on_after(UNPACKING_CHECK_TIMEOUT), suppress(ContentStoreError):
            return await _check(store, pulls)
    return Unpacking()


async def _check(store: ContainerdStore, pulls: Sequence[PullRecord]) -> Unpacking:
    progress = {pull: await _progress(store, pull) for pull in pulls}
    now = trio.current_time()
    if all(pull.is_active(now) and not one.has_ended(frozenset()) for pull, one in progress.items()):
        return Unpacking()  # Their downloads show that they are running, and listing snapshots is slow.
    with closing(SnapshotService(store.link.config)) as service:
        snapshotters = await store.link.run(service.loaded_snapshotters)
    is_all_listed = snapshotters <= LOCAL_SNAPSHOTTERS
    extracted = await _extracted_layers(store, snapshotters)
    if any(one.has_ended(extracted, is_all_listed=is_all_listed) for one in progress.values()):
        await trio.sleep(SECOND_LOOK_AFTER)
        progress = {pull: await _progress(store, pull) for pull in pulls}
        extracted |= await _extracted_layers(store, snapshotters)
    ended = {pull for pull, one in progress.items() if one.has_ended(extracted, is_all_listed=is_all_listed)}
    return Unpacking(
        running={pull for pull, one in progress.items() if one.chain_ids & extracted},
        failed={pull for pull in ended if progress[pull].is_downloaded},
        stopped={pull for pull in ended if not progress[pull].is_downloaded},
    )


async def _progress(store: ContentStore, pull: PullRecord) -> _Progress:
    root = None if pull.is_root_guessed else pull.root
    visits = await walk_local(store, root) if root else []
    manifests = [visit.manifest for visit in visits if visit.manifest is not None]
    chain: set[str] = set()
    for config in filter(None, (manifest.config for manifest in manifests)):
        if parsed := parse_image_config_untrusted(await local_document(store, config.digest) or b""):
            chain.update(chain_ids(parsed.diff_ids))
    pending = {download.digest for download in pull.pending}
    if manifests:
        # The ledger also lists the downloads of other pulls from the same repository.
        pending &= {part.digest for manifest in manifests for part in manifest.children}
    has_lost_manifest = root is not None and pull.has_reached_store and root not in store.blobs()
    return _Progress(is_downloaded=not pending, has_lost_manifest=has_lost_manifest, chain_ids=chain)


async def _extracted_layers(store: ContainerdStore, snapshotters: Set[str]) -> set[str]:
    """Return the chain IDs of the layers that containerd has begun to unpack."""
    layers: set[str] = set()
    for snapshotter in sorted(snapshotters):
        with closing(SnapshotService(store.link.config, snapshotter)) as service:
            layers |= {name.rpartition(" ")[2] for name in await store.link.run(service.extractions)}
    return layers
