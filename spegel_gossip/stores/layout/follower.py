"""Follows a layout that anybody may write: blobs, ingests, `index.json`.

What our own writers commit is sealed, read-only, and believed at once. What anybody
else puts into `blobs/` is hashed in a worker thread before it counts. So is a sealed blob
that is not as long as a manifest says: an interrupted copy of a layout has read-only files too.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import structlog
import trio

from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.errors import InvalidManifestError
from spegel_gossip.oci.media_type import MANIFESTS
from spegel_gossip.stores.content import Availability, ContentStoreError, ContentStoreUnavailableError
from spegel_gossip.stores.disk_watch import DiskNews, DiskWatch
from spegel_gossip.stores.images import Images, ManifestCache
from spegel_gossip.stores.ingests import Ingests
from spegel_gossip.stores.inventory import ImageRecord, Inventory
from spegel_gossip.stores.layout.directory import INDEX_NAME, LayoutDirectory, Signature, in_thread

log = structlog.get_logger(__name__)

ADD_BURST = 1_000
"""Blobs taken in before the other tasks get a turn."""

MAX_FAULTS = 10
"""Entries of `index.json` that are named in the log because they cannot be used."""


@dataclass(frozen=True, slots=True, kw_only=True)
class LayoutConfig:
    """The image layout of this node."""

    root: Path
    """The directory with `oci-layout` and `index.json`."""

    look_interval: float = 1.0
    """Seconds between looks at `index.json` besides the kernel's news: a vanished mount tells nothing."""

    reconcile_interval: float = 300.0
    """Seconds between two full comparisons with the disk; what no event told is noticed then."""


class LayoutFollower:
    """Keeps the inventory true to one layout."""

    def __init__(self, config: LayoutConfig, layout: LayoutDirectory, inventory: Inventory) -> None:
        self._config = config
        self._layout = layout
        self._inventory = inventory
        self._manifests = ManifestCache()
        self._images = Images(inventory, self._manifests)
        self.ingests = Ingests("", inventory, on_commit=self._on_arrival)
        self._disk = DiskWatch(
            self.ingests,
            DiskNews(
                on_watching=self.reconcile,
                on_arrival=self._on_arrival,
                on_removal=self.remove_blobs,
                on_written_in_place=self.doubt,
                on_file=self._on_file,
            ),
        )
        self._reconcile_at = -math.inf
        self._index_signature: Signature | None = None
        self._is_index_read = False
        self._index_faults: tuple[str, ...] = ()
        self._has_index_failed = False
        self._doubted: dict[Digest, object] = {}
        """Blobs that must be hashed, each with an object that is replaced when the file changes again."""

        self._wrong: dict[Digest, Signature] = {}
        """Files of `blobs/` that are not what their names say, as long as nobody changes them."""

        self._is_compared = trio.Event()
        self._has_doubts = trio.Event()
        self._verifying: dict[Digest, trio.Event] = {}
        self._nursery: trio.Nursery | None = None
        self._woken = trio.Event()

    def reconcile(self) -> None:
        """Compare everything soon."""
        self._reconcile_at = -math.inf
        self._woken.set()

    def remove_blobs(self, digests: Sequence[Digest]) -> None:
        """Take note at once that blobs are gone, and with them the tags that rest on them."""
        for digest in digests:
            self._wrong.pop(digest, None)
        self._judge([digest for digest in digests if self._inventory.remove_blob(digest)])

    def doubt(self, digest: Digest) -> None:
        """Have a blob hashed before it counts; until then it is not held."""
        self.remove_blobs([digest])
        self._doubted[digest] = object()
        self._has_doubts.set()

    async def size(self, digest: Digest) -> int | None:
        """Return the size of a blob of which no event has told yet; None if it is not here, or not that blob.

        What nobody has verified is hashed before its turn, and once, however many ask for it.
        """
        if self._nursery is None:
            return await in_thread(lambda: self._layout.held_size(digest))
        # Until then nobody knows which files are not to be believed.
        await self._is_compared.wait()
        if digest not in self._inventory.blobs and digest not in self._doubted and not self._is_wrong(digest):
            self._on_arrival(digest)
        while digest in self._doubted and (nursery := self._nursery) is not None:
            await self._begin_to_verify(digest, nursery).wait()
        return self._inventory.blobs.get(digest)

    def _is_wrong(self, digest: Digest) -> bool:
        seen = self._wrong.get(digest)
        return seen is not None and seen == self._layout.blob_signature(digest)

    async def run(self) -> None:
        """Follow until cancelled."""
        self._disk.follow(self._layout.content)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._disk.run)
            nursery.start_soon(self._run_verifier, nursery)
            self._nursery = nursery
            try:
                while True:
                    self._woken = trio.Event()
                    await self._look()
                    with trio.move_on_after(self._config.look_interval):
                        await self._woken.wait()
            finally:
                self._nursery = None

    async def _look(self) -> None:
        if self._reconcile_at <= trio.current_time():
            await self._reconcile()
            self._is_compared.set()
        signature = await in_thread(self._layout.index_signature)
        if not self._is_index_read or signature is None or signature != self._index_signature:
            await self._read_index()
        await self._images.judge_all(self._images.unread(), self._load)

    async def _reconcile(self) -> None:
        self._reconcile_at = trio.current_time() + self._config.reconcile_interval
        try:
            sealed, others = await in_thread(self._survey)
        except ContentStoreUnavailableError as exc:
            log.warning("the image layout cannot be read", reason=str(exc))
            return
        for number, (digest, size) in enumerate((sealed | others).items(), start=1):
            if digest not in self._doubted and self._inventory.blobs.get(digest) != size:
                # A sealed one is looked at again: it may have gone since.
                self._on_arrival(digest) if digest in sealed else self.doubt(digest)
            if number % ADD_BURST == 0:
                await trio.lowlevel.checkpoint()
        gone = [digest for digest in self._inventory.blobs if digest not in sealed and digest not in others]
        self.remove_blobs([digest for digest in gone if not self.may_be_there(digest)])

    def _survey(self) -> tuple[dict[Digest, int], dict[Digest, int]]:
        """Return the sizes of the blobs that are believed, and of those that must be hashed."""
        sealed: dict[Digest, int] = {}
        others: dict[Digest, int] = {}
        wrong = {digest for digest in list(self._wrong) if self._is_wrong(digest)}
        for digest in sorted(self._layout.content.digests() - wrong):
            size = self._layout.sealed_size(digest)
            if size is not None:
                sealed[digest] = size
            elif (size := self._layout.content.blob_size(digest)) is not None:
                others[digest] = size
        news = {digest: size for digest, size in sealed.items() if self._inventory.blobs.get(digest) != size}
        if news:
            others |= {digest: sealed.pop(digest) for digest in self._not_as_promised(news)}
        return sealed, others

    def _not_as_promised(self, blobs: Mapping[Digest, int]) -> list[Digest]:
        """Return those of which `index.json` or a manifest below it gives another size."""
        try:
            waiting = [entry.target for entry in self._layout.read_index().entries]
        except ContentStoreUnavailableError:
            return []
        promised: dict[Digest, int] = {}
        while waiting:
            blob = waiting.pop()
            if blob.digest in promised:
                continue
            promised[blob.digest] = blob.size
            if blob.media_type in MANIFESTS:
                with suppress(InvalidManifestError, ContentStoreError):
                    waiting += self._manifests.get(blob.digest, self._layout.content.read_manifest).children
        return [digest for digest, size in blobs.items() if promised.get(digest, size) != size]

    async def _read_index(self) -> None:
        signature = self._layout.index_signature()
        try:
            index = await in_thread(self._layout.read_index)
            records = await in_thread(lambda: self._layout.records(index))
        except ContentStoreUnavailableError as exc:
            self._index_unreadable(str(exc))
            return
        if not self._is_index_read:
            # A short name could be anybody's: other nodes are not told of it.
            short = [name for entry in index.entries if entry.tag is None for name in entry.names[:1]]
            more = {"without_registry": short[:MAX_FAULTS]} if short else {}
            log.info("image layout is followed", root=str(self._layout.path), tags=len(records), **more)
        if index.faults != self._index_faults:
            self._index_faults = index.faults
            for fault in index.faults[:MAX_FAULTS]:
                log.warning("an image of the layout is not shared", reason=f"{INDEX_NAME}: {fault}")
        self._is_index_read = True
        self._index_signature = signature
        self._has_index_failed = False
        names = self._images.compare(records)
        await self._images.judge_all(names, self._load)
        if {record.name for record in records if record.tag not in self._inventory.tags}.intersection(names):
            # On a share the kernel tells nothing of what another machine writes.
            self.reconcile()
        self._inventory.set_availability(Availability(is_connected=True, is_readable=True))

    def _index_unreadable(self, reason: str) -> None:
        self._index_signature = None
        is_first, self._has_index_failed = not self._has_index_failed, True
        if is_first and self._is_index_read:
            # Not every program replaces the file in one step: the next look tells.
            return
        if self._inventory.availability.is_connected:
            log.warning("the image layout's index cannot be read; trying for ever", reason=reason)
        is_readable = self._layout.content.is_readable()
        self._inventory.set_availability(
            Availability(is_connected=False, is_readable=is_readable, reason=reason)
        )

    async def _load(self, records: list[ImageRecord]) -> None:
        held = self._inventory.blobs
        try:
            await in_thread(
                lambda: self._manifests.load(
                    [record.target.digest for record in records],
                    is_held=held.__contains__,
                    read=self._layout.content.read_manifest,
                )
            )
        except ContentStoreUnavailableError as exc:
            # Looked at again at the next turn.
            log.debug("manifests cannot be read", reason=str(exc))

    async def _run_verifier(self, nursery: trio.Nursery) -> None:
        while True:
            self._has_doubts = trio.Event()
            while self._doubted:
                await self._begin_to_verify(next(iter(self._doubted)), nursery).wait()
            await self._has_doubts.wait()

    def _begin_to_verify(self, digest: Digest, nursery: trio.Nursery) -> trio.Event:
        """Have a doubted blob hashed, unless somebody has begun; return what is set when that has ended."""
        verified = self._verifying.get(digest)
        if verified is None:
            verified = self._verifying[digest] = trio.Event()
            nursery.start_soon(self._verify, digest, self._doubted[digest])
        return verified

    async def _verify(self, digest: Digest, doubt: object) -> None:
        try:
            await self._hash(digest, doubt)
        finally:
            self._verifying.pop(digest).set()

    async def _hash(self, digest: Digest, doubt: object) -> None:
        size = None
        signature = self._layout.blob_signature(digest)
        try:
            size = await trio.to_thread.run_sync(self._layout.verified_size, digest, abandon_on_cancel=True)
        except OSError as exc:
            log.warning("a blob cannot be read", digest=str(digest), reason=str(exc))
        if self._doubted.get(digest) is not doubt:
            # Written again meanwhile, or replaced by our own: what was hashed is not what is there.
            return
        del self._doubted[digest]
        if size is not None:
            self._add(digest, size)
        elif signature is not None:
            self._wrong[digest] = signature
            log.info("a file in blobs/ is not what its name says; not shared", digest=str(digest))

    def _on_arrival(self, digest: Digest) -> None:
        size = self._layout.sealed_size(digest)
        if size is not None:
            self._doubted.pop(digest, None)
            self._add(digest, size)
        else:
            self.doubt(digest)

    def may_be_there(self, digest: Digest) -> bool:
        """Return whether there is a file of a blob, or nobody can tell; one look at a directory.

        What most requests ask for is not here, and a worker thread costs ten times as much as the look.
        """
        try:
            return self._layout.content.blob_size(digest) is not None
        except OSError:
            # Nobody knows.
            return True

    def _on_file(self, name: str) -> None:
        if name == INDEX_NAME:
            self._woken.set()

    def _add(self, digest: Digest, size: int) -> None:
        if self._inventory.add_blob(digest, size):
            self._judge([digest])
        self.ingests.settle(digest)

    def _judge(self, digests: Sequence[Digest]) -> None:
        for name in self._images.affected_by(digests):
            if not self._images.judge(name):
                self._woken.set()
