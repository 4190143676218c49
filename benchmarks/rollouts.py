"""Four nodes pull an image with the layer sizes of node:22-slim, on links that are slower than the CPUs.

Parts are named REGISTRY-CONTESTANT, such as `slow-spegel`. The `slow` registry has half of one node's
bandwidth, and the `fast` one has no limit. The contestants are `no_mirror`, `spegel`, `ours`, and `before`
for the checkout at $BEFORE.

Each round of a part takes a new cluster through these cases. `first`: all nodes pull a new image (only our
mirrors, since the others learn nothing from it). `lone`: one node pulls another. `held`: the other three
follow. `cold`: all pull a third image. `new node`: a fifth node joins, and pulls that one.
$LABS clusters run side by side (default: 1).
"""

import os
import time
from collections import defaultdict
from collections.abc import Mapping, Sequence
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from contextlib import ExitStack
from itertools import product, repeat
from multiprocessing import get_context
from statistics import median
from typing import NamedTuple

from benchmarks import contestants, shapes
from benchmarks.contestants import BASELINES
from benchmarks.harness import Bench, run
from benchmarks.programs import peak_mebibytes
from lab import kubelet
from lab.cluster import Lab
from lab.containerd import NEWEST
from lab.images import Artifact
from lab.node import Node
from lab.process import Process

NODES = 4
NODE_MEGABITS = 50.0
SLOW_REGISTRY_MEGABITS = 25.0
TCP_PAYLOAD = 1448 / 1514
"""The share of an Ethernet link's bytes that TCP delivers."""

MIRROR_NICENESS = -10
"""On shared cores, other nodes' unpacking could delay a mirror. Spegel gives a lookup only 20 ms."""

IDEAL_COPIES = {"first": 1, "cold": 1, "held": 0, "new node": 0}

Samples = dict[str, list[float]]


class Part(NamedTuple):
    registry: str
    contestant: str

    def __str__(self) -> str:
        return "-".join(self)


def measure(bench: Bench) -> None:
    names = [name for name in (*BASELINES, "ours", "before") if contestants.is_available(bench, name)]
    every_part = map(Part._make, product(("slow", "fast"), names))
    parts = [part for part in every_part if bench.wants(str(part))]
    divisor = 20 if bench.is_short else 1
    layers = [size // divisor for size in shapes.LAYERS]
    for size in layers:
        shapes.archive(size)  # once, before the workers fork
    results: dict[Part, Samples] = defaultdict(lambda: defaultdict(list))
    with ProcessPoolExecutor(int(os.environ.get("LABS", "1")), get_context("fork")) as pool:
        rounds = [
            (part, pool.submit(run_round, part, layers, f"{bench.seed}-{number}"))
            for number, part in product(range(bench.rounds), parts)
        ]
        for part, figures in rounds:
            with bench.part(str(part)):
                for name, value in figures.result().items():
                    results[part][name].append(value)
                report(bench, part, sum(layers), results)


def run_round(part: Part, layers: Sequence[int], label: str) -> dict[str, float]:
    with Lab(nodes=NODES + 1, containerd=NEWEST, is_stock=True) as lab, ExitStack() as stack:
        for node in lab.nodes:
            node.namespace.limit_bandwidth(NODE_MEGABITS)
        if part.registry == "slow":
            lab.registry.namespace.limit_bandwidth(SLOW_REGISTRY_MEGABITS)
        *nodes, newcomer = lab.nodes
        cluster = Cluster(lab, part.contestant, stack)
        cluster.join(nodes)
        if part.contestant not in BASELINES:
            cluster.push(f"first-{label}", layers)
            cluster.pull("first", nodes)
        image = cluster.push(f"held-{label}", layers)
        if cluster.mirrors:  # with no mirror, `lone` is the same as `new node`
            cluster.pull("lone", nodes[:1])
            contestants.wait_advertised(part.contestant, nodes[0], nodes[1:], image)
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


def report(bench: Bench, part: Part, size: int, results: Mapping[Part, Samples]) -> None:
    samples, no_mirror = results[part], part._replace(contestant="no_mirror")
    baseline = results.get(no_mirror) or bench.saved_figures(str(no_mirror))
    contestants.record_version(bench, part.contestant)
    for name, values in samples.items():
        bench.figure(name, values)
    if part.contestant != "ours":
        return
    bench.at_most("peak MiB", max(samples["peak MiB"]), 128)
    for case, copies in IDEAL_COPIES.items():
        # A first herd tries the unmeasured registry with a small layer.
        tolerance = 0.1 if case == "first" else 0.02
        bench.at_most(f"{case}, copies", max(samples[f"{case}, copies"]), copies + tolerance)
        if part.registry == "slow":
            rate = (SLOW_REGISTRY_MEGABITS if copies else NODE_MEGABITS) * 1e6 / 8 * TCP_PAYLOAD
            ratio = median(samples[f"{case}, download seconds"]) / (size / rate)
            bench.at_most(f"{case}, download time relative to the link's bound", ratio, 1.15)
        elif baseline:
            theirs = baseline[f"{'cold' if case == 'first' else case}, seconds"]
            ratio = median(samples[f"{case}, seconds"]) / median(theirs)
            bench.at_most(f"{case}, time relative to no mirror", ratio, 1.25)


if __name__ == "__main__":
    run("rollouts", __doc__ or "", measure)
