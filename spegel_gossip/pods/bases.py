"""Stores an image as a base while builds read it, and deletes the bases that no build uses any more.

Storing begins with the first request for one of the image's blobs. A blob that a client waits for is
downloaded at once, and the others follow one at a time. No build depends on the outcome.
"""

from collections.abc import Awaitable, Callable, Mapping
from contextlib import closing, suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import Final, NoReturn

import structlog
import trio

from spegel_gossip.errors import SpegelGossipError, one_failure
from spegel_gossip.interfaces.content import BlobReader, ContentStoreError
from spegel_gossip.interfaces.keys import RepositoryBlob
from spegel_gossip.interfaces.spares import CopySpaceError, Image, Priority
from spegel_gossip.oci.descriptor import Descriptor
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.reference import Reference
from spegel_gossip.pods.arrivals import STORE_TIMEOUT, Arrival, ArrivingBlob
from spegel_gossip.pods.background import Background
from spegel_gossip.pods.feeds import MAX_FEEDS, Feed, Feeds
from spegel_gossip.pods.manifests import PodManifests
from spegel_gossip.pods.sources import Part
from spegel_gossip.replication.spares.room import Room
from spegel_gossip.stores.containerd.copies.copier import MAX_WRITES, WATCH_INTERVAL, ImageCopier
from spegel_gossip.stores.containerd.copies.ingest import open_ingest
from spegel_gossip.stores.containerd.copies.records import CopyKind
from spegel_gossip.stores.containerd.copies.spares import ContainerdSpares, UnfinishedCopy
from spegel_gossip.util.bounded import BoundedTable

log = structlog.get_logger(__name__)

REVIEW_INTERVAL: Final = 60.0
"""Seconds between checks for expired bases, and before an image that could not be stored is tried again."""

MAX_INGESTS: Final = MAX_FEEDS // 4
"""Blobs that are written at once. At the limit, a client downloads its blob without the node's storing it."""

MAX_TRACKED: Final = 4_096
"""At the limit, the oldest use is forgotten, so that its base leaves sooner, or the oldest failure."""


@dataclass(frozen=True, slots=True)
class StoreFailure:
    image: Image
    at: float
    error: SpegelGossipError


@dataclass(eq=False, kw_only=True)
class Bases:
    copier: ImageCopier
    spares: ContainerdSpares
    room: Room
    feeds: Feeds
    manifests: PodManifests
    background: Background
    ttl: float
    is_registry_up: Callable[[Reference], Awaitable[bool]]

    offer: Callable[[Image], None]
    """Offers a base's blobs to peers, even if a newer image has its tag."""

    stretched: Callable[[float], float]
    """Lengthens a timeout while the node's CPUs are busy."""

    def __post_init__(self) -> None:
        self._store = self.copier.keeper.store
        self._free_leases = CopyKind.BASE.containerd_leases
        self._running: set[str] = set()
        self._accepted: dict[str, Image] = {}
        """The running images for which room has been made."""
        self._arrivals: dict[RepositoryBlob, Arrival] = {}
        self._used_at: BoundedTable[Digest, float] = BoundedTable(MAX_TRACKED)
        self._accepting = trio.Lock()
        self._ingests = trio.Semaphore(MAX_INGESTS)
        self._writes = trio.CapacityLimiter(MAX_WRITES)
        self._commits = trio.CapacityLimiter(1)  # A commit waits for the disk, and no write should wait too.
        self.failures: BoundedTable[str, StoreFailure] = BoundedTable(MAX_TRACKED)

    def has(self, key: RepositoryBlob) -> bool:
        """Return whether this node stores a blob, and knows that it belongs to the repository."""
        has_provenance = self.copier.repositories.has_provenance(key.repository, key.digest)
        return has_provenance and key.digest in self._store.blobs()

    async def open_stored(self, key: RepositoryBlob) -> BlobReader | None:
        with suppress(ContentStoreError):
            if self.has(key):
                return await self._store.open(key.digest)
        return None

    def open_arriving(self, key: RepositoryBlob) -> ArrivingBlob | None:
        """Open a blob that this node is storing, for a peer."""
        arrival = self._arrivals.get(key)
        return None if arrival is None else self._reader(key, arrival.blob.size, None)

    def open_download(self, part: Part, size: int) -> ArrivingBlob:
        """Open a blob that this node lacks, for a client."""
        return self._reader(part.key, size, lambda start: self.feeds.open(part, start=start, size=size))

    def stored(self) -> list[Image]:
        return [one.image for one in self.spares.images.values() if one.image.is_base]

    def note_use(self, digest: Digest) -> None:
        """Record that a build has read a manifest or a blob from this node."""
        self._used_at[digest] = self.copier.wall_clock()

    def keep(self, image: Image) -> None:
        """Begin to store an image, unless this node has it, is too busy or has just failed to store it."""
        keys = {RepositoryBlob(image.repository, blob.digest): blob for blob in image.parts}
        failure = self.failures.get(image.key)
        has_failed = failure is not None and trio.current_time() < failure.at + REVIEW_INTERVAL
        is_stored = self.has(RepositoryBlob(image.repository, image.manifest.digest)) and all(
            map(self.has, keys)
        )
        if image.key in self._running or is_stored or has_failed or not self._free_leases:
            return
        own = {key: Arrival(blob) for key, blob in keys.items() if key not in self._arrivals}
        self._arrivals |= own
        self._running.add(image.key)
        self.background.start_soon(partial(self._run, image, own, self._free_leases.pop()))

    async def expire(self) -> NoReturn:
        """Delete each base that no build has used for `ttl`, unless its registry is down."""
        started_at = self.copier.wall_clock()  # Earlier uses are unknown.
        while True:
            reconnected = self._store.link.connected
            with suppress(ContentStoreError):  # The store reports its own outages.
                await self._rank()
                for image in self.stored():
                    is_unused = self.copier.wall_clock() >= max(started_at, self._last_use(image)) + self.ttl
                    if is_unused and await self.is_registry_up(image.name):
                        await self.room.drop(image, "expired")
            is_listed = self._store.availability().is_connected
            with trio.move_on_after(min(REVIEW_INTERVAL, self.ttl) if is_listed else 1.0):
                await reconnected.wait()

    def _reader(
        self, key: RepositoryBlob, size: int, open_feed: Callable[[int], Feed] | None
    ) -> ArrivingBlob:
        return ArrivingBlob(
            size,
            self._arrivals.get(key),
            open_stored=partial(self.open_stored, key),
            open_feed=open_feed,
            store_timeout=self.stretched(STORE_TIMEOUT),
        )

    async def _rank(self) -> None:
        await self.spares.refresh()
        for image in self.stored():
            self.offer(image)
            self.spares.rank(image, Priority.BASE, dispensability=-self._last_use(image))

    def _last_use(self, image: Image) -> float:
        """Other images may share a layer, so only the manifest and the config tell."""
        uses = (self._used_at.get(one.digest, 0.0) for one in (image.manifest, *image.parts[:1]))
        return max(image.updated_at, *uses)

    async def _run(self, image: Image, own: Mapping[RepositoryBlob, Arrival], lease: str) -> None:
        try:
            await self._store_image(image, own, lease)
        except SpegelGossipError as exc:
            log.warning("cannot store an image for builds in pods", image=str(image.name), reason=str(exc))
            self.failures[image.key] = StoreFailure(image, trio.current_time(), exc)
        else:
            log.info("stored an image for builds in pods", image=str(image.name))
            self.failures.pop(image.key, None)
        finally:
            self._release(own)
            self._accepted.pop(image.key, None)
            self._running.remove(image.key)
            self._free_leases.append(lease)

    def _release(self, own: Mapping[RepositoryBlob, Arrival]) -> None:
        for key, arrival in own.items():
            arrival.end()
            if self._arrivals.get(key) is arrival:
                del self._arrivals[key]

    async def _store_image(self, image: Image, own: Mapping[RepositoryBlob, Arrival], lease: str) -> None:
        manifests = {
            one: (await self.manifests.get(Part(image.name, one.digest), None)).content
            for one in image.manifests
        }
        await self._make_room(image)
        unfinished = UnfinishedCopy(image, partial(self._written, image))
        async with self.spares.adding(unfinished, Priority.BASE), self.copier.deleter.protecting(lease):
            try:
                with one_failure():
                    async with trio.open_nursery() as nursery:
                        nursery.start_soon(self._watch, unfinished)
                        await self._store_blobs(image, own, lease)
                        nursery.cancel_scope.cancel()
            finally:
                self._release(own)  # Readers must not wait for the cleanup.
            await self.copier.finish(image, CopyKind.BASE, lease, manifests, {})
        if image.key not in self.spares.images:  # Nothing would account for it.
            await self.spares.remove(image)
            raise ContentStoreError(
                "the image was deleted right after it was stored, or is nested too deeply"
            )
        await self._rank()

    async def _make_room(self, image: Image) -> None:
        async with self._accepting:
            await self._rank()
            images = [*self._accepted.values(), image]
            if not self.spares.fits(images, Priority.BASE):
                raise CopySpaceError("the image does not fit --spare-budget or --min-free-space")
            await self.spares.make_room(images, Priority.BASE)
            self._accepted[image.key] = image
        self.copier.share(image)

    def _written(self, image: Image, blob: Descriptor) -> int:
        arrival = self._arrivals.get(RepositoryBlob(image.repository, blob.digest))
        return self._store.blobs().get(blob.digest, 0 if arrival is None else arrival.written)

    async def _watch(self, unfinished: UnfinishedCopy) -> NoReturn:
        while True:
            self.copier.check_pause()
            self.spares.check_room(unfinished)
            await trio.sleep(WATCH_INTERVAL)

    async def _store_blobs(self, image: Image, own: Mapping[RepositoryBlob, Arrival], lease: str) -> None:
        async with trio.open_nursery() as nursery:
            for key, arrival in own.items():
                if key.digest in self._store.blobs():  # The lease must get it before its image is deleted.
                    arrival.wanted.set()
                nursery.start_soon(self._store_when_wanted, image, arrival, lease)
            for blob in image.parts:
                for arrival in own.values():
                    if arrival.wanted.is_set():
                        await arrival.ended.wait()
                key = RepositoryBlob(image.repository, blob.digest)
                if (shared := self._arrivals.get(key)) is not None:
                    shared.wanted.set()
                    await shared.ended.wait()
                if key not in own:  # Another image has stored it, but only under its own lease.
                    await self._store_blob(image, Arrival(blob), lease)

    async def _store_when_wanted(self, image: Image, arrival: Arrival, lease: str) -> None:
        await arrival.wanted.wait()
        await self._store_blob(image, arrival, lease)
        arrival.end()

    async def _store_blob(self, image: Image, arrival: Arrival, lease: str) -> None:
        blob = arrival.blob
        async with self._ingests, open_ingest(self._store, blob, lease, self._writes) as ingest:
            # A blob that containerd has already may be private, so only a download shows its repository.
            if is_downloaded := ingest.offset < blob.size:
                with closing(self.feeds.open(Part(image.name, blob.digest), start=0, size=blob.size)) as feed:
                    await arrival.fill(ingest, feed)
            await replace(ingest, turns=self._commits).commit()
        if is_downloaded:
            self.copier.repositories.received(image.repository, blob.digest)
