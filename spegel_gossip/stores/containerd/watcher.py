"""Keeps the in-memory inventory in sync with containerd by listing its content and then following events.

One task owns the connection and reconnects after every failure. A request for content whose event has not
arrived yet can query containerd through `refresh_blobs` and `refresh_image`.

Blob removals are detected on disk. A full listing (a reconciliation) is outdated by the time it arrives, so
the removals and image lookups that happen during it are recorded, and take precedence.
"""

import math
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial

import structlog
import trio

from spegel_gossip.errors import Explanation
from spegel_gossip.interfaces.content import Availability, BlobAdded, ContentStoreUnavailableError
from spegel_gossip.oci.digest import Digest
from spegel_gossip.stores import metrics
from spegel_gossip.stores.containerd.config import CONTENT_PLUGIN, ContainerdConfig
from spegel_gossip.stores.containerd.copies.hidden import HiddenManifests
from spegel_gossip.stores.containerd.link import ContainerdLink
from spegel_gossip.stores.containerd.listing import ContentReader, Listing, list_content
from spegel_gossip.stores.containerd.service import ContainerdService, ServiceEvent, Subscription
from spegel_gossip.stores.containerd.socket_diagnosis import diagnose_socket
from spegel_gossip.stores.containerd.verifier import IngestVerifier
from spegel_gossip.stores.content_root import ContentRoot
from spegel_gossip.stores.disk_watch import DiskCallbacks, DiskWatch
from spegel_gossip.stores.images import Images, ManifestCache
from spegel_gossip.stores.ingests import Ingests
from spegel_gossip.stores.inventory import ImageRecord, Inventory, reference_of
from spegel_gossip.util.resources import has_spare_threads, run_in_thread
from spegel_gossip.util.wakeups import Alarm

log = structlog.get_logger(__name__)


MAX_PENDING = 4_096
"""Maximum number of blobs and images queued to be looked up in containerd.

If the queue overflows, all of containerd's content is listed instead.
"""

DEBOUNCE_INTERVAL = 0.01
"""Seconds to wait for further events, so that a burst of events is handled in one batch."""

BLOB_RETRIES = 8
"""The number of lookup retries for a blob that is on disk but not yet in containerd's database.

containerd renames the file before it syncs its database, which is slow on a busy disk. The retries back off
over 5 s. A blob that is still unlisted afterwards is assumed to belong to another namespace.
"""

ATTEMPT_AFTER_EVENT = 5
"""The retry number at which a blob's lookup starts, if containerd sends events for new blobs.

The lookup is thereby delayed, so that the event usually arrives first and makes the lookup unnecessary.
"""

BLOB_BURST = 256
"""The number of blobs to process before yielding to other tasks, about 2 ms of work."""

COLLECTION_INTERVAL = 10.0
"""Seconds to wait for garbage collection after an image is deleted, before listing all content again.

If another namespace uses the same blobs, their files stay on disk. Only containerd's listing then shows that
they were removed from this namespace.
"""

INGEST_POLL_INTERVAL = 2.0
"""Seconds between polls of containerd's active downloads when its content directory is not readable."""

NAMESPACE_POLL_INTERVAL = 10.0
"""Seconds between full listings of containerd's content while the configured namespace does not exist.

containerd creates the namespace on the first pull.
"""


@dataclass(slots=True)
class _Meanwhile:
    """The blob removals and image lookups that have happened since a full listing began."""

    removed: set[Digest] = field(default_factory=set)
    images: dict[str, ImageRecord | None] = field(default_factory=dict)


class ContainerdWatcher:
    def __init__(
        self, config: ContainerdConfig, inventory: Inventory, *, on_wrong_blob: Callable[[Digest], None]
    ) -> None:
        self._config = config
        self._inventory = inventory
        self.link = ContainerdLink(config)
        self.queue = WorkQueue()
        self.manifests = ManifestCache()
        self._images = Images(inventory, self.manifests)
        self.hidden = HiddenManifests(inventory)
        self.verifier = IngestVerifier(self.link, on_wrong_blob)
        self.ingests = Ingests(
            f"{config.namespace}/", inventory, on_commit=self._on_blob_file, observer=self.verifier
        )
        self.disk = DiskWatch(
            self.ingests,
            DiskCallbacks(
                on_watching=lambda: self.queue.reconcile(after=0),
                on_renamed_into_place=self._on_blob_file,
                on_removal=self.remove_blobs,
                # containerd's listing decides whether the blob is complete and in our namespace.
                on_written_in_place=self._on_blob_file,
                on_file=lambda _name: None,
            ),
        )
        self._meanwhile: _Meanwhile | None = None
        self._first_attempt = 0

    def remove_blobs(self, digests: Sequence[Digest]) -> None:
        """Remove blobs from the inventory, along with the tags that depend on them."""
        if self._meanwhile is not None:
            self._meanwhile.removed.update(digests)
        self._recheck_images([digest for digest in digests if self.hidden.remove_blob(digest)])

    def _recheck_images(self, changed_blobs: Iterable[Digest]) -> None:
        for name in self._propagate(changed_blobs):
            if not self._images.check(name):
                self.queue.add_image(name)

    def _propagate(self, changed_blobs: Iterable[Digest]) -> list[str]:
        """Update the hidden manifests after any change, and return the images that need another check."""
        return self._images.affected_by([*changed_blobs, *self.hidden.sync()])

    async def run(self) -> None:
        """Watch containerd and its content directory until cancelled, reconnecting as needed."""
        configured = ContentRoot(self._config.root / CONTENT_PLUGIN)
        if configured.is_readable() or configured.is_not_created_yet():
            self.disk.follow(configured)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.disk.run)
            await self._follow()

    @property
    def _is_connected(self) -> bool:
        return self._inventory.availability.is_connected

    def _on_blob_file(self, digest: Digest) -> None:
        if not self._inventory.is_stored(digest):
            self.queue.add_blob(digest, attempt=self._first_attempt)

    async def _follow(self) -> None:
        retry = self._config.min_retry_interval
        try:
            while True:
                try:
                    _require_threads()
                    await self.link.connect()
                    while True:
                        await self._follow_one_subscription()
                        # A containerd that ends every subscription at once must not keep us spinning.
                        await trio.sleep(self._config.min_retry_interval)
                        _require_threads()
                except ContentStoreUnavailableError as exc:
                    if self._is_connected:
                        retry = self._config.min_retry_interval
                    if socket_problem := diagnose_socket(self._config.address):
                        retry = min(retry, self._config.socket_poll_interval)
                    # grpc's message for a lost socket does not help an operator.
                    self._on_disconnected(socket_problem or exc.explanation)
                await trio.sleep(retry)
                retry = min(2 * retry, self._config.max_retry_interval)
        finally:
            self.link.close("the connection to containerd is closed because the mirror is shutting down")

    async def _follow_one_subscription(self) -> None:
        # Subscribe before reconciling, so that no change is missed in between.
        subscription = await self.link.call(ContainerdService.subscribe)
        # Raised only at the end, so that a concurrent shutdown sees no error.
        failures: list[ContentStoreUnavailableError] = []
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._listen, subscription, nursery.cancel_scope, failures)
            try:
                # One round trip ensures that the subscription is active.
                await self.link.call(ContainerdService.version)
                await self._work()
            except ContentStoreUnavailableError as exc:
                failures.insert(0, exc)
            nursery.cancel_scope.cancel()
        if failures:
            raise failures[0]

    async def _listen(
        self,
        subscription: Subscription,
        cancel_scope: trio.CancelScope,
        failures: list[ContentStoreUnavailableError],
    ) -> None:
        loop = trio.lowlevel.current_trio_token()

        def pump() -> None:
            try:
                for event in subscription.events():
                    loop.run_sync_soon(self._handle_event, event)
            except ContentStoreUnavailableError as exc:
                failures.append(exc)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(_cancel_at_end, subscription)
            # This blocks for the whole subscription, so it does not use the shared thread pool.
            await run_in_thread(pump, limiter=trio.CapacityLimiter(1))
            nursery.cancel_scope.cancel()
        cancel_scope.cancel()

    def _handle_event(self, event: ServiceEvent) -> None:
        if isinstance(event, BlobAdded):
            self._first_attempt = ATTEMPT_AFTER_EVENT
            self._on_blob_event(event.digest, event.size)
            return
        name = reference_of(event.name)
        if event.is_foreign:
            if name is not None and not event.is_deleted:
                self._inventory.note_foreign_image(name)
            return
        if name is not None:
            self.queue.add_image(event.name)
        if event.is_deleted:
            self.queue.reconcile(after=COLLECTION_INTERVAL)

    def _on_blob_event(self, digest: Digest, size: int) -> None:
        """Add a blob without a lookup if its file confirms the event, and no full listing is running."""
        root, is_listing = self.disk.root, self._meanwhile is not None
        with suppress(OSError):  # the lookup reports it
            if root is not None and not is_listing and root.blob_size(digest) == size:
                self.queue.discard(digest)
                if self._add_blob(digest, size):
                    self._recheck_images([digest])
                return
        self.queue.add_blob(digest)

    async def _work(self) -> None:
        if not self._is_connected:
            # Until the first reconciliation ends, requests are looked up in containerd directly.
            self._inventory.set_availability(Availability(is_connected=False, is_readable=True))
        await self._reconcile()
        ping_at = trio.current_time() + self._config.ping_interval
        poll_at = trio.current_time() + INGEST_POLL_INTERVAL
        while True:
            await self.queue.wait(ping_at if self.disk.root else min(ping_at, poll_at))
            if self.queue.is_reconcile_due():
                await self._reconcile()
            due = self.queue.take()
            blobs = {key: attempt for key, attempt in due.items() if isinstance(key, Digest)}
            if unknown := [digest for digest in blobs if not self._inventory.is_stored(digest)]:
                await self.refresh_blobs(unknown)
            self._retry_unlisted(blobs)
            for name in due:
                if isinstance(name, str):
                    await self.refresh_image(name)
            if self.disk.root is None and trio.current_time() >= poll_at:
                self.ingests.replace_all(await self.link.call(ContainerdService.ingests))
                poll_at = trio.current_time() + INGEST_POLL_INTERVAL
            if trio.current_time() >= ping_at:
                await self.link.call(ContainerdService.version)
                ping_at = trio.current_time() + self._config.ping_interval

    async def _reconcile(self) -> None:
        attempts = self.queue.clear()
        meanwhile = self._meanwhile = _Meanwhile()
        started_at = trio.current_time()
        try:
            known = dict(self._inventory.blobs)
            for digest in self._inventory.hidden:
                del known[digest]
            result = await self.link.call(lambda service: list_content(service, self._config.root, known))
            self.disk.follow(result.root)
            added = await self._add(blob for blob in result.added.items() if blob[0] not in meanwhile.removed)
            for number, digest in enumerate(result.removed, start=1):
                self.hidden.remove_blob(digest)
                if number % BLOB_BURST == 0:
                    await trio.lowlevel.checkpoint()
        finally:
            self._meanwhile = None
        self._retry_unlisted(attempts)
        records = {record.name: record for record in result.images} | meanwhile.images
        self._inventory.revision += 1  # Labels can change without an event.
        self.hidden.replace_all(filter(None, records.values()))
        names = [
            *self._images.replace_all(filter(None, records.values())),
            *self._propagate([*added, *result.removed]),
            *self._images.unloaded(),
        ]
        await self._images.check_all(names, self._load)
        metrics.RECONCILES.inc()
        metrics.RECONCILE_SECONDS.observe(trio.current_time() - started_at)
        self._on_reconciled(result, corrections=len(result.added) + len(result.removed))

    async def refresh_blobs(self, digests: Collection[Digest]) -> None:
        """Look up these blobs in containerd, and add the ones that exist to the inventory.

        Raises:
            ContentStoreUnavailableError: containerd is unavailable.
        """
        sizes = await self._read_content(lambda content: {digest: content.size(digest) for digest in digests})
        await self._add_and_evaluate({digest: size for digest, size in sizes.items() if size is not None})

    async def refresh_image(self, name: str) -> None:
        """Look up an image in containerd, and update the image and its blobs in the inventory.

        Raises:
            ContentStoreUnavailableError: containerd is unavailable.
        """
        found: dict[Digest, int] = {}
        meanwhile = self._meanwhile  # a listing that begins later may be newer than this lookup

        def load(content: ContentReader) -> ImageRecord | None:
            def is_stored(digest: Digest) -> bool:
                if not self._inventory.is_stored(digest) and (size := content.size(digest)) is not None:
                    found[digest] = size
                return digest in self._inventory.blobs or digest in found

            record = content.service.image(name)
            if record is not None:
                for hidden in record.hidden:
                    is_stored(hidden.wrapper)
                read = partial(self.hidden.read, content.manifest)
                self.manifests.load([record.target.digest], is_stored=is_stored, read=read)
            return record

        record = await self._read_content(load)
        if meanwhile is not None:
            meanwhile.images[name] = record
        self._inventory.revision += 1  # A second record of one image causes no event.
        self.hidden.put(name, record)
        if record is None:
            self._images.remove(name)
        else:
            self._images.put(record)
        await self._add_and_evaluate(found, name)

    async def _add_and_evaluate(self, found: dict[Digest, int], *names: str) -> None:
        """Add the `found` blobs to the inventory, then recheck which images have all of their blobs.

        The check covers the images in `names` and the images that use a new blob.
        """
        root = self.disk.root
        # A file may have been deleted since containerd listed it.
        present = {
            key: size for key, size in found.items() if root is None or root.blob_size(key) is not None
        }
        added = await self._add(present.items())
        await self._images.check_all([*names, *self._propagate(added)], self._load)

    async def _add(self, blobs: Iterable[tuple[Digest, int]]) -> list[Digest]:
        """Add blobs to the inventory, and return the new ones."""
        added = []
        for number, (digest, size) in enumerate(blobs, start=1):
            if self._add_blob(digest, size):
                added.append(digest)
            if number % BLOB_BURST == 0:
                await trio.lowlevel.checkpoint()
        return added

    def _add_blob(self, digest: Digest, size: int) -> bool:
        """Return whether the blob is new. Rechecking a known manifest would briefly withdraw its tags."""
        is_new = self._inventory.add_blob(digest, size)
        self.ingests.finish_commit(digest)
        return is_new

    def _retry_unlisted(self, attempts: Mapping[Digest, int]) -> None:
        """Schedule another lookup of the blobs that are on disk but not yet in containerd's database."""
        for digest, attempt in attempts.items():
            if self._inventory.is_stored(digest) or not self.queue.add_blob(digest, attempt=attempt + 1):
                self.ingests.finish_commit(digest)

    async def _load(self, records: list[ImageRecord]) -> None:
        roots, is_stored = [record.target.digest for record in records], self._inventory.blobs.__contains__
        await self._read_content(
            lambda content: self.manifests.load(
                roots, is_stored=is_stored, read=partial(self.hidden.read, content.manifest)
            )
        )

    async def _read_content[T](self, call: Callable[[ContentReader], T]) -> T:
        root = self.disk.root
        return await self.link.call(lambda service: call(ContentReader(service, root)))

    def _on_reconciled(self, result: Listing, *, corrections: int) -> None:
        problem = None
        if self._config.namespace not in result.namespaces:
            # The first pull creates the namespace, so its absence is only suspicious if others exist.
            if result.namespaces:
                problem = Explanation(
                    f"containerd has no namespace {self._config.namespace!r} (it has: "
                    f"{', '.join(result.namespaces)})",
                    remedy="pull an image to create the namespace, or correct --containerd-namespace",
                )
            self.queue.reconcile(after=NAMESPACE_POLL_INTERVAL)
        elif result.root is None:
            problem = Explanation(
                f"containerd's content cannot be read under {result.actual_root}, so blobs are read through "
                "its socket, which is slower",
                remedy="mount the directory, or correct --containerd-root",
            )
        if self._is_connected:
            metrics.RECONCILE_CORRECTIONS.inc(corrections)
        else:
            log.info(
                "connected to containerd",
                version=self.link.version,
                address=str(self._config.address),
                blobs=len(self._inventory.blobs),
                tags=len(self._inventory.tags),
                reason=str(problem or ""),
            )
        self._inventory.set_availability(
            Availability(is_connected=True, is_readable=True, problem=problem, version=self.link.version)
        )

    def _on_disconnected(self, problem: Explanation) -> None:
        reason = str(problem)
        self.link.close(reason)
        self._first_attempt = 0
        for digest in self.queue.clear():
            self.ingests.finish_commit(digest)
        root = self.disk.root
        is_readable = root is not None and root.is_readable()
        before = self._inventory.availability
        if before.is_connected:
            metrics.LOSSES.inc()
        if before.is_connected or before.reason != reason:
            log.warning("containerd is unavailable; retrying", reason=reason, is_readable=is_readable)
        self._inventory.set_availability(
            Availability(is_connected=False, is_readable=is_readable, problem=problem)
        )


def _require_threads() -> None:
    """Raise an error unless threads can start. A gRPC channel that cannot start its thread hangs forever."""
    if not has_spare_threads():
        raise ContentStoreUnavailableError(
            "the mirror cannot start the threads that follow containerd",
            remedy="raise its limit on process IDs",
        )


async def _cancel_at_end(subscription: Subscription) -> None:
    try:
        await trio.sleep_forever()
    finally:
        subscription.cancel()


class WorkQueue:
    """A queue of scheduled containerd lookups. Any task may add to the queue, and one task consumes it."""

    def __init__(self) -> None:
        self._pending: dict[Digest | str | None, tuple[float, int]] = {}
        """The due time and attempt count of each lookup, by digest or image name.

        The key None stands for a full listing of containerd's content.
        """
        self._alarm = Alarm()
        self._waits_until = math.inf

    def add_blob(self, digest: Digest, *, attempt: int = 0) -> bool:
        """Schedule a blob lookup with exponential backoff. Return False if no retries are left."""
        if attempt <= BLOB_RETRIES:
            self._add(digest, after=DEBOUNCE_INTERVAL * 2**attempt, attempt=attempt)
        return attempt <= BLOB_RETRIES

    def add_image(self, name: str) -> None:
        self._add(name, after=DEBOUNCE_INTERVAL)

    def reconcile(self, *, after: float) -> None:
        """Schedule a full listing of containerd's content within `after` seconds."""
        self._add(None, after=after)

    def _add(self, item: Digest | str | None, *, after: float, attempt: int = 0) -> None:
        if len(self._pending) >= MAX_PENDING and item not in self._pending:
            item, after, attempt = None, 1.0, 0
        known_at, known_attempt = self._pending.get(item, (math.inf, 0))
        self._pending[item] = min(known_at, trio.current_time() + after), max(known_attempt, attempt)
        if self._pending[item][0] < self._alarm.at:
            self._alarm.move_to(self._pending[item][0])

    def discard(self, digest: Digest) -> None:
        if self._pending.pop(digest, None) is not None:
            self._alarm.move_to(self._next_at())

    def is_reconcile_due(self) -> bool:
        return None in self._pending and self._pending[None][0] <= trio.current_time()

    def clear(self) -> dict[Digest, int]:
        """Empty the queue, and return the attempt count of each blob lookup that was pending."""
        attempts = {key: attempt for key, (_, attempt) in self._pending.items() if isinstance(key, Digest)}
        self._pending.clear()
        return attempts

    def take(self) -> dict[Digest | str, int]:
        """Dequeue the digests and image names that are due to be looked up, with their attempt counts."""
        now = trio.current_time()
        due = {key: attempt for key, (at, attempt) in self._pending.items() if key is not None and at <= now}
        for item in due:
            del self._pending[item]
        return due

    async def wait(self, until: float) -> None:
        """Wait until a queued item is due or the deadline `until` passes."""
        self._waits_until = until
        while (next_at := self._next_at()) > trio.current_time():
            await self._alarm.sleep_until(next_at)

    def _next_at(self) -> float:
        return min([self._waits_until, *(at for at, _ in self._pending.values())])
