"""`--warm` and `--warm-updates`: keeps the next image of some series unpacked, ahead of its pull.

A warm image is a spare that is unpacked. It stays until this node pulls it, or holds the image that replaces
it, or needs the space.

An image that is superseded while it is warmed is still finished, and its successor reuses the layers that
they share. Otherwise a series whose builds come faster than one warming would never be warm.

An image is warmed as soon as its first pull has begun. That pull may fail, and its name is a guess, so it
displaces no warm image: the copy gets its name from a pull that has finished, or is discarded.
"""

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import Final

import structlog
import trio
from prometheus_client import Counter, Gauge

from spegel_gossip.errors import SpegelGossipError
from spegel_gossip.interfaces.content import (
    ContentEvent,
    ContentStoreError,
    PartialChanged,
)
from spegel_gossip.interfaces.spares import Image, LocalImage, Priority, SpareStore, is_same_listing
from spegel_gossip.ledger.pulls import PULL_TTL
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.reference import Reference
from spegel_gossip.replication.spares.room import REMOVAL_BACKOFF, Room
from spegel_gossip.replication.warming.latest import ImageReport, LatestImages, ReportKind
from spegel_gossip.replication.warming.succession import ImageRelease, choose_successors, series_of
from spegel_gossip.util.backoff import backoff
from spegel_gossip.util.bounded import BoundedTable
from spegel_gossip.util.findings import Check, Finding, format_names
from spegel_gossip.util.series import start_at_zero
from spegel_gossip.util.wakeups import next_beat

log = structlog.get_logger(__name__)

WARM_IMAGES = Gauge("spegel_gossip_warm_images", "Warm images on this node.")
WARMING = Gauge(
    "spegel_gossip_warming",
    "1 while this node is looking for images to unpack in advance, or has not yet unpacked them all; "
    "otherwise 0.",
)
WARMINGS = Counter(
    "spegel_gossip_warmings", "Attempts to download and unpack an image ahead of its pull.", ["outcome"]
)
start_at_zero(WARMINGS, outcome=("stored", "abandoned", "failed"))
WARM_PULLS = Counter("spegel_gossip_warm_pulls", "Pulls of an image that the mirror had unpacked in advance.")

WARMING_INTERVAL: Final = 1.0

RETRY_INTERVAL: Final = 10.0
"""Seconds before a failed image is tried again. The delay doubles with each failure."""

MAX_ATTEMPTS: Final = 3
"""Failures after which an image is forgotten until a member reports it again. Its holders may have left."""

CONFIRM_TIMEOUT: Final = 60.0
"""Seconds for which an unpacked image waits for its first pull to end, besides the time that it has taken."""

MAX_HEARD: Final = 4_096
"""At the limit, the oldest of the other nodes' images is not warmed."""
MAX_FINDINGS: Final = 8


@dataclass(frozen=True, slots=True)
class _Failure:
    image: Image
    count: int
    retry_at: float
    summary: str


@dataclass(eq=False, kw_only=True)
class Warmer:
    store: SpareStore
    room: Room
    latest: LatestImages
    is_paused: Callable[[], bool]

    is_pulling: Callable[[Image], bool]
    """Returns whether this node is pulling an image."""

    is_wanted: Callable[[Reference, bool, Mapping[str, str] | None], bool]
    """Returns whether to warm an image, given whether this node uses its series, and the node's labels.

    Without labels, it returns whether a node with any labels would.
    """

    unmatched: Callable[[Sequence[Reference], Mapping[str, str]], Sequence[str]]
    """Returns the patterns that apply to a node with these labels, but select none of the names."""

    labels: Mapping[str, str] | None
    """None while a pattern needs the Node's labels, and they have not been read."""

    def __post_init__(self) -> None:
        self._heard: BoundedTable[str, tuple[ImageRelease, str]] = BoundedTable(MAX_HEARD)
        """The images of other nodes by key, each with the member that reported it last."""
        self._begun: BoundedTable[str, ImageRelease] = BoundedTable(MAX_HEARD)
        """The images that a node has begun to pull, and that no node is known to have."""
        self._has_heard = trio.lowlevel.ParkingLot()
        self._chosen: list[Image] = []
        self._ahead: list[Image] = []
        """The images in `_begun` that would be chosen once pulled."""
        self._chosen_for: list[LocalImage] | None = None
        """This node's images when the successors were chosen, or None if they must be chosen again."""
        self._reviewed: list[LocalImage] | None = None
        """The `_chosen_for` that the last review has acted on, or None if that review failed."""
        self._interests: tuple[set[str], set[Digest]] = set(), set()
        """The repositories in use and the chosen manifests, which decide what `hear` keeps of a report."""
        self._failures: BoundedTable[Digest, _Failure] = BoundedTable(MAX_HEARD)
        """The last failure of each image, by its manifest."""
        self._used: set[Digest] = set()
        self._missing: list[Image] = []
        """The successors that are not warm."""
        self._pending: list[Image] | None = None
        """Those that are due, newest first, or None if there is news that has not been reviewed."""
        self._job: tuple[Image, trio.CancelScope] | None = None
        self._is_stale = True
        self._wake = trio.Event()

    @property
    def is_settled(self) -> bool:
        """Whether each wanted image is warm, or has failed or been evicted."""
        return self.labels is not None and self.latest.is_synced and self._pending == []

    def set_labels(self, labels: Mapping[str, str]) -> None:
        self.labels, self._pending, self._chosen_for = labels, None, None
        self._is_stale = True  # A review that is running may store a choice for the old labels.
        self._wake.set()

    def _wants(self, name: Reference, is_used: bool) -> bool:
        """Unknown labels keep what is warm, so that a restart without the API server deletes nothing."""
        is_kept = self.labels is None and any(one.name == name for one in self.warm_images())
        return self.is_wanted(name, is_used, None if is_kept else self.labels or {})

    def state(self, root: Digest) -> str:
        """Return `used` if this node's pull of an image found it warm, `ready` if it is warm, or else ""."""
        copies = [one for one in self.store.images.values() if one.image.root.digest == root]
        is_warm, is_used = any(one.image.is_warm for one in copies), any(one.is_used for one in copies)
        if is_used:
            return "used" if is_warm or root in self._used else ""
        return "ready" if is_warm else ""

    def warm_images(self) -> list[Image]:
        return [local.image for local in self.store.images.values() if local.image.is_warm]

    def hear(self, report: ImageReport) -> None:
        """Record the images of another node."""
        repositories = {one.repository for one in self._used_images()}
        for release in report.releases:
            image = release.image
            if report.kind is not ReportKind.BEGUN:
                self._forget_begun(image)
            if not self.is_wanted(image.name, image.repository in repositories, None):  # Labels may change.
                continue
            if report.kind is ReportKind.BEGUN:
                if self._pulled_as(image) is None:
                    self._begun[image.key], self._pending, self._chosen_for = release, None, None
            else:
                known, _ = self._heard.get(image.key, (None, ""))
                if known is None:
                    if len(self._heard) >= MAX_HEARD:
                        self._forget(next(iter(self._heard)))
                    known, self._pending, self._chosen_for = release, None, None
                elif (merged := known.merged(release)) != known:
                    known, self._chosen_for = merged, None
                self._heard[image.key] = known, report.peer
                self._has_heard.unpark_all()
            self._wake.set()
        if report.kind is ReportKind.LISTED:
            self._forget_removed(report)

    def _pulled_as(self, image: Image) -> Image | None:
        """Return a report of a finished pull with the same manifests, if possible with the same name."""
        reported = (one.image for one, _ in self._heard.values() if _has_same_manifests(one.image, image))
        return max(reported, key=lambda one: one.name == image.name, default=None)

    def _forget_begun(self, image: Image) -> None:
        for key in [key for key, one in self._begun.items() if _has_same_manifests(one.image, image)]:
            del self._begun[key]
            self._chosen_for = None

    def _forget_removed(self, report: ImageReport) -> None:
        """Forget the images whose last reporter has removed them or left, apart from the successors."""
        others = set(self.latest.peers()) - {report.peer}
        listed, chosen = {one.image.key for one in report.releases}, {one.manifest for one in self._chosen}
        for key, (release, peer) in list(self._heard.items()):
            if peer not in others and key not in listed and release.image.manifest not in chosen:
                self._forget(key)

    def _forget(self, key: str) -> None:
        self._heard.pop(key, None)
        self.latest.hear_again()  # A member may still list the image.
        self._chosen_for = None

    async def on_content(self, event: ContentEvent) -> None:
        if not isinstance(event, PartialChanged):
            self._is_stale = True

    def findings(self) -> Iterator[Finding]:
        if self.store.obstacle is not None:
            yield self.store.obstacle
            return
        yield from self.room.findings(Check.WARM)
        missing = {image.manifest for image in self._missing}
        problems = {
            series_of(one.image.name): one.summary
            for one in self._failures.values()
            if one.image.manifest in missing or not self._has_later_warm(one.image)
        }
        for image in self._missing:
            if self.room.is_refused(digest := image.manifest.digest) and not self.room.was_evicted(digest):
                problems.setdefault(
                    series_of(image.name),
                    f"{image.name} was removed, by the kubelet or to keep disk space and inodes free",
                )
        for summary in list(problems.values())[-MAX_FINDINGS:]:
            yield Check.WARM.warn(
                summary, "no action is required: the image is pulled as usual when a pod needs it"
            )
        yield Check.WARM.ok("; ".join(self._progress()))

    def _progress(self) -> Iterator[str]:
        yield f"warm images: {len(self.warm_images())}"
        if self._job is not None:
            state = "is waiting for a pull" if self.store.is_waiting_for_pull else "is in progress"
            yield f"warming {self._job[0].name} {state}"
        if queued := [
            str(one.name) for one in self._missing if not self._job or one.name != self._job[0].name
        ]:
            yield f"not warm yet: {format_names(queued)}"
        names = [one.image.name for one, _ in self._heard.values()]
        names += [one.image.name for one in self.store.images.values()]
        patterns = self.unmatched(names, self.labels or {})
        if untagged := self._untagged(names):
            yield (
                f"pulled only by digest or as tag@digest: {format_names(untagged)}; containerd drops "
                "the tag, so a pattern with a tag misses them, and the newest build of any version is warmed"
            )
        if any(":" in one.replace("(?:", "") for one in patterns) and not untagged:
            yield "a pattern with a tag misses the images that are pulled as tag@digest"
        if patterns:
            yield f"no node shares an image of this platform that matches --warm {format_names(patterns)}"

    def _untagged(self, names: Sequence[Reference]) -> list[str]:
        """Return the wanted repositories of which no tag is known."""
        tagged = {f"{name.registry}/{name.repository}" for name in names if name.tag}
        used = {image.name for image in self._used_images()}
        wanted = {f"{name.registry}/{name.repository}" for name in names if self._wants(name, name in used)}
        return sorted(wanted - tagged)

    async def run(self) -> None:
        WARMING.set_function(lambda: not self.is_settled)
        self._job = None  # A failed run may have left its job behind.
        is_listening = False
        async with trio.open_nursery() as nursery:
            while True:
                self._wake = trio.Event()
                with suppress(ContentStoreError):  # The store reports its own outages.
                    if not self._is_idle():
                        await self._review(nursery)
                    if not is_listening:  # `hear` needs to know this node's images.
                        is_listening = True
                        nursery.start_soon(self.latest.run_sync)
                with trio.move_on_at(next_beat(WARMING_INTERVAL)):
                    await self._wake.wait()

    def _is_idle(self) -> bool:
        """Return whether the last review has left no work, and nothing has changed since."""
        has_news = self._is_stale or self._chosen_for is not self._reviewed or self._pending is None
        if has_news or self._job is not None or self._begun or self._failures:
            return False
        if self._pending or any(map(self._is_due, self._missing)):
            return False
        return is_same_listing(self._reviewed, self.store.images.values())

    async def _review(self, nursery: trio.Nursery) -> None:
        self._reviewed = None
        for release in list(self._begun.values()):
            is_running = self._job is not None and _has_same_manifests(self._job[0], release.image)
            if not is_running and self.latest.wall_clock() >= release.image.updated_at + PULL_TTL:
                self._forget_begun(release.image)
        if self._is_stale:
            self._is_stale = False
            try:
                await self.store.refresh()
            except ContentStoreError:
                self._is_stale = True
                raise
            self._chosen_for = None
        successors = await self._successors()
        reviewed = self._chosen_for
        await self._drop_unwanted(successors)
        WARM_IMAGES.set(len(self.warm_images()))
        successors, ready = [*await self._successors(), *self._ahead], self._ready()
        self._missing = [image for image in successors if image.manifest.digest not in ready]
        for digest, failure in list(self._failures.items()):
            if digest in ready or failure.retry_at + REMOVAL_BACKOFF < trio.current_time():
                del self._failures[digest]
        self._pending = sorted(filter(self._is_due, self._missing), key=lambda image: -image.updated_at)
        if self._job is None and (idle := [one for one in self._pending if not self.is_pulling(one)]):
            self._job = replace(idle[0], is_warm=True), trio.CancelScope()
            nursery.start_soon(self._warm, *self._job, idle[0] not in self._chosen)
        elif self._job is not None and self._job[0].key not in self.store.images:
            image, scope = self._job
            if image.manifest.digest in ready or not any(
                series_of(one.name) == series_of(image.name) or _has_same_manifests(one, image)
                for one in self._pending
            ):
                scope.cancel()
        self._reviewed = reviewed

    async def _successors(self) -> list[Image]:
        """Return the images to keep warm. They are chosen again only after a change."""
        if self.store.obstacle is not None:
            self._ahead, self._chosen_for = [], None
            return []
        if not is_same_listing(self._chosen_for, images := list(self.store.images.values())):
            used = await self.latest.held(lambda local: local.is_used)
            others = await self.latest.held(lambda local: local.image.is_warm)
            others += [release for release, _ in self._heard.values()]
            self._chosen = [one.image for one in choose_successors(used, others, self._wants)]
            begun = list(self._begun.values())
            ahead = choose_successors(used, [*others, *begun], self._wants) if begun else []
            self._ahead = [one.image for one in ahead if one.image.key in self._begun]
            self._chosen_for = images
            repositories = {one.repository for one in self._used_images()}
            interests = repositories, {one.manifest.digest for one in self._chosen}
            if interests != self._interests:
                self._interests = interests
                self.latest.hear_again()
        return self._chosen

    async def _drop_unwanted(self, successors: Sequence[Image]) -> None:
        used, ready = {image.manifest for image in self._used_images()}, self._ready()
        wanted = {image.manifest for image in successors}
        self._used &= {image.root.digest for image in self._used_images()}
        unready = {series_of(image.name): 0 for image in successors}
        for image in successors:
            if image.manifest.digest not in ready:
                unready[series_of(image.name)] += 1
        for image in sorted(self.warm_images(), key=lambda image: -image.updated_at):
            series = series_of(image.name)
            if image.manifest in used:
                self._used.add(image.root.digest)
                await self.room.drop(image, "pulled")
                WARM_PULLS.inc()
            elif image.manifest in wanted:
                self.store.rank(image, Priority.WARM)
            elif series not in unready:
                await self.room.drop(image, "not_wanted")
            elif not unready[series]:
                await self.room.drop(image, "superseded")
            else:
                unready[series] -= 1
                # Its successor reuses the layers that they share, and may take its space.
                self.store.rank(image, Priority.UNUSED)

    def _has_later_warm(self, image: Image) -> bool:
        series = series_of(image.name)
        return any(
            series_of(one.name) == series and one.updated_at > image.updated_at for one in self.warm_images()
        )

    async def _warm(self, image: Image, scope: trio.CancelScope, is_early: bool) -> None:
        try:
            with scope:
                image = await self.store.with_layers(image)
                confirm = partial(self._confirm, image, trio.current_time()) if is_early else None
                await self.room.add(image, Priority.WARM, confirm)
                log.info("warmed an image", image=str(image.name), digest=str(image.root.digest))
            WARMINGS.labels("abandoned" if scope.cancelled_caught else "stored").inc()
        except SpegelGossipError as exc:
            will_retry = not self.room.is_refused(image.manifest.digest)  # once its pull has ended
            if is_early and will_retry and self._pulled_as(image) is None:
                WARMINGS.labels("abandoned").inc()
                log.info("stopped warming an image that no node has", image=str(image.name), reason=str(exc))
            else:
                WARMINGS.labels("failed").inc()
                log.warning("cannot warm an image", image=str(image.name), reason=str(exc))
                self._record_failure(image, exc)
        self._forget_begun(image)
        self._job = None
        self._wake.set()

    async def _confirm(self, image: Image, started_at: float) -> Image:
        with trio.move_on_after(CONFIRM_TIMEOUT + trio.current_time() - started_at):
            while (pulled := self._pulled_as(image)) is None:
                await self._has_heard.park()
            return replace(image, name=pulled.name, updated_at=pulled.updated_at)
        raise ContentStoreError("its first pull has not finished")

    def _record_failure(self, image: Image, error: SpegelGossipError) -> None:
        last = self._failures.get(image.manifest.digest)
        count = 0 if last is None else last.count
        retry_at = trio.current_time() + backoff(count, first=RETRY_INTERVAL, longest=REMOVAL_BACKOFF)
        summary = f"cannot warm {image.name}: {error}"
        self._failures[image.manifest.digest] = _Failure(image, count + 1, retry_at, summary)
        if count + 1 >= MAX_ATTEMPTS:
            self._forget(replace(image, is_warm=False).key)

    def _is_due(self, image: Image) -> bool:
        failure = self._failures.get(digest := image.manifest.digest)
        retry_at = -math.inf if failure is None else failure.retry_at
        return retry_at <= trio.current_time() and not (self.room.is_refused(digest) or self.is_paused())

    def _used_images(self) -> list[Image]:
        return [local.image for local in self.store.images.values() if local.is_used]

    def _ready(self) -> set[Digest]:
        """Return the manifests of the images that are unpacked on this node."""
        return {image.manifest.digest for image in (*self._used_images(), *self.warm_images())}


def _has_same_manifests(one: Image, other: Image) -> bool:
    return (one.root.digest, one.manifest.digest) == (other.root.digest, other.manifest.digest)
