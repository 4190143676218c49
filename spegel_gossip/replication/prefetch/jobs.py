"""What this node does when it is asked to have an image: one pull at a time, watched while it goes on."""

from __future__ import annotations

import math
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import KW_ONLY, dataclass, field
from typing import Final

import structlog
import trio
from prometheus_client import Counter

from spegel_gossip.net.wire.server import PeerExchange, PeerRequest
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.manifest import MAX_MANIFEST_BYTES, Manifest, ManifestKind
from spegel_gossip.oci.reference import Reference
from spegel_gossip.replication.prefetch.messages import (
    PullAsk,
    PullState,
    PullStatus,
    decode_ask_untrusted,
    encode_status,
)
from spegel_gossip.stores.content import BlobAdded, ContentEvent, ContentStore
from spegel_gossip.stores.pulling import ImagePuller, PullFailedError, PullProblem

PULLS = Counter(
    "spegel_gossip_prefetch_pulls",
    "Images that this node's store was had to pull by a prefetch, by how that ended.",
    ["outcome"],
)

log = structlog.get_logger(__name__)

MAX_JOBS: Final = 32
"""Pulls known at once; the oldest that is over gives way, and where all go on more are refused."""

ASKER_TIMEOUT: Final = 30.0
"""Seconds without a question after which whoever asked is gone, and the pull is given up."""

MAX_PARTS: Final = 4_096
"""Blobs of one image that are counted."""


@dataclass(slots=True)
class _Job:
    ask: PullAsk
    state: PullState = PullState.WAITING
    begun_at: float = 0.0
    ended_at: float = math.inf
    problem: PullProblem = PullProblem.NONE
    detail: str = ""
    parts: dict[Digest, int] = field(default_factory=dict)
    """What was not here when it began, with sizes, as far as the manifests that came tell."""

    scope: trio.CancelScope = field(default_factory=trio.CancelScope)
    """Its deadline is when whoever asked counts as gone."""


@dataclass(eq=False)
class Jobs:
    """The pulls that other members, or this node's operator, asked for."""

    puller: ImagePuller
    store: ContentStore
    _: KW_ONLY
    read: Callable[[Digest], Awaitable[Manifest | None]]
    """A manifest that is here."""

    count_origins: Callable[[Iterable[Digest]], tuple[int, int]]
    """Bytes of some blobs that came from the registry, and from nodes."""

    may_pull: Callable[[Reference], bool]
    """Whether the mirror serves such images."""

    def __post_init__(self) -> None:
        """Pull nothing before `run`."""
        self._jobs: OrderedDict[bytes, _Job] = OrderedDict()
        self._is_wanted = trio.Event()
        self._current: _Job | None = None
        self._here_before: frozenset[Digest] = frozenset()

    async def serve(self, request: PeerRequest, exchange: PeerExchange) -> None:
        """Answer a member."""
        if request.method != "POST":
            await exchange.answer(405, headers={"Allow": "POST"})
            return
        status = self.ask(decode_ask_untrusted(request.body))
        await exchange.answer(200, body=encode_status(status), sealed=True)

    def ask(self, ask: PullAsk) -> PullStatus:
        """Begin a pull, or say how far it is."""
        now = trio.current_time()
        job = self._jobs.get(ask.id)
        if job is None:
            if not self.may_pull(ask.image):
                return PullStatus.failed(
                    PullProblem.FILTERED,
                    f"a filter of this node keeps {ask.image} out of the mirror, so it would be fetched from "
                    "the registry by every node",
                )
            if len(self._jobs) >= MAX_JOBS:
                over = [
                    id_ for id_, one in self._jobs.items() if min(one.ended_at, one.scope.deadline) <= now
                ]
                if not over:
                    return PullStatus.failed(
                        PullProblem.BUSY, f"{MAX_JOBS} prefetches are under way here: try again later"
                    )
                del self._jobs[over[0]]
            job = self._jobs[ask.id] = _Job(ask)
            self._is_wanted.set()
        job.scope.deadline = now + ASKER_TIMEOUT
        return self._status(job, now)

    async def on_content(self, event: ContentEvent) -> None:
        """Look into the manifests that come while an image is pulled."""
        job = self._current
        if job is None or not isinstance(event, BlobAdded) or event.size > MAX_MANIFEST_BYTES:
            return
        here_before = self._here_before
        manifest = await self.read(event.digest)
        if manifest is None or manifest.kind is ManifestKind.INDEX:
            return
        # A small blob may be here before its manifest is looked into.
        lacking = {child.digest: child.size for child in manifest.children if child.digest not in here_before}
        if len(job.parts) + len(lacking) < MAX_PARTS:
            job.parts |= lacking | {event.digest: event.size}

    async def run(self) -> None:
        """Pull one image after another, until cancelled."""
        while True:
            job = next((one for one in self._jobs.values() if one.state is PullState.WAITING), None)
            if job is None:
                self._is_wanted = trio.Event()
                await self._is_wanted.wait()
            else:
                await self._pull(job)

    async def _pull(self, job: _Job) -> None:
        image = job.ask.image
        self._current, self._here_before = job, frozenset(self.store.blobs())
        job.state, job.begun_at = PullState.PULLING, trio.current_time()
        log.info("prefetch begun", image=str(image))
        problem, detail = PullProblem.STOPPED, "whoever asked for it is gone"
        try:
            with job.scope:
                # Perhaps it waited for longer than anybody asked after it.
                await trio.lowlevel.checkpoint()
                await self.puller.pull(image)
                problem, detail = PullProblem.NONE, ""
        except PullFailedError as exc:
            problem, detail = exc.problem, exc.detail
        self._current, self._here_before = None, frozenset()
        job.ended_at, job.problem, job.detail = trio.current_time(), problem, detail
        job.state = PullState.FAILED if problem else PullState.DONE
        PULLS.labels(problem.name.lower() if problem else "done").inc()
        if problem:
            log.warning("prefetch failed", image=str(image), problem=problem.name.lower(), why=detail)
        else:
            log.info("prefetch done", image=str(image))

    def _status(self, job: _Job, now: float) -> PullStatus:
        held, partials = self.store.blobs(), self.store.partials()
        here = sum(
            size if digest in held else min(size, partials[digest].offset if digest in partials else 0)
            for digest, size in job.parts.items()
        )
        upstream, peers = self.count_origins(job.parts)
        seconds = 0.0 if job.state is PullState.WAITING else min(now, job.ended_at) - job.begun_at
        return PullStatus(
            state=job.state,
            here=here,
            total=sum(job.parts.values()),
            upstream=upstream,
            peers=peers,
            seconds=max(0.0, seconds),
            problem=job.problem,
            detail=job.detail,
        )
