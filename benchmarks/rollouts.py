"""Four nodes pull from a registry that has half of one node's bandwidth.

The parts are `slow-no_mirror`, `slow-spegel`, `slow-ours`, and `slow-before` for the checkout at $BEFORE.

Each round of a part takes a new cluster through these cases. `first`: all nodes pull a new image (only our
mirrors, since the others learn nothing from it). `lone`: one node pulls another. `held`: the other three
follow. `cold`: all pull a third image. `new node`: a fifth node joins, and pulls that one.
$LABS clusters run side by side (default: 3).
"""

import os
import time
from collections import defaultdict
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from itertools import product, repeat
from statistics import median

from benchmarks import contestants, shapes
from benchmarks.contestants import BASELINES
from benchmarks.harness import Bench, Samples, run, side_by_side
from benchmarks.programs import chart_mebibytes, peak_mebibytes
from lab import kubelet
from lab.cluster import Lab
from lab.containerd import NEWEST
from lab.images import Artifact
from lab.node import Node
from lab.process import Process

NODES = 4
LAYERS = [size // 2 for size in shapes.LAYERS]
NODE_MEGABITS = 50.0
SLOW_REGISTRY_MEGABITS = 25.0
TCP_PAYLOAD = 1448 / 1514
"""The share of an Ethernet link's bytes that TCP delivers."""

MIRROR_NICENESS = -10
"""On shared cores, other nodes' unpacking could delay a mirror. Spegel gives a lookup only 20 ms."""

IDEAL_COPIES = {"first": 1, "cold": 1, "held": 0, "new node": 0}

PIECES_MIB = 32
"""The budget for pieces that wait for containerd. The peak should exceed the chart's request by no more."""


def measure(bench: Bench) -> None:
    wanted = [name for name in (*BASELINES, "ours", "before") if bench.wants(f"slow-{name}")]
    names = [name for name in wanted if contestants.is_available(bench, name)]
    layers = [size // 20 for size in LAYERS] if bench.is_short else LAYERS
    for size in layers:
        shapes.archive(size)  # once, before the workers fork
    results: dict[str, Samples] = {name: defaultdict(list) for name in names}
    with side_by_side(3) as pool:
        rounds = [
            (name, pool.submit(run_round, name, layers, f"{bench.seed}-{number}"))
            for number, name in product(range(bench.rounds), names)
        ]
        for name, figures in rounds:
            with bench.part(f"slow-{name}"):
                for figure, value in figures.result().items():
                    results[name][figure].append(value)
                report(bench, name, sum(layers), results[name])


def run_round(name: str, layers: Sequence[int], label: str) -> dict[str, float]:
    with Lab(nodes=NODES + 1, containerd=NEWEST, is_stock=True) as lab, ExitStack() as stack:
        for node in lab.nodes:
            node.namespace.limit_bandwidth(NODE_MEGABITS)
        lab.registry.namespace.limit_bandwidth(SLOW_REGISTRY_MEGABITS)
        *nodes, newcomer = lab.nodes
        cluster = Cluster(lab, name, stack)
        cluster.join(nodes)
        if name not in BASELINES:
            cluster.push(f"first-{label}", layers)
            cluster.pull("first", nodes)
        image = cluster.push(f"held-{label}", layers)
        if cluster.mirrors:  # with no mirror, `lone` is the same as `new node`
            cluster.pull("lone", nodes[:1])
            contestants.wait_advertised(name, nodes[0], nodes[1:], image)
        cluster.pull("held", nodes[1:])
        cluster.push(f"cold-{label}", layers)
        cluster.pull("cold", nodes)
        cluster.join([newcomer])
        cluster.pull("new node", [newcomer])
        return cluster.figures


class Cluster:
    """A lab with one contestant's mirrors. It collects the figures of its pulls."""

    def __init__(self, lab: Lab, contestant: str, stack: ExitStack, *, flags: Sequence[str] = ()) -> None:
        self._lab, self._contestant, self._stack, self._flags = lab, contestant, stack, flags
        self.mirrors: dict[Node, Process] = {}
        self.figures: dict[str, float] = {}

    def join(self, nodes: Sequence[Node]) -> None:
        started = contestants.started(
            self._lab, self._contestant, flags=self._flags, nodes=nodes, members=list(self.mirrors)
        )
        self.mirrors |= self._stack.enter_context(started)
        for mirror in self.mirrors.values():
            os.setpriority(os.PRIO_PGRP, mirror.pid, MIRROR_NICENESS)

    def push(self, name: str, layers: Sequence[int]) -> Artifact:
        self._image = shapes.image(name, layers)
        self._reference = self._lab.registry.push(self._image, f"bench/{name}")
        return self._image

    def pull(self, case: str, nodes: Sequence[Node]) -> None:
        """Pull the latest image on the nodes at once. The times are those of the last node."""
        registry, blobs = self._lab.registry, self._image.blobs
        registry.forget()
        cpu_before, started_at = self.cpu_seconds(), time.time()
        with ThreadPoolExecutor(len(nodes)) as pool:
            outcomes = list(pool.map(kubelet.pull, nodes, repeat(self._reference)))
        seconds = time.time() - started_at
        if any(outcome.image_id != blobs[0].digest for outcome in outcomes):
            raise RuntimeError(f"a pull of the case {case!r} failed: {outcomes}")
        files = [node.containerd.blob_path(blob.digest) for node, blob in product(nodes, blobs)]
        self.figures |= {
            f"{case}, seconds": seconds,
            f"{case}, download seconds": max(file.stat().st_mtime for file in files) - started_at,
            f"{case}, copies": registry.blob_bytes(self._image) / sum(blob.size for blob in blobs),
        }
        if self.mirrors:
            self.figures[f"{case}, CPU seconds of all mirrors"] = self.cpu_seconds() - cpu_before
            self.figures["peak MiB"] = max(map(peak_mebibytes, self.mirrors.values()))

    def remove(self) -> None:
        """Remove the latest image everywhere, so that its writeback cannot slow the next pull."""
        with ThreadPoolExecutor() as pool:
            list(pool.map(kubelet.remove, self._lab.nodes, repeat(self._reference)))

    def cpu_seconds(self) -> float:
        return sum(mirror.cpu_seconds() for mirror in self.mirrors.values())


def report(bench: Bench, name: str, size: int, samples: Samples) -> None:
    contestants.record_version(bench, name)
    for figure, values in samples.items():
        bench.figure(figure, values)
    if name != "ours":
        return
    bench.at_most("peak MiB", max(samples["peak MiB"]), chart_mebibytes("requests") + PIECES_MIB)
    for case, copies in IDEAL_COPIES.items():
        # A first herd tries the unmeasured registry with a small layer.
        tolerance = 0.1 if case == "first" else 0.05
        bench.at_most(f"{case}, copies", max(samples[f"{case}, copies"]), copies + tolerance)
        rate = (SLOW_REGISTRY_MEGABITS if copies else NODE_MEGABITS) * 1e6 / 8 * TCP_PAYLOAD
        ratio = median(samples[f"{case}, download seconds"]) / (size / rate)
        bench.at_most(f"{case}, download time relative to the link's bound", ratio, 1.3)


if __name__ == "__main__":
    run("rollouts", __doc__ or "", measure)
