"""Walks the local images, and records what they list: for the filters, and as provenance (`holdings.py`)."""

from collections import OrderedDict, deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field, replace

import trio

from spegel_gossip.admission.repositories import BlobListing, shows_provenance
from spegel_gossip.interfaces.content import ContentStore, ImageChanged, local_manifest
from spegel_gossip.oci.allowed_blobs import AllowedBlobs
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.manifest import Manifest
from spegel_gossip.oci.reference import Reference, repository_of
from spegel_gossip.oci.walk import walk
from spegel_gossip.routing.lookup.holdings import MAX_EXPECTED, Holdings
from spegel_gossip.util.multimap import MultiMap


@dataclass(slots=True, eq=False)
class _Image:
    record: ImageChanged
    listed: list[Digest] = field(default_factory=list)
    """The digests that the image references, including those that are not stored."""


class ImageIndexer:
    """Indexes one image at a time. Only the latest change to each image name is queued."""

    def __init__(
        self,
        store: ContentStore,
        holdings: Holdings,
        *,
        allowed: AllowedBlobs | None = None,
        allows: Callable[[str, str, str | None], bool] = lambda _registry, _repository, _tag: True,
        has_only_imports: bool = False,
    ) -> None:
        """Only a node with filters has a `reach`, and `allows(registry, repository, tag)` applies them.

        `has_only_imports` is for an image layout, into which no pod can pull.
        """
        self.holdings, self.allowed = holdings, allowed
        self._store = store
        self._allows = allows
        self._has_only_imports = has_only_imports
        # These are bounded by the images in the store.
        self._images: dict[Reference, _Image] = {}
        self._waiting: OrderedDict[Reference, _Image] = OrderedDict()
        self._unproven: MultiMap[Digest, _Image] = MultiMap()
        """The images that list a digest without provenance."""
        self._pulled: deque[tuple[str, Digest]] = deque(maxlen=MAX_EXPECTED)
        self._woken = trio.Event()
        self.is_busy = False

    @property
    def has_waiting_images(self) -> bool:
        return bool(self._waiting)

    def is_filtered(self, registry: str, repository: str) -> bool:
        return not self._allows(registry, repository, None)

    def enqueue(self, image: ImageChanged) -> None:
        name = image.name
        is_filtered = self.is_filtered(name.registry, name.repository)
        if is_filtered or self._allows(name.registry, name.repository, name.tag):
            self.image_removed(name)
            self._waiting[name] = self._images[name] = _Image(image)
            # Filtered images go first, so that no waiting image shares their layers meanwhile.
            self._waiting.move_to_end(name, last=not is_filtered)
            self._wake()

    def tag_completed(self, image: ImageChanged) -> None:
        """Index a tag's complete image, which may be older than the tag's record, or may have grown."""
        known = self._images.get(image.name)
        if known is not None and known.record.digest == image.digest:
            self.enqueue(known.record)
        else:
            self.add_unreported(image)

    def add_unreported(self, image: ImageChanged) -> None:
        """Index an image that the store may not report, because another has its tag. It may be a copy."""
        name = replace(image.name, digest=image.digest)
        if name not in self._images:
            self.enqueue(replace(image, name=name, is_spare=True))

    def image_removed(self, name: Reference) -> None:
        """Forget an image, but leave it in the queue if it is waiting to be indexed.

        Its layers may stay in the store. If a filter excludes the image, the indexer must still hide them.
        """
        if (image := self._images.pop(name, None)) is not None:
            for digest in image.listed:
                self._unproven.discard(digest, image)

    def blob_added(self, digest: Digest) -> None:
        if (expected := self.holdings.take_expected(digest)) is not None:
            repository, is_manifest = expected
            self.holdings.record(repository, digest)
            if is_manifest:
                self._pulled.append((repository, digest))
                self._wake()
        for image in self._unproven.get(digest):
            repository = repository_of(image.record.name)
            if not self.holdings.has_provenance(repository, digest):
                self.holdings.doubt(repository, digest, until=image.record.updated_at)

    def download_ended(self, digest: Digest) -> None:
        """Forget a failed download, so that it gets no credit for a blob that arrives in another way."""
        if digest not in self._store.blobs():
            self.holdings.take_expected(digest)

    def listed(self) -> Iterator[tuple[str, Digest]]:
        """Return each repository with the digests that its local images reference."""
        for name, image in list(self._images.items()):
            if name.tag and name.digest and name.digest not in self._store.blobs():
                self.image_removed(name)  # No event reports the removal of an unreported image.
            else:
                repository = repository_of(name)
                yield from ((repository, digest) for digest in image.listed)

    async def run(self) -> None:
        """Index each queued image, until cancelled."""
        while True:
            while self._pulled or self._waiting:
                if self._pulled:
                    await self._index_pull(*self._pulled.popleft())
                else:
                    await self._index(self._waiting.popitem(last=False)[1])
            self._woken, self.is_busy = trio.Event(), False
            await self._woken.wait()

    def _wake(self) -> None:
        self.is_busy = True
        self._woken.set()

    async def _index_pull(self, repository: str, root: Digest) -> None:
        """Offer the blobs that a running pull finds on this node, because its herd needs them now."""

        def record(digest: Digest) -> bool:
            if digest in self._store.blobs() and digest not in self._store.hidden():
                self.holdings.record(repository, digest)
            return self.holdings.has_provenance(repository, digest)

        await self._walk(root, record)

    async def _index(self, image: _Image) -> None:
        name = image.record.name
        repository = repository_of(name)
        is_filtered = self.is_filtered(name.registry, name.repository)

        def record(digest: Digest) -> bool:
            image.listed.append(digest)
            if self.allowed is not None and is_filtered:
                self.allowed.exclude(name.registry, name.repository, [digest])
                return True
            if self.allowed is not None:
                self.allowed.add([digest])
            if shows_provenance(self._listing(image.record, repository, digest)):
                self.holdings.record(repository, digest)
            has_provenance = self.holdings.has_provenance(repository, digest)
            if not has_provenance and self._images.get(name) is image:
                self._unproven.add(digest, image)
            return has_provenance

        await self._walk(image.record.digest, record)

    def _listing(self, image: ImageChanged, repository: str, digest: Digest) -> BlobListing:
        hidden = self._store.hidden()
        return BlobListing(
            is_imported=image.is_imported or self._has_only_imports,
            is_copy=image.is_spare,
            # A pull cannot find a hidden manifest. Only the copy that has hidden it has a hidden root.
            is_stored=digest in self._store.blobs() and (digest not in hidden or image.digest in hidden),
            recorded_at=image.updated_at,
            doubted_until=self.holdings.doubted_until(repository, digest),
        )

    async def _walk(self, root: Digest, record: Callable[[Digest], bool]) -> None:
        """Pass each digest of an image to `record`, which returns whether a manifest may be followed."""
        followed = {root} if record(root) else set()

        async def read(digest: Digest) -> Manifest | None:
            if digest not in followed or digest not in self._store.blobs():
                return None
            if (manifest := await local_manifest(self._store, digest)) is not None:
                followed.update([child.digest for child in manifest.children if record(child.digest)])
            return manifest

        await walk(root, read)
