"""Tells whether a pull of a stored image would have nothing to download or unpack.

An image's record is no proof. The image may be unpacked in a snapshotter that CRI does not use, as for Kata.
It may also be stored only for another platform, or have been fetched without unpacking.
"""

from contextlib import suppress
from functools import partial

from spegel_gossip.interfaces.content import ContentStoreError, local_document, walk_local
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.image_config import parse_image_config_untrusted
from spegel_gossip.oci.manifest import IndexEntry, Manifest, ManifestKind, Platform
from spegel_gossip.oci.platforms import normalize
from spegel_gossip.oci.walk import image_entries
from spegel_gossip.stores.containerd.copies.unpack import Unpacker
from spegel_gossip.stores.containerd.store import ContainerdStore


async def unpacked_parts(
    store: ContainerdStore, unpacker: Unpacker, root: Digest, platform: Platform
) -> set[Digest]:
    """Return the digests that a pull of an image needs, or an empty set if the pull has any work to do."""
    parts: set[Digest] = set()
    visits = await walk_local(store, root, partial(_entries_for, platform))
    for visit in visits:
        if (manifest := visit.manifest) is None:
            return set()
        parts.add(visit.digest)
        if manifest.kind is not ManifestKind.INDEX:
            if not await _is_unpacked(store, unpacker, manifest):
                return set()
            parts.update(child.digest for child in manifest.children)
    return parts if len(parts) > len(visits) else set()


def _entries_for(platform: Platform, index: Manifest) -> list[IndexEntry]:
    """Return an index's entries for a platform. containerd pulls the first or all, by version."""
    native = normalize(platform)
    return [one for one in image_entries(index) if one.platform is None or normalize(one.platform) == native]


async def _is_unpacked(store: ContainerdStore, unpacker: Unpacker, manifest: Manifest) -> bool:
    content = None if manifest.config is None else await local_document(store, manifest.config.digest)
    if content is not None and (config := parse_image_config_untrusted(content)) is not None:
        with suppress(ContentStoreError):
            return None not in await unpacker.usages(config.diff_ids)
    return False
