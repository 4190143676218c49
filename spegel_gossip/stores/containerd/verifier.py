"""Detects downloads whose content does not match their digest, and aborts them.

containerd verifies a blob when it commits the finished download. A corrupt download stays on disk until a
garbage collection after its client's lease has ended. Meanwhile every pull of the blob fails without a
request, unless the download is aborted. The mirror must also detect the corruption to avoid the same peer.

An uncommitted download is not necessarily corrupt: a commit may be slow, a client may disconnect, and one bad
layer aborts the others. The mirror therefore hashes the data itself. It keeps each download's file open, so
that it can do so even after containerd deletes the file.
"""

import os
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Final

import structlog
import trio
import trio.from_thread

from spegel_gossip.interfaces.content import ContentStoreUnavailableError
from spegel_gossip.oci.digest import Digest
from spegel_gossip.stores import metrics
from spegel_gossip.stores.containerd.link import ContainerdLink
from spegel_gossip.stores.containerd.service import ContainerdService
from spegel_gossip.stores.content_root import ContentRoot
from spegel_gossip.stores.ingests import IngestDirectory
from spegel_gossip.stores.inventory import digest_of_ref
from spegel_gossip.util.resources import run_in_thread
from spegel_gossip.util.wakeups import sleep_until_beat

log = structlog.get_logger(__name__)

CHECK_INTERVAL: Final = 1.0
"""Seconds between checks for complete but uncommitted downloads. A check costs one fstat per download."""

COMMIT_TIMEOUT: Final = 5.0
"""Seconds to wait for containerd to commit a fully downloaded blob before the mirror checks its digest."""

SETTLE_TIMEOUT: Final = 1.5
"""Seconds for which a new pull waits while the uncommitted downloads of an earlier attempt are hashed."""

HASH_CHUNK_BYTES: Final = 4 << 20
"""Bytes hashed between cancellation checks."""

MAX_OPEN: Final = 256
"""The maximum number of download files kept open for verification.

The oldest file, whose download was probably abandoned, is closed first.
"""

MAX_WAITING: Final = 64
"""Maximum number of downloads that containerd discarded and that are queued to be checked for corruption.

Downloads that do not fit in the queue are not checked.
"""


@dataclass(slots=True, eq=False)
class _WatchedDownload:
    """A download in progress whose data file is kept open, so that it can be hashed after deletion."""

    ingest: IngestDirectory
    file: int
    written_at: int = 0
    idle_since: float = 0.0
    is_valid: bool | None = None
    """Whether the downloaded data matches the expected digest, or None if it has not been hashed yet."""

    hashing: trio.Lock = field(default_factory=trio.Lock)

    def close(self) -> None:
        """Close the file. A check that is still waiting for its turn then fails with `OSError`."""
        file, self.file = self.file, -1
        os.close(file)

    @property
    def digest(self) -> Digest:
        return self.ingest.digest

    @property
    def is_full(self) -> bool:
        return 0 < self.ingest.total <= os.fstat(self.file).st_size


class IngestVerifier:
    """Verifies the digest of fully downloaded blobs that containerd has left uncommitted."""

    def __init__(self, link: ContainerdLink, on_wrong_blob: Callable[[Digest], None]) -> None:
        """`on_wrong_blob` is called with a corrupt download's expected digest, before it is aborted."""
        self._link = link
        self._on_wrong_blob = on_wrong_blob
        self._watched: dict[str, _WatchedDownload] = {}
        self._has_watched = trio.lowlevel.ParkingLot()
        self._deleted: list[_WatchedDownload] = []
        self._has_deleted = trio.lowlevel.ParkingLot()

    def on_data_created(self, root: ContentRoot, ingest: IngestDirectory) -> None:
        """Open a new download's data file, so that it can be hashed even after containerd deletes it."""
        with suppress(OSError):
            file = os.open(root.ingest_data(ingest.id), os.O_RDONLY | os.O_CLOEXEC)
            self._watched[ingest.id] = _WatchedDownload(ingest, file)
            self._has_watched.unpark()
        if len(self._watched) > MAX_OPEN:
            self._watched.pop(next(iter(self._watched))).close()

    def on_data_removed(self, ingest: IngestDirectory, *, is_committed: bool) -> None:
        """Queue the data for a digest check if containerd received all bytes but discarded them."""
        watched = self._watched.pop(ingest.id, None)
        if watched is None:
            return
        with suppress(OSError):  # the disk has failed
            has_room = len(self._deleted) < MAX_WAITING
            if not is_committed and watched.is_valid is None and watched.is_full and has_room:
                self._deleted.append(watched)
                self._has_deleted.unpark()
                return
        watched.close()

    async def settle(self, is_needed: Callable[[Digest], bool]) -> None:
        """Check now the complete but uncommitted downloads that a new pull may need.

        This does not wait for the watcher's events, which can arrive later than the retry of a failed pull.
        """
        with trio.move_on_after(SETTLE_TIMEOUT):
            for watched in [*self._watched.values(), *self._deleted]:
                if is_needed(watched.digest):
                    with suppress(OSError):  # the download has ended meanwhile, or the disk has failed
                        await self._check(watched, 0)

    async def run(self) -> None:
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._verify_deleted)
                while True:
                    if not self._watched:
                        await self._has_watched.park()
                    await sleep_until_beat(CHECK_INTERVAL)
                    for ingest_id in list(self._watched):
                        # This ingest may have ended while another was being hashed.
                        if (watched := self._watched.get(ingest_id)) is not None:
                            with suppress(OSError):  # the disk has failed
                                await self._check(watched, COMMIT_TIMEOUT)
        finally:
            while self._watched:
                self._watched.popitem()[1].close()
            while self._deleted:
                self._deleted.pop().close()

    async def _verify_deleted(self) -> None:
        while True:
            while self._deleted:
                await self._verify(self._deleted[0])
                self._deleted.pop(0).close()
            await self._has_deleted.park()

    async def _check(self, watched: _WatchedDownload, patience: float) -> None:
        """Abort a download that has been complete for `patience` seconds, if it is corrupt."""
        now, written_at = trio.current_time(), os.fstat(watched.file).st_mtime_ns
        if written_at != watched.written_at:
            watched.written_at, watched.idle_since, watched.is_valid = written_at, now, None
        if watched.is_valid or now < watched.idle_since + patience or not watched.is_full:
            return
        await self._verify(watched)
        if watched.is_valid is False:
            try:
                await self._link.call(partial(_abort, digest=watched.digest))
            except ContentStoreUnavailableError as exc:
                log.warning("cannot abort a corrupt download in containerd; retrying", reason=str(exc))

    async def _verify(self, watched: _WatchedDownload) -> None:
        async with watched.hashing:
            if watched.is_valid is None:
                await self._hash(watched)

    async def _hash(self, watched: _WatchedDownload) -> None:
        """Hash a download's data, and report the blob as corrupt if the digest does not match."""
        try:
            # Duplicate the descriptor, because the original is closed when the ingest ends.
            file = os.dup(watched.file)
            try:
                watched.is_valid = await run_in_thread(_has_digest, file, watched.digest)
            finally:
                os.close(file)
        except OSError as exc:
            log.debug(
                "cannot read a downloaded blob to verify its digest",
                digest=str(watched.digest),
                reason=str(exc),
            )
        if watched.is_valid is False:
            metrics.WRONG_BLOBS.inc()
            log.warning(
                "a downloaded blob does not match its digest, so the next pull must download it again",
                digest=str(watched.digest),
            )
            self._on_wrong_blob(watched.digest)


def _has_digest(file: int, digest: Digest) -> bool:
    hasher, offset = digest.hasher(), 0
    # pread, because another thread may share the file offset.
    while data := os.pread(file, HASH_CHUNK_BYTES, offset):
        hasher.update(data)
        offset += len(data)
        trio.from_thread.check_cancelled()
    return hasher.hexdigest() == digest.hex


def _abort(service: ContainerdService, *, digest: Digest) -> None:
    for record in service.ingests():
        if digest_of_ref(record.ref) == digest and 0 < record.total <= record.offset:
            service.abort(record.ref)
