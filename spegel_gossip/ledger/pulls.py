"""Reconstructs image pulls from the runtime's requests and the store's events.

containerd's requests for manifests and blobs name a repository, but no tag. The ledger therefore follows a
pull in two ways, until the store records the image:

By name: the pull begins with the request that resolves its name. Later requests count for every running pull
from that repository, so its digest and its downloads can be a guess.

By root: the pull begins with the request for its first manifest, and has the downloads that its manifests
list. Its digest is certain, but its tag may be unknown. If containerd resolves the tag without the mirror,
this is the pull's only record.
"""

from collections import Counter
from collections.abc import Container, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from enum import StrEnum
from itertools import dropwhile
from typing import Final

from spegel_gossip.interfaces.content import (
    AvailabilityChanged,
    BlobAdded,
    BlobRemoved,
    ContentEvent,
    ForeignImageStored,
    ImageRemoved,
    PartialChanged,
)
from spegel_gossip.ledger.downloads import (
    REGISTRY,
    UNNAMED_PEER,
    DownloadListener,
    DownloadRecord,
    Downloads,
    Relay,
    SourceKind,
)
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.manifest import Manifest
from spegel_gossip.oci.reference import Reference, pinned
from spegel_gossip.oci.request import BlobRequest, ManifestRequest
from spegel_gossip.util.bounded import BoundedTable

RESPONSE_TIMEOUT: Final = 10.0
"""Seconds that a pull may wait for its tag or manifest before it counts as stalled."""

STALL_TIMEOUT: Final = 30.0
"""Seconds without progress before a download counts as stalled.

containerd writes 1 MiB at a time, so a slow download shows progress only at long intervals.
"""

PULL_TTL: Final = 600.0
"""Seconds for which an idle pull is reported. The kubelet retries a failed pull within five minutes."""

BYPASS_TTL: Final = 3_600.0

SETTLING_TIME: Final = 2.0
"""Seconds after connecting to the store in which unrequested content may belong to a pull from before."""

MAX_PULL_RECORDS: Final = 512
MAX_PULL_BLOBS: Final = 512
MAX_MANIFESTS: Final = 256
"""At the limit, reports may lack a running pull or its size."""
MAX_UNREQUESTED: Final = 4_096
"""At the limit, reports omit the oldest blob that bypassed the mirror."""

type ImageManifests = Mapping[Digest, Manifest]
"""The stored manifests of one image."""


class MainSource(StrEnum):
    REGISTRY = "registry"
    PEERS = "peers"
    WARM = "warm"
    """A warm image or a spare, which was on the node before the pull."""


@dataclass(slots=True, eq=False)
class PullRecord:
    name: Reference
    """The image's tag or digest. It has neither while the mirror has seen only requests for blobs."""

    started_at: float
    requested_at: float
    """The time of the latest request that resolved `name`. Pods that start together share one pull."""

    root: Digest | None
    """The image's digest. Until the image is stored, it is the first manifest requested after the tag."""

    is_unnamed: bool = False
    """Whether no request for a name came first. The pull gets its name when the image is stored."""

    is_resumed: bool = False
    """Whether the pull may continue an earlier attempt, so that `started_at` may be wrong."""

    has_root_by_tag: bool = False
    """Whether the client downloaded the root manifest by tag, so that no request names its digest."""

    is_root_guessed: bool = False
    """Whether `root` may belong to another pull, which was waiting for its manifests at the same time."""

    has_overlapped: bool = False
    """Whether another pull from the repository was running, so that `downloads` may include that pull's."""

    downloads: dict[Digest, DownloadRecord] = field(default_factory=dict)
    shared: dict[Digest, DownloadRecord] = field(default_factory=dict)
    """The downloads that the pull also needed, but that count for another pull, which was stored first."""

    copied: Counter[str] = field(default_factory=Counter)
    """The bytes that the pull found in a warm image or a spare, by the peer that had sent them."""

    stored_at: float | None = None
    samples: int = 0
    is_registry_bound: bool = False
    """Whether the pull waited for a blob that no node had in full."""

    @property
    def certain_root(self) -> Digest | None:
        return None if self.is_root_guessed else self.root

    @property
    def blobs(self) -> list[DownloadRecord]:
        """The downloads other than manifests."""
        return [download for download in self.downloads.values() if not download.is_manifest]

    @property
    def pending(self) -> list[DownloadRecord]:
        """The downloads that are not stored yet, oldest first."""
        return [download for download in self.downloads.values() if not download.is_stored]

    @property
    def has_reached_store(self) -> bool:
        """Whether the store was seen to begin one of the downloads. A quick failure can go unseen."""
        return any(download.is_begun for download in self.downloads.values())

    @property
    def writes_elsewhere(self) -> bool:
        """Whether the client has gone on to the blobs of a manifest that never reached this store."""
        has_manifest = any(download.is_manifest for download in self.downloads.values())
        return has_manifest and bool(self.blobs) and not self.has_reached_store

    @property
    def downloaded_at(self) -> float:
        """The time of the latest download request or written byte."""
        return max([self.started_at, *(download.updated_at for download in self.downloads.values())])

    @property
    def active_at(self) -> float:
        return max(self.requested_at, self.downloaded_at)

    @property
    def from_registry(self) -> int:
        return sum(download.sources[REGISTRY] for download in self.downloads.values())

    @property
    def from_peers(self) -> int:
        written = sum(download.sources.total() + download.unnamed for download in self.downloads.values())
        return written - self.from_registry

    @property
    def sources(self) -> Counter[str]:
        """The bytes of blobs other than manifests, by the name of their source."""
        sources: Counter[str] = Counter()
        for download in self.blobs:
            sources.update(download.sources)
        return sources

    @property
    def main_source(self) -> MainSource:
        shares = {
            MainSource.REGISTRY: self.from_registry,
            MainSource.PEERS: self.from_peers,
            MainSource.WARM: self.copied.total(),
        }
        return max(shares, key=shares.__getitem__)

    @property
    def is_timed(self) -> bool:
        """Whether the mirror saw the pull begin, and none of its bytes arrived before that."""
        return not self.is_resumed and all(download.started_at >= self.started_at for download in self.blobs)

    @property
    def senders(self) -> list[str]:
        return [source for source in self.sources if source not in {REGISTRY, UNNAMED_PEER}]

    @property
    def failures(self) -> dict[str, str]:
        return {peer: why for download in self.downloads.values() for peer, why in download.failures.items()}

    def is_active(self, now: float) -> bool:
        return now - self.active_at <= (STALL_TIMEOUT if self.blobs else RESPONSE_TIMEOUT)

    def is_downloading(self, now: float) -> bool:
        return self.stored_at is None and bool(self.blobs) and self.is_active(now)


@dataclass(frozen=True, slots=True)
class Bypass:
    """An image that was pulled without any request to the mirror."""

    name: Reference
    pulled_at: float


class LedgerListener(DownloadListener):
    def on_pulled(self, name: Reference, pull: PullRecord, layers: int) -> None:
        """Handle a finished pull and its number of new layers, once its byte counts are final."""


class Ledger:
    """The pulls of the client that fills this node's store. Other clients' requests must not be recorded."""

    def __init__(
        self, blobs: Container[Digest], partials: Container[Digest], listener: LedgerListener
    ) -> None:
        """`blobs` and `partials` are live views of the store."""
        self._blobs = blobs
        self._partials = partials
        self._listener = listener
        self.downloads = Downloads(listener)
        self.background = Downloads(listener)
        """What peers send for warm images and spares. It counts as pulled once a pull uses the copy."""

        self.images: dict[Reference, Digest] = {}
        """The digest of each image in the store, even if some layers are missing."""

        self._name_counts: Counter[Digest] = Counter()
        """How many of `images` have each digest."""

        self.has_requests = False
        self.has_current_requests = False
        """Whether a request has come since containerd connected. A restart can change its settings."""

        self.observing_since = self._listed_since = 0.0
        self._pulls: BoundedTable[Reference, PullRecord] = BoundedTable(MAX_PULL_RECORDS)
        self._by_root: BoundedTable[Reference, PullRecord] = BoundedTable(MAX_PULL_RECORDS)
        """The unfinished pulls by repository and digest. `_pulls` has the pulls by name."""

        self._finished: BoundedTable[tuple[Digest, Reference], PullRecord] = BoundedTable(MAX_PULL_RECORDS)
        """The latest pull that needed a download or used a copy, by the image's digest and name."""

        self._copies: BoundedTable[Digest, None] = BoundedTable(MAX_UNREQUESTED)
        """The images that arrived as a warm image or a spare, and have not been pulled since."""

        self._manifests: BoundedTable[Digest, Manifest] = BoundedTable(MAX_MANIFESTS)
        self._unsettled: BoundedTable[PullRecord, tuple[Reference, int]] = BoundedTable(MAX_PULL_RECORDS)
        self._unrequested: BoundedTable[Digest, tuple[int, float]] = BoundedTable(MAX_UNREQUESTED)
        """The size and arrival time of each new blob that was not requested from the mirror."""

        self._bypasses: BoundedTable[str, Bypass] = BoundedTable(MAX_PULL_RECORDS)

    # -- requests -------------------------------------------------------------------------------

    def requested(
        self, request: ManifestRequest | BlobRequest, now: float, *, is_head: bool, start: int = 0
    ) -> None:
        """Record a request. `start` is the first byte of its range."""
        name = request.name
        is_manifest = isinstance(request, ManifestRequest)
        self.has_requests = self.has_current_requests = True
        self._bypasses.pop(name.registry, None)
        if name.digest is None or is_head:
            if is_manifest:
                resolved = self._resolve(name, now)
                if not is_head:
                    resolved.has_root_by_tag = True
            return
        by_name = self._open(name, now)
        if name.digest in self._blobs:
            by_root = []
        elif is_manifest:
            by_root = self._with_manifest(name, name.digest, by_name, now)
        else:
            by_root = self._with_blob(name, now)
        if any(pull.is_unnamed for pull in by_root):
            by_name = [pull for pull in by_name if name.digest in self._parts_of(pull)]
        elif not (by_name or by_root or is_manifest):
            by_name = [self._resolve(Reference(name.registry, name.repository, None, None), now)]
            by_name[0].is_unnamed = by_name[0].is_resumed = True
        if by_name:
            by_name = self._assign(by_name, name.digest, now, is_manifest=is_manifest)
        if name.digest in self._blobs:
            return
        is_writing = name.digest in self._partials
        download = self.downloads.requested(name.digest, now, start=start, is_writing=is_writing)
        download.is_manifest = is_manifest
        for pull in (*by_name, *by_root):
            if len(pull.downloads) < MAX_PULL_BLOBS:
                pull.downloads[name.digest] = download

    def _assign(
        self, candidates: list[PullRecord], digest: Digest, now: float, *, is_manifest: bool
    ) -> list[PullRecord]:
        """Return the pulls by name for which a request counts. A first manifest becomes the latest's root."""
        latest = candidates[-1]
        others = [pull for pull in candidates[:-1] if pull.is_active(now) or digest in self._parts_of(pull)]
        if is_manifest and latest.root is None and not latest.has_root_by_tag:
            self._set_root(latest, digest, others)
        if others:
            for pull in (*others, latest):
                pull.has_overlapped = True
        running = (pull for pull in candidates if pull is latest or pull.is_active(now))
        return [pull for pull in running if self.is_unfinished(pull)] or [latest]

    def _with_manifest(
        self, name: Reference, digest: Digest, by_name: Iterable[PullRecord], now: float
    ) -> list[PullRecord]:
        """Return the pulls by root that need a manifest, and begin one if there is none.

        containerd may request the child of an index that the mirror has yet to read. `manifest_read` then
        deletes the child's record.
        """
        needing = [pull for pull in self._rooted_in(name, now) if digest in self._parts_of(pull)]
        if running := [pull for pull in needing if pull.root != digest or pull.is_downloading(now)]:
            return running
        is_unnamed = not any(not pull.is_unnamed and self._may_need_manifests(pull) for pull in by_name)
        self._by_root[name] = PullRecord(name, now, now, digest, is_unnamed=is_unnamed)
        return [self._by_root[name]]

    def _with_blob(self, name: Reference, now: float) -> list[PullRecord]:
        """Return the pulls by root that may need a blob. An idle one counts only if no other does."""
        pulls = self._rooted_in(name, now)
        needing = [pull for pull in pulls if name.digest in self._parts_of(pull)]
        unread = (pull for pull in pulls if any(map(self._is_unread, pull.downloads.values())))
        if running := [pull for pull in dict.fromkeys((*needing, *unread)) if pull.is_active(now)]:
            return running
        if needing:
            needing[-1].is_resumed = True
        return needing[-1:]

    def _is_unread(self, download: DownloadRecord) -> bool:
        is_lost = download.is_stored and download.digest not in self._blobs
        return download.is_manifest and download.digest not in self._manifests and not is_lost

    def _rooted_in(self, name: Reference, now: float) -> list[PullRecord]:
        pulls = (pull for pull in self._by_root.values() if _is_same_repository(pull.name, name))
        return [pull for pull in pulls if now - pull.active_at < PULL_TTL]

    def open_relay(self, digest: Digest, start: int, stop: int) -> Relay | None:
        """Record that the mirror begins to send a range of a blob. Return None if the store has the blob."""
        return None if digest in self._blobs else self.downloads.open_relay(digest, start, stop)

    def close_relay(self, relay: Relay | None, sent: int, now: float) -> None:
        if relay is not None:
            self.downloads.close_relay(relay, sent, now)
            self._report_settled()

    def _resolve(self, name: Reference, now: float) -> PullRecord:
        pull = self._pulls.get(name)
        if pull is None or not pull.is_downloading(now):
            pull = PullRecord(name, now, now, name.digest)
        pull.requested_at = now
        self._pulls[name] = pull
        return pull

    def _set_root(self, pull: PullRecord, root: Digest, others: Iterable[PullRecord]) -> None:
        pull.root = root
        pull.is_root_guessed = any(map(self._may_need_manifests, others))
        rooted = self._by_root.get(pinned(pull.name, root))
        if rooted is not None and pull.name.tag is not None and not pull.is_root_guessed:
            rooted.name = pull.name

    def _may_need_manifests(self, pull: PullRecord) -> bool:
        """Return False once a pull has gone on to its own blobs, or has failed and lost its manifest."""
        root = pull.downloads.get(pull.certain_root) if pull.certain_root else None
        if root is not None and root.is_stored and root.digest not in self._blobs:
            return False
        return all(download.is_manifest for download in self._own_downloads(pull).values())

    def _open(self, name: Reference, now: float) -> list[PullRecord]:
        """Return the pulls to which a request to the repository of `name` may belong, oldest first."""
        return [
            pull
            for pull in self._pulls.values()
            if pull.stored_at is None and _is_same_repository(pull.name, name)
            if pull.is_active(now) or (self.is_unfinished(pull) and now - pull.active_at < PULL_TTL)
        ]

    # -- the store ------------------------------------------------------------------------------

    def on_content(self, event: ContentEvent, now: float) -> None:
        """Handle a store event. New images go to `image_stored` instead, after their manifests are read."""
        match event:
            case PartialChanged(digest, status) if download := self.downloads.get(digest):
                self.downloads.written(download, status.offset, status.total, now, is_stored=False)
            case BlobAdded(is_hidden=True):
                pass
            case BlobAdded(digest, size) if download := self.downloads.get(digest):
                self.downloads.written(download, size, size, now, is_stored=True)
                self._report_settled()
            case BlobAdded(digest, size):
                self._unrequested[digest] = size, now
            case BlobRemoved(digest):
                self.downloads.removed(digest)
                self.background.removed(digest)
                self._manifests.pop(digest, None)
                self._copies.pop(digest, None)
                self._unrequested.pop(digest, None)
            case ImageRemoved(name):
                self._forget_image(name)
                self._pulls.pop(name, None)
            case ForeignImageStored(name):
                if (pull := self._pulls.get(name)) and pull.stored_at is None and not pull.has_reached_store:
                    del self._pulls[name]
                for key, pull in list(self._by_root.items()):
                    if _is_same_repository(key, name) and pull.writes_elsewhere:
                        del self._by_root[key]
            case AvailabilityChanged():
                self.observing_since = now + SETTLING_TIME
                self.has_current_requests = False
                self._unrequested.clear()  # the initial listing precedes this event
                self._bypasses.clear()
            case _:
                pass

    def may_be_manifest(self, digest: Digest, now: float) -> bool:
        """Return whether a new blob may be the manifest of a running pull, and is therefore worth reading."""
        download = self.downloads.get(digest)
        return bool(self._awaiting_root(now)) if download is None else download.is_manifest

    def manifest_read(self, digest: Digest, manifest: Manifest, now: float) -> None:
        self._manifests[digest] = manifest
        children = {part.digest for part in manifest.children}
        for pull in self._awaiting_root(now):
            is_own = not pull.blobs or not children.isdisjoint(pull.downloads)
            if is_own and self._arrived_at(digest) >= pull.started_at:
                self._take_root_by_tag(pull, digest, now)
        # A pull by root has taken every request since its manifest's. It now keeps only its own.
        for key, pull in list(self._by_root.items()):
            if key in self._by_root and digest in (parts := self._parts_of(pull)):
                pull.downloads = self._downloads_during(pull, parts - pull.shared.keys())
                for child in children:
                    self._by_root.pop(pinned(key, child), None)

    def _take_root_by_tag(self, pull: PullRecord, root: Digest, now: float) -> None:
        key = pinned(pull.name, root)
        self._by_root[key] = PullRecord(key, pull.started_at, pull.started_at, root)
        others = (one for one in self._pulls.values() if one is not pull and one.stored_at is None)
        self._set_root(pull, root, (one for one in others if one.has_root_by_tag and one.is_active(now)))
        pull.downloads[root] = self._count_unrequested(root, now, is_manifest=True)

    def is_news(self, name: Reference, digest: Digest) -> bool:
        """Return whether a stored image may end a pull, so that its manifests are worth reading."""
        if any(key.digest == digest or _is_same_repository(key, name) for key in self._by_root):
            return True
        return self._arrived_at(digest) >= self.observing_since or bool(self._pulls_of(name, digest))

    def copy_stored(self, name: Reference, digest: Digest) -> None:
        """Record a warm image or a spare, which ends no pull."""
        if digest not in self._name_counts:
            self._copies[digest] = None
        self._put_image(name, digest)

    def _put_image(self, name: Reference, digest: Digest) -> None:
        self._forget_image(name)
        self.images[name] = digest
        self._name_counts[digest] += 1

    def _forget_image(self, name: Reference) -> None:
        if (digest := self.images.pop(name, None)) is not None:
            self._name_counts[digest] -= 1
            if not self._name_counts[digest]:
                del self._name_counts[digest]

    def is_copy(self, digest: Digest) -> bool:
        return digest in self._copies

    def image_stored(self, name: Reference, digest: Digest, manifests: ImageManifests, now: float) -> bool:
        """End the pulls of an image. Return True if the image is new, and the mirror saw no pull of it."""
        arrived_at = self._arrived_at(digest)
        was_stored = self.images.get(name) == digest
        is_unseen = arrived_at >= self.observing_since and digest not in self._name_counts
        self._put_image(name, digest)
        for pull in self._take_ended(name, digest, manifests, was_stored=was_stored):
            self._finish(pull, name, digest, manifests, now)
            # containerd resolves, but does not fetch, a manifest that another namespace holds.
            is_unseen &= arrived_at - pull.requested_at >= RESPONSE_TIMEOUT
        self._copies.pop(digest, None)
        return is_unseen

    def _take_ended(
        self, name: Reference, root: Digest, manifests: ImageManifests, *, was_stored: bool
    ) -> list[PullRecord]:
        """Return the pulls that have stored an image, and delete the other records of those pulls."""
        parts = _parts(root, manifests)
        unnamed = [self._by_root.pop(key) for key in list(self._by_root) if key.digest in parts]
        named = []
        for pull in self._pulls_of(name, root):
            if pull.is_unnamed:
                if not parts.keys().isdisjoint(pull.downloads):
                    # A pull that finds its manifests in the store begins with its config.
                    configs = {one.config.digest for one in manifests.values() if one.config}
                    pull.is_resumed = next(iter(pull.downloads)) not in configs
                    unnamed.append(self._pulls.pop(pull.name))
            # The record of the tag's previous image can change while the next one is being pulled.
            elif not was_stored or pull.root is None or pull.root in manifests:
                named.append(pull)
        if named or not unnamed:
            return named
        unnamed[0].name = name
        self._pulls[name] = unnamed[0]
        return unnamed[:1]

    def mirror_listed(self, since: float) -> None:
        """Record from when hosts.toml lists the mirror. Pulls that began earlier are no sign of a fault."""
        self._listed_since = since + SETTLING_TIME
        self._bypasses.clear()

    def bypassed(self, name: Reference, digest: Digest, manifests: ImageManifests, now: float) -> None:
        """Record that an image came from the registry without any request to the mirror."""
        if (since := self._arrived_at(digest)) >= self._listed_since:
            self._bypasses[name.registry] = Bypass(name, now)
        for part in _parts(digest, manifests):
            if part in self._unrequested and self._arrived_at(part) >= since:
                self._count_unrequested(part, now, is_manifest=part in manifests).is_claimed = True

    def _awaiting_root(self, now: float) -> list[PullRecord]:
        """Return the running pulls that have requested their root by tag, the latest first."""
        waiting = (pull for pull in reversed(self._pulls.values()) if pull.has_root_by_tag and not pull.root)
        return [pull for pull in waiting if pull.is_active(now)]

    def _arrived_at(self, digest: Digest) -> float:
        return self._unrequested.get(digest, (0, -1.0))[1]

    def _count_unrequested(self, digest: Digest, now: float, *, is_manifest: bool) -> DownloadRecord:
        size, _ = self._unrequested.pop(digest)
        download = self.downloads.requested(digest, now)
        download.is_manifest = is_manifest
        self.downloads.written(download, size, size, now, is_stored=True)
        return download

    def _pulls_of(self, name: Reference, digest: Digest) -> list[PullRecord]:
        def matches(pull: PullRecord) -> bool:
            if pull.name.tag is not None and _is_same_repository(pull.name, name):
                return pull.name == name
            # A pull by digest can be stored under a tag, and a runtime can rewrite the repository.
            return pull.root == digest or (pull.name.digest is None and _is_same_repository(pull.name, name))

        return [pull for pull in self._pulls.values() if pull.stored_at is None and matches(pull)]

    def _finish(
        self, pull: PullRecord, name: Reference, root: Digest, manifests: ImageManifests, now: float
    ) -> None:
        parts = _parts(root, manifests)
        needed = self._downloads_during(pull, parts)
        pull.downloads = {digest: one for digest, one in needed.items() if not one.is_claimed}
        pull.shared = {digest: one for digest, one in needed.items() if one.is_claimed}
        pull.root = root
        pull.is_root_guessed = pull.has_overlapped = False
        pull.stored_at = now
        for digest, download in pull.downloads.items():
            download.is_claimed = True
            # containerd may discard an unpacked layer before the store has reported it.
            if digest not in self._partials and (size := parts[digest]):
                self.downloads.written(download, size, size, now, is_stored=True)
        if pull.downloads:
            self._share(pull.downloads)
        if self.is_copy(root):
            self._use_copy(pull, {key: size for key, size in parts.items() if key not in manifests})
        if pull.copied or any(not download.is_manifest for download in needed.values()):
            self._forget_pulls_of_removed_images(now)
            self._finished[root, pull.name] = pull
        if pull.blobs or pull.copied:
            layers = {layer.digest for manifest in manifests.values() for layer in manifest.layers}
            self._unsettled[pull] = name, len(layers & pull.downloads.keys())
            self._report_settled()

    def _downloads_during(self, pull: PullRecord, digests: Iterable[Digest]) -> dict[Digest, DownloadRecord]:
        """Return the downloads of some blobs that have run since a pull began, whichever pull asked."""
        known = (
            pull.downloads.get(one) or pull.shared.get(one) or self.downloads.get(one) for one in digests
        )
        return {one.digest: one for one in known if one is not None and one.updated_at >= pull.started_at}

    def _share(self, claimed: Mapping[Digest, DownloadRecord]) -> None:
        """Move a finished pull's downloads to `shared` in the unfinished pulls that may need them."""
        for pull in (*self._pulls.values(), *self._by_root.values()):
            if pull.stored_at is None:
                for digest in claimed.keys() & {*pull.downloads, *self._parts_of(pull)}:
                    pull.downloads.pop(digest, None)
                    pull.shared[digest] = claimed[digest]

    def _forget_pulls_of_removed_images(self, now: float) -> None:
        for (root, name), pull in list(self._finished.items()):
            if root not in self._name_counts and not _is_recent(pull, now):
                del self._finished[root, name]

    def _use_copy(self, pull: PullRecord, blobs: Mapping[Digest, int]) -> None:
        for digest, size in blobs.items():
            pull.copied += self.background.take_unwritten(digest, 0 if digest in pull.downloads else size)
        self.downloads.add_to_totals(SourceKind.COMPLETE, pull.copied.total())

    def _report_settled(self) -> None:
        for pull in list(self._unsettled):
            if all(download.is_settled for download in pull.downloads.values()):
                name, layers = self._unsettled.pop(pull)
                self._listener.on_pulled(name, pull, layers)

    # -- queries --------------------------------------------------------------------------------

    def latest(self, name: Reference) -> PullRecord | None:
        return self._pulls.get(name)

    def unnamed(self, name: Reference, root: Digest | None, now: float) -> PullRecord | None:
        """Return the unfinished pull without a name that is most likely a pull of `name`.

        That is the pull of `root`. For a tag that the node lacks, it is otherwise the repository's latest.
        """
        pulls = [
            one for one in self.unfinished(now) if one.is_unnamed and _is_same_repository(one.name, name)
        ]
        if matching := [pull for pull in pulls if root is not None and pull.root == root]:
            return matching[-1]
        return pulls[-1] if pulls and name.digest is None and name not in self.images else None

    def finished(self, root: Digest) -> PullRecord | None:
        """Return the latest finished pull that downloaded blobs of an image, or used a copy of it."""
        pulls = (pull for pull in reversed(self._finished.values()) if pull.root == root)
        return next((pull for pull in pulls if pull.blobs or pull.copied), None)

    def image_downloads(self, pull: PullRecord) -> dict[Digest, DownloadRecord]:
        """Return the downloads of a finished pull or a pull by root, including those that it shares."""
        later = self._downloads_during(pull, self._parts_of(pull)) if pull.stored_at is None else {}
        return later | pull.downloads | pull.shared

    def _own_downloads(self, pull: PullRecord) -> dict[Digest, DownloadRecord]:
        """Return those of a pull's downloads that are known to belong to its image."""
        if not pull.has_overlapped:
            return pull.downloads
        parts = self._parts_of(pull)
        return {digest: download for digest, download in pull.downloads.items() if digest in parts}

    def _parts_of(self, pull: PullRecord) -> set[Digest]:
        """Return the blobs of a pull's image, as far as its root is certain and its manifests are read."""
        parts: set[Digest] = set()
        unread = [pull.certain_root] if pull.certain_root else []
        while unread:
            if (digest := unread.pop()) not in parts and (manifest := self._manifests.get(digest)):
                unread += (part.digest for part in manifest.children)
            parts.add(digest)
        return parts

    def recently_finished(self, now: float) -> list[PullRecord]:
        return [pull for pull in self._finished.values() if _is_recent(pull, now)]

    def is_unfinished(self, pull: PullRecord) -> bool:
        """Return whether a pull is running or has failed. Pulling a present image changes nothing."""
        stored = self.images.get(pull.name)
        is_pulled = stored is not None and not self.is_copy(stored)
        is_present = is_pulled and pull.root in {None, stored} and not pull.pending
        return pull.stored_at is None and not is_present

    def unfinished(self, now: float) -> Iterator[PullRecord]:
        """Yield the recent pulls that are running or have failed, oldest first."""
        unnamed = (pull for pull in self._by_root.values() if pull.is_unnamed)
        for pull in sorted((*self._pulls.values(), *unnamed), key=lambda pull: pull.requested_at):
            if self.is_unfinished(pull) and now - pull.active_at < PULL_TTL:
                yield pull

    def unfinished_images(self, now: float) -> list[PullRecord]:
        """Return the recent pulls by root whose first manifest has been read, oldest first.

        Each has a tag only if no other name was waiting for its manifest.
        """
        recent = (pull for pull in self._by_root.values() if now - pull.active_at < PULL_TTL)
        return [pull for pull in recent if self._has_read_root(pull)]

    def _has_read_root(self, pull: PullRecord) -> bool:
        root = (pull.downloads | pull.shared).get(pull.root) if pull.root else None
        return root is not None and not self._is_unread(root)

    def stalled(self, now: float) -> list[PullRecord]:
        """Return the pulls whose downloads have stopped.

        A pull that never got past its name is left out. That is usually a typo, which its own error explains.
        So is a pull that writes to another store, such as another namespace or Docker's own containerd.
        """
        idle = (pull for pull in self.unfinished(now) if not pull.is_active(now))
        return [pull for pull in idle if pull.pending and not pull.writes_elsewhere]

    def is_writing(self, pull: PullRecord) -> bool:
        """Return whether the store has begun a blob of the pull, and not finished or abandoned it."""
        return any(download.digest in self._partials for download in pull.pending)

    def remaining_bytes(self, pull: PullRecord) -> int:
        """Return how much a pull has yet to download, as far as its manifests have been read."""
        sizes = {download.digest: download.size for download in pull.pending}
        if pull.stored_at is None:
            sizes |= self._sizes_of_missing_parts(pull)
        offsets = {download.digest: download.offset for download in pull.pending}
        return sum(max(0, size - offsets.get(digest, 0)) for digest, size in sizes.items())

    def knows_size(self, pull: PullRecord) -> bool:
        """Return whether `remaining_bytes` includes the layers that the pull has not requested yet."""
        return pull.stored_at is not None or any(self._begun_manifests(pull))

    def _sizes_of_missing_parts(self, pull: PullRecord) -> dict[Digest, int]:
        pending = {download.digest for download in pull.pending}
        sizes: dict[Digest, int] = {}
        for manifest in self._begun_manifests(pull):
            for part in manifest.children:
                is_unrequested = part.digest not in pull.downloads and part.digest not in self._blobs
                if is_unrequested or part.digest in pending:
                    sizes[part.digest] = part.size
        return sizes

    def _begun_manifests(self, pull: PullRecord) -> Iterator[Manifest]:
        """`ctr` also fetches the manifests of other platforms, but none of their layers."""
        for digest in {*pull.downloads, pull.root}:
            manifest = self._manifests.get(digest) if digest else None
            if manifest is not None and any(layer.digest in pull.downloads for layer in manifest.layers):
                yield manifest

    def layers_after(self, digest: Digest) -> dict[Digest, int]:
        """Return the sizes of the missing layers that follow a requested one in its image.

        Earlier layers may never be requested, because containerd skips those that it has unpacked before.
        """
        running = (one for one in reversed(self._pulls.values()) if one.stored_at is None)
        for pull in (one for one in (*running, *reversed(self._by_root.values())) if digest in one.downloads):
            for part in filter(None, (pull.root, *pull.downloads)):
                layers = manifest.layers if (manifest := self._manifests.get(part)) else ()
                if rest := list(dropwhile(lambda layer: layer.digest != digest, layers)):
                    return {one.digest: one.size for one in rest[1:] if one.digest not in self._blobs}
        return {}

    def bypasses(self, now: float) -> list[Bypass]:
        """Return the latest recent bypass of each registry, unless the mirror has been asked for it since."""
        return [bypass for bypass in self._bypasses.values() if now - bypass.pulled_at < BYPASS_TTL]


def _parts(root: Digest, manifests: ImageManifests) -> dict[Digest, int]:
    """Return an image's blobs with their sizes. No manifest states the size of the root."""
    return {root: 0} | {
        part.digest: part.size for manifest in manifests.values() for part in manifest.children
    }


def _is_recent(pull: PullRecord, now: float) -> bool:
    return pull.stored_at is not None and now - pull.stored_at < PULL_TTL


def _is_same_repository(one: Reference, other: Reference) -> bool:
    return one.repository == other.repository and one.registry == other.registry
