"""Each node pulls many private images at once, as after a drain or a reboot.

The parts are `SHAPE_NODES-CONTESTANT`, such as `tiny_3-ours`, for one, three and six nodes. `tiny` has 30
images with two layers of 200 kB. `real` has 20 images that share base layers, at a tenth of their real size.

Each round takes a new cluster through two cases. `new`: all nodes pull all images. `new node`: one more node
joins, and pulls them while the registry is slow.
"""

import os
import time
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import dataclass
from itertools import cycle, product
from math import inf
from statistics import median

from benchmarks import contestants, shapes
from benchmarks.contestants import BASELINES
from benchmarks.harness import Bench, Samples, run, time_bound
from benchmarks.programs import busy_cpu_seconds
from benchmarks.pulls import BUSY
from lab import images, kubelet
from lab.cluster import Lab
from lab.containerd import NEWEST
from lab.images import Artifact
from lab.node import Node
from lab.process import Process
from lab.tokens import LOGIN

NODES = (1, 3, 6)
TINY_IMAGES, TINY_LAYERS = 30, (200_000, 200_000)

REAL_IMAGES = 20
_DEBIAN = 2_820_000
BASES = ((360_000,), (_DEBIAN,), (_DEBIAN, 330, 4_990_000, 170_000), (_DEBIAN, 350_000, 1_370_000))
"""A tenth of the layer sizes of Alpine, of Debian, and of the slim Node.js and Python images."""

OWN_LAYERS = ((1_500_000,), (600_000, 40_000), (120_000,), (900_000, 200_000, 500), (30_000,))

MIRROR_CPU = "CPU ms of the mirrors per pull"
CONTAINERD_CPU = "CPU ms of the containerds per pull"
PER_REPOSITORY = "copies for each repository"
"""A base layer counts for each repository, because the mirror shares a layer only within a repository."""


def tiny_images(label: str) -> list[Artifact]:
    return [images.image(f"{label}-{number}", TINY_LAYERS) for number in range(TINY_IMAGES)]


def real_images(label: str) -> list[Artifact]:
    return [
        images.image_of(
            [*shapes.layers(label, base), *shapes.layers(f"{label}-{number}", own)],
            f"{label}-{number}",
            "amd64",
        )
        for number, base, own in zip(range(REAL_IMAGES), cycle(BASES), cycle(OWN_LAYERS))
    ]


@dataclass(frozen=True, kw_only=True)
class Shape:
    """The rates are in Mbit/s."""

    make: Callable[[str], list[Artifact]]
    node_rate: float
    all_nodes_rate: float
    """What the links of all nodes carry together while all pull, so that the shared cores can keep up."""

    registry_rate: float
    slow_registry_rate: float


SHAPES = {
    "tiny": Shape(
        make=tiny_images, node_rate=1000, all_nodes_rate=inf, registry_rate=80, slow_registry_rate=10
    ),
    "real": Shape(
        make=real_images, node_rate=20, all_nodes_rate=40, registry_rate=1000, slow_registry_rate=7
    ),
}


def run_round(shape: Shape, count: int, name: str, made: Sequence[Artifact]) -> dict[str, float]:
    with Lab(nodes=count + 1, containerd=NEWEST, is_stock=True) as lab, ExitStack() as stack:
        lab.registry.start(is_private=True)
        wanted = {lab.registry.push(one, f"team/app{number}"): one for number, one in enumerate(made)}
        for node in lab.nodes:
            node.namespace.limit_bandwidth(min(shape.node_rate, shape.all_nodes_rate / count))
        *nodes, newcomer = lab.nodes
        # Spegel is not ready without a peer.
        first = lab.nodes if (name, count) == ("spegel", 1) else nodes
        mirrors = stack.enter_context(contestants.started(lab, name, nodes=first))
        figures = {"new": _pull_all(lab, nodes, wanted, mirrors, shape.registry_rate)}
        for node in lab.nodes:
            node.namespace.limit_bandwidth(shape.node_rate)
        if newcomer not in first:
            mirrors |= stack.enter_context(contestants.started(lab, name, nodes=[newcomer], members=nodes))
        figures["new node"] = _pull_all(lab, [newcomer], wanted, mirrors, shape.slow_registry_rate)
    return {f"{case}, {figure}": value for case in figures for figure, value in figures[case].items()}


def _pull_all(
    lab: Lab,
    nodes: Sequence[Node],
    wanted: Mapping[str, Artifact],
    mirrors: Mapping[Node, Process],
    rate: float,
) -> dict[str, float]:
    """The time is that of the last pull. A copy is what one node needs."""
    programs = {CONTAINERD_CPU: [node.containerd.process for node in nodes], MIRROR_CPU: [*mirrors.values()]}

    def cpu_seconds() -> dict[str, float]:
        return {
            figure: sum(one.cpu_seconds() for one in those) for figure, those in programs.items() if those
        }

    def pull(node: Node, reference: str) -> None:
        if (outcome := kubelet.pull(node, reference, LOGIN)).image_id != wanted[reference].blobs[0].digest:
            raise RuntimeError(f"the pull of {reference} on node {node.name} failed: {outcome.error}")

    lab.registry.namespace.limit_bandwidth(rate)
    lab.registry.forget()
    os.sync()
    pulls = [(node, reference) for reference, node in product(wanted, nodes)]
    cpu_before, busy_before, started_at = cpu_seconds(), busy_cpu_seconds(), time.monotonic()
    with ThreadPoolExecutor(len(pulls)) as pool:
        list(pool.map(pull, *zip(*pulls, strict=True)))
    seconds = time.monotonic() - started_at
    sent, blobs = lab.registry.blob_bytes(), [blob for one in wanted.values() for blob in one.blobs]
    return {
        "seconds": seconds,
        BUSY: (busy_cpu_seconds() - busy_before) / seconds,
        **{figure: 1000 * (now - cpu_before[figure]) / len(pulls) for figure, now in cpu_seconds().items()},
        "copies": sent / sum({blob.digest: blob.size for blob in blobs}.values()),
        PER_REPOSITORY: sent / sum(blob.size for blob in blobs),
    }


def report(bench: Bench, shape: str, count: int, name: str, results: Mapping[str, Samples]) -> None:
    contestants.record_version(bench, name)
    for figure, values in results[name].items():
        bench.figure(figure, values)
    if name != "ours":
        return

    def of(contestant: str, figure: str) -> float:
        return median(results[contestant][figure])

    if shape == "real":
        bench.at_most(f"new, most {PER_REPOSITORY}", max(results[name][f"new, {PER_REPOSITORY}"]), 1.1)
    if "no_mirror" in results:
        plain = of("no_mirror", "new, seconds")
        limit = round(1.25 * plain + 0.5, 1) if shape == "real" else time_bound(plain)
        bench.at_most("new, median seconds", of(name, "new, seconds"), limit)
    for other, ratio in (("no_mirror", 0.5), ("spegel", 1.0)):
        if other in results:
            value = of(name, "new node, seconds") / of(other, "new node, seconds")
            bench.at_most(f"new node, time relative to {other}", value, ratio)
    if "before" in results and (shape, count) == ("tiny", 3):
        value = of(name, f"new, {MIRROR_CPU}") / of("before", f"new, {MIRROR_CPU}")
        bench.at_most("new, CPU time relative to before", value, 0.5)


def measure(bench: Bench) -> None:
    for shape, count in product(SHAPES, NODES):
        wanted = [name for name in (*BASELINES, "before", "ours") if bench.wants(f"{shape}_{count}-{name}")]
        results: dict[str, Samples] = {
            name: defaultdict(list) for name in wanted if contestants.is_available(bench, name)
        }
        # The contestants take turns, because a machine's speed drifts.
        for number, name in product(range(bench.rounds), results):
            made = SHAPES[shape].make(f"{bench.seed}-{number}")[: 3 if bench.is_short else None]
            with bench.part(f"{shape}_{count}-{name}"):
                for figure, value in run_round(SHAPES[shape], count, name, made).items():
                    results[name][figure].append(value)
                report(bench, shape, count, name, results)


if __name__ == "__main__":
    run("starts", __doc__ or "", measure)
