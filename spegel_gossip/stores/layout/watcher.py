"""Tracks the blobs, downloads and `index.json` of an image layout that any program may write to.

`LayoutWriter` makes a blob read-only after verifying it, so read-only blobs are trusted immediately. Other
files in `blobs/` are first hashed in a worker thread. A read-only blob is also hashed if its size differs
from its descriptor, because an interrupted copy of a layout leaves truncated read-only files.
"""

import math
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import structlog
import trio

from spegel_gossip.errors import Explanation
from spegel_gossip.interfaces.content import Availability, ContentStoreError, ContentStoreUnavailableError
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.errors import InvalidManifestError
from spegel_gossip.oci.media_type import MANIFESTS
from spegel_gossip.stores.disk_watch import DiskCallbacks, DiskWatch
from spegel_gossip.stores.images import Images, ManifestCache
from spegel_gossip.stores.ingests import Ingests
from spegel_gossip.stores.inventory import ImageRecord, Inventory
from spegel_gossip.stores.layout.directory import INDEX_NAME, LayoutDirectory, Signature, in_thread
from spegel_gossip.util.resources import run_in_thread
from spegel_gossip.util.wakeups import next_beat

log = structlog.get_logger(__name__)

ADD_BURST = 1_000
"""The number of blobs to add before yielding to the event loop."""

MAX_LOGGED_ENTRIES = 10
"""Maximum number of unusable `index.json` entries to log."""


@dataclass(frozen=True, slots=True, kw_only=True)
class LayoutConfig:
    """Settings of the content store that serves an OCI image layout."""

    root: Path
    """The image layout's top-level directory, which contains `oci-layout` and `index.json`."""

    poll_interval: float = 1.0
    """Seconds between polls of `index.json`, needed because inotify does not report a vanished mount."""

    reconcile_interval: float = 300.0
    """Seconds between full rescans of `blobs/`, which catch changes that inotify did not report."""


class LayoutWatcher:
    """Keeps the in-memory inventory in sync with an image layout on disk."""

    def __init__(self, config: LayoutConfig, layout: LayoutDirectory, inventory: Inventory) -> None:
        self._config = config
        self._layout = layout
        self._inventory = inventory
        self._manifests = ManifestCache()
        self._images = Images(inventory, self._manifests)
        self.ingests = Ingests("", inventory, on_commit=self._on_blob_file)
        self._disk = DiskWatch(
            self.ingests,
            DiskCallbacks(
                on_watching=self.reconcile,
                on_renamed_into_place=self._on_blob_file,
                on_removal=self.remove_blobs,
                on_written_in_place=self.reverify,
                on_file=self._on_file,
            ),
        )
        self._reconcile_at = -math.inf
        self._index_signature: Signature | None = None
        self._is_index_read = False
        self._index_faults: tuple[str, ...] = ()
        self._has_index_failed = False
        self._unverified: dict[Digest, object] = {}
        """Blobs that are waiting for a digest check.

        Each value is a sentinel that is replaced whenever the blob's file changes. If that happens during a
        check, the check's result is discarded.
        """

        self._corrupt: dict[Digest, Signature] = {}
        """Files that failed verification. Each is skipped until its inode, size or mtime changes."""

        self._first_scan_done = trio.Event()
        self._has_unverified = trio.Event()
        self._verifying: dict[Digest, trio.Event] = {}
        self._nursery: trio.Nursery | None = None
        self._wakeup = trio.Event()

    def reconcile(self) -> None:
        """Schedule an immediate rescan of all blobs in the layout."""
        self._reconcile_at = -math.inf
        self._wakeup.set()

    def remove_blobs(self, digests: Sequence[Digest]) -> None:
        """Remove blobs from the inventory, along with the tags that depend on them."""
        for digest in digests:
            self._corrupt.pop(digest, None)
        self._check_images_using([digest for digest in digests if self._inventory.remove_blob(digest)])

    def reverify(self, digest: Digest) -> None:
        """Remove a blob from the inventory and queue its file to be hashed again."""
        self.remove_blobs([digest])
        self._unverified[digest] = object()
        self._has_unverified.set()

    async def size(self, digest: Digest) -> int | None:
        """Return the size of a blob that is not indexed yet, or None if its file is missing or corrupt.

        If the file's digest still needs checking, the check runs now. Concurrent callers share one check.
        """
        if self._nursery is None:
            return await in_thread(lambda: self._layout.valid_size(digest))
        # The first scan identifies the read-only files that cannot be trusted.
        await self._first_scan_done.wait()
        if (
            digest not in self._inventory.blobs
            and digest not in self._unverified
            and not self._is_known_corrupt(digest)
        ):
            self._on_blob_file(digest)
        while digest in self._unverified and (nursery := self._nursery) is not None:
            await self._start_verification(digest, nursery).wait()
        return self._inventory.blobs.get(digest)

    def _is_known_corrupt(self, digest: Digest) -> bool:
        seen = self._corrupt.get(digest)
        return seen is not None and seen == self._layout.blob_signature(digest)

    async def run(self) -> None:
        self._disk.follow(self._layout.content)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._disk.run)
            nursery.start_soon(self._run_verifier, nursery)
            self._nursery = nursery
            try:
                while True:
                    self._wakeup = trio.Event()
                    await self._poll()
                    with trio.move_on_at(next_beat(self._config.poll_interval)):
                        await self._wakeup.wait()
            finally:
                self._nursery = None

    async def _poll(self) -> None:
        if self._reconcile_at <= trio.current_time():
            await self._reconcile()
            self._first_scan_done.set()
        signature = await in_thread(self._layout.index_signature)
        if not self._is_index_read or signature is None or signature != self._index_signature:
            await self._read_index()
        await self._images.check_all(self._images.unloaded(), self._load)

    async def _reconcile(self) -> None:
        self._reconcile_at = trio.current_time() + self._config.reconcile_interval
        try:
            read_only, unverified = await in_thread(self._scan_blobs)
        except ContentStoreUnavailableError as exc:
            log.warning("the image layout cannot be read", reason=str(exc))
            return
        for number, (digest, size) in enumerate((read_only | unverified).items(), start=1):
            if digest not in self._unverified and self._inventory.blobs.get(digest) != size:
                # A read-only blob is checked again, since it may have been deleted after the scan.
                self._on_blob_file(digest) if digest in read_only else self.reverify(digest)
            if number % ADD_BURST == 0:
                await trio.lowlevel.checkpoint()
        missing = [
            digest for digest in self._inventory.blobs if digest not in read_only and digest not in unverified
        ]
        self.remove_blobs([digest for digest in missing if not self.may_exist(digest)])

    def _scan_blobs(self) -> tuple[dict[Digest, int], dict[Digest, int]]:
        """List the blob files as two digest-to-size maps: those assumed intact, and those to be hashed."""
        read_only: dict[Digest, int] = {}
        unverified: dict[Digest, int] = {}
        corrupt = {digest for digest in list(self._corrupt) if self._is_known_corrupt(digest)}
        for digest in sorted(self._layout.content.digests() - corrupt):
            size = self._layout.read_only_size(digest)
            if size is not None:
                read_only[digest] = size
            elif (size := self._layout.content.blob_size(digest)) is not None:
                unverified[digest] = size
        changed = {
            digest: size for digest, size in read_only.items() if self._inventory.blobs.get(digest) != size
        }
        if changed:
            unverified |= {digest: read_only.pop(digest) for digest in self._wrong_sized(changed)}
        return read_only, unverified

    def _wrong_sized(self, blobs: Mapping[Digest, int]) -> list[Digest]:
        """Return the blobs whose size differs from their descriptor in the index or a manifest."""
        try:
            pending = [entry.target for entry in self._layout.read_index().entries]
        except ContentStoreUnavailableError:
            return []
        expected: dict[Digest, int] = {}
        while pending:
            blob = pending.pop()
            if blob.digest in expected:
                continue
            expected[blob.digest] = blob.size
            if blob.media_type in MANIFESTS:
                with suppress(InvalidManifestError, ContentStoreError):
                    pending += self._manifests.get(blob.digest, self._layout.content.read_manifest).children
        return [digest for digest, size in blobs.items() if expected.get(digest, size) != size]

    async def _read_index(self) -> None:
        signature = self._layout.index_signature()
        try:
            index = await in_thread(self._layout.read_index)
            records = await in_thread(lambda: self._layout.records(index))
        except ContentStoreUnavailableError as exc:
            self._index_unreadable(exc.explanation)
            return
        if not self._is_index_read:
            # A name without a registry is ambiguous, so it is not advertised.
            short = [name for entry in index.entries if entry.tag is None for name in entry.names[:1]]
            more = {"without_registry": short[:MAX_LOGGED_ENTRIES]} if short else {}
            log.info("watching image layout", root=str(self._layout.path), tags=len(records), **more)
        if index.faults != self._index_faults:
            self._index_faults = index.faults
            for fault in index.faults[:MAX_LOGGED_ENTRIES]:
                log.warning("skipping an invalid image in the layout", reason=f"{INDEX_NAME}: {fault}")
        self._is_index_read = True
        self._index_signature = signature
        self._has_index_failed = False
        names = self._images.replace_all(records)
        await self._images.check_all(names, self._load)
        if {record.name for record in records if record.tag not in self._inventory.tags}.intersection(names):
            # On a network share, inotify does not report another machine's writes.
            self.reconcile()
        self._inventory.set_availability(Availability(is_connected=True, is_readable=True))

    def _index_unreadable(self, problem: Explanation) -> None:
        self._index_signature = None
        is_first, self._has_index_failed = not self._has_index_failed, True
        if is_first and self._is_index_read:
            # Some programs rewrite the file in place. Wait for the next poll.
            return
        if self._inventory.availability.is_connected:
            log.warning("cannot read the image layout's index; retrying", reason=str(problem))
        is_readable = self._layout.content.is_readable()
        self._inventory.set_availability(
            Availability(is_connected=False, is_readable=is_readable, problem=problem)
        )

    async def _load(self, records: list[ImageRecord]) -> None:
        stored = self._inventory.blobs
        try:
            await in_thread(
                lambda: self._manifests.load(
                    [record.target.digest for record in records],
                    is_stored=stored.__contains__,
                    read=self._layout.content.read_manifest,
                )
            )
        except ContentStoreUnavailableError as exc:
            # Retried at the next poll.
            log.debug("cannot read manifests from the image layout; retrying", reason=str(exc))

    async def _run_verifier(self, nursery: trio.Nursery) -> None:
        while True:
            self._has_unverified = trio.Event()
            while self._unverified:
                await self._start_verification(next(iter(self._unverified)), nursery).wait()
            await self._has_unverified.wait()

    def _start_verification(self, digest: Digest, nursery: trio.Nursery) -> trio.Event:
        """Start a blob's digest check unless one is running. Return an event that is set when it ends."""
        verified = self._verifying.get(digest)
        if verified is None:
            verified = self._verifying[digest] = trio.Event()
            nursery.start_soon(self._verify, digest, self._unverified[digest])
        return verified

    async def _verify(self, digest: Digest, token: object) -> None:
        try:
            await self._hash(digest, token)
        finally:
            self._verifying.pop(digest).set()

    async def _hash(self, digest: Digest, token: object) -> None:
        size = None
        signature = self._layout.blob_signature(digest)
        try:
            size = await run_in_thread(self._layout.verified_size, digest, abandon_on_cancel=True)
        except OSError as exc:
            log.warning("cannot read a blob to verify its digest", digest=str(digest), reason=str(exc))
        if self._unverified.get(digest) is not token:
            # The file changed during hashing, so the result is stale.
            return
        del self._unverified[digest]
        if size is not None:
            self._add(digest, size)
        elif signature is not None:
            self._corrupt[digest] = signature
            log.info("a file in blobs/ does not match its digest and is not shared", digest=str(digest))

    def _on_blob_file(self, digest: Digest) -> None:
        size = self._layout.read_only_size(digest)
        if size is not None:
            self._unverified.pop(digest, None)
            self._add(digest, size)
        else:
            self.reverify(digest)

    def may_exist(self, digest: Digest) -> bool:
        """Return whether the blob's file exists, or True if a disk error prevents the check.

        This calls stat on the event loop: most requests are misses, and a worker thread costs ten times as
        much.
        """
        try:
            return self._layout.content.blob_size(digest) is not None
        except OSError:
            return True

    def _on_file(self, name: str) -> None:
        if name == INDEX_NAME:
            self._wakeup.set()

    def _add(self, digest: Digest, size: int) -> None:
        if self._inventory.add_blob(digest, size):
            self._check_images_using([digest])
        self.ingests.finish_commit(digest)

    def _check_images_using(self, digests: Sequence[Digest]) -> None:
        for name in self._images.affected_by(digests):
            if not self._images.check(name):
                self._wakeup.set()
