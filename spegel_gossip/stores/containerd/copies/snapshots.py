"""The calls to containerd's snapshot and diff services, and the checks of whether they are safe on a node."""

import os
import re
from collections.abc import Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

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
from spegel_gossip.stores.containerd.service import LEASE_LIFETIME, ContainerdService
from spegel_gossip.util.findings import Check, Finding

TESTED_SNAPSHOTTERS: Final = ("overlayfs", "native")
"""Other snapshotters depend on labels and differs that containerd's API does not reveal."""

WITH_SYNC_FS: Final = (1, 7, 14)
"""The first release of containerd that flushes a layer to disk on request."""

EXTRACTION: Final = "extract-"
"""The prefix of an unfinished layer's snapshot. The snapshot's name ends with a space and the chain ID."""

_PLUGIN_TYPE: Final = "io.containerd.snapshotter.v1"
_EMPTY_TAR: Final = bytes(1024)


@dataclass(frozen=True, slots=True)
class Usage:
    size: int = 0
    inodes: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class Snapshotter:
    """The snapshotter into which CRI unpacks images."""

    name: str

    root: Path
    """The snapshotter's directory as containerd sees it. The kubelet calls that file system `imagefs`."""

    directory: Path | None
    """The directory of its snapshots as this process sees it, or None if it is not mounted or readable."""

    can_sync: bool
    """Whether containerd flushes a layer to disk on request."""

    def directory_of(self, mounts: Sequence[bytes]) -> Path | None:
        """Return the directory of a new snapshot, which has a higher number than its parents."""
        numbers = re.findall(re.escape(bytes(self.root)) + rb"/snapshots/(\d+)", b" ".join(mounts))
        return self.directory / str(max(map(int, numbers))) if self.directory and numbers else None

    def files_in(self, snapshot: Path) -> Path:
        """Return the part of a snapshot's directory that has the layer's files, which `Usage` describes."""
        return snapshot / "fs" if self.name == "overlayfs" else snapshot

    def obstacle(self, *, has_budget: bool) -> Finding | None:
        """Return why this node must not unpack images in containerd's place, or None if it may."""
        mount = f"mount {self.root} into the mirror's container, read-only and at the same path"
        if self.name not in TESTED_SNAPSHOTTERS:
            reason = f"its snapshotter is {self.name}, and only {' and '.join(TESTED_SNAPSHOTTERS)} are safe"
            remedy = "remove --warm and --warm-updates on this node, or use `prefetch`"
        elif self.directory is None and not self.can_sync:
            reason = f"neither this containerd nor the mirror can flush {self.root} to disk"
            remedy = f"{mount}, or upgrade containerd to {'.'.join(map(str, WITH_SYNC_FS))} or later"
        elif self.directory is None and not has_budget:
            reason = f"it cannot measure the free space of {self.root}"
            remedy = f"{mount}, or set --spare-budget to a size that this disk can always spare"
        else:
            return None
        return Check.WARM.warn(f"this node warms no images: {reason}", remedy)


class SnapshotService(ContainerdService):
    """A connection with the calls that unpacking needs. All methods block."""

    def __init__(self, config: ContainerdConfig, snapshotter: str = "") -> None:
        super().__init__(config)
        self._snapshotter = snapshotter
        self._snapshots: Any = snapshots_pb2_grpc.SnapshotsStub(self._channel)
        self._diff: Any = diff_pb2_grpc.DiffStub(self._channel)

    def find_snapshotter(self) -> Snapshotter:
        """Return CRI's snapshotter. It is identified by its directory, which every containerd reports."""
        roots = {str(one.id): Path(one.exports["root"]) for one in self._plugins() if "root" in one.exports}
        content = self.content_root()
        containerd_root = Path(content).parent if content else self._config.root
        root = roots.get("overlayfs", containerd_root / f"{_PLUGIN_TYPE}.overlayfs")
        if self.cri_config() is not None:
            disks = self._call(self.cri_images.ImageFsInfo, cri_pb2.ImageFsInfoRequest()).image_filesystems
            if disks:
                root = Path(disks[0].fs_id.mountpoint)
        names = (name for name, one in roots.items() if one == root)
        places = [root]
        if root.is_relative_to(containerd_root):
            places.insert(0, self._config.root / root.relative_to(containerd_root))
        visible = (place / "snapshots" for place in places if os.access(place / "snapshots", os.R_OK))
        return Snapshotter(
            name=next(names, root.name.removeprefix(f"{_PLUGIN_TYPE}.")),
            root=root,
            directory=next(visible, None),
            can_sync=tuple(map(int, re.findall(r"\d{1,4}", self.version())[:3])) >= WITH_SYNC_FS,
        )

    def loaded_snapshotters(self) -> set[str]:
        return {str(one.id) for one in self._plugins() if not one.init_err}

    def _plugins(self) -> list[Any]:
        request = introspection_pb2.PluginsRequest(filters=[f"type=={_PLUGIN_TYPE}"])
        return list(self._call(self._introspection.Plugins, request).plugins)

    def usage(self, name: str) -> Usage | None:
        request = snapshots_pb2.KeyRequest(snapshotter=self._snapshotter, key=name)
        response = self._find(self._snapshots.Usage, request)
        return None if response is None else Usage(int(response.size), int(response.inodes))

    def extractions(self) -> dict[str, float]:
        """Return the creation time of each unfinished layer's snapshot, by name.

        A pull prepares the snapshot before it downloads the layer. Snapshots that are older than containerd's
        socket are left out, because their pulls ended with the previous containerd.
        """
        try:
            started_at = self._config.address.stat().st_mtime
        except OSError:
            started_at = 0
        request = snapshots_pb2.ListRequest(snapshotter=self._snapshotter, filters=[f'name~="^{EXTRACTION}"'])
        return {
            str(info.name): created_at
            for response in self._stream(self._snapshots.List, request)
            for info in response.info
            if (created_at := info.created_at.ToNanoseconds() / 1e9) >= started_at
        }

    def prepare(self, key: str, parent: str, labels: Mapping[str, str], lease: str) -> list[bytes]:
        request = snapshots_pb2.PrepareRequest(
            snapshotter=self._snapshotter, key=key, parent=parent, labels=labels
        )
        timeout = self._config.list_timeout
        return list(self._call(self._snapshots.Prepare, request, timeout=timeout, lease=lease).mounts)

    def apply(self, layer: Descriptor, mounts: Sequence[bytes], *, sync_fs: bool = False) -> str:
        """Extract a layer, and return the digest of its uncompressed content."""
        blob = types_pb2.Descriptor(media_type=layer.media_type, digest=str(layer.digest), size=layer.size)
        request = diff_pb2.ApplyRequest(diff=blob, mounts=mounts, sync_fs=sync_fs)
        return str(
            self._call(self._diff.Apply, request, timeout=LEASE_LIFETIME.total_seconds()).applied.digest
        )

    def flush_file_system(self, mounts: Sequence[bytes], lease: str) -> None:
        """Make containerd flush a snapshot's whole file system, which it does only after applying a layer."""
        layer = Descriptor(Digest.of(_EMPTY_TAR), len(_EMPTY_TAR), "application/vnd.oci.image.layer.v1.tar")
        with closing(self.writer(layer, lease=lease)) as writer:
            writer.open()
            writer.write(_EMPTY_TAR)
            writer.commit()
        self.apply(layer, mounts, sync_fs=True)

    def commit(self, key: str, name: str, labels: Mapping[str, str], lease: str) -> None:
        request = snapshots_pb2.CommitRequest(
            snapshotter=self._snapshotter, name=name, key=key, labels=labels
        )
        self._call(self._snapshots.Commit, request, timeout=self._config.list_timeout, lease=lease)

    def remove(self, key: str) -> None:
        self._find(self._snapshots.Remove, snapshots_pb2.KeyRequest(snapshotter=self._snapshotter, key=key))
