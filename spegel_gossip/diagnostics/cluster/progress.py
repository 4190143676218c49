"""Tracks the progress, sources and transfer rates of the image pulls on this node.

The container runtime's requests identify the image and its blobs. Progress comes from content store events,
which also cover downloads from the upstream registry. A blob request names only its repository, so concurrent
pulls from one repository are tracked as a single pull.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final

import trio

from spegel_gossip.diagnostics.cluster.reports import Link, PullProgress
from spegel_gossip.interfaces.content import (
    BlobAdded,
    ContentEvent,
    ContentStore,
    ImageChanged,
    PartialChanged,
    local_manifest,
)
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.manifest import MAX_SIZE, ManifestKind
from spegel_gossip.oci.reference import TagName
from spegel_gossip.oci.request import BlobRequest, ManifestRequest
from spegel_gossip.util.bounded import BoundedTable

MAX_PULLS: Final = 32
MAX_NAMES: Final = 4
MAX_BLOBS: Final = 512
"""Maximum number of blobs tracked per pull."""

RATE_WINDOW: Final = 3.0
"""The time constant, in seconds, of the moving average of a transfer rate."""

RESOLVE_WINDOW: Final = 2.0
"""Maximum seconds between two manifest requests to a repository for them to count as the same pull."""

STALL_TIMEOUT: Final = 15.0

RETENTION: Final = 300.0
"""Seconds for which a pull is reported after its last progress."""


@dataclass(slots=True)
class _Meter:
    """Measures the download rate from one peer or the registry, excluding idle time between downloads."""

    received: int = 0
    recent_bytes: float = 0.0
    recent_seconds: float = 0.0
    updated_at: float = -math.inf

    def add(self, count: int, *, since: float, now: float) -> None:
        elapsed = now - max(since, self.updated_at)
        weight = math.exp(-elapsed / RATE_WINDOW)
        self.received += count
        self.recent_bytes = self.recent_bytes * weight + count
        self.recent_seconds = self.recent_seconds * weight + elapsed
        self.updated_at = now

    def rate(self, *, idle: float) -> int:
        if idle > RATE_WINDOW or not self.recent_seconds:
            return 0
        return int(self.recent_bytes / self.recent_seconds)


@dataclass(slots=True)
class _Blob:
    updated_at: float
    offset: int = 0
    size: int = 0
    source: str | None = None
    is_complete: bool = False


@dataclass(slots=True)
class _Pull:
    repository: str
    updated_at: float
    names: list[TagName | Digest] = field(default_factory=list)
    unread_manifests: set[Digest] = field(default_factory=set)
    expected: dict[Digest, int] = field(default_factory=dict)
    """The size of each blob that the image's manifests list."""

    blobs: dict[Digest, _Blob] = field(default_factory=dict)
    meters: dict[str, _Meter] = field(default_factory=dict)
    is_registered: bool = False
    """Whether the store has recorded the image, which means that the runtime needs no further blobs."""

    @property
    def image(self) -> str:
        names = sorted(f":{name.tag}" if isinstance(name, TagName) else f"@{name}" for name in self.names)
        return self.repository + ", ".join(names)


class PullTracker:
    def __init__(self, store: ContentStore, source_of: Callable[[Digest, int], str]) -> None:
        """Track the pulls into `store`.

        `source_of(digest, offset)` returns the peer that sent the blob's bytes up to `offset`, or `REGISTRY`.
        """
        self._store = store
        self._source_of = source_of
        self._latest: BoundedTable[str, _Pull] = BoundedTable(MAX_PULLS)
        """The latest pull from each repository, even if it has requested only a manifest and no blobs."""

        self._reported: list[_Pull] = []

    def on_request(self, request: ManifestRequest | BlobRequest, is_head: bool) -> None:
        repository, now = f"{request.registry}/{request.repository}", trio.current_time()
        pull = self._latest.get(repository)
        if pull is None or now - pull.updated_at > RETENTION:
            pull = self._latest[repository] = _Pull(repository, now)
        if isinstance(request, BlobRequest):
            if not is_head and request.digest not in self._store.blobs():
                self._add_blob(pull, request.digest, now)
        elif is_head or isinstance(request.reference, TagName):
            self._add_name(pull, request.reference, now)
        elif len(pull.unread_manifests) < MAX_BLOBS:
            pull.unread_manifests.add(request.reference)

    async def on_content(self, event: ContentEvent) -> None:
        match event:
            case PartialChanged(digest, status):
                self._advance(digest, status.offset, status.total, is_complete=False)
            case BlobAdded(digest, size):
                self._advance(digest, size, size, is_complete=True)
            case ImageChanged(name=name):
                for pull in self._reported:
                    if pull.repository == f"{name.registry}/{name.repository}":
                        pull.is_registered |= not pull.names or (name.tag_name or name.digest) in pull.names
            case _:
                pass

    async def pulls(self) -> tuple[PullProgress, ...]:
        """Return the progress of each image's latest pull, if active in the last `RETENTION` seconds."""
        now = trio.current_time()
        self._reported = [pull for pull in self._reported if now - pull.updated_at < RETENTION]
        latest = {pull.image: pull for pull in self._reported if pull.meters or self._unfinished(pull)}
        for pull in latest.values():
            await self._read_manifests(pull)
        return tuple(self._progress(pull, now) for pull in latest.values())

    def _add_name(self, pull: _Pull, name: TagName | Digest, now: float) -> None:
        idle = now - pull.updated_at
        if self._unfinished(pull) and idle < STALL_TIMEOUT:
            if self._is_stored(name):
                return  # A pod with imagePullPolicy: Always only revalidates its image.
        elif pull.blobs or idle > RESOLVE_WINDOW or all(map(self._is_stored, pull.names)):
            pull = _Pull(pull.repository, now)
            self._latest[pull.repository] = pull
        if name not in pull.names and len(pull.names) < MAX_NAMES:
            pull.names.append(name)

    def _unfinished(self, pull: _Pull) -> dict[Digest, _Blob]:
        """Return the pull's blobs that the store has begun to write but not finished.

        This excludes downloads by clients such as podman and curl, which do not write to the store.
        """
        return {
            digest: blob
            for digest, blob in pull.blobs.items()
            if not blob.is_complete and (blob.offset or digest in self._store.partials())
        }

    def _is_stored(self, name: TagName | Digest) -> bool:
        return name in (self._store.tags() if isinstance(name, TagName) else self._store.blobs())

    def _add_blob(self, pull: _Pull, digest: Digest, now: float) -> None:
        if not pull.blobs:
            self._reported = [*self._reported, pull][-MAX_PULLS:]
        if digest not in pull.blobs and len(pull.blobs) < MAX_BLOBS:
            resumed = self._store.partials().get(digest)
            pull.blobs[digest] = _Blob(now, offset=0 if resumed is None else resumed.offset)
            pull.updated_at = now

    def _advance(self, digest: Digest, offset: int, size: int, *, is_complete: bool) -> None:
        now = trio.current_time()
        # The newest pull gets the bytes: an older one that lists the blob was abandoned.
        pull = next((pull for pull in reversed(self._reported) if digest in pull.blobs), None)
        if pull is None or (blob := pull.blobs[digest]).is_complete:
            return
        blob.size, blob.is_complete = size, is_complete
        if offset > blob.offset:
            blob.source = self._source_of(digest, offset)
            meter = pull.meters.setdefault(blob.source, _Meter())
            meter.add(offset - blob.offset, since=blob.updated_at, now=now)
            blob.offset = offset
            blob.updated_at = pull.updated_at = now

    async def _read_manifests(self, pull: _Pull) -> None:
        for digest in [digest for digest in pull.unread_manifests if digest in self._store.blobs()]:
            manifest = await local_manifest(self._store, digest)
            pull.unread_manifests.discard(digest)
            if manifest is None or manifest.kind is ManifestKind.INDEX:
                continue
            # `ctr` also fetches the manifests of other platforms, but none of their layers.
            if any(layer.digest in pull.blobs for layer in manifest.layers):
                pull.expected |= {part.digest: part.size for part in manifest.children}
            elif not pull.is_registered:
                pull.unread_manifests.add(digest)

    def _progress(self, pull: _Pull, now: float) -> PullProgress:
        unfinished = self._unfinished(pull)
        remaining = [
            max(0, pull.expected.get(key, blob.size) - blob.offset) for key, blob in unfinished.items()
        ]
        if not pull.is_registered:
            queued = pull.expected.keys() - unfinished.keys()
            queued -= {digest for digest, blob in pull.blobs.items() if blob.is_complete}
            remaining += [pull.expected[digest] for digest in queued if digest not in self._store.blobs()]
        active = {blob.source for blob in unfinished.values()}
        links = []
        for source, meter in pull.meters.items():
            rate = meter.rate(idle=now - meter.updated_at if source in active else 0)
            links.append(Link(source, meter.received, rate, source in active))
        state = "stalled" if now - pull.updated_at > STALL_TIMEOUT else "pulling"
        total = min(sum(link.received for link in links) + sum(remaining), MAX_SIZE)
        return PullProgress(pull.image, state if remaining else "done", total, tuple(links))
