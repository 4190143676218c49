"""Injects faults into a source, a mirror or a disk during a pull, and records the outcome.

The tests check the result and the source of the bytes.
"""

import os
import signal
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from lab import images
from lab.cluster import Lab
from lab.node import PEER_PORT, Node
from lab.process import wait_until

LAYER_SIZE = 40 * images.MIB
MEGABITS = 100.0
"""A link speed at which the layer takes three to four seconds, which leaves time to inject a fault."""

MIDDLE = 8 * images.MIB
TRICKLE_RATE = 1_000
"""The rate of a very slow source, in bytes per second."""

PAUSE = 3.0
"""Seconds: longer than a stream may stall, and shorter than gossip takes to declare a member dead."""


@dataclass(frozen=True)
class Scene:
    """A pull in progress."""

    lab: Lab
    source: Node
    """The node that is currently sending the layer."""

    puller: Node
    layer: str


@dataclass(frozen=True)
class Fault:
    """A fault to inject during a pull."""

    name: str
    inflict: Callable[[Scene], None]
    holders: int = 2
    has_registry: bool = False
    """Whether the upstream registry is running during the pull."""

    needs_upstream: bool = False
    """Whether the rest of the layer can only come from the upstream registry."""

    is_from_the_start: bool = False
    """Whether the fault is injected before the pull starts. It may then affect any holder of the layer."""


@dataclass(frozen=True)
class Outcome:
    """The result of a pull."""

    succeeded: bool
    log: str
    peer_bytes: int
    """Blob bytes received from peers, according to the mirror's metrics."""

    upstream_bytes: int


def _kill(scene: Scene) -> None:
    scene.source.kill()


def _black_hole(scene: Scene) -> None:
    scene.source.namespace.black_hole(port=PEER_PORT)


def _reset(scene: Scene) -> None:
    scene.source.namespace.reset(port=PEER_PORT)


def _trickle(scene: Scene) -> None:
    scene.source.namespace.trickle(PEER_PORT, TRICKLE_RATE)


def _stop_process(scene: Scene) -> None:
    scene.source.process.signal(signal.SIGSTOP)


def _pause_process(scene: Scene) -> None:
    _stop_process(scene)
    time.sleep(PAUSE)  # noqa: TID251 - the length of the pause is the test
    scene.source.process.signal(signal.SIGCONT)


def _truncate(scene: Scene) -> None:
    os.truncate(scene.source.containerd.blob_path(scene.layer), 2 * MIDDLE)


def _shorten(scene: Scene) -> None:
    os.truncate(scene.source.containerd.blob_path(scene.layer), LAYER_SIZE - images.MIB)


def _lengthen(scene: Scene) -> None:
    os.truncate(scene.source.containerd.blob_path(scene.layer), LAYER_SIZE + images.MIB)


def _collect(scene: Scene) -> None:
    scene.source.containerd.blob_path(scene.layer).unlink()


def _terminate_source(scene: Scene) -> None:
    scene.source.process.signal(signal.SIGTERM)


def _kill_mirror(scene: Scene) -> None:
    scene.puller.kill()


def _terminate_mirror(scene: Scene) -> None:
    scene.puller.process.signal(signal.SIGTERM)


FAULTS: Sequence[Fault] = (
    Fault("source killed", _kill),
    Fault("source black-holed", _black_hole),
    Fault("source resets", _reset),
    Fault("source trickles", _trickle),
    Fault("source frozen", _stop_process),
    Fault("source ends early", _truncate),
    Fault("a holder's copy too short", _shorten, is_from_the_start=True),
    Fault("a holder's copy too long", _lengthen, is_from_the_start=True),
    Fault("source terminated", _terminate_source),
    Fault("blob collected while it is sent", _collect, holders=1),
    Fault("only source pauses in an outage", _pause_process, holders=1),
    Fault("only source killed", _kill, holders=1, has_registry=True, needs_upstream=True),
    Fault("only source black-holed", _black_hole, holders=1, has_registry=True, needs_upstream=True),
    Fault("only source resets", _reset, holders=1, has_registry=True, needs_upstream=True),
    Fault("only source trickles", _trickle, holders=1, has_registry=True, needs_upstream=True),
    Fault("only source ends early", _truncate, holders=1, has_registry=True, needs_upstream=True),
    Fault("own mirror killed", _kill_mirror, has_registry=True, needs_upstream=True),
    Fault("own mirror terminated", _terminate_mirror, has_registry=True),
)


def play(lab: Lab, fault: Fault, *, seed: int, local: bool = False) -> Outcome:
    """Pull a layer from its holders, inject the fault partway through, and wait for the pull to end."""
    puller = lab.nodes[-1]
    holders = lab.nodes[: fault.holders]
    image = images.image(seed, [LAYER_SIZE])
    layer = image.blobs[1].digest
    reference = lab.registry.push(image, f"faults/s{seed}", "v1")
    lab.start_nodes(nodes=[*holders, puller])
    for node in holders:
        node.containerd.pull(reference)
        puller.wait_holders(layer, node.name)
        puller.wait_holders(reference, node.name)
    # Wait until every ring owner knows all holders, because the puller may query any owner.
    puller.wait_settled()
    if not fault.has_registry:
        lab.registry.stop()
    lab.registry.forget()
    puller.namespace.limit_bandwidth(MEGABITS)
    before = {node.name: node.namespace.bytes_sent() for node in holders}
    if fault.is_from_the_start:
        fault.inflict(Scene(lab, holders[0], puller, layer))
    pull = puller.containerd.begin_pull(reference, log=lab.directory / "pull.log", local=local)
    wait_until(
        lambda: puller.containerd.ingested_bytes() >= MIDDLE,
        what=f"{MIDDLE} bytes of the layer at node {puller.name}",
        logs=[pull.log, puller.log],
        still_possible=pull.is_running,
    )
    source = max(holders, key=lambda node: node.namespace.bytes_sent() - before[node.name])
    if not fault.is_from_the_start:
        fault.inflict(Scene(lab, source, puller, layer))
    succeeded = pull.wait() == 0
    is_right = succeeded and puller.containerd.wrong_digests(image.digests) == []
    log = pull.log.read_text(errors="replace")
    return Outcome(is_right, log, peer_bytes(puller), lab.registry.blob_bytes(image))


def peer_bytes(node: Node) -> int:
    """Return the bytes that a node's mirror received from peers, or 0 if the mirror is not running."""
    try:
        return int(node.metrics().get("spegel_gossip_transfer_bytes_total", 0))
    except OSError:
        return 0
