"""Whole rolling updates of four nodes, each with its own slow link, disk and decompressor.

Parts are named CASE-CONTESTANT, such as `two_waves-ours`. The contestants are `no_mirror`, `spegel`,
`unwarmed` (this checkout with its defaults), and `ours` and `before` ($BEFORE), both with `--warm-updates`.
`no_mirror` always runs, because its median pull is the unit of the waits. `first_wave-ours` is saved when
`ours` and `unwarmed` have both run every case.

A release keeps its base layer, and has 12 MB of new ones. `one_by_one` and `two_waves` have five layers,
`large_one_by_one` and `large_two_waves` have one, and in `three_images` each pod pulls three images in turn.
A wave pulls through CRI, 1 s after the previous one has finished. The registry has no link limit.

$LABS clusters run side by side (default: 2). If $LOGS names a directory, it gets the mirrors' debug logs.
"""

import os
import shutil
import subprocess
import tempfile
import time
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from datetime import UTC, datetime
from itertools import chain, product, repeat
from multiprocessing import get_context
from pathlib import Path
from statistics import median
from typing import NamedTuple

from benchmarks import contestants, shapes
from benchmarks.harness import Bench, run
from benchmarks.rollouts import NODE_MEGABITS, NODES, Cluster, Samples
from lab import kubelet, pacing, warming
from lab.cluster import Lab
from lab.containerd import NEWEST
from lab.images import MIB, Artifact, image_of
from lab.node import Node

DISK_RATE = 6.25 * MIB
UNPACK_RATE = 3e6
"""Compressed bytes a second. The link, the disk and this rate are a twentieth of a cloud node's."""

WAVE_PAUSE = 1.0
BASE_LAYER = 3_000_000
FIVE_LAYERS = {"app": (6_000_000, 3_000_000, 1_600_000, 1_000_000, 400_000)}
ONE_LAYER = {"app": (12_000_000,)}
THREE_IMAGES = dict.fromkeys(("app", "proxy", "agent"), (2_500_000, 1_500_000))

MAX_COPIES = 1.1
MAX_FIRST_WAVE = 1.05
"""The first wave should take as long as without warming. The margin is for the noise between two clusters."""

CONTESTANTS = ("no_mirror", "unwarmed", "ours", "before", "spegel")
WARMING = ("ours", "before")


class Case(NamedTuple):
    images: Mapping[str, Sequence[int]]
    """The sizes of the new layers, by repository."""

    wave_size: int
    max_wait: float
    """The target for the sum of the waves' longest waits, in pulls."""


CASES = {
    "one_by_one": Case(FIVE_LAYERS, 1, 1.5),
    "two_waves": Case(FIVE_LAYERS, 2, 1.5),
    "large_one_by_one": Case(ONE_LAYER, 1, 1.5),
    "large_two_waves": Case(ONE_LAYER, 2, 1.5),
    "three_images": Case(THREE_IMAGES, 1, 1.75),
}


class Update(NamedTuple):
    """What one roll-out measured."""

    waves: list[list[float]]
    """The seconds that each pod of each wave waited for its images."""

    figures: dict[str, float]


class Fleet:
    """One contestant's nodes, which all have the same release between two updates."""

    def __init__(self, lab: Lab, contestant: str, divisor: int, stack: ExitStack) -> None:
        self._lab, self._contestant, self._divisor = lab, contestant, divisor
        self._version = 0
        self._current: dict[str, str] = {}
        """The reference that the nodes have, by repository."""

        self._decompressors = [
            stack.enter_context(pacing.paced(node, disk_rate=DISK_RATE, unpack_rate=UNPACK_RATE))
            for node in lab.nodes
        ]
        for node in lab.nodes:
            node.namespace.limit_bandwidth(NODE_MEGABITS)
        kubelet.enable_cri(lab.nodes)
        flags = ["--warm-updates"] * (contestant in WARMING) + ["--log-level=debug"] * ("LOGS" in os.environ)
        self._cluster = Cluster(lab, "ours" if contestant == "unwarmed" else contestant, stack, flags=flags)
        self._cluster.join(lab.nodes)

    def install(self) -> None:
        """Give all nodes the first release of each image, which has only the base layer."""
        release = self._push(dict.fromkeys(THREE_IMAGES, ()))
        self._pull_wave(self._lab.nodes, release)
        self._wait_idle()
        self._retire(release)

    def update(self, case: Case) -> Update:
        """Roll out the next release. The costs include the warming that outlasts the last wave."""
        nodes, registry = self._lab.nodes, self._lab.registry
        release = self._push(case.images)
        for counter in (registry, *self._decompressors):
            counter.forget()
        cpu_before = self._cluster.cpu_seconds()
        waves = []
        for first in range(0, NODES, case.wave_size):
            waves.append(self._pull_wave(nodes[first : first + case.wave_size], release))
            time.sleep(WAVE_PAUSE)
        self._wait_idle()
        size = sum(layer.size for image in release.values() for layer in image.blobs[2:])
        unpacked = max(decompressor.unpacked_bytes() for decompressor in self._decompressors)
        figures = {"copies": registry.blob_bytes() / size, "most unpacked by a node": unpacked / size}
        if self._cluster.mirrors:
            figures["CPU seconds per mirror"] = (self._cluster.cpu_seconds() - cpu_before) / NODES
        self._retire(release)
        return Update(waves, figures)

    def _push(self, images: Mapping[str, Sequence[int]]) -> dict[str, Artifact]:
        self._version += 1
        tag, release = f"v{self._version}", {}
        for name, sizes in images.items():
            base = shapes.layers(name, [BASE_LAYER // self._divisor])
            new = shapes.layers(f"{name}:{tag}", [size // self._divisor for size in sizes])
            image = image_of(base + new, tag, "amd64")
            release[self._lab.registry.push(image, f"bench/{name}", tag)] = image
        return release

    def _pull_wave(self, nodes: Sequence[Node], release: Mapping[str, Artifact]) -> list[float]:
        with ThreadPoolExecutor(len(nodes)) as pool:
            return list(pool.map(_pull_in_turn, nodes, repeat(release)))

    def _wait_idle(self) -> None:
        for node in self._lab.nodes if self._contestant in WARMING else ():
            warming.wait_idle(node)

    def _retire(self, release: Mapping[str, Artifact]) -> None:
        """Remove the images that `release` replaces, and leave the disks with nothing to write."""
        new = {reference.rpartition(":")[0]: reference for reference in release}
        replaced = [self._current[repository] for repository in new.keys() & self._current.keys()]
        self._current |= new

        def clean(node: Node) -> None:
            for reference in replaced:
                kubelet.remove(node, reference)
            node.containerd.collect_garbage()
            pacing.flush(node)

        with ThreadPoolExecutor(NODES) as pool:
            list(pool.map(clean, self._lab.nodes))


def _pull_in_turn(node: Node, release: Mapping[str, Artifact]) -> float:
    """Pull a pod's images as the kubelet does, and return the seconds until the last one is unpacked."""
    started_at = time.monotonic()
    for reference, image in release.items():
        _mark(node, f"pulling {reference}")
        if (outcome := kubelet.pull(node, reference)).image_id != image.blobs[0].digest:
            raise RuntimeError(f"node {node.name} did not get {reference}: {outcome}")
        _mark(node, f"pulled {reference}")
    return time.monotonic() - started_at


def _mark(node: Node, text: str) -> None:
    with node.log.open("a") as log:
        print(datetime.now(UTC).isoformat(), "kubelet:", text, file=log)


@contextmanager
def _keeping_logs(lab: Lab, label: str) -> Iterator[None]:
    try:
        yield
    finally:
        for node in lab.nodes:
            if "LOGS" in os.environ and node.log.exists():
                shutil.copy(node.log, Path(os.environ["LOGS"], f"{label}-{node.name}.log"))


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


def run_round(contestant: str, cases: Sequence[str], divisor: int, number: int) -> dict[str, Update]:
    """Take a new cluster through the cases."""
    with _in_memory(), Lab(nodes=NODES, containerd=NEWEST, is_stock=True) as lab, ExitStack() as stack:
        stack.enter_context(_keeping_logs(lab, f"{contestant}-{number + 1}"))
        fleet = Fleet(lab, contestant, divisor, stack)
        fleet.install()
        return {case: fleet.update(CASES[case]) for case in cases}


def measure(bench: Bench) -> None:
    wanted = {name: [case for case in CASES if bench.wants(f"{case}-{name}")] for name in CONTESTANTS}
    wanted["no_mirror"] = [case for case in CASES if case in chain(*wanted.values())]
    names = [name for name in CONTESTANTS if wanted[name] and contestants.is_available(bench, name)]
    divisor = 20 if bench.is_short else 1
    for size in chain([BASE_LAYER], *(sizes for case in CASES.values() for sizes in case.images.values())):
        shapes.archive(size // divisor)  # once, before the workers fork
    results: dict[str, dict[str, list[Update]]] = {case: defaultdict(list) for case in CASES}
    with ProcessPoolExecutor(int(os.environ.get("LABS", "2")), get_context("fork")) as pool:
        rounds = [
            (name, pool.submit(run_round, name, wanted[name], divisor, number))
            for number, name in product(range(bench.rounds), names)
        ]
        for name, updates in rounds:
            if error := updates.exception():
                with bench.part(name):
                    raise error
                continue
            for case, update in updates.result().items():
                results[case][name].append(update)
                bench.run_part(f"{case}-{name}", report, CASES[case], name, results[case])
    if all(updates["ours"] and updates["unwarmed"] for updates in results.values()):
        with bench.part("first_wave-ours"):
            report_first_wave(bench, results.values())


def report(bench: Bench, case: Case, name: str, results: Mapping[str, Sequence[Update]]) -> None:
    pull = median(seconds for update in results["no_mirror"] for seconds in chain(*update.waves))
    samples: Samples = defaultdict(list)
    for waves, figures in results[name]:
        waits = [max(wave) for wave in waves]
        figures = {
            "wait, pulls": sum(waits) / pull,
            "first wave, pulls": waits[0] / pull,
            "wait, seconds": sum(waits),
            **{f"wave {number}, seconds": wait for number, wait in enumerate(waits, 1)},
            **figures,
        }
        for figure, value in figures.items():
            samples[figure].append(value)
    contestants.record_version(bench, name)
    bench.figure("one pull, seconds", pull)
    for figure, values in samples.items():
        bench.figure(figure, values)
    if name != "ours":
        return
    bench.at_most("wait, pulls", median(samples["wait, pulls"]), case.max_wait)
    bench.at_most("copies", max(samples["copies"]), MAX_COPIES)


def report_first_wave(bench: Bench, results: Iterable[Mapping[str, Sequence[Update]]]) -> None:
    """Compare the first waves of all cases together, because one pair can differ by more than the margin."""
    ratios = [
        max(ours.waves[0]) / max(unwarmed.waves[0])
        for updates in results
        for ours, unwarmed in zip(updates["ours"], updates["unwarmed"], strict=True)
    ]
    bench.figure("relative to no warming", ratios)
    bench.at_most("relative to no warming", median(ratios), MAX_FIRST_WAVE)


if __name__ == "__main__":
    run("updates", __doc__ or "", measure)
