"""Groups this node's blob downloads by image pull, and chooses which layers it forwards to peers."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final

from spegel_gossip.oci.digest import Digest
from spegel_gossip.routing.swarm.messages import Role
from spegel_gossip.routing.swarm.upstream import Upstream
from spegel_gossip.util.bounded import BoundedTable

MAX_BLOBS: Final = 4_096
MAX_REGISTRIES: Final = 64

MAX_MISSING_BYTES: Final = 1 << 62
"""A cap on the number of bytes that a pull expects to download, because a manifest can claim any size."""

MIN_STRIPED_BYTES: Final = 64 << 20
"""Minimum size of a striped layer. Smaller layers download too quickly to benefit.

Striping means that two groups of nodes forward alternate layers to peers, to balance the upload load.
"""

MAX_STRIPED_RATIO: Final = 4
"""Maximum size ratio between an image's largest layer and any other striped layer.

Striping means that two groups of nodes forward alternate layers to peers. It balances the upload load only if
the layers are similar in size.
"""


@dataclass(slots=True)
class Pull:
    """The state of one image pull on this node, shared by the downloads of the image's blobs."""

    missing_bytes: int = 0
    """The number of bytes that this pull must download in total; 0 if the image's manifest is unknown."""
    received_bytes: int = 0
    started_at: float | None = None
    """The time at which containerd requested the image's first blob; None until then."""
    roles: dict[Digest, Role] = field(default_factory=dict)
    upstream: Upstream = field(default_factory=Upstream)
    has_bypassed: bool = False
    """Whether this pull fetched a blob from the registry because a peer was too slow."""
    slow_relays: dict[str, float] = field(default_factory=dict)
    """The peers found to be slow during this pull, each with the rate (bytes/s) at which it sent data."""
    fetched: set[Digest] = field(default_factory=set)
    """The blobs that containerd was told to download directly from the upstream registry."""


class Pulls:
    """Finds the pull that a blob belongs to."""

    def __init__(self) -> None:
        self._pulls: BoundedTable[Digest, Pull] = BoundedTable(MAX_BLOBS)
        self._upstreams: BoundedTable[str, Upstream] = BoundedTable(MAX_REGISTRIES)

    def add(self, parts: Mapping[Digest, int], *, position: int) -> None:
        """Record the start of an image pull.

        Args:
            parts: the size of each blob that this node lacks, in manifest order
            position: this node's index among the sorted member names; decides which layers it forwards
        """
        missing = min(sum(parts.values()), MAX_MISSING_BYTES)
        pull = Pull(missing, roles=_roles(parts, position))
        for digest in parts:
            self._pulls[digest] = pull

    def of(self, digest: Digest) -> Pull:
        """Return the pull that a blob belongs to, creating one if the blob's manifest was not seen."""
        pull = self._pulls[digest] = self._pulls.get(digest) or Pull()
        return pull

    def upstream(self, registry: str) -> Upstream:
        """Return the object that tracks a registry's download rate and last failure, across all pulls."""
        upstream = self._upstreams[registry] = self._upstreams.get(registry) or Upstream()
        return upstream


def _roles(parts: Mapping[Digest, int], position: int) -> dict[Digest, Role]:
    """Return, for each large layer, whether this node forwards it to peers or only receives it.

    Nodes with an even `position` forward every other large layer, and nodes with an odd one forward the rest
    (two-tree broadcast). The result is empty if the image has fewer than two large layers.
    """
    least = max(MIN_STRIPED_BYTES, max(parts.values(), default=0) // MAX_STRIPED_RATIO)
    large = [digest for digest, size in parts.items() if size >= least]
    if len(large) < 2:
        return {}
    return {digest: Role.LEAF if index % 2 else Role.RELAY for index, digest in enumerate(large, position)}
