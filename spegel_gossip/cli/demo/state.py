"""The state that the demo displays, updated by the scenario and by polling the nodes."""

from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from enum import Enum
from typing import Final

import trio

from spegel_gossip.cli.demo.cluster import REGISTRY_LABEL, Cluster, DemoNode

POLL_INTERVAL: Final = 0.25
"""Seconds between polls of the nodes.

The interval is short enough to display a killed node's brief "suspect" state before it is declared dead.
"""


def by_number(names: Iterable[str]) -> list[str]:
    """Sort node names numerically, so that node-10 follows node-9."""
    return sorted(names, key=lambda name: (len(name), name))


def megabytes(count: int) -> str:
    if count < 1e6:
        return f"{count / 1e3:.1f} kB" if count else "-"
    return f"{count / 1e6:.0f} MB"


class StepState(Enum):
    PENDING = "pending"
    RUNNING = "running"

    PASSED = "passed"

    FAILED = "failed"


@dataclass(slots=True)
class DemoStep:
    title: str
    state: StepState = StepState.PENDING
    started_at: float = 0.0
    seconds: float = 0.0
    checks: list[str] = field(default_factory=list)
    """Descriptions of the checks that passed."""


@dataclass(slots=True)
class NodeState:
    name: str
    state: str = "starting"
    seen_by: int = 0
    """Number of running nodes whose member list shows this node in `state`, such as "alive"."""

    is_killed: bool = False
    is_pulling: bool = False
    pull_seconds: float = 0.0
    """The duration of the node's image pull in seconds, or 0 until the pull finishes."""

    by_source: Counter[str] = field(default_factory=Counter)
    """The bytes of layers and config that the node has received, by sender, as its own ledger counts them."""


@dataclass(slots=True)
class DemoState:
    """Everything that the demo's live view displays: the steps, the nodes and the registry."""

    steps: Sequence[DemoStep] = ()
    nodes: dict[str, NodeState] = field(default_factory=dict)
    size: int = 0
    """The bytes of the image's layers and config."""

    running_nodes: int = 0

    registry_state: str = "starting"

    def traffic_totals(self) -> tuple[int, int]:
        """Return how many bytes the pulls took from the registry, and from other nodes."""
        sources: Counter[str] = sum((node.by_source for node in self.nodes.values()), Counter())
        return sources[REGISTRY_LABEL], sources.total() - sources[REGISTRY_LABEL]

    def seconds(self, now: float) -> float:
        """Return the seconds since the first step began."""
        begun = [step.started_at for step in self.steps if step.state is not StepState.PENDING]
        return now - begun[0] if begun else 0.0


async def poll_nodes(cluster: Cluster, demo: DemoState) -> None:
    """Poll the nodes and update the displayed member states and sources, until cancelled."""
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
        for node in running_nodes:
            if (shown := demo.nodes[node.name]).is_pulling:
                await update_sources(node, shown)
        await trio.sleep(POLL_INTERVAL)


async def update_sources(node: DemoNode, shown: NodeState) -> None:
    if (activity := await node.query("/activity")) is not None:
        # Counts only grow, so a response that arrives late changes nothing.
        shown.by_source |= Counter(
            {name or REGISTRY_LABEL: count for name, count in activity["sources"].items()}
        )
