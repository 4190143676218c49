"""What is known of the cluster and its story so far: told by the pulls, by the story and by the nodes."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from enum import Enum
from typing import Final

import trio

from spegel_gossip.cli.demo.cluster import REGISTRY, Cluster, DemoNode
from spegel_gossip.cli.demo.image import DemoImage
from spegel_gossip.client.progress import Outcome, Role
from spegel_gossip.oci.descriptor import Descriptor
from spegel_gossip.oci.digest import Digest

PEERS: Final = "peers"
"""Nodes that the mirror did not name: a manifest may come from its memory of several."""

MAX_MANIFEST_SHOWN: Final = 100_000
"""Bytes from the registry that are not worth a word: the manifest, for which everybody asks it by tag."""

LOOK_INTERVAL: Final = 0.5
"""Seconds between two looks at the nodes: often enough to see a suspicion, and no load."""


def by_number(names: Iterable[str]) -> list[str]:
    """Return names of nodes in the order of their numbers: node-10 after node-9."""
    return sorted(names, key=lambda name: (len(name), name))


def megabytes(count: int) -> str:
    """Return a size as the demo tells it."""
    return f"{count / 1e6:.0f} MB" if count else "-"


class StepState(Enum):
    """How far a step of the story is."""

    AHEAD = "ahead"
    TOLD = "told"
    """It is being told now."""

    HELD = "held"
    """All its claims did."""

    FAILED = "failed"


@dataclass(slots=True)
class Step:
    """One step of the story."""

    title: str
    state: StepState = StepState.AHEAD
    begun_at: float = 0.0
    seconds: float = 0.0
    claims: list[str] = field(default_factory=list)
    """What was checked and found true, in words."""


@dataclass(slots=True)
class BlobPicture:
    """One blob at one node."""

    here: int = 0
    is_whole: bool = False
    by_source: Counter[str] = field(default_factory=Counter)

    @property
    def main_source(self) -> str:
        """Who sent most of it; empty before the first byte."""
        return max(self.by_source, key=lambda source: self.by_source[source], default="")


@dataclass(slots=True)
class NodePicture:
    """One node, as the others see it; its pull tells it the rest (a `client.progress.Progress`)."""

    name: str
    state: str = "starting"
    seen_by: int = 0
    """How many of the living nodes say that state."""

    share: float = 0.0
    """Of the ring, 0 to 1; the first owner's."""

    is_killed: bool = False
    is_pulling: bool = False
    pull_begun_at: float = 0.0
    pull_seconds: float = 0.0
    """What its pull took; 0 until it has ended."""

    blobs: dict[str, BlobPicture] = field(default_factory=dict)
    advertised: set[str] = field(default_factory=set)
    """Digests of the layers that the directory says are here."""

    names: Mapping[str, str] = field(default_factory=dict)
    """What those are called that a pull names by their addresses."""

    def blob(self, digest: str) -> BlobPicture:
        """Return the picture of a blob, begun now if there is none."""
        return self.blobs.setdefault(digest, BlobPicture())

    @property
    def by_source(self) -> Counter[str]:
        """Bytes that came, by who sent them."""
        return sum((blob.by_source for blob in self.blobs.values()), Counter())

    def begin(self, blob: Descriptor, role: Role, *, offset: int) -> None:
        """There is nothing to show yet."""

    def move(self, digest: Digest, count: int, source: str) -> None:
        """Bytes of a blob came."""
        # Our own mirror adds through which address it was asked: here everybody has one.
        name = source.partition(" ")[0]
        blob = self.blob(str(digest))
        blob.here += count
        blob.by_source[self.names.get(name, name)] += count

    def restart(self, digest: Digest) -> None:
        """A blob starts anew."""
        self.blob(str(digest)).here = 0

    def end(self, blob: Descriptor, role: Role, outcome: Outcome) -> None:  # noqa: ARG002 - the port's signature
        """A blob is here."""
        self.blob(str(blob.digest)).is_whole = True

    def wait(self, reason: str, delay: float) -> None:
        """Whatever it was, the claims tell whether it mattered."""

    def pass_over(self, host: str, reason: str) -> None:
        """Whatever it was, the claims tell whether it mattered."""


@dataclass(slots=True)
class Picture:
    """Everything that can be shown."""

    steps: Sequence[Step] = ()
    nodes: dict[str, NodePicture] = field(default_factory=dict)
    image: DemoImage | None = None
    living: int = 0
    """How many nodes run."""

    registry_state: str = "starting"

    def moved(self) -> tuple[int, int]:
        """Return how many bytes the pulls took from the registry, and from other nodes."""
        sources: Counter[str] = sum((node.by_source for node in self.nodes.values()), Counter())
        return sources[REGISTRY], sources.total() - sources[REGISTRY]

    def seconds(self, now: float) -> float:
        """Return how long the story has been told."""
        begun = [step.begun_at for step in self.steps if step.state is not StepState.AHEAD]
        return now - begun[0] if begun else 0.0


async def run_watch(cluster: Cluster, picture: Picture) -> None:
    """Keep the picture's members, ring and holders as the nodes see them, until cancelled."""
    while True:
        living = cluster.living()
        picture.living = len(living)
        views = [view["members"] for node in living if (view := await node.ask("/members")) is not None]
        for shown in picture.nodes.values():
            states = Counter(one["state"] for view in views for one in view if one["name"] == shown.name)
            if states:
                shown.state, shown.seen_by = states.most_common(1)[0]
            elif shown.is_killed:
                shown.state, shown.seen_by = "gone", len(views)
        # One node's answer is everybody's, or soon will be.
        if living:
            await _look_at_ring(living[0], picture)
            await _look_at_holders(living[0], picture)
        await trio.sleep(LOOK_INTERVAL)


async def _look_at_ring(node: DemoNode, picture: Picture) -> None:
    if (ring := await node.ask("/ring")) is not None:
        shares = {member["name"]: member["share"] for member in ring["members"]}
        for shown in picture.nodes.values():
            shown.share = shares.get(shown.name, 0.0)


async def _look_at_holders(node: DemoNode, picture: Picture) -> None:
    for layer in () if picture.image is None else picture.image.layers:
        digest = str(layer.digest)
        if (answer := await node.ask("/holders", key=digest)) is not None:
            holders = {holder["name"] for holder in answer["holders"]}
            for shown in picture.nodes.values():
                (shown.advertised.add if shown.name in holders else shown.advertised.discard)(digest)
