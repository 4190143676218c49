"""Stores the images that were prefetched with a pull secret.

The kubelet starts any pod from an image that it finds on its node, and checks no pull secret for an image
that it did not pull itself. That is the default even in Kubernetes 1.35. So a prefetched image is stored like
a warm image: unpacked, behind a `placeholder`, without its name or its ID. A pod must still pull the image.
That pull checks the pod's secret and downloads only the manifests.

Unlike a warm image, a prefetched image has no budget and needs no setting. It stays until the node pulls the
image, or the kubelet removes the placeholder.
"""

from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final

import structlog
import trio
from msgspec.structs import replace

from spegel_gossip.errors import SpegelGossipError
from spegel_gossip.interfaces.content import (
    ContentEvent,
    ContentStoreError,
    ImageChanged,
    ImageRemoved,
    walk_local,
)
from spegel_gossip.interfaces.pulling import CopyProgress, DescribeImage, PullFailedError, PullProblem
from spegel_gossip.interfaces.spares import Image
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.image_config import ImageConfig
from spegel_gossip.oci.reference import Reference, pinned
from spegel_gossip.stores.containerd.copies.copier import ImageCopier
from spegel_gossip.stores.containerd.copies.deletion import CLEANUP_TIMEOUT, delete_pulled_names
from spegel_gossip.stores.containerd.copies.pull_journal import PrivatePull, PullJournal
from spegel_gossip.stores.containerd.copies.records import CopyKind
from spegel_gossip.stores.containerd.disk.pulls import PullSpace
from spegel_gossip.stores.containerd.service import ContainerdService
lazy from spegel_gossip.stores.containerd.copies.unpack import Layer

log = structlog.get_logger(__name__)

EVENT_TIMEOUT: Final = 2.0
"""Seconds to wait for the store's event about a pulled image, from which the cluster learns the tag."""

EVENT_POLL_INTERVAL: Final = 0.01

CANCEL_DELAY: Final = 1.0
"""Seconds after an interrupted pull in which containerd may still name the image."""

RETRY_INTERVAL: Final = 1.0
"""Seconds between attempts to delete a pull's names. The attempts continue until the names are gone."""

_REFUSALS: Final = (PullProblem.UNAUTHORISED, PullProblem.UNKNOWN_IMAGE)


class PrefetchedImages:
    """A `PrefetchStore` in containerd."""

    def __init__(self, copier: ImageCopier, space: PullSpace, *, state_dir: Path) -> None:
        self._copier, self._space = copier, space
        self._store = copier.keeper.store
        self._link = copier.keeper.store.link
        self._lock = trio.Lock()
        self._journal = PullJournal(state_dir)
        self._copies: dict[Reference, Digest] = {}
        """The spares of all kinds that the store has reported."""
        self._reported: set[Reference] = set()
        """The images that the store has reported since the running pull began."""
        self._has_work = trio.Event()

    async def has_pulled(self, name: Reference, root: Digest) -> bool:
        records, pull = await self._link.call(ContainerdService.images), self._journal.pull
        leftovers = [] if pull is None else pull.own_records(records)
        names = str(name), str(pinned(name, root))  # An image that was preloaded with `ctr` has only its tag.
        return any(
            one.name in names and one.target.digest == root and one not in leftovers for one in records
        )

    async def pull_unnamed(
        self, name: Reference, pull: Callable[[], Awaitable[None]], describe: DescribeImage
    ) -> Digest:
        async with self._lock:
            try:
                # Otherwise an earlier pull's names would be mistaken for those of a pod's pull.
                await self._replace_names(describe)
                self._reported.clear()
                await self._pull_with_journal(name, pull)
            except BaseException:
                # The mirror may be stopping for good, so this does not wait for `run`.
                with trio.move_on_after(CLEANUP_TIMEOUT, shield=True), suppress(SpegelGossipError):
                    await self._replace_names(describe)
                raise
            else:
                with trio.CancelScope(shield=True):
                    root = await self._replace_names(describe)
            finally:
                self._has_work.set()
        if root is None:
            raise ContentStoreError("the image was removed right after its pull: check the disk space")
        return root

    async def _pull_with_journal(self, name: Reference, pull: Callable[[], Awaitable[None]]) -> None:
        records = await self._link.call(ContainerdService.images)
        entry = PrivatePull(str(name), {one.name: str(one.target.digest) for one in records})
        await self._journal.save(entry)
        has_ended = is_refused = False
        try:
            await pull()
            has_ended = True
        except PullFailedError as exc:
            has_ended = is_refused = exc.problem in _REFUSALS
            raise
        finally:
            with trio.CancelScope(shield=True), suppress(ContentStoreError):  # The earlier entry suffices.
                await trio.sleep(0 if has_ended else CANCEL_DELAY)
                await self._journal.save(
                    None if is_refused else replace(entry, ended_at=self._copier.wall_clock())
                )

    async def _replace_names(self, describe: DescribeImage) -> Digest | None:
        """Delete the records of the journal's pull, after an attempt to store a placeholder instead.

        Return the digest of the image that had the pull's name, if any.
        """
        if (pull := self._journal.pull) is None:
            return None
        name, records = Reference.parse(pull.name), await self._link.call(ContainerdService.images)
        try:
            if own := pull.own_records(records):
                with trio.move_on_after(EVENT_TIMEOUT):
                    while name not in self._reported:  # noqa: ASYNC110 - it takes milliseconds
                        await trio.sleep(EVENT_POLL_INTERVAL)
                await self._copier.adopt(await describe(name, own[-1].target.digest), CopyKind.PREFETCHED)
        finally:
            with trio.CancelScope(shield=True):
                await self._link.call(partial(delete_pulled_names, pull=pull))
                await self._journal.save(None)
        return next((one.target.digest for one in records if one.name == pull.name), None)

    async def read_manifest(self, name: Reference, digest: Digest) -> bytes:
        return await self._copier.read_manifest(name, digest)

    async def add(self, image: Image, progress: CopyProgress) -> str:
        copier, obstacle = self._copier, ""
        missing = [blob for blob in set(image.blobs) if blob.digest not in self._store.blobs()]
        progress.expected = sum(blob.size for blob in missing)

        def report() -> None:
            progress.received = copier.progress(missing)

        async def plan(manifest: bytes, config: ImageConfig | None) -> Sequence[Layer] | None:
            nonlocal obstacle
            snapshotter = await copier.unpacker.snapshotter()
            if config is None:
                obstacle = "its config does not describe layers"
            elif snapshotter.obstacle(has_budget=True) is not None:
                obstacle = f"the mirror cannot unpack safely into {snapshotter.name} on this node"
            else:
                try:
                    return copier.unpacker.plan(manifest, config.diff_ids)
                except ContentStoreError as exc:
                    obstacle = str(exc)
            return None

        async with self._lock:
            await self._space.reserve(image.root.digest, image.parts[1:])
            await copier.copy(image, CopyKind.PREFETCHED, plan=plan, check=report)
        report()
        self._has_work.set()  # A pod may have pulled the image meanwhile.
        return obstacle

    async def on_content(self, event: ContentEvent) -> None:
        if isinstance(event, ImageRemoved):
            self._copies.pop(event.name, None)
        elif isinstance(event, ImageChanged) and event.is_spare:
            self._copies[event.name] = event.digest
        elif isinstance(event, ImageChanged):
            if self._journal.pull is not None:
                self._reported.add(event.name)
            if event.digest in self._copies.values():
                self._has_work.set()
            self._copies.pop(event.name, None)

    async def run(self, describe: DescribeImage) -> None:
        """Delete the names that a failure or a crash has left, and the copies that are no longer needed."""
        while True:
            if self._journal.pull is None:
                await self._has_work.wait()
            async with self._lock:
                self._has_work = trio.Event()
                try:
                    await self._replace_names(describe)
                    await self._delete_pulled()  # If this fails, the kubelet removes what is left.
                except SpegelGossipError as exc:
                    log.debug("cannot clean up after a prefetch", reason=str(exc))
            if self._journal.pull is not None:
                await trio.sleep(RETRY_INTERVAL)

    async def _delete_pulled(self) -> None:
        """Delete each copy once the node has pulled its image, so that removing the image frees its space."""
        records = await self._link.call(ContainerdService.images)
        pulled = {record.target.digest for record in records if record.spare_of is None}
        for record in records:
            if CopyKind.of(record.name) is CopyKind.PREFETCHED and record.target.digest in pulled:
                manifests = [visit.digest for visit in await walk_local(self._store, record.target.digest)]
                await self._copier.deleter.delete_record(record.name, keep_layers_of=manifests)
