"""A rolling update: three nodes on 1 Gbit/s links pull the next release of an image in turn, through CRI.

The parts are the contestants: `no_mirror`, `spegel`, and `ours` with `--warm-updates`. Each has its own
cluster, and they take turns, so that a change in the machine's speed affects them alike. The registry has no
link limit. A release keeps its base layer, and has five new layers of gzipped programs, 60 MB together.

Each round rolls out two releases. In `paced`, the later nodes wait until their mirrors are prepared, and that
wait is recorded as the head start. In `hurried`, each node pulls 1 s after the previous one has finished.

$LABS clusters run side by side (default: 1).
"""

from __future__ import annotations

import os
import time
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import lru_cache
from itertools import repeat
from statistics import median

from benchmarks import contestants, shapes
from benchmarks.contestants import BASELINES
from benchmarks.gigabit import NODE_MEGABITS, NODES
from benchmarks.harness import Bench, run
from benchmarks.rollouts import Cluster, Samples
from lab import kubelet
from lab.cluster import Lab
from lab.containerd import NEWEST
from lab.images import Artifact, image_of
from lab.node import Node
from lab.process import wait_until

BASE_LAYER = shapes.LAYERS[0]
NEW_LAYERS = (30_000_000, 15_000_000, 8_000_000, 5_000_000, 2_000_000)
CONTESTANTS = (*BASELINES, "ours")
CASES = ("paced", "hurried")
HURRIED_PAUSE = 1.0
POLL_INTERVAL = 0.25
"""Seconds between scrapes of a warming mirror, each of which costs it CPU time."""

WARMING_TIMEOUT = 300.0


class Fleet:
    """One contestant's nodes, which all run the same release between two updates."""

    def __init__(self, contestant: str, divisor: int, stack: ExitStack) -> None:
        self.samples: Samples = defaultdict(list)
        self._contestant = contestant
        self._divisor = divisor
        self._lab = stack.enter_context(Lab(nodes=NODES, containerd=NEWEST, is_stock=True))
        for node in self._lab.nodes:
            node.namespace.limit_bandwidth(NODE_MEGABITS)
        self._cluster = Cluster(self._lab, contestant, stack, flags=["--warm-updates"])
        self._version = 0
        self._cluster.join(self._lab.nodes)

    def start(self) -> None:
        """Give all nodes the first release, which has only the base layer."""
        self._reference, image = self._release(())
        with ThreadPoolExecutor() as pool:
            list(pool.map(self._pull, self._lab.nodes, repeat(self._reference), repeat(image)))

    def update(self, case: str) -> None:
        """Roll out the next release, and record its figures."""
        first, *others = self._lab.nodes
        reference, image = self._release(NEW_LAYERS)
        self._lab.registry.forget()
        cpu_before = self._cpu_seconds()
        figures = {"first node, seconds": self._pull(first, reference, image)}
        if case == "paced" and self._cluster.mirrors:
            figures["head start, seconds"] = self._wait_prepared(image)
        for position, node in zip(("second", "third"), others, strict=True):
            time.sleep(HURRIED_PAUSE if case == "hurried" else 0)
            figures[f"{position} node, seconds"] = self._pull(node, reference, image)
        for programs, seconds in self._cpu_seconds().items():
            figures[f"CPU seconds of {programs}"] = seconds - cpu_before[programs]
        figures["copies"] = self._lab.registry.blob_bytes(image) / (sum(NEW_LAYERS) / self._divisor)
        for name, value in figures.items():
            self.samples[f"{case}, {name}"].append(value)
        for node in self._lab.nodes:
            kubelet.remove(node, self._reference)
            node.containerd.collect_garbage()
        self._reference = reference

    def _release(self, sizes: tuple[int, ...]) -> tuple[str, Artifact]:
        self._version += 1
        tag = f"v{self._version}"
        image = _image(tag, sizes, self._divisor)
        return self._lab.registry.push(image, "bench/app", tag), image

    def _pull(self, node: Node, reference: str, image: Artifact) -> float:
        """Return the seconds until the image is unpacked, so that a container could start."""
        started_at = time.monotonic()
        if (outcome := kubelet.pull(node, reference)).image_id != image.blobs[0].digest:
            raise RuntimeError(f"node {node.name} did not get {reference}: {outcome}")
        return time.monotonic() - started_at

    def _wait_prepared(self, image: Artifact) -> float:
        """Return the seconds until the other nodes have warmed the image or, with Spegel, can find it."""
        first, *others = self._lab.nodes
        started_at = time.monotonic()

        def are_warm() -> bool:
            time.sleep(POLL_INTERVAL)
            # The previous release is no longer warm, because these nodes have pulled it.
            return all(node.metrics()["spegel_gossip_warm_images"] for node in others)

        if self._contestant == "spegel":
            contestants.wait_advertised("spegel", first, others, image)
        else:
            wait_until(are_warm, what="the image to be warm", timeout=WARMING_TIMEOUT, logs=[others[0].log])
        return time.monotonic() - started_at

    def _cpu_seconds(self) -> dict[str, float]:
        return {
            "mirrors": self._cluster.cpu_seconds(),
            "containerds": sum(node.containerd.cpu_seconds() for node in self._lab.nodes),
        }


@lru_cache(maxsize=1)
def _image(tag: str, sizes: tuple[int, ...], divisor: int) -> Artifact:
    base = shapes.layers("base", [BASE_LAYER // divisor])
    return image_of(base + shapes.layers(tag, [size // divisor for size in sizes]), tag, "amd64")


def measure(bench: Bench) -> None:
    wanted = filter(bench.wants, CONTESTANTS)
    names = [name for name in wanted if contestants.is_available(bench, name)]
    divisor = 20 if bench.is_short else 1
    with ExitStack() as stack, ThreadPoolExecutor(int(os.environ.get("LABS", "1"))) as pool:
        for size in (BASE_LAYER, *NEW_LAYERS):
            shapes.archive(size // divisor)  # once, before the threads need it
        fleets = {name: Fleet(name, divisor, stack) for name in names}
        list(pool.map(Fleet.start, fleets.values()))
        for number in range(bench.rounds):
            for case in CASES:
                bench.progress(f"round {number + 1}: {case}")
                list(pool.map(Fleet.update, fleets.values(), repeat(case)))
            for name in names:
                bench.run_part(name, _report, name, {one: fleets[one].samples for one in names})


def _report(bench: Bench, name: str, results: dict[str, Samples]) -> None:
    contestants.record_version(bench, name)
    for figure, values in results[name].items():
        bench.figure(figure, values)
    if name != "ours":
        return
    for case in CASES:
        bench.at_most(f"{case}, copies", max(results[name][f"{case}, copies"]), 1.1)
    if "no_mirror" in results:
        ours, theirs = (median(_later_pulls(results[one])) for one in (name, "no_mirror"))
        bench.at_most("paced, later pulls relative to no mirror", ours / theirs, 0.1)


def _later_pulls(samples: Samples) -> list[float]:
    return samples["paced, second node, seconds"] + samples["paced, third node, seconds"]


if __name__ == "__main__":
    run("updates", __doc__ or "", measure)
