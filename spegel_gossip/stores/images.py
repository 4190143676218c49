"""Tracks which tagged images are complete, meaning that all of their blobs are stored locally.

An image is checked again whenever one of its blobs is added or removed. Its tag is therefore published when
the last layer is stored, and withdrawn as soon as any layer is garbage-collected.
"""

from collections.abc import Awaitable, Callable, Iterable
from itertools import islice
from threading import Lock

import structlog
import trio

from spegel_gossip.interfaces.content import ContentNotFoundError, ImageChanged, TagChanged
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.errors import InvalidManifestError
from spegel_gossip.oci.manifest import Manifest, parse_manifest_untrusted
from spegel_gossip.oci.media_type import MANIFESTS
from spegel_gossip.oci.reference import Reference, TagName
from spegel_gossip.oci.wholeness import Wholeness, wholeness
from spegel_gossip.stores import metrics
from spegel_gossip.stores.inventory import ImageRecord, Inventory
from spegel_gossip.util.bounded import BoundedTable
from spegel_gossip.util.multimap import MultiMap

log = structlog.get_logger(__name__)

MAX_MANIFESTS_CACHED = 8_192
"""The size of the manifest cache, at about 3 kB per entry. A node with 200 images needs 400 entries.

At the limit, the least recent manifest is read again.
"""

CHECK_BURST = 64
"""The number of images to check before yielding to the event loop, about 3 ms of work."""


class Images:
    """The store's image records, and whether each image is complete.

    Checks are synchronous and use only cached manifests. An image counts as incomplete until its manifests
    are loaded, because advertising it late is better than advertising it wrongly.
    """

    def __init__(self, inventory: Inventory, manifests: ManifestCache) -> None:
        self._inventory = inventory
        self._manifests = manifests
        self._records: dict[str, ImageRecord] = {}
        self._aliases: dict[Reference, dict[str, ImageRecord]] = {}
        self._complete: dict[TagName, dict[str, ImageRecord]] = {}
        self._dependencies: dict[str, tuple[Digest, ...]] = {}
        self._dependents: MultiMap[Digest, str] = MultiMap()
        self._invalid: dict[str, Digest] = {}
        self._unloaded: dict[str, None] = {}
        self._superseded: set[str] = set()
        """The spares whose name this node has pulled since. Their dates come from other nodes' clocks."""

    def put(self, record: ImageRecord) -> bool:
        """Add or update an image record. Return True if a tagged image changed, so `check` must be called."""
        if record.reference is None or (known := self._records.get(record.name)) == record:
            return False
        if _is_left_by_web_page(record):
            return False
        aliases = self._aliases.setdefault(record.reference, {})
        self._superseded.discard(record.name)
        if record.spare_of is None and (known is None or known.target.digest != record.target.digest):
            self._superseded.update(name for name, one in aliases.items() if one.spare_of is not None)
        self._records[record.name] = aliases[record.name] = record
        self._publish_image(record.reference)
        return record.tag is not None

    def remove(self, name: str) -> None:
        record = self._records.pop(name, None)
        if record is not None and record.reference is not None:
            del self._aliases[record.reference][name]
            self._superseded.discard(name)
            self._publish_image(record.reference)
            self._set_dependencies(name, ())
            self._invalid.pop(name, None)
            self._unloaded.pop(name, None)
            self._publish(record, is_complete=False)

    def replace_all(self, records: Iterable[ImageRecord]) -> list[str]:
        """Replace all image records, and return the names of the tagged images that are new or changed."""
        # Oldest first, so that a listed image supersedes only the spares before it.
        present = {record.name: record for record in sorted(records, key=lambda one: one.updated_at)}
        for name in [name for name in self._records if name not in present]:
            self.remove(name)
        return [name for name, record in present.items() if self.put(record)]

    def unloaded(self) -> list[str]:
        """Return the names of the images whose manifests still have to be loaded."""
        return list(self._unloaded)

    def affected_by(self, digests: Iterable[Digest]) -> list[str]:
        """Return the names of the images that use any of these blobs.

        Any manifests among the blobs are also removed from the manifest cache.
        """
        names: dict[str, None] = {}
        for digest in digests:
            self._manifests.forget(digest)
            names |= dict.fromkeys(self._dependents.get(digest))
        return list(names)

    def check(self, name: str) -> bool:
        """Publish an image's tag if all of the image's blobs are stored, and withdraw the tag otherwise.

        Returns False if the check must be repeated because the image's manifests are not loaded yet.
        """
        self._unloaded.pop(name, None)
        record = self._records.get(name)
        if record is None or record.tag is None:
            return True
        is_stored = self._inventory.blobs.__contains__
        try:
            result = wholeness(record.target.digest, is_held=is_stored, manifest=self._manifests.peek)
        except NotCachedError as exc:
            self._unloaded[name] = None
            self._set_dependencies(name, (exc.digest,))
            self._publish(record, is_complete=False)
            return False
        except InvalidManifestError as exc:
            result = self._skip(record, str(exc))
        self._set_dependencies(name, result.looked_at)
        self._publish(record, is_complete=result.is_whole)
        return True

    async def check_all(
        self, names: Iterable[str], load: Callable[[list[ImageRecord]], Awaitable[None]]
    ) -> None:
        """Call `check` for each named image, using `load` to read the manifests that are not cached."""
        remaining = iter(dict.fromkeys(names))
        while batch := list(islice(remaining, CHECK_BURST)):
            unloaded = [name for name in batch if not self.check(name)]
            records = [record for name in unloaded if (record := self._records.get(name)) is not None]
            if records:
                await load(records)
                for record in records:
                    self.check(record.name)
            await trio.lowlevel.checkpoint()

    def _skip(self, record: ImageRecord, reason: str) -> Wholeness:
        if self._invalid.get(record.name) != record.target.digest:
            self._invalid[record.name] = record.target.digest
            metrics.IMAGES_SKIPPED.inc()
            log.warning(
                "not sharing an image with an invalid manifest", image=record.name[:200], reason=reason
            )
        return Wholeness(is_whole=False, looked_at=(record.target.digest,))

    def _set_dependencies(self, name: str, digests: tuple[Digest, ...]) -> None:
        for digest in self._dependencies.pop(name, ()):
            self._dependents.discard(digest, name)
        if digests:
            self._dependencies[name] = digests
        for digest in digests:
            self._dependents.add(digest, name)

    def _publish_image(self, reference: Reference) -> None:
        if records := self._aliases[reference]:
            newest = self._newest(records.values())
            self._inventory.set_image(
                ImageChanged(
                    reference,
                    newest.target.digest,
                    newest.updated_at,
                    newest.is_imported,
                    is_spare=newest.spare_of is not None,
                )
            )
        else:
            del self._aliases[reference]
            self._inventory.remove_image(reference)

    def _publish(self, record: ImageRecord, *, is_complete: bool) -> None:
        tag = record.tag
        if tag is None:
            return
        complete = self._complete.setdefault(tag, {})
        if is_complete:
            complete[record.name] = record
        else:
            complete.pop(record.name, None)
        if complete:
            newest = self._newest(complete.values())
            self._inventory.set_tag(TagChanged(tag, newest.target, newest.updated_at))
        else:
            del self._complete[tag]
            self._inventory.remove_tag(tag)

    def _newest(self, aliases: Iterable[ImageRecord]) -> ImageRecord:
        """Return the most recently updated of several records for the same image name.

        Such aliases are spares, or spellings such as `index.docker.io/…` and `docker.io/…`.
        """
        return max(aliases, key=lambda one: (one.name not in self._superseded, one.updated_at, one.name))


def _is_left_by_web_page(record: ImageRecord) -> bool:
    """Return whether a registry's response to a pull by digest was no manifest, so that the pull has failed.

    If the store has that digest already, containerd still writes the record, with the page's media type.
    """
    return record.tag is None and record.spare_of is None and record.target.media_type not in MANIFESTS


class ManifestCache:
    """A thread-safe LRU cache of parsed manifests."""

    def __init__(self) -> None:
        self._parsed: BoundedTable[Digest, Manifest | InvalidManifestError] = BoundedTable(
            MAX_MANIFESTS_CACHED
        )
        self._damaged: set[Digest] = set()
        """The manifests whose bytes do not match their digest."""
        self._lock = Lock()

    def peek(self, digest: Digest) -> Manifest:
        """Return a cached manifest.

        Raises:
            NotCachedError: the digest is not in the cache.
            InvalidManifestError: the blob is not a valid manifest.
        """
        with self._lock:
            try:
                self._parsed.move_to_end(digest)
            except KeyError:
                raise NotCachedError(digest) from None
            found = self._parsed[digest]
        if isinstance(found, InvalidManifestError):
            raise InvalidManifestError(*found.args)
        return found

    def verified(self, digest: Digest) -> Manifest | None:
        """Return a cached manifest, unless it is invalid or does not match its digest."""
        with self._lock:
            found = None if digest in self._damaged else self._parsed.get(digest)
        return found if isinstance(found, Manifest) else None

    def get(self, digest: Digest, read: Callable[[Digest], bytes]) -> Manifest:
        """Return a manifest, reading it on a cache miss. Call from a worker thread."""
        try:
            return self.peek(digest)
        except NotCachedError:
            data = read(digest)
        found: Manifest | InvalidManifestError
        try:
            found = parse_manifest_untrusted(data)
        except InvalidManifestError as exc:
            found = exc
        with self._lock:
            self._parsed[digest] = found
            if not digest.matches(data):
                self._damaged.add(digest)
        if isinstance(found, InvalidManifestError):
            raise found
        return found

    def forget(self, digest: Digest) -> None:
        """Remove a manifest from the cache.

        Parse failures are cached too, and must be removed because a new pull may repair the manifest.
        """
        with self._lock:
            self._parsed.pop(digest, None)
            self._damaged.discard(digest)

    def load(
        self, roots: Iterable[Digest], *, is_stored: Callable[[Digest], bool], read: Callable[[Digest], bytes]
    ) -> None:
        """Cache all readable manifests of these images. Call from a worker thread."""
        for root in roots:
            try:
                wholeness(root, is_held=is_stored, manifest=lambda digest: self.get(digest, read))
            except InvalidManifestError, ContentNotFoundError:
                # The later check on the event loop hits the same error and reports it.
                continue


class NotCachedError(Exception):
    """Raised by `ManifestCache.peek` when a manifest has not been loaded yet."""

    def __init__(self, digest: Digest) -> None:
        super().__init__(digest)
        self.digest = digest
