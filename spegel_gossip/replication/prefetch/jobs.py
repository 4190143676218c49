"""Runs this node's prefetch pulls one at a time, and tracks their progress."""

import math
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import KW_ONLY, dataclass, field, replace
from typing import Final

import structlog
import trio
from prometheus_client import Counter

from spegel_gossip.interfaces.content import BlobAdded, ContentEvent
from spegel_gossip.interfaces.messages import decode_untrusted, encode
from spegel_gossip.interfaces.pulling import (
    CopyProgress,
    ImagePuller,
    PullFailedError,
    PullLogin,
    PullProblem,
    RoomGuard,
)
from spegel_gossip.ledger.pulls import Ledger, PullRecord
from spegel_gossip.net.wire.server import PeerExchange, PeerRequest
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.manifest import MAX_SIZE
from spegel_gossip.oci.reference import Reference
from spegel_gossip.replication.prefetch.messages import (
    CopyRequest,
    PrefetchRequest,
    PullState,
    PullStatus,
)
from spegel_gossip.replication.prefetch.private import PrivateImages
from spegel_gossip.util.series import start_at_zero

PULLS = Counter(
    "spegel_gossip_prefetch_pulls",
    "Pulls that the command `spegel-gossip prefetch` started on this node.",
    ["outcome"],
)
start_at_zero(PULLS, outcome=(problem.name.lower() if problem else "done" for problem in PullProblem))

log = structlog.get_logger(__name__)

MAX_JOBS: Final = 32
"""Maximum number of pulls that a node remembers. New pulls are refused while this many are unfinished."""

POLL_TIMEOUT: Final = 30.0
"""Seconds without a progress request from the coordinating node before a pull is cancelled."""

SETTLE_TIMEOUT: Final = 2.0
"""Seconds to wait after a pull for the store's last events, which complete the byte counts."""

SETTLE_INTERVAL: Final = 0.02


@dataclass(slots=True)
class _Job:
    request: PrefetchRequest | CopyRequest
    logins: Sequence[PullLogin] = ()
    root: Digest | None = None
    """The image that a pull with `logins` has got."""

    copy: CopyProgress = field(default_factory=CopyProgress)
    state: PullState = PullState.WAITING
    started_at: float = 0.0
    ended_at: float = math.inf
    problem: PullProblem = PullProblem.NONE
    detail: str = ""
    pull: PullRecord | None = None
    stored_bytes: int = 0
    """The size of the blobs stored meanwhile: the only progress of a pull that bypasses the mirror."""

    scope: trio.CancelScope = field(default_factory=trio.CancelScope)
    """Cancels the pull if the coordinating node sends no progress request for `POLL_TIMEOUT` seconds."""


@dataclass(eq=False)
class Jobs:
    """The queue of prefetch pulls that this node has been asked to run."""

    puller: ImagePuller
    ledger: Ledger
    _: KW_ONLY
    may_pull: Callable[[Reference], bool]
    """Returns whether this node's registry filters allow an image to be mirrored."""

    private: PrivateImages | None = None
    """None on a node that serves an image layout."""

    room_guard: RoomGuard | None = None
    """None on such a node too, because it has no kubelet."""

    def __post_init__(self) -> None:
        self._jobs: dict[bytes, _Job] = {}
        self._has_work = trio.Event()
        self._current: _Job | None = None

    async def serve(self, request: PeerRequest, exchange: PeerExchange) -> None:
        status = self.poll(decode_untrusted(request.body, PrefetchRequest, what="prefetch request"))
        await exchange.respond(200, body=encode(status), sealed=True)

    async def serve_copy(self, request: PeerRequest, exchange: PeerExchange) -> None:
        status = self.poll(decode_untrusted(request.body, CopyRequest, what="request for a copy"))
        await exchange.respond(200, body=encode(status), sealed=True)

    def pulled_root(self, id_: bytes) -> Digest | None:
        """Return the digest of the image that a pull with logins has got, or None if it has got none."""
        return None if (job := self._jobs.get(id_)) is None else job.root

    def poll(self, request: PrefetchRequest | CopyRequest, logins: Sequence[PullLogin] = ()) -> PullStatus:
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
            job = self._jobs[request.id] = _Job(request, logins)
            self._has_work.set()
        job.scope.deadline = now + POLL_TIMEOUT
        return self._status(job, now)

    async def on_content(self, event: ContentEvent) -> None:
        if self._current is not None and isinstance(event, BlobAdded):
            self._current.stored_bytes += event.size

    async def run(self) -> None:
        while True:
            job = next((queued for queued in self._jobs.values() if queued.state is PullState.WAITING), None)
            if job is None:
                self._has_work = trio.Event()
                await self._has_work.wait()
            else:
                await self._pull(job)

    async def _pull(self, job: _Job) -> None:
        image = job.request.image
        self._current = job
        job.state, job.started_at = PullState.PULLING, trio.current_time()
        log.info("prefetch started", image=str(image))
        problem, detail = (
            PullProblem.STOPPED,
            "the pull was cancelled because the node that started the prefetch stopped polling",
        )
        try:
            with job.scope, self._guard(job):
                # The deadline may have passed while the job was queued.
                await trio.lowlevel.checkpoint()
                problem, detail = PullProblem.NONE, await self._get_image(job)
        except PullFailedError as exc:
            problem, detail = exc.problem, exc.detail
        job.ended_at, job.pull, job.logins = trio.current_time(), self._pull_of(job), ()
        with trio.move_on_after(0 if problem else SETTLE_TIMEOUT):
            while job.pull and self.ledger.is_unfinished(job.pull):  # noqa: ASYNC110
                await trio.sleep(SETTLE_INTERVAL)
        self._current, job.problem, job.detail = None, problem, detail
        job.state = PullState.FAILED if problem else PullState.DONE
        PULLS.labels(problem.name.lower() if problem else "done").inc()
        if problem:
            log.warning("prefetch failed", image=str(image), problem=problem.name.lower(), why=detail)
        else:
            log.info("prefetch done", image=str(image))

    def _guard(self, job: _Job) -> AbstractContextManager[None]:
        request = job.request

        def root() -> Digest | None:
            if isinstance(request, CopyRequest):
                return Digest.parse(request.root)
            return request.image.digest if (pull := self._pull_of(job)) is None else pull.root

        if self.room_guard is None or request.is_forced:
            return nullcontext()
        return self.room_guard(request.image, root)

    async def _get_image(self, job: _Job) -> str:
        """Pull or copy the image. Return a remark for the operator, or an empty string."""
        request = job.request
        if not (job.logins or isinstance(request, CopyRequest)):
            await self.puller.pull(request.image)
        elif self.private is None:
            raise PullFailedError(
                PullProblem.UNSUPPORTED,
                "this node serves an image layout: put the login into its user's Docker config, "
                "and prefetch without a secret",
            )
        elif isinstance(request, CopyRequest):
            return await self.private.copy(request.image, Digest.parse(request.root), job.copy)
        else:
            job.root = await self.private.pull(request.image, job.logins)
        return ""

    def _pull_of(self, job: _Job) -> PullRecord | None:
        if isinstance(job.request, CopyRequest):
            return None
        image = job.request.image
        name = image if image.digest is None else replace(image, tag=None)
        pulls = self.ledger.latest(name), self.ledger.unnamed(name, name.digest, trio.current_time())
        return next((pull for pull in pulls if pull and pull.requested_at >= job.started_at), None)

    def _status(self, job: _Job, now: float) -> PullStatus:
        pull = self._pull_of(job) if job is self._current else job.pull
        upstream, peers = (0, 0) if pull is None else (pull.from_registry, pull.from_peers)
        here = job.stored_bytes if pull is None else upstream + peers
        total = here + (0 if pull is None else self.ledger.remaining_bytes(pull))
        if isinstance(job.request, CopyRequest):
            here = peers = job.copy.received
            total = here if job.state is PullState.DONE else max(here, job.copy.expected)
        seconds = 0.0 if job.state is PullState.WAITING else min(now, job.ended_at) - job.started_at
        return PullStatus(
            state=job.state,
            here=here,
            total=min(total, MAX_SIZE),
            upstream=upstream,
            peers=peers,
            milliseconds=max(0, int(seconds * 1000)),
            problem=job.problem,
            detail=job.detail,
        )
