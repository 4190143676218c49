"""`--warm` and `--warm-updates`: keeps the latest image of some repositories unpacked, ahead of its pull.

A warm image is a spare that is unpacked. It stays until this node pulls it, or holds a later image of its
repository, or needs the space.

An image that is superseded while it is warmed is still finished, and its successor reuses the layers that
they share. Otherwise a repository whose builds come faster than one warming would never be warm.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Final

import structlog
import trio
from prometheus_client import Counter, Gauge

from spegel_gossip.errors import SpegelGossipError
from spegel_gossip.interfaces.content import (
    ContentEvent,
    ContentMismatchError,
    ContentStoreError,
    PartialChanged,
)
from spegel_gossip.interfaces.spares import Image, SpareStore
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.manifest import MAX_MANIFEST_BYTES, parse_manifest_untrusted
from spegel_gossip.replication.spares.latest import MAX_REPOSITORIES, LatestImages, newest_by_repository
from spegel_gossip.replication.spares.receiver import Receiver
from spegel_gossip.replication.spares.room import REMOVAL_BACKOFF, Priority, Room
from spegel_gossip.util.backoff import backoff
from spegel_gossip.util.bounded import BoundedTable
from spegel_gossip.util.findings import Check, Finding

log = structlog.get_logger(__name__)

WARM_IMAGES = Gauge(
    "spegel_gossip_warm_images", "Images that this node keeps unpacked for --warm or --warm-updates."
)
WARMING = Gauge(
    "spegel_gossip_warming",
    "1 while this node looks for images to warm, or has some left to unpack; otherwise 0.",
)
WARMINGS = Counter(
    "spegel_gossip_warmings", "Attempts to download and unpack an image ahead of its pull.", ["outcome"]
)
WARM_PULLS = Counter("spegel_gossip_warm_pulls", "Pulls that found their image warm.")

TICK_INTERVAL: Final = 1.0

RETRY_INTERVAL: Final = 10.0
"""Seconds before a failed image is tried again. The delay doubles with each failure."""

MAX_ATTEMPTS: Final = 3
"""Failures after which an image is forgotten until a member reports it again. Its holders may have left."""


@dataclass(frozen=True, slots=True)
class _Failure:
    manifest: Digest
    count: int
    retry_at: float
    summary: str


@dataclass(eq=False, kw_only=True)
class Warmer:
    store: SpareStore
    room: Room
    receiver: Receiver
    latest: LatestImages

    is_wanted: Callable[[str, bool], bool]
    """Returns whether to warm a repository, given whether this node uses one of its images."""

    def __post_init__(self) -> None:
        self._heard: BoundedTable[str, Image] = BoundedTable(MAX_REPOSITORIES)
        self._failures: BoundedTable[str, _Failure] = BoundedTable(MAX_REPOSITORIES)
        self._used: set[Digest] = set()
        self._pending: list[Image] | None = None
        """The images to warm, newest first, or None if there is news that has not been reviewed."""
        self._job: tuple[Image, trio.CancelScope] | None = None
        self._is_stale = True
        self._wake = trio.Event()

    @property
    def is_settled(self) -> bool:
        """Whether each wanted image is warm, or has failed or been evicted."""
        return self.latest.is_synced and self._pending == []

    def state(self, root: Digest) -> str:
        """Return `used` if this node's pull of an image found it warm, `ready` if it is warm, or else ""."""
        copies = [one for one in self.store.images.values() if one.image.root.digest == root]
        is_warm, is_used = any(one.image.is_warm for one in copies), any(one.is_used for one in copies)
        if is_used:
            return "used" if is_warm or root in self._used else ""
        return "ready" if is_warm else ""

    def warm_images(self) -> list[Image]:
        return [local.image for local in self.store.images.values() if local.image.is_warm]

    def hear(self, images: Sequence[Image]) -> None:
        """Record images that other nodes have pulled. Another pull of an image in use here is no news."""
        used = self._used_images()
        manifests, repositories = {one.manifest for one in used}, {one.repository for one in used}
        for image in images:
            known = self._heard.get(image.repository)
            if (
                (known is None or known.updated_at < image.updated_at)
                and image.manifest not in manifests
                and self.is_wanted(image.repository, image.repository in repositories)
            ):
                self._heard[image.repository], self._pending = image, None
                self._wake.set()

    async def on_content(self, event: ContentEvent) -> None:
        self._is_stale |= not isinstance(event, PartialChanged)

    def findings(self) -> Iterator[Finding]:
        if failures := list(self._failures.values()):
            yield Check.WARM.warn(
                failures[-1].summary,
                "no action is required: the image is pulled as usual when a pod needs it",
            )
        else:
            yield Check.WARM.ok(f"warm images: {len(self.warm_images())}")

    async def run(self) -> None:
        WARMING.set_function(lambda: not self.is_settled)
        is_listening = False
        async with trio.open_nursery() as nursery:
            while True:
                self._wake = trio.Event()
                with suppress(ContentStoreError):  # The store reports its own outages.
                    await self._review(nursery)
                    if not is_listening:  # `hear` needs to know this node's images.
                        is_listening = True
                        nursery.start_soon(self.latest.run_sync)
                with trio.move_on_after(TICK_INTERVAL):
                    await self._wake.wait()

    async def _review(self, nursery: trio.Nursery) -> None:
        if self._is_stale:
            self._is_stale = False
            try:
                await self.store.refresh()
            except ContentStoreError:
                self._is_stale = True
                raise
        await self._drop_unwanted(self._targets(held := await self.latest.held()))
        await self.room.enforce_limits()
        WARM_IMAGES.set(len(self.warm_images()))
        targets, ready = self._targets(held), self._ready()
        missing = {name: image for name, image in targets.items() if image.manifest.digest not in ready}
        for repository, failure in list(self._failures.items()):
            if failure.manifest in ready or failure.retry_at + REMOVAL_BACKOFF < trio.current_time():
                del self._failures[repository]
        self._pending = sorted(filter(self._is_due, missing.values()), key=lambda image: -image.updated_at)
        if self._job is None and self._pending:
            self._job = replace(self._pending[0], is_warm=True), trio.CancelScope()
            nursery.start_soon(self._warm, *self._job)
        elif self._job is not None and self._job[0].key not in self.store.images:
            image, scope = self._job
            if image.manifest.digest in ready or all(
                one.repository != image.repository for one in self._pending
            ):
                scope.cancel()

    def _targets(self, held: Mapping[str, Image]) -> dict[str, Image]:
        """Return the latest image of each repository that this node warms."""
        repositories = {image.repository for image in self._used_images()}
        return {
            repository: image
            for repository, image in newest_by_repository([*self._heard.values(), *held.values()]).items()
            if self.is_wanted(repository, repository in repositories)
        }

    async def _drop_unwanted(self, targets: Mapping[str, Image]) -> None:
        used, ready = {image.manifest for image in self._used_images()}, self._ready()
        self._used &= {image.root.digest for image in self._used_images()}
        newest = newest_by_repository(self.warm_images())
        for image in self.warm_images():
            target = targets.get(image.repository)
            if image.manifest in used:
                self._used.add(image.root.digest)
                await self.room.drop(image, "pulled")
                WARM_PULLS.inc()
            elif target is None:
                await self.room.drop(image, "not_wanted")
            elif target.manifest == image.manifest:
                self.room.rank(image, Priority.WARM)
            elif target.manifest.digest in ready or image != newest[image.repository]:
                await self.room.drop(image, "superseded")
            else:
                # Its successor reuses the layers that they share, and may take its space.
                self.room.rank(image, Priority.UNUSED)

    async def _warm(self, image: Image, scope: trio.CancelScope) -> None:
        try:
            with scope:
                await self.receiver.copy(await self._with_layers(image), Priority.WARM)
                self._failures.pop(image.repository, None)
                log.info("warmed an image", image=str(image.name), digest=str(image.root.digest))
            WARMINGS.labels("abandoned" if scope.cancelled_caught else "stored").inc()
        except SpegelGossipError as exc:
            WARMINGS.labels("failed").inc()
            log.warning("cannot warm an image", image=str(image.name), reason=str(exc))
            self._record_failure(image, exc)
        self._job = None
        self._wake.set()

    async def _with_layers(self, image: Image) -> Image:
        if len(image.parts) > 1:
            return image
        manifest, content = image.manifest, b""
        while len(content) < min(manifest.size, MAX_MANIFEST_BYTES):
            content += await self.receiver.read(manifest, len(content))
        if not manifest.digest.matches(content):
            self.receiver.on_wrong_blob(manifest.digest)
            raise ContentMismatchError(manifest.digest, "a peer sent another manifest")
        return replace(image, parts=parse_manifest_untrusted(content, manifest.media_type).children)

    def _record_failure(self, image: Image, error: SpegelGossipError) -> None:
        digest, last = image.manifest.digest, self._failures.pop(image.repository, None)
        count = last.count if last is not None and last.manifest == digest else 0
        retry_at = trio.current_time() + backoff(count, first=RETRY_INTERVAL, longest=REMOVAL_BACKOFF)
        summary = f"cannot warm {image.name}: {error}"
        self._failures[image.repository] = _Failure(digest, count + 1, retry_at, summary)
        heard = self._heard.get(image.repository)
        if count + 1 >= MAX_ATTEMPTS and heard is not None and heard.manifest == image.manifest:
            del self._heard[image.repository]

    def _is_due(self, image: Image) -> bool:
        digest, failure = image.manifest.digest, self._failures.get(image.repository)
        retry_at = failure.retry_at if failure is not None and failure.manifest == digest else -math.inf
        return retry_at <= trio.current_time() and not (
            self.room.is_refused(digest) or self.receiver.is_paused()
        )

    def _used_images(self) -> list[Image]:
        return [local.image for local in self.store.images.values() if local.is_used]

    def _ready(self) -> set[Digest]:
        """Return the manifests of the images that are unpacked on this node."""
        return {image.manifest.digest for image in (*self._used_images(), *self.warm_images())}
