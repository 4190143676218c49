"""Keeps the manifests of a warm or prefetched image hidden from containerd until a pod pulls it.

containerd does not request a manifest that it stores, but the mirror needs that request to record a grant for
the pull's login, and to show the registry that the image is in use. So the manifest is stored in a *wrapper*:
a blob with the same bytes and a suffix, and therefore another digest. The copy's record names and protects
the wrappers, so they last exactly as long as the copy, even without a mirror. The store serves the manifest
under the manifest's original digest.
"""

from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

from spegel_gossip.interfaces.content import BlobReader, ContentNotFoundError
from spegel_gossip.oci.descriptor import Descriptor
from spegel_gossip.oci.digest import Digest
from spegel_gossip.stores.inventory import HiddenManifest, ImageRecord, Inventory

_SUFFIX: Final = b"\nspegel-gossip: a hidden manifest\n"
"""The suffix is not JSON, so that no wrapper is the manifest of another image."""


def hide(manifests: Mapping[Descriptor, bytes]) -> tuple[list[HiddenManifest], dict[Descriptor, bytes]]:
    """Return the entries for a record's label, and the wrappers to write in place of the manifests."""
    entries, wrappers = [], {}
    for manifest, content in manifests.items():
        wrapped = content + _SUFFIX
        wrapper = Descriptor(Digest.of(wrapped), len(wrapped), "application/octet-stream")
        entries.append(HiddenManifest(manifest.digest, len(content), wrapper.digest))
        wrappers[wrapper] = wrapped
    return entries, wrappers


class HiddenManifests:
    """Lists a manifest in the inventory for as long as a record names it and its wrapper is stored."""

    def __init__(self, inventory: Inventory) -> None:
        self._inventory = inventory
        self._by_record: dict[str, tuple[HiddenManifest, ...]] = {}
        self._wrapped: dict[Digest, HiddenManifest] = {}
        """The manifests that had a wrapper at the last `sync`, whether or not containerd has them too."""

    def put(self, name: str, record: ImageRecord | None) -> None:
        if record is not None and record.hidden:
            self._by_record[name] = record.hidden
        else:
            self._by_record.pop(name, None)

    def replace_all(self, records: Iterable[ImageRecord]) -> None:
        self._by_record = {record.name: record.hidden for record in records if record.hidden}

    def sync(self) -> list[Digest]:
        """Update the inventory after records or blobs have changed. Return the digests that came or went."""
        inventory, named = self._inventory, (one for many in self._by_record.values() for one in many)
        self._wrapped = {one.digest: one for one in named if one.wrapper in inventory.blobs}
        gone = [digest for digest in inventory.hidden if digest not in self._wrapped]
        new = [digest for digest in self._wrapped if digest not in inventory.blobs]
        for digest in gone:
            inventory.remove_blob(digest)
        for digest in new:
            inventory.add_blob(digest, self._wrapped[digest].size, is_hidden=True)
        return [*gone, *new]

    def remove_blob(self, digest: Digest) -> bool:
        """Handle a blob that containerd no longer has. Return whether it has left the inventory."""
        if digest in self._wrapped:
            self._inventory.hidden.add(digest)
            return False
        return self._inventory.remove_blob(digest)

    def wrapper_of(self, digest: Digest) -> Digest | None:
        return None if (hidden := self._wrapped.get(digest)) is None else hidden.wrapper

    def read(self, read_blob: Callable[[Digest], bytes], digest: Digest) -> bytes:
        """Read a manifest, from its wrapper if it has one. Safe to call from a worker thread."""
        if (hidden := self._wrapped.get(digest)) is not None:
            with suppress(ContentNotFoundError):
                return read_blob(hidden.wrapper)[: hidden.size]
        return read_blob(digest)


@dataclass(frozen=True, slots=True)
class UnwrappingReader:
    """A `BlobReader` for the manifest in a wrapper."""

    wrapper: BlobReader
    size: int

    def fileno(self) -> None:
        """Return None, because the wrapper's file is longer than the manifest."""

    async def read_at(self, offset: int, length: int) -> bytes:
        return await self.wrapper.read_at(offset, max(0, min(length, self.size - offset)))

    async def aclose(self) -> None:
        await self.wrapper.aclose()
