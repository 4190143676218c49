"""A rolling update of four nodes, each with its own slow link, disk and decompressor.

The parts are named `one_by_one-CONTESTANT`. The contestants are `no_mirror`, `spegel`, `unwarmed` (this
checkout with its defaults), and `ours` and `before` ($BEFORE), both with `--warm-updates`. `no_mirror` always
runs, because its median pull is the unit of the waits.

The update keeps the base layer, and has 12 MB in five new layers. Each node pulls through CRI, 1 s after the
previous node has finished. The registry has no link limit. $LABS clusters run side by side (default: 3).
"""

import subprocess
import tempfile
import time
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from itertools import product, repeat
from statistics import median
from typing import NamedTuple

from benchmarks import contestants, shapes
from benchmarks.harness import Bench, Samples, run, side_by_side
from benchmarks.rollouts import NODE_MEGABITS, NODES, Cluster
from lab import kubelet, pacing, warming
from lab.cluster import Lab
from lab.containerd import NEWEST
from lab.images import MIB, Artifact, image_of
from lab.node import Node

DISK_RATE = 6.25 * MIB
UNPACK_RATE = 3e6
"""Compressed bytes a second. The link, the disk and this rate are a twentieth of a cloud node's."""

PAUSE = 1.0
BASE_LAYER = 3_000_000
NEW_LAYERS = (6_000_000, 3_000_000, 1_600_000, 1_000_000, 400_000)

MAX_COPIES = 1.1
MAX_WAIT = 1.5
MAX_FIRST_WAIT = 1.15
"""The targets for the sum of all nodes' waits and for the first node's wait, in pulls with no mirror."""

CONTESTANTS = ("no_mirror", "unwarmed", "ours", "before", "spegel")
WARMING = ("ours", "before")


class Update(NamedTuple):
    """What one roll-out measured."""

    waits: list[float]
    """The seconds that each node waited for the image."""

    figures: dict[str, float]


class Fleet:
    """One contestant's nodes."""

    def __init__(self, lab: Lab, contestant: str, divisor: int, stack: ExitStack) -> None:
        self._lab, self._contestant, self._divisor = lab, contestant, divisor
        self._decompressors = [
            stack.enter_context(pacing.paced(node, disk_rate=DISK_RATE, unpack_rate=UNPACK_RATE))
            for node in lab.nodes
        ]
        for node in lab.nodes:
            node.namespace.limit_bandwidth(NODE_MEGABITS)
        kubelet.enable_cri(lab.nodes)
        flags = ["--warm-updates"] if contestant in WARMING else []
        self._cluster = Cluster(lab, "ours" if contestant == "unwarmed" else contestant, stack, flags=flags)
        self._cluster.join(lab.nodes)

    def install(self) -> None:
        """Give all nodes the first release, which has only the base layer, and let the disks write it."""
        reference, image = self._push("v1", ())
        with ThreadPoolExecutor(NODES) as pool:
            list(pool.map(_pull, self._lab.nodes, repeat(reference), repeat(image)))
            self._wait_idle()
            list(pool.map(pacing.flush, self._lab.nodes))

    def update(self) -> Update:
        """Roll out the next release. The costs include the warming that outlasts the last pull."""
        registry = self._lab.registry
        reference, image = self._push("v2", NEW_LAYERS)
        for counter in (registry, *self._decompressors):
            counter.forget()
        cpu_before = self._cluster.cpu_seconds()
        waits = []
        for node in self._lab.nodes:
            waits.append(_pull(node, reference, image))
            time.sleep(PAUSE)
        self._wait_idle()
        size = sum(layer.size for layer in image.blobs[2:])
        unpacked = max(decompressor.unpacked_bytes() for decompressor in self._decompressors)
        figures = {"copies": registry.blob_bytes() / size, "most unpacked by a node": unpacked / size}
        if self._cluster.mirrors:
            figures["CPU seconds per mirror"] = (self._cluster.cpu_seconds() - cpu_before) / NODES
        return Update(waits, figures)

    def _push(self, tag: str, sizes: Sequence[int]) -> tuple[str, Artifact]:
        base = shapes.layers("app", [BASE_LAYER // self._divisor])
        new = shapes.layers(f"app:{tag}", [size // self._divisor for size in sizes])
        image = image_of(base + new, tag, "amd64")
        return self._lab.registry.push(image, "bench/app", tag), image

    def _wait_idle(self) -> None:
        for node in self._lab.nodes if self._contestant in WARMING else ():
            warming.wait_idle(node)


def _pull(node: Node, reference: str, image: Artifact) -> float:
    """Return the seconds until the image is unpacked."""
    started_at = time.monotonic()
    if (outcome := kubelet.pull(node, reference)).image_id != image.blobs[0].digest:
        raise RuntimeError(f"node {node.name} did not get {reference}: {outcome}")
    return time.monotonic() - started_at


@contextmanager
def _in_memory() -> Iterator[None]:
    """Put temporary files on a tmpfs, so that the machine's own disk cannot stall the paced ones."""
    with tempfile.TemporaryDirectory() as directory:
        subprocess.run(["mount", "-t", "tmpfs", "updates", directory], check=True)
        tempfile.tempdir = directory
        try:
            yield
        finally:
            tempfile.tempdir = None
            subprocess.run(["umount", "--lazy", directory], check=True)


def run_round(contestant: str, divisor: int) -> Update:
    with _in_memory(), Lab(nodes=NODES, containerd=NEWEST, is_stock=True) as lab, ExitStack() as stack:
        fleet = Fleet(lab, contestant, divisor, stack)
        fleet.install()
        return fleet.update()


def measure(bench: Bench) -> None:
    wanted = [name for name in CONTESTANTS if name == "no_mirror" or bench.wants(f"one_by_one-{name}")]
    names = [name for name in wanted if contestants.is_available(bench, name)]
    divisor = 20 if bench.is_short else 1
    for size in (BASE_LAYER, *NEW_LAYERS):
        shapes.archive(size // divisor)  # once, before the workers fork
    results: dict[str, list[Update]] = defaultdict(list)
    with side_by_side(3) as pool:
        rounds = [
            (name, pool.submit(run_round, name, divisor)) for _, name in product(range(bench.rounds), names)
        ]
        for name, update in rounds:
            with bench.part(f"one_by_one-{name}"):
                results[name].append(update.result())
                report(bench, name, results)


def report(bench: Bench, name: str, results: Mapping[str, Sequence[Update]]) -> None:
    pull = median(seconds for update in results["no_mirror"] for seconds in update.waits)
    samples: Samples = defaultdict(list)
    for waits, figures in results[name]:
        times = {
            "wait, seconds": sum(waits),
            "wait, pulls": sum(waits) / pull,
            "first wave, pulls": waits[0] / pull,
        }
        for figure, value in (times | figures).items():
            samples[figure].append(value)
    contestants.record_version(bench, name)
    bench.figure("one pull, seconds", pull)
    for figure, values in samples.items():
        bench.figure(figure, values)
    if name == "ours":
        bench.at_most("wait, pulls", median(samples["wait, pulls"]), MAX_WAIT)
        bench.at_most("first wave, pulls", median(samples["first wave, pulls"]), MAX_FIRST_WAIT)
        bench.at_most("copies", max(samples["copies"]), MAX_COPIES)


if __name__ == "__main__":
    run("updates", __doc__ or "", measure)
