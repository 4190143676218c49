"""Runs this node's prefetch pulls one at a time, and tracks their progress."""

from __future__ import annotations

import math
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import KW_ONLY, dataclass, field
from typing import Final

import structlog
import trio
from prometheus_client import Counter

from spegel_gossip.interfaces.content import BlobAdded, ContentEvent, ContentStore
from spegel_gossip.interfaces.messages import decode_untrusted, encode
from spegel_gossip.interfaces.pulling import ImagePuller, PullFailedError, PullProblem
from spegel_gossip.net.wire.server import PeerExchange, PeerRequest
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.manifest import MAX_MANIFEST_BYTES, Manifest, ManifestKind
from spegel_gossip.oci.reference import Reference
from spegel_gossip.replication.prefetch.messages import (
    PrefetchRequest,
    PullState,
    PullStatus,
)

PULLS = Counter(
    "spegel_gossip_prefetch_pulls",
    "Prefetch pulls on this node, by outcome.",
    ["outcome"],
)

log = structlog.get_logger(__name__)

MAX_JOBS: Final = 32
"""Maximum number of pulls that a node remembers. New pulls are refused while this many are unfinished."""

POLL_TIMEOUT: Final = 30.0
"""Seconds without a progress request from the coordinating node before a pull is cancelled."""

MAX_BLOBS: Final = 4_096
"""Maximum number of blobs per image that count towards the reported progress."""


@dataclass(slots=True)
class _Job:
    request: PrefetchRequest
    state: PullState = PullState.WAITING
    started_at: float = 0.0
    ended_at: float = math.inf
    problem: PullProblem = PullProblem.NONE
    detail: str = ""
    parts: dict[Digest, int] = field(default_factory=dict)
    """The size in bytes of each blob that the pull must download, according to the manifests seen so far."""

    scope: trio.CancelScope = field(default_factory=trio.CancelScope)
    """Cancels the pull if the coordinating node sends no progress request for `POLL_TIMEOUT` seconds."""


@dataclass(eq=False)
class Jobs:
    """The queue of prefetch pulls that this node has been asked to run."""

    puller: ImagePuller
    store: ContentStore
    _: KW_ONLY
    read: Callable[[Digest], Awaitable[Manifest | None]]
    """Returns a manifest from the local store, or None if the blob is missing or is not a manifest."""

    count_origins: Callable[[Iterable[Digest]], tuple[int, int]]
    """Returns the number of bytes downloaded for the given blobs, as (from the registry, from peers)."""

    may_pull: Callable[[Reference], bool]
    """Returns whether this node's registry filters allow an image to be mirrored."""

    def __post_init__(self) -> None:
        self._jobs: OrderedDict[bytes, _Job] = OrderedDict()
        self._has_work = trio.Event()
        self._current: _Job | None = None
        self._stored_before: frozenset[Digest] = frozenset()

    async def serve(self, request: PeerRequest, exchange: PeerExchange) -> None:
        """Respond to a peer's prefetch request with the pull's progress, queuing the pull if it is new."""
        if request.method != "POST":
            await exchange.respond(405, headers={"Allow": "POST"})
            return
        status = self.poll(decode_untrusted(request.body, PrefetchRequest, what="prefetch request"))
        await exchange.respond(200, body=encode(status), sealed=True)

    def poll(self, request: PrefetchRequest) -> PullStatus:
        """Return the progress of the requested image pull, queuing the pull if the request's id is new."""
        now = trio.current_time()
        job = self._jobs.get(request.id)
        if job is None:
            if not self.may_pull(request.image):
                return PullStatus.failed(
                    PullProblem.FILTERED,
                    f"a filter excludes {request.image} from the mirror, so it cannot be prefetched: check "
                    "--registry-filter and --mirror-registry",
                )
            if len(self._jobs) >= MAX_JOBS:
                finished = [
                    id_
                    for id_, queued in self._jobs.items()
                    if min(queued.ended_at, queued.scope.deadline) <= now
                ]
                if not finished:
                    return PullStatus.failed(
                        PullProblem.BUSY,
                        f"{MAX_JOBS} prefetches are already queued on this node: try again later",
                    )
                del self._jobs[finished[0]]
            job = self._jobs[request.id] = _Job(request)
            self._has_work.set()
        job.scope.deadline = now + POLL_TIMEOUT
        return self._status(job, now)

    async def on_content(self, event: ContentEvent) -> None:
        """Update the running pull's total download size when an image manifest arrives in the store.

        The manifest lists the image's blobs. Blobs that the node had before the pull are not counted.
        """
        job = self._current
        if job is None or not isinstance(event, BlobAdded) or event.size > MAX_MANIFEST_BYTES:
            return
        stored_before = self._stored_before
        manifest = await self.read(event.digest)
        if manifest is None or manifest.kind is ManifestKind.INDEX:
            return
        # A small blob may arrive before its manifest is read, so compare with the initial inventory.
        missing = {
            child.digest: child.size for child in manifest.children if child.digest not in stored_before
        }
        if len(job.parts) + len(missing) < MAX_BLOBS:
            job.parts |= missing | {event.digest: event.size}

    async def run(self) -> None:
        """Run the queued image pulls one at a time, until cancelled."""
        while True:
            job = next((queued for queued in self._jobs.values() if queued.state is PullState.WAITING), None)
            if job is None:
                self._has_work = trio.Event()
                await self._has_work.wait()
            else:
                await self._pull(job)

    async def _pull(self, job: _Job) -> None:
        image = job.request.image
        self._current, self._stored_before = job, frozenset(self.store.blobs())
        job.state, job.started_at = PullState.PULLING, trio.current_time()
        log.info("prefetch started", image=str(image))
        problem, detail = (
            PullProblem.STOPPED,
            "the pull was cancelled because the node that started the prefetch stopped polling",
        )
        try:
            with job.scope:
                # The deadline may have passed while the job was queued.
                await trio.lowlevel.checkpoint()
                await self.puller.pull(image)
                problem, detail = PullProblem.NONE, ""
        except PullFailedError as exc:
            problem, detail = exc.problem, exc.detail
        self._current, self._stored_before = None, frozenset()
        job.ended_at, job.problem, job.detail = trio.current_time(), problem, detail
        job.state = PullState.FAILED if problem else PullState.DONE
        PULLS.labels(problem.name.lower() if problem else "done").inc()
        if problem:
            log.warning("prefetch failed", image=str(image), problem=problem.name.lower(), why=detail)
        else:
            log.info("prefetch done", image=str(image))

    def _status(self, job: _Job, now: float) -> PullStatus:
        stored, partials = self.store.blobs(), self.store.partials()
        here = sum(
            size if digest in stored else min(size, partials[digest].offset if digest in partials else 0)
            for digest, size in job.parts.items()
        )
        upstream, peers = self.count_origins(job.parts)
        seconds = 0.0 if job.state is PullState.WAITING else min(now, job.ended_at) - job.started_at
        return PullStatus(
            state=job.state,
            here=here,
            total=sum(job.parts.values()),
            upstream=upstream,
            peers=peers,
            milliseconds=max(0, int(seconds * 1000)),
            problem=job.problem,
            detail=job.detail,
        )
