"""Detects failed pulls and pulls that bypassed the mirror.

The runtime's requests are compared with the content that appears in the store. A request that produces no
image is a failed pull. An image that appears without a request has bypassed the mirror.
"""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable, Container, Iterable, Iterator
from dataclasses import dataclass, field
from typing import Final

import trio

from spegel_gossip.interfaces.content import (
    AvailabilityChanged,
    BlobAdded,
    BlobRemoved,
    ContentEvent,
    ImageChanged,
    ImageRemoved,
    PartialChanged,
)
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.reference import Reference
from spegel_gossip.oci.request import BlobRequest, DistributionRequest, ManifestRequest
from spegel_gossip.registry.resolve.pulls import repository_of
from spegel_gossip.util.bounded import BoundedTable

RESPONSE_TIMEOUT: Final = 10.0
"""Seconds that a pull may wait for its tag or manifest before it is reported as stalled."""

STALL_TIMEOUT: Final = 30.0
"""Seconds without progress before a download counts as stalled.

containerd writes 1 MiB at a time, so a slow download shows progress only at long intervals.
"""

FAILURE_TTL: Final = 600.0
"""Seconds for which a failed pull stays in the diagnostics.

This is longer than the five minutes between the kubelet's retries.
"""

BYPASS_TTL: Final = 3_600.0

SETTLING_TIME: Final = 2.0
"""Seconds after connecting to the content store before pulls that bypass the mirror are detected.

A bypass shows as new content that was never requested from the mirror. Just after startup, such content may
come from a pull that began before the mirror was running.
"""

SAMPLE_INTERVAL: Final = 4.0
MAX_SAMPLES: Final = 3
"""How many times, at most, to check during a slow pull whether any node has the blob being downloaded.

If no node has it, the delay is attributed to the upstream registry.
"""

MAX_PULLS: Final = 256
MAX_BLOBS: Final = 4_096


@dataclass(slots=True)
class Attempt:
    """The runtime's latest attempt to pull an image."""

    name: Reference
    started_at: float
    digest: Digest | None
    """The digest being pulled. In a pull by tag, it is None until the runtime requests the manifest."""

    is_stored: bool = False
    samples: int = 0


@dataclass(frozen=True, slots=True)
class Bypass:
    name: Reference
    pulled_at: float


@dataclass(slots=True)
class _Repository:
    """The combined progress of all pulls from one repository.

    Progress cannot be tracked per image, because a blob request names only the repository.
    """

    latest: Attempt | None = None
    pending: BoundedTable[Digest, float] = field(default_factory=lambda: BoundedTable(MAX_PULLS))
    """Maps each digest that was requested, but is not stored yet, to the time of its latest request."""

    active_at: float = -math.inf
    blob_requested_at: float = -math.inf


@dataclass(eq=False, kw_only=True)
class PullLog:
    blobs: Container[Digest]
    """A live view of the digests in the local store."""

    is_pulled: Callable[[ImageChanged], Awaitable[bool]]
    """Returns whether an image was pulled from one of the registries that the mirror is configured for."""

    has_complete_copy: Callable[[Digest], Awaitable[bool]]
    wall_clock: Callable[[], float]

    def __post_init__(self) -> None:
        self.images: dict[Reference, Digest] = {}
        """Maps each image name in the local store to its digest, even if some layers are missing."""

        self.has_requests = False
        self._attempts: BoundedTable[Reference, Attempt] = BoundedTable(MAX_PULLS)
        self._repositories: BoundedTable[str, _Repository] = BoundedTable(MAX_PULLS)
        self._unrequested: BoundedTable[Digest, float] = BoundedTable(MAX_BLOBS)
        self._bypasses: BoundedTable[str, Bypass] = BoundedTable(MAX_PULLS)
        self._registry_bound: BoundedTable[Digest, None] = BoundedTable(MAX_PULLS)
        self._has_downloads = trio.Event()
        self._reset()

    def _reset(self) -> None:
        self._observing_since = self.wall_clock() + SETTLING_TIME
        self._unrequested.clear()  # the initial listing precedes the event that reports the connection
        self._bypasses.clear()

    def on_request(self, request: DistributionRequest, method: str) -> None:
        """Record a request from the container runtime."""
        if not isinstance(request, ManifestRequest | BlobRequest):
            return
        now, name = trio.current_time(), _name_of(request)
        self.has_requests = True
        self._bypasses.pop(name.registry, None)
        repository = self._repositories[repository_of(name)] = self._repository(name)
        if name.digest is None or method == "HEAD":
            if isinstance(request, ManifestRequest):
                repository.latest = self._attempts[name] = Attempt(name, now, name.digest)
            return
        repository.active_at = now
        if name.digest not in self.blobs:
            repository.pending[name.digest] = now
        if isinstance(request, BlobRequest):
            repository.blob_requested_at = now
            self._has_downloads.set()
        elif repository.latest is not None and repository.latest.digest is None:
            repository.latest.digest = name.digest

    async def on_content(self, event: ContentEvent) -> None:
        match event:
            case PartialChanged(digest):
                self._record_progress(digest)
            case BlobAdded(digest):
                waiting = self._record_progress(digest)
                for repository in waiting:
                    del repository.pending[digest]
                if not waiting and self.wall_clock() >= self._observing_since:
                    self._unrequested[digest] = trio.current_time()
            case BlobRemoved(digest):
                self._registry_bound.pop(digest, None)
                self._unrequested.pop(digest, None)
            case ImageChanged():
                await self._image_stored(event)
            case ImageRemoved(name):
                self.images.pop(name, None)
                self._attempts.pop(name, None)
            case AvailabilityChanged():
                self._reset()
            case _:
                pass

    def _record_progress(self, digest: Digest) -> list[_Repository]:
        waiting = [repository for repository in self._repositories.values() if digest in repository.pending]
        for repository in waiting:
            repository.active_at = trio.current_time()
        return waiting

    async def _image_stored(self, image: ImageChanged) -> None:
        self.images[image.name] = image.digest
        added_at = self._unrequested.pop(image.digest, None)
        for attempt in self._attempts.values():
            if not attempt.is_stored and (attempt.name == image.name or attempt.digest == image.digest):
                attempt.is_stored = True
                # containerd resolves, but does not fetch, a manifest that another namespace holds.
                if added_at is not None and added_at - attempt.started_at < RESPONSE_TIMEOUT:
                    added_at = None
        if added_at is not None and image.updated_at >= self._observing_since and await self.is_pulled(image):
            self._bypasses[image.name.registry] = Bypass(image.name, trio.current_time())

    async def run(self) -> None:
        """Detect the slow pulls that are waiting for the upstream registry, until cancelled.

        A pull depends on the registry if no node has a complete copy of the blob being downloaded. This must
        be checked during the pull, because afterwards this node has a copy itself.
        """
        while True:
            await self._has_downloads.wait()
            self._has_downloads = trio.Event()
            await trio.sleep(SAMPLE_INTERVAL)
            for attempt in list(self._attempts.values()):
                pending = self.pending(attempt)
                if not pending or attempt.samples >= MAX_SAMPLES:
                    continue
                self._has_downloads.set()
                if trio.current_time() - attempt.started_at >= SAMPLE_INTERVAL:
                    attempt.samples += 1
                    if not await self.has_complete_copy(pending[0]):
                        self._registry_bound[pending[0]] = None
                        attempt.samples = MAX_SAMPLES

    def was_registry_bound(self, blobs: Iterable[Digest]) -> bool:
        """Return whether a pull had to wait for the registry because no node had one of these blobs."""
        return any(digest in self._registry_bound for digest in blobs)

    def attempt(self, name: Reference) -> Attempt | None:
        return self._attempts.get(name)

    def pending(self, attempt: Attempt) -> list[Digest]:
        """Return the digests requested from the image's repository since the pull began, and not yet stored.

        The oldest request comes first.
        """
        pending = {} if attempt.is_stored else self._repository(attempt.name).pending
        return [digest for digest, requested_at in pending.items() if requested_at >= attempt.started_at]

    def is_unfinished(self, attempt: Attempt) -> bool:
        """Whether a recent pull is still running, or has failed."""
        # Pulling an image that is already present changes nothing in the store.
        stored = self.images.get(attempt.name)
        is_done = attempt.is_stored or (stored is not None and attempt.digest in {None, stored})
        return not is_done and self._idle_time(attempt) < FAILURE_TTL

    def stalled(self) -> Iterator[Attempt]:
        """Yield the unfinished pulls that are neither receiving data nor unpacking."""
        for attempt in filter(self.is_unfinished, self._attempts.values()):
            if (
                attempt.digest is None
                or self._repository(attempt.name).blob_requested_at < attempt.started_at
            ):
                is_stalled = self._idle_time(attempt) > RESPONSE_TIMEOUT
            else:
                is_stalled = bool(self.pending(attempt)) and self._idle_time(attempt) > STALL_TIMEOUT
            if is_stalled:
                yield attempt

    def bypasses(self) -> list[Bypass]:
        """Return the recent pulls that bypassed the mirror, at most one per registry.

        A registry's entry is cleared when the mirror next receives a request for that registry.
        """
        return [
            bypass
            for bypass in self._bypasses.values()
            if trio.current_time() - bypass.pulled_at < BYPASS_TTL
        ]

    def _idle_time(self, attempt: Attempt) -> float:
        repository = self._repository(attempt.name)
        # A much later pull from the same repository does not revive this one.
        latest = repository.latest or attempt
        is_current = latest.started_at - attempt.started_at < FAILURE_TTL
        return trio.current_time() - max(attempt.started_at, repository.active_at if is_current else 0.0)

    def _repository(self, name: Reference) -> _Repository:
        return self._repositories.get(repository_of(name)) or _Repository()


def _name_of(request: ManifestRequest | BlobRequest) -> Reference:
    reference = request.reference if isinstance(request, ManifestRequest) else request.digest
    if isinstance(reference, Digest):
        return Reference(request.registry, request.repository, None, reference)
    return Reference(request.registry, request.repository, reference.tag, None)
