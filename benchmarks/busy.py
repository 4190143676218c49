"""Four nodes on 1 Gbit/s links pull a new image through CRI, beside six spinning processes for each core.

A fifth node pulls it at the same time with no mirror. The cluster has measured the registry before, while the
CPUs were free. The parts are `ours`, and `before` for the checkout at $BEFORE.
"""

from __future__ import annotations

import os
import subprocess
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from statistics import median

from benchmarks import contestants, shapes
from benchmarks.harness import Bench, run
from lab import kubelet
from lab.cluster import Lab
from lab.containerd import NEWEST
from lab.node import Node

NODES = 4
NODE_MEGABITS = 1000.0
LOOPS_PER_CORE = 6
LAYERS = [2 * size for size in shapes.SHAPES["runtime"]]


@contextmanager
def busy_cpus(loops_per_core: int) -> Iterator[None]:
    """Run busy loops. Each has its own session, as the lab's programs do, and so an equal share."""
    with ExitStack() as stack:
        for _ in range(loops_per_core * len(os.sched_getaffinity(0))):
            loop = subprocess.Popen(["sh", "-c", "ulimit -t 60; while :; do :; done"], start_new_session=True)
            stack.callback(stack.enter_context(loop).kill)
        yield


def _pull(
    lab: Lab, nodes: Sequence[Node], label: str, layers: Sequence[int], *, loops_per_core: int
) -> tuple[list[float], float]:
    """Pull a new image, and return each node's seconds and the registry's copies."""
    image = shapes.image(label, layers)
    reference = lab.registry.push(image, f"bench/{label}")
    lab.registry.forget()

    def pull(node: Node) -> float:
        started_at = time.monotonic()
        if (outcome := kubelet.pull(node, reference)).image_id != image.blobs[0].digest:
            raise RuntimeError(f"the pull on node {node.name} failed: {outcome}")
        return time.monotonic() - started_at

    with busy_cpus(loops_per_core), ThreadPoolExecutor(len(nodes)) as pool:
        seconds = list(pool.map(pull, nodes))
    for node in nodes:
        kubelet.remove(node, reference)
    return seconds, lab.registry.blob_bytes(image) / sum(blob.size for blob in image.blobs)


def measure_contestant(bench: Bench, name: str) -> None:
    layers = [size // 20 for size in LAYERS] if bench.is_short else LAYERS
    copies, ratios = [], []
    with Lab(nodes=NODES + 1, containerd=NEWEST, is_stock=True) as lab:
        for node in lab.nodes:
            node.namespace.limit_bandwidth(NODE_MEGABITS)
        with contestants.started(lab, name, nodes=lab.nodes[:NODES]):
            _pull(lab, lab.nodes[:NODES], "first", layers, loops_per_core=0)
            for number in range(bench.rounds):
                label = f"busy-{bench.seed}-{number}"
                (*ours, alone), sent = _pull(lab, lab.nodes, label, layers, loops_per_core=LOOPS_PER_CORE)
                copies.append(sent - 1)  # the fifth node's copy
                ratios.append(max(ours) / alone)
    contestants.record_version(bench, name)
    bench.figure("copies", copies)
    bench.figure("time relative to no mirror", ratios)
    if name == "ours":
        bench.at_most("copies", max(copies), 1.05)
        bench.at_most("median time relative to no mirror", median(ratios), 1.25)


def measure(bench: Bench) -> None:
    for name in ("before", "ours"):
        if bench.wants(name) and contestants.is_available(bench, name):
            bench.run_part(name, measure_contestant, name)


if __name__ == "__main__":
    run("busy", __doc__ or "", measure)
