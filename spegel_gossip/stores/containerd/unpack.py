"""Unpacks warm images into the snapshotter that CRI uses, through containerd's snapshot and diff services.

A pull skips each layer for which a snapshot named after the layer's chain ID exists. The snapshots made here
have those names, and are made by the same calls as a pull's.

Unpacking runs only while containerd unpacks nothing else. A pull interrupts the current layer, which is
started again afterwards unless the pull has unpacked it.
"""

from __future__ import annotations

import random
import uuid
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import closing, suppress
from functools import cached_property
from pathlib import PurePosixPath
from typing import Any, Final

import trio

from spegel_gossip.interfaces.content import ContentStoreError
from spegel_gossip.oci.descriptor import Descriptor
from spegel_gossip.oci.digest import Digest
from spegel_gossip.stores.containerd.api import (
    cri_pb2,
    diff_pb2,
    diff_pb2_grpc,
    introspection_pb2,
    snapshots_pb2,
    snapshots_pb2_grpc,
    types_pb2,
)
from spegel_gossip.stores.containerd.config import ContainerdConfig
from spegel_gossip.stores.containerd.service import (
    LEASE_LIFETIME,
    AlreadyExistsError,
    ContainerdService,
    Link,
)

POLL_INTERVAL: Final = 0.1
"""Seconds between checks for a pull, and for free space, while a layer is unpacked."""

QUIET_INTERVAL: Final = 1.0
"""Seconds to wait after seeing a pull, which has no unfinished snapshot between two of its layers."""

MAX_EXTRACTION_AGE: Final = 600.0
"""Seconds after which a pull's unfinished snapshot is taken for the leftover of a crash."""

_PLUGIN_TYPE: Final = "io.containerd.snapshotter.v1"
_DEFAULT_SNAPSHOTTER: Final = "overlayfs"
_EXTRACTION: Final = "extract-"
"""The prefix of an unfinished layer's snapshot. Some snapshotters treat other snapshots as containers'."""

_OWN_EXTRACTION: Final = f"{_EXTRACTION}spegel-gossip-"


def chain_ids(diff_ids: Sequence[Digest]) -> list[str]:
    """Return each layer's chain ID, which image-spec defines as a digest of the layer and those below it."""
    chain: list[str] = []
    for diff_id in diff_ids:
        chain.append(str(Digest.of(f"{chain[-1]} {diff_id}".encode()) if chain else diff_id))
    return chain


class Unpacker:
    def __init__(self, link: Link, *, rng: random.Random, wall_clock: Callable[[], float]) -> None:
        self._config = link.config
        self._link = link
        self._rng = rng
        self._wall_clock = wall_clock

    async def sizes(self, diff_ids: Sequence[Digest]) -> list[int | None]:
        """Return the disk usage of each layer's snapshot, or None for a layer that is not unpacked."""
        with closing(_SnapshotService(self._config)) as service:
            return [await self._link.run(service.usage, name) for name in chain_ids(diff_ids)]

    async def unpack(
        self,
        layers: Sequence[Descriptor],
        diff_ids: Sequence[Digest],
        *,
        lease: str,
        fetch: Callable[[Descriptor], Awaitable[None]],
        has_room: Callable[[], bool],
    ) -> Mapping[str, str]:
        """Unpack an image, and return the label that protects its snapshots once `lease` is deleted.

        `fetch` stores a layer's blob. It is called only for layers that are not unpacked yet, because no node
        may have the blobs of the others.
        """
        chain = chain_ids(diff_ids)
        missing = [one for one, size in zip(layers, await self.sizes(diff_ids), strict=True) if size is None]
        # Many nodes start at once. In different orders, they soon get most layers from each other.
        for layer in self._rng.sample(missing, len(missing)):
            await fetch(layer)
        with closing(_SnapshotService(self._config)) as service:
            for position, layer in enumerate(layers):
                while await self._link.run(service.usage, chain[position]) is None:
                    if await self._link.run(service.is_pulling, self._wall_clock()):
                        await trio.sleep(QUIET_INTERVAL)
                        continue
                    await fetch(layer)  # A snapshot that was counted on may have been collected.
                    await self._extract(
                        service, layer, diff_ids[position], chain[: position + 1], lease, has_room
                    )
            snapshotter = await self._link.run(lambda: service.snapshotter)
        return {f"containerd.io/gc.ref.snapshot.{snapshotter}": name for name in chain[-1:]}

    async def _extract(
        self,
        service: _SnapshotService,
        layer: Descriptor,
        diff_id: Digest,
        chain: Sequence[str],
        lease: str,
        has_room: Callable[[], bool],
    ) -> None:
        """Unpack the last layer of `chain`, unless a pull interrupts. `lease` owns any leftovers."""
        run, name = self._link.run, chain[-1]
        key = f"{_OWN_EXTRACTION}{uuid.uuid4()} {name}"
        try:
            mounts = await run(service.prepare, key, name, "".join(chain[-2:-1]), lease)
        except AlreadyExistsError:
            return None

        async def watch() -> None:
            with suppress(ContentStoreError):
                while has_room() and not await run(service.is_pulling, self._wall_clock()):  # noqa: ASYNC110 - there is no event
                    await trio.sleep(POLL_INTERVAL)
            nursery.cancel_scope.cancel()

        result: str | ContentStoreError | None = None
        async with trio.open_nursery() as nursery:
            nursery.start_soon(watch)
            # Closing a connection is what cancels its call.
            with closing(_SnapshotService(self._config)) as applier:
                try:
                    result = await run(applier.apply, layer, mounts)
                except ContentStoreError as exc:
                    result = exc
            nursery.cancel_scope.cancel()
        if result == str(diff_id):
            with suppress(AlreadyExistsError):
                return await run(service.commit, key, name, lease)
        await run(service.remove, key)
        if isinstance(result, ContentStoreError):
            raise result
        if result not in {None, str(diff_id)}:
            raise ContentStoreError(
                f"layer {layer.digest} does not match the image's config: rebuild the image"
            )
        if not has_room():
            raise ContentStoreError("unpacking reached --min-free-space: free up disk space on this node")
        return await trio.sleep(QUIET_INTERVAL)


class _SnapshotService(ContainerdService):
    """A connection with the calls that unpacking needs. All methods block."""

    def __init__(self, config: ContainerdConfig) -> None:
        super().__init__(config)
        self._snapshots: Any = snapshots_pb2_grpc.SnapshotsStub(self._channel)
        self._diff: Any = diff_pb2_grpc.DiffStub(self._channel)

    @cached_property
    def snapshotter(self) -> str:
        """The name of CRI's snapshotter. Only its directory is reported by every version of containerd."""
        if self.cri_config() is None:
            return _DEFAULT_SNAPSHOTTER
        disks = self._call(self.cri_images.ImageFsInfo, cri_pb2.ImageFsInfoRequest()).image_filesystems
        root = str(disks[0].fs_id.mountpoint) if disks else ""
        request = introspection_pb2.PluginsRequest(filters=[f"type=={_PLUGIN_TYPE}"])
        for plugin in self._call(self._introspection.Plugins, request).plugins:
            if (
                plugin.exports.get("root") == root
                or PurePosixPath(root).name == f"{_PLUGIN_TYPE}.{plugin.id}"
            ):
                return str(plugin.id)
        raise ContentStoreError(f"no snapshotter owns CRI's image directory {root}: check `ctr plugins ls`")

    def usage(self, name: str) -> int | None:
        request = snapshots_pb2.KeyRequest(snapshotter=self.snapshotter, key=name)
        response = self._find(self._snapshots.Usage, request)
        return None if response is None else int(response.size)

    def is_pulling(self, now: float) -> bool:
        """Return whether a pull is downloading or unpacking a layer. It prepares the snapshot before both."""
        request = snapshots_pb2.ListRequest(snapshotter=self.snapshotter, filters=[f'name~="^{_EXTRACTION}"'])
        oldest = now - MAX_EXTRACTION_AGE
        return any(
            not info.name.startswith(_OWN_EXTRACTION) and info.created_at.seconds > oldest
            for response in self._stream(self._snapshots.List, request)
            for info in response.info
        )

    def prepare(self, key: str, name: str, parent: str, lease: str) -> list[bytes]:
        request = snapshots_pb2.PrepareRequest(
            snapshotter=self.snapshotter, key=key, parent=parent, labels=_labels(name)
        )
        timeout = self._config.list_timeout
        return list(self._call(self._snapshots.Prepare, request, timeout=timeout, lease=lease).mounts)

    def apply(self, layer: Descriptor, mounts: Sequence[bytes]) -> str:
        """Extract a layer, and return the digest of its uncompressed content."""
        blob = types_pb2.Descriptor(media_type=layer.media_type, digest=str(layer.digest), size=layer.size)
        request = diff_pb2.ApplyRequest(diff=blob, mounts=mounts)
        return str(
            self._call(self._diff.Apply, request, timeout=LEASE_LIFETIME.total_seconds()).applied.digest
        )

    def commit(self, key: str, name: str, lease: str) -> None:
        request = snapshots_pb2.CommitRequest(
            snapshotter=self.snapshotter, name=name, key=key, labels=_labels(name)
        )
        self._call(self._snapshots.Commit, request, timeout=self._config.list_timeout, lease=lease)

    def remove(self, key: str) -> None:
        self._find(self._snapshots.Remove, snapshots_pb2.KeyRequest(snapshotter=self.snapshotter, key=key))


def _labels(name: str) -> dict[str, str]:
    return {"containerd.io/snapshot.ref": name}
