"""Nodes on 1 Gbit/s links pull a new image through CRI, while their CPUs are the limit. Needs cgroup v1.

In the parts `IMAGE_REQUEST`, such as `programs_100m`, four nodes pull beside busy pods, and a fifth does so
with no mirror. The cluster has measured the registry before, while the CPUs were free. Each node gets
an equal share of the machine, and divides it as the kubelet does: containerd has the weight of system.slice,
the mirror that of its request, and the busy pods request the rest. The image `programs` has 80 MB, and
`small_files`, which is slow to unpack, has 27 MB. `random_bytes` has 80 MB, and is quick to unpack.

In `half_busy`, only two of the four nodes have busy pods, and all pull `programs` at 100m. The idle nodes
are compared with a sixth node, which is idle and has no mirror.

In `first_herd`, eight newly started mirrors pull four layers of 25 MB. There are no busy pods, and each
program has the same weight.

Each part ends in `-ours`, or in `-before` for the checkout at $BEFORE.
"""

import os
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, ExitStack, contextmanager
from itertools import compress
from pathlib import Path
from statistics import median
from typing import NamedTuple

from benchmarks import contestants, shapes, weights
from benchmarks.harness import Bench, run, time_bound
from lab import kubelet
from lab.cluster import Lab
from lab.containerd import NEWEST
from lab.images import Artifact
from lab.node import Node

NODES, HERD_NODES = 4, 8
NODE_MEGABITS = 1000.0
HERD_LAYERS = [25_000_000] * 4
IMAGES = {
    "programs": (shapes.LAYERS, shapes.PROGRAMS),
    "small_files": ([size // 3 for size in shapes.LAYERS], shapes.SMALL_FILES),
    "random_bytes": (shapes.LAYERS, shapes.RANDOM_BYTES),
}
SAMPLE = [25_000_000]
CHART_REQUEST = 100
CASES = [*((files, CHART_REQUEST) for files in IMAGES), ("programs", 500), ("programs", 1000)]
"""The image, and the mirror's request in millicores."""

MAX_COPIES = 1.05
AIM = 1.5
"""The target for the median time relative to no mirror, at a request that follows the manual's advice.

No such round may exceed the time bound either.
"""

GUARDS = {"programs": 2.75, "small_files": 1.6, "random_bytes": 3.75}
"""The targets at the chart's request only catch a regression. They are a quarter above 0.20.0's medians."""


class Round(NamedTuple):
    seconds: list[float]
    copies: float


@contextmanager
def _beside_busy_pods(
    nodes: Sequence[Node], *, mirrored: Sequence[Node], busy: Sequence[Node], request: int
) -> Iterator[None]:
    cores = len(os.sched_getaffinity(0))
    # A node whose share of this machine is too small for a larger request stands for a larger node.
    others = max(CHART_REQUEST, 1000 * cores // len(nodes) - CHART_REQUEST)
    with weights.exclusive() as parent, ExitStack() as stack:

        def add(path: Path, millicores: int, *pids: int) -> Path:
            return stack.enter_context(weights.cgroup(path, weights.weight_of(millicores), *pids))

        for node in nodes:
            root = add(parent / node.name, 1000)
            add(root / "system.slice", 1000, node.containerd.process.pid)
            pods = add(root / "kubepods", others + request)
            if node in busy:
                add(pods / "busy", others, *stack.enter_context(weights.busy_loops(cores)))
            if node in mirrored:
                add(pods / "mirror", request, node.process.pid)
        yield


@contextmanager
def _with_equal_weights(nodes: Sequence[Node]) -> Iterator[None]:
    with weights.exclusive() as parent, ExitStack() as stack:
        for pid in (one.process.pid for node in nodes for one in (node, node.containerd)):
            stack.enter_context(weights.cgroup(parent / str(pid), weights.CORE, pid))
        yield


def _pull(lab: Lab, nodes: Sequence[Node], image: Artifact, load: AbstractContextManager[object]) -> Round:
    reference = lab.registry.push(image, f"bench/{image.blobs[0].digest[-12:]}")
    lab.registry.forget()

    def pull(node: Node) -> float:
        started_at = time.monotonic()
        if (outcome := kubelet.pull(node, reference)).image_id != image.blobs[0].digest:
            raise RuntimeError(f"the pull on node {node.name} failed: {outcome}")
        return time.monotonic() - started_at

    with load, ThreadPoolExecutor(len(nodes)) as pool:
        seconds = list(pool.map(pull, nodes))
    for node in nodes:
        kubelet.remove(node, reference)
    return Round(seconds, lab.registry.blob_bytes(image) / sum(blob.size for blob in image.blobs))


@contextmanager
def _lab(nodes: int) -> Iterator[Lab]:
    with Lab(nodes=nodes, containerd=NEWEST, is_stock=True) as lab:
        for node in lab.nodes:
            node.namespace.limit_bandwidth(NODE_MEGABITS)
        yield lab


def _scaled(bench: Bench, sizes: Sequence[int]) -> list[int]:
    return [size // 20 if bench.is_short else size for size in sizes]


def _rounds(bench: Bench, name: str, files: str, request: int, *, is_busy: Sequence[bool]) -> list[Round]:
    """Pull on a node for each of `is_busy`. Only the first `NODES` have a mirror, and count as copies."""
    (sizes, sources), rounds = IMAGES[files], []
    with _lab(len(is_busy)) as lab, contestants.started(lab, name, nodes=(mirrored := lab.nodes[:NODES])):
        busy = list(compress(lab.nodes, is_busy))
        # Two nodes suffice to measure the registry.
        for node in mirrored[:2]:
            _pull(lab, [node], shapes.image(f"sample-{node.name}", SAMPLE), weights.exclusive())
        for number in range(bench.rounds):
            image = shapes.image(f"busy-{bench.seed}-{number}", _scaled(bench, sizes), sources)
            load = _beside_busy_pods(lab.nodes, mirrored=mirrored, busy=busy, request=request)
            seconds, copies = _pull(lab, lab.nodes, image, load)
            rounds.append(Round(seconds, copies - (len(lab.nodes) - NODES)))
    _report_copies(bench, name, rounds)
    return rounds


def _report_copies(bench: Bench, name: str, rounds: Sequence[Round]) -> None:
    contestants.record_version(bench, name)
    bench.figure("copies", [one.copies for one in rounds])
    if name == "ours":
        bench.at_most("most copies", max(one.copies for one in rounds), MAX_COPIES)


def _report_times(
    bench: Bench, name: str, limit: float, times: Sequence[tuple[float, float]], label: str = ""
) -> None:
    """Record each round's pair of times: that of the slowest node with a mirror, and that with no mirror."""
    ratios = [ours / plain for ours, plain in times]
    bench.figure(f"{label}seconds with no mirror", [plain for _, plain in times])
    bench.figure(f"{label}time relative to no mirror", ratios)
    if name == "ours":
        bench.at_most(f"{label}median time relative to no mirror", median(ratios), limit)
    if name == "ours" and limit == AIM:
        late = sum(ours > time_bound(plain) for ours, plain in times)
        bench.at_most(f"{label}rounds beyond the time bound", late, 0)


def busy_nodes(bench: Bench, name: str, files: str, request: int) -> None:
    rounds = _rounds(bench, name, files, request, is_busy=[True] * (NODES + 1))
    limit = GUARDS[files] if request == CHART_REQUEST else AIM
    _report_times(bench, name, limit, [(max(seconds[:NODES]), seconds[NODES]) for seconds, _ in rounds])


def half_busy(bench: Bench, name: str) -> None:
    rounds = _rounds(bench, name, "programs", CHART_REQUEST, is_busy=[True, False] * (NODES // 2 + 1))
    for first, label in enumerate(("", "idle nodes, ")):
        times = [(max(seconds[first:NODES:2]), seconds[NODES + first]) for seconds, _ in rounds]
        _report_times(bench, name, AIM, times, label)


def first_herd(bench: Bench, name: str) -> None:
    rounds = []
    with _lab(HERD_NODES) as lab:
        for number in range(bench.rounds):
            image = shapes.image(f"herd-{bench.seed}-{number}", _scaled(bench, HERD_LAYERS))
            with contestants.started(lab, name):
                rounds.append(_pull(lab, lab.nodes, image, _with_equal_weights(lab.nodes)))
    _report_copies(bench, name, rounds)
    bench.figure("seconds", [max(one.seconds) for one in rounds])


def measure(bench: Bench) -> None:
    weights.require_cgroups()
    for name in ("before", "ours"):
        if contestants.is_available(bench, name):
            for files, request in CASES:
                bench.run_part(f"{files}_{request}m-{name}", busy_nodes, name, files, request)
            bench.run_part(f"half_busy-{name}", half_busy, name)
            bench.run_part(f"first_herd-{name}", first_herd, name)


if __name__ == "__main__":
    run("busy", __doc__ or "", measure)
