"""Asks containerd which unfinished pulls it is still unpacking, because no event says that a pull has failed.

Only evidence counts. A running pull has a snapshot whose name ends with the chain ID of one of its layers.
After a failure, the next garbage collection deletes the pull's manifest. A missing snapshot shows nothing,
because any snapshotter may work for a long time before containerd lists the snapshot.
"""

from collections.abc import Sequence, Set
from contextlib import closing, suppress
from dataclasses import dataclass
from typing import Final

import trio

from spegel_gossip.interfaces.content import ContentStore, ContentStoreError, local_document, walk_local
from spegel_gossip.ledger.pulls import PullRecord
from spegel_gossip.oci.image_config import parse_image_config_untrusted
from spegel_gossip.stores.containerd.copies.snapshots import SnapshotService
from spegel_gossip.stores.containerd.copies.unpack import chain_ids
from spegel_gossip.stores.containerd.store import ContainerdStore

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


async def check_unpacking(store: ContentStore, pulls: Sequence[PullRecord]) -> Unpacking:
    if isinstance(store, ContainerdStore) and pulls:
        with trio.move_on_after(UNPACKING_CHECK_TIMEOUT), suppress(ContentStoreError):
            return await _check(store, pulls)
    return Unpacking()


async def _check(store: ContainerdStore, pulls: Sequence[PullRecord]) -> Unpacking:
    progress = {pull: await _progress(store, pull) for pull in pulls}
    ended = {pull for pull, one in progress.items() if one.has_lost_manifest}
    now = trio.current_time()
    # Listing snapshots is slow, and a download already shows that its pull is running.
    is_unclear = any(
        one.is_downloaded or not pull.is_active(now) for pull, one in progress.items() if pull not in ended
    )
    extracted = await _extracted_layers(store) if is_unclear else set()
    return Unpacking(
        running={pull for pull, one in progress.items() if one.chain_ids & extracted},
        failed={pull for pull in ended if progress[pull].is_downloaded},
        stopped={pull for pull in ended if not progress[pull].is_downloaded},
    )


async def _progress(store: ContentStore, pull: PullRecord) -> _Progress:
    root = pull.certain_root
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
    had_manifest = root is not None and root not in pending and pull.has_reached_store
    has_lost_manifest = had_manifest and root not in store.blobs()
    return _Progress(is_downloaded=not pending, has_lost_manifest=has_lost_manifest, chain_ids=chain)


async def _extracted_layers(store: ContainerdStore) -> set[str]:
    """Return the chain IDs of the layers that containerd has begun to unpack."""
    with closing(SnapshotService(store.link.config)) as service:
        snapshotters = await store.link.run(service.loaded_snapshotters)
    layers: set[str] = set()
    for snapshotter in sorted(snapshotters):
        with closing(SnapshotService(store.link.config, snapshotter)) as service:
            layers |= {name.rpartition(" ")[2] for name in await store.link.run(service.extractions)}
    return layers
