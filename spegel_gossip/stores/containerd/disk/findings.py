"""What `doctor` says about kept layers. The mirror does not know the thresholds of its kubelet."""

from collections import Counter
from collections.abc import Iterator
from typing import Final

import trio

from spegel_gossip.stores.containerd.disk.keeper import DiskKeeper
from spegel_gossip.stores.containerd.disk.rule import IMPORT_FLOOR, Limit, headroom
from spegel_gossip.util.findings import Check, Finding, format_bytes, format_count, format_names

LOSS_WARNING_TIMEOUT: Final = 86_400.0
"""Seconds for which `doctor` reports that a layer in use was deleted, or was not kept."""

FULL_DISK_REMEDY: Final = (
    "pin any imported images and set the kubelet's imageGCHighThresholdPercent to 75 and "
    "imageGCLowThresholdPercent to 70, or use a larger disk; `kubectl spegel-gossip doctor` says whether the "
    "kubelet allows a lower --min-free-space instead"
)

_NOT_KEEPING: Final = "the mirror is not keeping layers for peers"


def disk_findings(keeper: DiskKeeper) -> Iterator[Finding]:
    if keeper.labels.is_active and keeper.labels.has_discarding:
        yield from _losses(keeper)
        yield from _shortage(keeper)


def loss_remedy(keeper: DiskKeeper) -> str:
    """Return how to keep layers in use from being lost again."""
    budget = keeper.limits.layer_budget
    advice = "" if budget is None else f"raise --keep-layers-budget if {format_bytes(budget)} are too few; "
    return f"{advice}if the disk was full, {FULL_DISK_REMEDY}"


def _losses(keeper: DiskKeeper) -> Iterator[Finding]:
    since, stored = trio.current_time() - LOSS_WARNING_TIMEOUT, keeper.store.blobs()
    lost = {
        layer: limit for layer, (at, limit) in keeper.losses.items() if at > since and layer not in stored
    }
    used = keeper.use.known(may_be_old=not lost).used_layers
    for limit, count in Counter(limit for layer, limit in lost.items() if layer in used).items():
        what = f"the mirror gave up {format_count(count, 'layer')} of images that containers use"
        if limit is Limit.LAYER_BUDGET:
            budget = format_bytes(keeper.limits.layer_budget or 0)
            yield Check.LAYERS_KEPT.warn(
                f"to stay within --keep-layers-budget of {budget}, {what}",
                "raise --keep-layers-budget; a number without a unit means bytes, so write it as 20GiB",
                cause="--keep-layers-budget has cost layers of images in use",
            )
        else:
            yield Check.LAYERS_KEPT.warn(
                f"for lack of disk space, {what}",
                FULL_DISK_REMEDY,
                cause="a full disk has cost layers of images in use",
            )


def _shortage(keeper: DiskKeeper) -> Iterator[Finding]:
    state, floor = keeper.measure(), keeper.limits.floor
    if (disk := state.content) is None:
        yield Check.LAYERS_KEPT.warn(
            f"{_NOT_KEEPING}: it cannot measure containerd's free disk space",
            "mount containerd's content directory, or correct --containerd-root",
        )
    elif headroom(state, disk) <= 0:
        free = f"containerd's disk has {disk.free // 1_000_000} MB of {disk.total // 1_000_000} MB free"
        if floor.headroom(disk) > 0:
            imports = format_names(sorted(keeper.use.known().unpinned_imports))
            yield Check.LAYERS_KEPT.warn(
                f"{_NOT_KEEPING}: {free}, and it leaves {IMPORT_FLOOR} so that the kubelet does not remove "
                f"images that no pull can restore: {imports}",
                "pin them with `ctr -n k8s.io images label IMAGE io.cri-containerd.pinned=pinned`, or free "
                "up disk space",
                cause="imported images are not pinned",
            )
        else:
            yield Check.LAYERS_KEPT.warn(
                f"{_NOT_KEEPING}: {free}, less than --min-free-space {floor}",
                "free up disk space, or lower --min-free-space",
                cause="containerd's disk has less free space than --min-free-space",
            )
    elif floor.inode_headroom(disk) < 0:
        yield Check.LAYERS_KEPT.warn(
            f"{_NOT_KEEPING}: containerd's disk has {disk.free_inodes:,} of {disk.inodes:,} inodes free",
            "free up inodes, or lower --min-free-space",
            cause="containerd's disk has too few free inodes",
        )
