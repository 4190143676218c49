"""The state that the demo displays, updated by the scenario, the pulls and polling of the nodes."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from enum import Enum
from typing import Final

import trio

from spegel_gossip.cli.demo.cluster import REGISTRY, Cluster, DemoNode
from spegel_gossip.client.progress import Outcome, Role
from spegel_gossip.oci.descriptor import Descriptor
from spegel_gossip.oci.digest import Digest

PEERS: Final = "peers"
"""The label for downloaded bytes whose sending node is unknown, such as a cached manifest."""

MAX_HIDDEN_REGISTRY_BYTES: Final = 100_000
"""The summary table omits a node's registry traffic if it is at most this many bytes.

Every node fetches the small manifest from the registry, even if all layers come from peers.
"""

POLL_INTERVAL: Final = 0.5
"""Seconds between polls of the nodes.

The interval is short enough to display a killed node's brief "suspect" state before it is declared dead.
"""


def by_number(names: Iterable[str]) -> list[str]:
    """Sort node names numerically, so that node-10 follows node-9."""
    return sorted(names, key=lambda name: (len(name), name))


def megabytes(count: int) -> str:
    return f"{count / 1e6:.0f} MB" if count else "-"


class StepState(Enum):
    PENDING = "pending"
    RUNNING = "running"

    PASSED = "passed"

    FAILED = "failed"


@dataclass(slots=True)
class Step:
    title: str
    state: StepState = StepState.PENDING
    started_at: float = 0.0
    seconds: float = 0.0
    checks: list[str] = field(default_factory=list)
    """Descriptions of the checks that passed."""


@dataclass(slots=True)
class BlobState:
    """The download progress of one blob on one node."""

    received: int = 0
    is_complete: bool = False
    by_source: Counter[str] = field(default_factory=Counter)

    @property
    def main_source(self) -> str:
        """The name of the node or registry that sent most of this blob, or "" before the first byte."""
        return max(self.by_source, key=lambda source: self.by_source[source], default="")


@dataclass(slots=True)
class NodeState:
    """One node's membership state and pull progress. Implements `ProgressListener`."""

    name: str
    state: str = "starting"
    seen_by: int = 0
    """Number of running nodes whose member list shows this node in `state`, such as "alive"."""

    share: float = 0.0
    """The fraction of the hash ring for which this node is the primary owner."""

    is_killed: bool = False
    is_pulling: bool = False
    pull_started_at: float = 0.0
    pull_seconds: float = 0.0
    """The duration of the node's image pull in seconds, or 0 until the pull finishes."""

    blobs: dict[str, BlobState] = field(default_factory=dict)
    names: Mapping[str, str] = field(default_factory=dict)
    """Maps the addresses of the registry and of the node's mirror to the names shown on screen."""

    def blob(self, digest: str) -> BlobState:
        return self.blobs.setdefault(digest, BlobState())

    @property
    def by_source(self) -> Counter[str]:
        """Number of bytes that the node has received, by the name of the sending node or registry."""
        return sum((blob.by_source for blob in self.blobs.values()), Counter())

    @property
    def active_sources(self) -> set[str]:
        """The main source of each blob that the node is receiving."""
        arriving = (blob for blob in self.blobs.values() if blob.received and not blob.is_complete)
        return {blob.main_source for blob in arriving} if self.is_pulling else set()

    def begin(self, blob: Descriptor, role: Role, *, offset: int) -> None:
        """Do nothing: a transfer is displayed only once its first bytes arrive."""

    def move(self, digest: Digest, count: int, source: str) -> None:
        # Reduce "NODE through ADDRESS" to the node's name.
        name = source.partition(" ")[0]
        blob = self.blob(str(digest))
        blob.received += count
        blob.by_source[self.names.get(name, name)] += count

    def restart(self, digest: Digest) -> None:
        self.blob(str(digest)).received = 0

    def end(self, blob: Descriptor, role: Role, outcome: Outcome) -> None:  # noqa: ARG002 - required by the protocol
        self.blob(str(blob.digest)).is_complete = True

    def wait(self, reason: str, delay: float) -> None:
        """Do nothing: the demo does not display retries."""

    def pass_over(self, host: str, reason: str) -> None:
        """Do nothing: the demo does not display fallbacks from a mirror to the registry."""


@dataclass(slots=True)
class DemoState:
    """Everything that the demo's live view displays: the steps, the nodes, the layers and the registry."""

    steps: Sequence[Step] = ()
    nodes: dict[str, NodeState] = field(default_factory=dict)
    layers: Sequence[Descriptor] = ()
    holders: dict[Digest, set[str]] = field(default_factory=dict)
    """The names of the nodes that have advertised each layer, so that other nodes can find it."""

    running_nodes: int = 0

    registry_state: str = "starting"

    def traffic_totals(self) -> tuple[int, int]:
        """Return how many bytes the pulls took from the registry, and from other nodes."""
        sources: Counter[str] = sum((node.by_source for node in self.nodes.values()), Counter())
        return sources[REGISTRY], sources.total() - sources[REGISTRY]

    def seconds(self, now: float) -> float:
        """Return the seconds since the first step began."""
        begun = [step.started_at for step in self.steps if step.state is not StepState.PENDING]
        return now - begun[0] if begun else 0.0


async def poll_nodes(cluster: Cluster, demo: DemoState) -> None:
    """Poll the nodes and update the displayed member states, ring shares and layers, until cancelled."""
    while True:
        running_nodes = cluster.running_nodes()
        demo.running_nodes = len(running_nodes)
        views = [
            view["members"] for node in running_nodes if (view := await node.query("/members")) is not None
        ]
        for shown in demo.nodes.values():
            states = Counter(
                member["state"] for view in views for member in view if member["name"] == shown.name
            )
            if states:
                shown.state, shown.seen_by = states.most_common(1)[0]
            elif shown.is_killed:
                shown.state, shown.seen_by = "gone", len(views)
        # The nodes converge quickly, so asking one is enough.
        if running_nodes:
            await _update_ring(running_nodes[0], demo)
            await _update_holders(running_nodes[0], demo)
        await trio.sleep(POLL_INTERVAL)


async def _update_ring(node: DemoNode, demo: DemoState) -> None:
    if (ring := await node.query("/ring")) is not None:
        shares = {member["name"]: member["share"] for member in ring["members"]}
        for shown in demo.nodes.values():
            shown.share = shares.get(shown.name, 0.0)


async def _update_holders(node: DemoNode, demo: DemoState) -> None:
    for layer in demo.layers:
        if (response := await node.query("/holders", key=str(layer.digest))) is not None:
            demo.holders[layer.digest] = {holder["name"] for holder in response["holders"]}
