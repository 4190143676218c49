"""Unpacks warm images into the snapshotter that CRI uses.

A pull skips each layer for which a snapshot named after the layer's chain ID exists, and never repairs the
snapshot. So this module names a snapshot only if containerd's own unpacker would have made the same snapshot:

- The snapshot has the same labels, and its content is checked against the image's config.
- The snapshot is flushed to disk before it gets its name, whether or not `image_pull_with_sync_fs` is set.
- Layers whose result depends on containerd's settings or version, such as encrypted ones, are declined.

A pull of another image interrupts the current layer, which starts again after the pull. The total wait is
limited, because a node may never be free of pulls.

A pull of the same image takes the work over. The pull first waits for the current layer, which it would
otherwise unpack again. The pull unpacks the remaining layers faster, because it does not flush them. It also
repeats a layer whose flush is slow, because the mirror cannot tell whether `image_pull_with_sync_fs` is set.
"""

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

from spegel_gossip.errors import one_failure
from spegel_gossip.interfaces.content import ContentStoreError
from spegel_gossip.oci.descriptor import Descriptor
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.manifest import parse_manifest_untrusted
from spegel_gossip.stores.containerd.copies import writeback
from spegel_gossip.stores.containerd.copies.flush import SnapshotFlush, watching_for_errors
from spegel_gossip.stores.containerd.copies.snapshots import EXTRACTION, SnapshotService, Snapshotter, Usage
from spegel_gossip.stores.containerd.link import ContainerdLink
from spegel_gossip.stores.containerd.service import AlreadyExistsError

POLL_INTERVAL: Final = 0.1
"""Seconds between checks for a pull while a layer is unpacked."""

QUIET_INTERVAL: Final = 1.0
"""Seconds to wait after seeing a pull. Between two layers, a pull has no snapshot that would show it."""

MAX_UNPACK_WAIT: Final = 30.0
"""Seconds for which the unpacking of one image waits, in total, for the pulls of other images.

The same limit applies to its wait for other programs' unwritten data, which the kernel writes at this age.
"""

TAKEOVER_INTERVAL: Final = 20.0
"""Seconds for which one request of a pull waits for the current layer. containerd waits 30 s for headers."""

TAKEOVER_TIMEOUT: Final = 8 * TAKEOVER_INTERVAL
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
        diff_id, chain_id = diff_ids[position], chain[position]
        parent = chain[position - 1] if position else ""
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
        """The running jobs, by their containerd leases."""

    @property
    def is_waiting_for_pull(self) -> bool:
        return any(job.is_waiting_for_pull for job in self._jobs.values())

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
        self,
        layers: Sequence[Layer],
        *,
        lease: str,
        fetch: Callable[[Descriptor], Awaitable[None]],
        content_directory: Path | None,
    ) -> Mapping[str, str]:
        """Unpack an image, and return the label that protects its snapshots after the containerd `lease`.

        `fetch` returns once a layer's blob is stored. It is called only for layers that are not unpacked.
        """
        snapshotter = await self.snapshotter()
        with closing(SnapshotService(self._link.config, snapshotter.name)) as service:
            job = self._jobs[lease] = _Unpacking(
                link=self._link,
                service=service,
                snapshotter=snapshotter,
                disk=snapshotter.directory or content_directory,
                lease=lease,
                fetch=fetch,
                wall_clock=self._wall_clock,
            )
            try:
                for layer in layers:
                    await job.unpack(layer)
            finally:
                del self._jobs[lease]
        if not layers:
            return {}
        return {f"containerd.io/gc.ref.snapshot.{snapshotter.name}": layers[-1].chain_id}

    async def wait_for_current_layer(self, leases: Collection[str]) -> bool:
        """Wait for the layer that each of these jobs is unpacking, and delay the job's next layer.

        Return False if a layer needs longer than one request can wait, so that the pull should ask again.
        """
        jobs = [job for lease, job in self._jobs.items() if lease in leases]
        with trio.move_on_after(TAKEOVER_INTERVAL):
            while True:
                for job in jobs:
                    job.note_pull()
                if all(trio.current_time() >= job.awaited_until for job in jobs):
                    return True
                await trio.sleep(POLL_INTERVAL / 4)
        return False


@dataclass(eq=False, kw_only=True)
class _Unpacking:
    """The unpacking of one image. The containerd `lease` owns any leftovers."""

    link: ContainerdLink
    service: SnapshotService
    snapshotter: Snapshotter

    disk: Path | None
    """A directory on the snapshots' file system. If they are not mounted, this is the content store."""

    lease: str
    fetch: Callable[[Descriptor], Awaitable[None]]
    wall_clock: Callable[[], float]

    is_waiting_for_pull: bool = False
    waited: float = 0
    waited_to_flush: float = 0
    resume_at: float = -math.inf
    awaited_until: float = -math.inf
    """Until when a pull of this image should wait for the current layer."""

    def note_pull(self) -> None:
        """Record that a pull of this image is about to unpack."""
        now = trio.current_time()
        self.resume_at = now + QUIET_INTERVAL
        self.awaited_until = min(self.awaited_until, now + TAKEOVER_TIMEOUT)

    @property
    def _is_awaited(self) -> bool:
        return trio.current_time() < self.resume_at

    async def unpack(self, layer: Layer) -> None:
        """Return once the layer's snapshot exists. Pulls of other images restart the layer only once."""
        was_interrupted = False
        while await self._is_missing(layer):
            await self.fetch(layer.blob)
            self.is_waiting_for_pull = await self._must_wait(layer, to_others=True) or self._is_awaited
            if not self.is_waiting_for_pull:
                self.awaited_until = math.inf
                try:
                    if await self._extract(layer, is_interruptible=not was_interrupted):
                        return
                finally:
                    self.awaited_until = -math.inf
                was_interrupted = self.is_waiting_for_pull = True
            self.waited += QUIET_INTERVAL
            await trio.sleep(QUIET_INTERVAL)
        self.is_waiting_for_pull = False

    async def _is_missing(self, layer: Layer) -> bool:
        return await self.link.run(self.service.usage, layer.chain_id) is None

    async def _must_wait(self, layer: Layer, *, to_others: bool) -> bool:
        """Return whether to wait for a pull. A pull that unpacks the same layer always goes first."""
        oldest = self.wall_clock() - MAX_EXTRACTION_AGE
        to_others = to_others and self.waited < MAX_UNPACK_WAIT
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
        with watching_for_errors(self.disk) as file_system:
            try:
                mounts = await run(service.prepare, key, layer.parent, layer.labels, self.lease)
            except AlreadyExistsError:
                return True
            flush = SnapshotFlush(
                link=self.link,
                service=service,
                snapshotter=self.snapshotter,
                lease=self.lease,
                key=key,
                mounts=mounts,
                file_system=file_system,
            )
            extracted = trio.Event()
            is_flushed = await _race(
                partial(self._apply_and_flush, layer, flush, extracted),
                partial(self._watch, layer, extracted, is_interruptible=is_interruptible),
            )
        if is_flushed:
            with suppress(AlreadyExistsError):
                await run(service.commit, key, layer.chain_id, layer.labels, self.lease)
                labels = {"containerd.io/uncompressed": str(layer.diff_id)}
                await run(service.set_labels, layer.blob.digest, labels)
                return True
        await run(service.remove, key)
        return is_flushed

    async def _apply_and_flush(self, layer: Layer, flush: SnapshotFlush, extracted: trio.Event) -> bool:
        """Return False if a pull has made the snapshot meanwhile."""
        started_at = trio.current_time()
        with one_failure():
            async with trio.open_nursery() as nursery:
                nursery.start_soon(flush.write_data, extracted)
                await self._apply(layer, flush.mounts)
                extracted.set()
                # A pull waits for the flush no longer than it would take to repeat the layer.
                now = trio.current_time()
                self.awaited_until = min(self.awaited_until, now + max(QUIET_INTERVAL, now - started_at))
        return await flush.commit_metadata() or await self._flush_file_system(layer, flush)

    async def _apply(self, layer: Layer, mounts: Sequence[bytes]) -> None:
        # Closing a connection is what cancels its call.
        with closing(SnapshotService(self.link.config)) as applier:
            diff_id = await self.link.run(applier.apply, layer.blob, mounts)
        if diff_id != str(layer.diff_id):
            raise ContentStoreError(
                f"layer {layer.blob.digest} does not match the image's config: rebuild the image"
            )

    async def _watch(self, layer: Layer, extracted: trio.Event, *, is_interruptible: bool) -> bool:
        """Return False when a pull interrupts the layer."""
        while True:
            to_others = is_interruptible and not self._is_awaited and not extracted.is_set()
            if await self._must_wait(layer, to_others=to_others):
                return False
            await trio.sleep(POLL_INTERVAL)

    async def _flush_file_system(self, layer: Layer, flush: SnapshotFlush) -> bool:
        """Flush once other programs' data is written. Return False if a pull has made the snapshot first."""
        tolerated = await flush.tolerated_bytes()
        while self.waited_to_flush < MAX_UNPACK_WAIT:
            if await self.link.run(writeback.unwritten_bytes) <= tolerated:
                break
            self.awaited_until = -math.inf
            self.waited_to_flush += QUIET_INTERVAL
            await trio.sleep(QUIET_INTERVAL)
            if not await self._is_missing(layer):
                return False
        await flush.flush_file_system()
        return True


async def _race[T](*tasks: Callable[[], Awaitable[T]]) -> T:
    """Return the result of the first task to end, or raise its error."""
    results: list[T] = []

    async def run(task: Callable[[], Awaitable[T]]) -> None:
        results.append(await task())
        nursery.cancel_scope.cancel()

    with one_failure():
        async with trio.open_nursery() as nursery:
            for task in tasks:
                nursery.start_soon(run, task)
    return results[0]
