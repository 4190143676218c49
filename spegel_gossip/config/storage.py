"""The settings of the content store, and of the copies that the mirror keeps in it."""

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from spegel_gossip.config import setting, values
from spegel_gossip.config.values import Store
from spegel_gossip.errors import ConfigError
from spegel_gossip.oci.reference import Reference
from spegel_gossip.replication.spares.placement import MAX_COUNTED_COPIES
from spegel_gossip.stores.containerd.config import ContainerdConfig
from spegel_gossip.stores.containerd.disk.space import (
    DEFAULT_FLOOR_PERCENT,
    DEFAULT_SPARE_BUDGET,
    FreeSpaceFloor,
)

# Defaults are read from an instance, because the class attributes of a slotted dataclass are descriptors.
_CONTAINERD: Final = ContainerdConfig()


@dataclass(frozen=True, kw_only=True)
class StorageSettings:
    store: Store = setting.define(
        "store",
        values.one_of(Store),
        "containerd|layout",
        "The content store to share with other nodes: containerd's store, or an OCI image layout directory.",
        default=Store.CONTAINERD,
    )
    containerd_address: Path = setting.define(
        "containerd-address",
        values.parse_socket_path,
        "PATH",
        "Path of containerd's socket. The socket need not exist at startup.",
        default=_CONTAINERD.address,
    )
    containerd_namespace: str = setting.define(
        "containerd-namespace",
        values.parse_namespace,
        "NAME",
        "The containerd namespace whose images are shared with other nodes.",
        default=_CONTAINERD.namespace,
    )
    containerd_root: Path = setting.define(
        "containerd-root",
        values.parse_path,
        "DIR",
        "containerd's root directory. Blobs are served directly from the files under it.",
        default=_CONTAINERD.root,
    )
    keep_layers: bool = setting.switch(
        "keep-layers",
        "Keep the layers of pulled images, even if containerd is set to discard layers after unpacking. "
        "Other nodes can then download those layers.",
        default=True,
        has_negative=True,
    )
    keep_layers_budget: int | None = setting.define(
        "keep-layers-budget",
        values.parse_size,
        "SIZE",
        "The maximum total size of the layers that `--keep-layers` keeps on this node, such as `50GiB`.",
        default=None,
        default_text="limited only by `--min-free-space`",
    )
    min_free_space: FreeSpaceFloor = setting.define(
        "min-free-space",
        values.parse_free_space,
        "PERCENT|SIZE",
        "Minimum free space on containerd's disks. To keep this much space free, the mirror deletes spare "
        "copies, warm images and the layers that `--keep-layers` keeps. If you give a percentage, it is also "
        "the minimum share of free inodes. See docs/tasks/disk-space.md.",
        default=FreeSpaceFloor(percent=DEFAULT_FLOOR_PERCENT, is_soft=True),
    )
    min_copies: int = setting.define(
        "min-copies",
        values.parse_count,
        "COUNT",
        "Keep each image on at least this many nodes, by storing spare copies on nodes that did not pull it.",
        default=1,
    )
    min_copies_matches: tuple[re.Pattern[str], ...] = setting.define(
        "min-copies-match",
        values.parse_image_patterns,
        "REGEX",
        "Apply `--min-copies` only to images that match this regular expression. It may match any part of "
        "`registry/repository` or of `registry/repository:tag`.",
        default=(),
        is_many=True,
        default_text="all images",
    )
    warm_updates: bool = setting.switch(
        "warm-updates",
        "When another node pulls an update of an image that this node has, download the update from peers "
        "and unpack it. An update is a later version, such as `app:1.5` after `app:1.4`, or the same tag "
        "with a new digest.",
        has_negative=True,
    )
    warm_updates_matches: tuple[re.Pattern[str], ...] = setting.define(
        "warm-updates-match",
        values.parse_image_patterns,
        "REGEX",
        "Apply `--warm-updates` only to images that match this regular expression, with the matching "
        "rules of `--warm`.",
        default=(),
        is_many=True,
        default_text="all images",
    )
    warm: tuple[re.Pattern[str], ...] = setting.define(
        "warm",
        values.parse_image_patterns,
        "REGEX",
        "Keep matching images unpacked on this node. If the node has pulled a version of a matching image, "
        "the mirror unpacks updates of that image, as with `--warm-updates`. Otherwise, the mirror unpacks "
        "the newest version that a peer holds. The regular expression may match any part of "
        "`registry/repository`. An expression with a colon is also matched against "
        "`registry/repository:tag`. See docs/tasks/warm-updates.md.",
        default=(),
        is_many=True,
    )
    warm_on: tuple[values.LabelledPattern, ...] = setting.define(
        "warm-on",
        values.parse_labelled_patterns,
        "LABELS:REGEX",
        "Like `--warm`, but only while this Kubernetes Node has every label in LABELS. For example, "
        "`pool=gpu,tier=prod:ml/model` warms images that match `ml/model` on Nodes labelled `pool=gpu` and "
        "`tier=prod`. The ServiceAccount must be allowed to get Nodes.",
        default=(),
        is_many=True,
    )
    spare_budget: int | None = setting.define(
        "spare-budget",
        values.parse_size,
        "SIZE",
        "The maximum disk space for this node's spare copies (`--min-copies`), warm images and bases "
        "(`--pod-image`) together.",
        default=None,
        default_text=f"`{DEFAULT_SPARE_BUDGET >> 30}GiB`",
    )
    spare_delay: float = setting.define(
        "spare-delay",
        values.parse_interval,
        "DURATION",
        "How long the mirrors wait before they add a missing spare copy or remove a surplus one.",
        default=30.0,
        default_text="`30s`",
    )
    spare_ttl: float = setting.define(
        "spare-ttl",
        values.parse_interval,
        "DURATION",
        "How long to keep the copies stored for `--min-copies` after every node that pulled the image has "
        "removed it, and a base (`--pod-image`) after its last build.",
        default=7 * 86_400.0,
        default_text="`7d`",
    )
    layout_root: Path | None = setting.define(
        "layout-root",
        values.parse_path,
        "DIR",
        "The OCI image layout directory that `--store layout` uses. Created if its parent exists.",
        default=None,
        default_text="`layout/` in the state directory",
    )

    @property
    def containerd(self) -> ContainerdConfig:
        return ContainerdConfig(
            address=self.containerd_address, namespace=self.containerd_namespace, root=self.containerd_root
        )

    @property
    def warms_images(self) -> bool:
        return self.warm_updates or bool(self.warm or self.warm_on)

    def _warm_patterns(self, labels: Mapping[str, str] | None) -> list[re.Pattern[str]]:
        """Without `labels`, return those of any node."""
        return [
            *self.warm,
            *(one.pattern for one in self.warm_on if labels is None or one.labels <= labels.items()),
        ]

    def warms(self, name: Reference, is_used: bool, labels: Mapping[str, str] | None) -> bool:
        """Return whether to warm an image, given whether this node uses another version of it."""
        limits = self.warm_updates_matches
        is_update = (
            self.warm_updates and is_used and (not limits or any(_selects(one, name) for one in limits))
        )
        return is_update or any(_selects(pattern, name) for pattern in self._warm_patterns(labels))

    def why_not_warmed(self, name: Reference, is_used: bool, labels: Mapping[str, str]) -> str:
        """Return which setting keeps this node from warming an image, or "" if none does."""
        if self.warms(name, is_used, labels):
            return ""
        selectors = (one.labels for one in self.warm_on if _selects(one.pattern, name))
        if wanted := [",".join(sorted(map("=".join, selector))) for selector in selectors]:
            return f"this node does not match the selector {' or '.join(wanted)}"
        if self.warms(name, is_used=True, labels=labels):
            return "--warm-updates needs another version of it in use on this node"
        return "no pattern of this node's warm settings matches it"

    def unmatched_warm_patterns(self, names: Sequence[Reference], labels: Mapping[str, str]) -> list[str]:
        patterns = self._warm_patterns(labels)
        return [one.pattern for one in patterns if not any(_selects(one, name) for name in names)]

    def _check_storage(self) -> None:
        _check_min_copies(self.min_copies, self.store)
        if self.warms_images and self.store is not Store.CONTAINERD:
            raise ConfigError(
                "--warm-on, --warm and --warm-updates need --store containerd",
                remedy="remove them on this node",
            )
        if self.warm_updates_matches and not self.warm_updates:
            raise ConfigError(
                "--warm-updates-match only limits --warm-updates", remedy="set both, or use --warm"
            )


def _selects(pattern: re.Pattern[str], name: Reference) -> bool:
    """Only a pattern with a colon sees the tag, so that `api` does not select `other:api-1`."""
    has_colon = ":" in pattern.pattern.replace("(?:", "(")
    return bool(
        pattern.search(f"{name.registry}/{name.repository}") or (has_colon and pattern.search(str(name)))
    )


def _check_min_copies(count: int, store: Store) -> None:
    if count > MAX_COUNTED_COPIES:
        raise ConfigError(
            f"--min-copies is limited to {MAX_COUNTED_COPIES}",
            remedy="use `prefetch` to put an image on every node",
        )
    if count > 1 and store is not Store.CONTAINERD:
        raise ConfigError("--min-copies needs --store containerd", remedy="remove --min-copies on this node")
