"""Unpacks warm images into the snapshotter that CRI uses.

A pull skips each layer for which a snapshot named after the layer's chain ID exists, and never repairs it. So
a snapshot made here is what containerd's own unpacker would have made, or there is none:

- It has the same labels, and its content is checked against the image's config.
- It is flushed to disk before it gets its name, whether or not `image_pull_with_sync_fs` is set.
- Layers whose result depends on containerd's settings or version, such as encrypted ones, are declined.

Unpacking gives way to pulls: a pull interrupts the current layer, which starts again afterwards. That is
bounded, because a node may never be free of pulls.

A pull of the same image takes the work over. It would repeat a layer that has no snapshot yet, so it first
waits for the current one. It is faster with the rest, because it does not flush.
"""

from __future__ import annotations

import json
import math
import re
import uuid
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Final

import trio

from spegel_gossip.interfaces.content import ContentStoreError
from spegel_gossip.oci.descriptor import Descriptor
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.manifest import parse_manifest_untrusted
from spegel_gossip.stores.containerd import writeback
from spegel_gossip.stores.containerd.service import AlreadyExistsError, ContainerdLink
from spegel_gossip.stores.containerd.snapshots import EXTRACTION, SnapshotService, Snapshotter, Usage

POLL_INTERVAL: Final = 0.1
"""Seconds between checks for a pull while a layer is unpacked."""

FLUSH_INTERVAL: Final = 0.5
"""Seconds between flushes while a layer is unpacked, so that the disk does not idle until the last one."""

QUIET_INTERVAL: Final = 1.0
"""Seconds to wait after seeing a pull, which has no unfinished snapshot between two of its layers."""

MAX_GIVING_WAY: Final = 30.0
"""Seconds for which one image waits for the pulls of other images. It is then unpacked beside them."""

HANDOVER_INTERVAL: Final = 20.0
"""Seconds for which one request of a pull waits for the current layer. containerd waits 30 s for headers."""

HANDOVER_TIMEOUT: Final = 8 * HANDOVER_INTERVAL
"""Seconds after which the pull unpacks the layer itself. containerd follows only ten redirects."""

MAX_EXTRACTION_AGE: Final = 600.0
"""Seconds after which a pull's unfinished snapshot is taken for the leftover of a client that was killed."""

_OWN_EXTRACTION: Final = f"{EXTRACTION}spegel-gossip-"
_INHERITED: Final = "containerd.io/snapshot/"
"""The prefix of the annotations of a layer that containerd copies to its snapshot."""

_ID_MAPPINGS: Final = frozenset({f"{_INHERITED}uidmapping", f"{_INHERITED}gidmapping"})
"""Annotations by which some versions of containerd change the owner of a snapshot, and others do not."""

_PLAIN_LAYER: Final = re.compile(
    r"application/vnd\.(oci\.image\.layer\.v1|docker\.image\.rootfs\.diff)\.tar([+.](gzip|zstd))?"
)


@dataclass(frozen=True, slots=True, kw_only=True)
class Layer:
    blob: Descriptor
    diff_id: Digest
    chain_id: str
    parent: str
    labels: Mapping[str, str]


def chain_ids(diff_ids: Sequence[Digest]) -> list[str]:
    """Return each layer's chain ID, which image-spec defines as a digest of the layer and those below it."""
    chain: list[str] = []
    for diff_id in diff_ids:
        chain.append(str(Digest.of(f"{chain[-1]} {diff_id}".encode()) if chain else diff_id))
    return chain


def plan_layers(manifest: bytes, diff_ids: Sequence[Digest]) -> list[Layer]:
    """Describe the snapshot that containerd would make for each layer of a valid manifest.

    Raises:
        ContentStoreError: only containerd can unpack the image.
    """
    blobs, chain, layers = parse_manifest_untrusted(manifest).layers, chain_ids(diff_ids), []
    entries = json.loads(manifest).get("layers") or ()
    if not len(blobs) == len(entries) == len(diff_ids):
        raise ContentStoreError("the image's config does not list its layers: rebuild the image")
    for position, (blob, entry) in enumerate(zip(blobs, entries, strict=True)):
        annotations = found if isinstance(found := entry.get("annotations"), dict) else {}
        labels = {key: str(value) for key, value in annotations.items() if key.startswith(_INHERITED)}
        if not _PLAIN_LAYER.fullmatch(blob.media_type):
            raise ContentStoreError(f"only a pull can unpack a layer of the type {blob.media_type}")
        if not _ID_MAPPINGS.isdisjoint(labels):
            raise ContentStoreError("only a pull can unpack a layer that maps user or group IDs")
        if not all(map(str.isascii, (*labels, *labels.values()))):
            raise ContentStoreError("only a pull can unpack a layer whose annotations are not ASCII")
        diff_id, chain_id, parent = diff_ids[position], chain[position], "".join(chain[:position][-1:])
        labels |= {"containerd.io/snapshot.ref": chain_id, f"{_INHERITED}diff-id": str(diff_id)}
        if parent:
            labels[f"{_INHERITED}parent-chain-id"] = parent
        layers.append(Layer(blob=blob, diff_id=diff_id, chain_id=chain_id, parent=parent, labels=labels))
    return layers


class Unpacker:
    plan = staticmethod(plan_layers)

    def __init__(self, link: ContainerdLink, *, wall_clock: Callable[[], float]) -> None:
        self._link = link
        self._wall_clock = wall_clock
        self._found: tuple[trio.Event, Snapshotter] | None = None
        self._jobs: dict[str, _Unpacking] = {}
        """The running jobs, by their leases."""

    @property
    def is_giving_way(self) -> bool:
        return any(job.is_giving_way for job in self._jobs.values())

    async def snapshotter(self) -> Snapshotter:
        """Return CRI's snapshotter. It is looked up once per connection, since only a restart changes it."""
        connection = self._link.connected
        if self._found is None or self._found[0] is not connection:
            with closing(SnapshotService(self._link.config)) as service:
                self._found = connection, await self._link.run(service.find_snapshotter)
        return self._found[1]

    async def usages(self, diff_ids: Sequence[Digest]) -> list[Usage | None]:
        """Return the disk usage of each layer's snapshot, or None for a layer that is not unpacked."""
        with closing(SnapshotService(self._link.config, (await self.snapshotter()).name)) as service:
            return [await self._link.run(service.usage, name) for name in chain_ids(diff_ids)]

    async def missing(self, layers: Sequence[Layer]) -> list[Layer]:
        usages = await self.usages([layer.diff_id for layer in layers])
        return [layer for layer, usage in zip(layers, usages, strict=True) if usage is None]

    async def unpack(
        self, layers: Sequence[Layer], *, lease: str, fetch: Callable[[Descriptor], Awaitable[None]]
    ) -> Mapping[str, str]:
        """Unpack an image, and return the label that protects its snapshots once `lease` is deleted.

        `fetch` returns once a layer's blob is stored. It is called only for layers that are not unpacked.
        """
        snapshotter = await self.snapshotter()
        with closing(SnapshotService(self._link.config, snapshotter.name)) as service:
            job = self._jobs[lease] = _Unpacking(
                link=self._link,
                service=service,
                snapshotter=snapshotter,
                lease=lease,
                fetch=fetch,
                wall_clock=self._wall_clock,
            )
            try:
                for layer in layers:
                    await job.unpack(layer)
            finally:
                del self._jobs[lease]
        return {f"containerd.io/gc.ref.snapshot.{snapshotter.name}": one.chain_id for one in layers[-1:]}

    async def hand_over(self, leases: Collection[str]) -> bool:
        """Wait for the current layer of some jobs, and keep them from the next one for a moment.

        Return False if a layer needs longer than one request can wait, so that the pull should ask again.
        """
        jobs = [job for lease, job in self._jobs.items() if lease in leases]
        with trio.move_on_after(HANDOVER_INTERVAL):
            while sum(job.must_be_awaited() for job in jobs):  # noqa: ASYNC110 - the deadlines move
                await trio.sleep(POLL_INTERVAL / 4)
            return True
        return False


@dataclass(eq=False, kw_only=True)
class _Unpacking:
    """The unpacking of one image. `lease` owns any leftovers."""

    link: ContainerdLink
    service: SnapshotService
    snapshotter: Snapshotter
    lease: str
    fetch: Callable[[Descriptor], Awaitable[None]]
    wall_clock: Callable[[], float]

    is_giving_way: bool = False
    waited: float = 0
    resume_at: float = -math.inf
    awaited_until: float = -math.inf
    """Until when a pull of this image should wait for the current layer."""

    def must_be_awaited(self) -> bool:
        """Record that a pull of this image is about to unpack, and return whether it should wait."""
        now = trio.current_time()
        self.resume_at = now + QUIET_INTERVAL
        self.awaited_until = min(self.awaited_until, now + HANDOVER_TIMEOUT)
        return now < self.awaited_until

    @property
    def _is_awaited(self) -> bool:
        return trio.current_time() < self.resume_at

    async def unpack(self, layer: Layer) -> None:
        """Return once the layer's snapshot exists. Pulls of other images restart the layer only once."""
        was_interrupted = False
        while await self._is_missing(layer):
            await self.fetch(layer.blob)
            self.is_giving_way = await self._must_give_way(layer, to_others=True) or self._is_awaited
            if not self.is_giving_way:
                self.awaited_until = math.inf
                try:
                    if await self._extract(layer, is_interruptible=not was_interrupted):
                        return
                finally:
                    self.awaited_until = -math.inf
                was_interrupted = self.is_giving_way = True
            self.waited += QUIET_INTERVAL
            await trio.sleep(QUIET_INTERVAL)
        self.is_giving_way = False

    async def _is_missing(self, layer: Layer) -> bool:
        return await self.link.run(self.service.usage, layer.chain_id) is None

    async def _must_give_way(self, layer: Layer, *, to_others: bool) -> bool:
        """A pull that unpacks the same layer always goes first, because it does the same work."""
        oldest = self.wall_clock() - MAX_EXTRACTION_AGE
        to_others = to_others and self.waited < MAX_GIVING_WAY
        return any(
            to_others or name.endswith(layer.chain_id)
            for name, created_at in (await self.link.run(self.service.extractions)).items()
            if created_at > oldest and not name.startswith(_OWN_EXTRACTION)
        )

    async def _extract(self, layer: Layer, *, is_interruptible: bool) -> bool:
        """Make a layer's snapshot. Return False if a pull interrupts."""
        run, service = self.link.run, self.service
        if not await self._is_missing(layer):  # A pull has unpacked it during the download.
            return True
        key = f"{_OWN_EXTRACTION}{uuid.uuid4()} {layer.chain_id}"
        try:
            mounts = await run(service.prepare, key, layer.parent, layer.labels, self.lease)
        except AlreadyExistsError:
            return True
        started_at = trio.current_time()
        result = await self._apply_watched(layer, mounts, is_interruptible=is_interruptible)
        if result == str(layer.diff_id):
            # containerd does not flush before 1.7.14, nor in a user namespace.
            if self.snapshotter.directory is not None:
                # The flush also waits for other programs' data. A pull waits no longer than a repeat takes.
                now = trio.current_time()
                self.awaited_until = min(self.awaited_until, now + max(QUIET_INTERVAL, now - started_at))
                await run(writeback.flush, self.snapshotter.directory)
            with suppress(AlreadyExistsError):
                await run(service.commit, key, layer.chain_id, layer.labels, self.lease)
                await run(service.set_labels, layer.blob.digest, {"containerd.io/uncompressed": result})
                return True
        await run(service.remove, key)
        if result not in {None, str(layer.diff_id)}:
            raise ContentStoreError(
                f"layer {layer.blob.digest} does not match the image's config: rebuild the image"
            )
        return result is not None

    async def _apply_watched(
        self, layer: Layer, mounts: Sequence[bytes], *, is_interruptible: bool
    ) -> str | None:
        """Extract a layer, and return the digest of its content, or None if a pull interrupts."""
        outcomes: list[str | ContentStoreError | None] = []

        async def apply() -> str:
            # Closing a connection is what cancels its call.
            with closing(SnapshotService(self.link.config)) as applier:
                call = partial(applier.apply, layer.blob, mounts, sync_fs=self.snapshotter.directory is None)
                return await self.link.run(call)

        async def watch() -> None:
            while True:
                if await self._must_give_way(layer, to_others=is_interruptible and not self._is_awaited):
                    return
                await trio.sleep(POLL_INTERVAL)

        async def flush(directory: Path) -> None:
            while True:
                await trio.sleep(FLUSH_INTERVAL)
                await self.link.run(writeback.flush, directory)

        async def race(task: Callable[[], Awaitable[str | None]]) -> None:
            try:
                outcomes.append(await task())
            except ContentStoreError as exc:
                outcomes.append(exc)
            nursery.cancel_scope.cancel()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(race, apply)
            nursery.start_soon(race, watch)
            if self.snapshotter.directory is not None:
                nursery.start_soon(race, partial(flush, self.snapshotter.directory))
        if isinstance(outcomes[0], ContentStoreError):
            raise outcomes[0]
        return outcomes[0]
