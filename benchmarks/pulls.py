"""Times simultaneous pulls by real containerds, for the cases of `herds`, `uneven` and `cost`."""

import os
import time
from collections import defaultdict
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import dataclass, replace
from itertools import count, groupby, repeat
from statistics import median

from benchmarks import contestants
from benchmarks.contestants import BASELINES
from benchmarks.harness import Bench, Samples, time_bound
from benchmarks.programs import busy_cpu_seconds
from e2e import herds
from e2e.herds import Herd, Links
from lab import images, kubelet
from lab.cluster import Lab
from lab.containerd import NEWEST
from lab.node import Node
from lab.process import Process

MB = 1_000_000

CPU = "CPU seconds per GB of the median reader"
BUSY = "busy share of the machine's CPUs"
SHORT_LAYER = 2 * MB

NEXT_IMAGE_COPIES = 1.1
NEXT_IMAGE_RATIO = 1.5
"""The targets for a cluster that knows its slow node: the copies, and the time relative to no mirror."""

type Mirrors = Mapping[Node, Process]

_image_numbers = count()


@dataclass(frozen=True, kw_only=True)
class Case:
    """A cluster, its links and an image. The first node is the slow node or the holder, if there is one."""

    nodes: int
    max_copies: float
    """The most that the registry should send in our worst round."""

    max_ratio: float | None = None
    """The target for our median time relative to no mirror's, if there is one besides the bound."""

    links: Links
    layers: Sequence[int]
    contestants: Sequence[str] = (*BASELINES, "ours")
    slow_link: tuple[float, float] | None = None
    """The first node's download and upload rates in Mbit/s. A slow node's own pull is not timed."""

    head_start: float = 0.0
    """Seconds by which the first node starts before the others."""

    holders: int = 0
    """How many of the first nodes already have the image."""

    has_next_image: bool = False
    """Whether our mirrors pull a second image, using the rates that they measured on the first."""

    flags: Sequence[str] = ()
    """More flags for our releases."""


def measure_cases(bench: Bench, cases: Mapping[str, Case]) -> None:
    """Run the selected CASE-CONTESTANT parts. Consecutive cases with the same nodes share a lab."""
    selected = []
    for name, case in cases.items():
        names = [
            contestant
            for contestant in case.contestants
            if bench.wants(f"{name}-{contestant}") and contestants.is_available(bench, contestant)
        ]
        layers = [min(size, SHORT_LAYER) for size in case.layers] if bench.is_short else case.layers
        if names:
            selected.append((name, replace(case, contestants=names, layers=layers)))
    for nodes, group in groupby(selected, lambda item: item[1].nodes):
        with Lab(nodes=nodes, containerd=NEWEST) as lab:
            kubelet.enable_cri(lab.nodes)  # Spegel requires it
            for name, case in group:
                _measure_case(bench, lab, name, case)


def _measure_case(bench: Bench, lab: Lab, name: str, case: Case) -> None:
    rounds = range(bench.rounds)
    releases = [contestant for contestant in case.contestants if contestant not in BASELINES]
    # A baseline starts once for all rounds. Our releases alternate, and restart so that they know no rates.
    turns = [(contestant, rounds) for contestant in case.contestants if contestant in BASELINES]
    turns += [(release, [number]) for number in rounds for release in reversed(releases)]
    results: dict[str, Samples] = {contestant: defaultdict(list) for contestant in case.contestants}
    for contestant, numbers in turns:
        if contestant not in results:
            continue
        try:
            with contestants.started(lab, contestant, flags=case.flags) as mirrors:
                for number in numbers:
                    for figure, value in _run_round(bench, lab, case, contestant, mirrors, number).items():
                        results[contestant][figure].append(value)
        except Exception:  # noqa: BLE001 - the other contestants can still run
            bench.report_failure(f"{name}-{contestant}")
            del results[contestant]
            continue
        if numbers[-1] == rounds[-1]:
            with bench.part(f"{name}-{contestant}"):
                _report(bench, case, contestant, results)


def _run_round(
    bench: Bench, lab: Lab, case: Case, contestant: str, mirrors: Mirrors, number: int
) -> dict[str, float]:
    figures = _pull(bench, lab, case, contestant, mirrors, number)
    if case.has_next_image and contestant not in BASELINES:
        second = _pull(bench, lab, case, contestant, mirrors, number)
        figures |= {f"next image, {figure}": value for figure, value in second.items()}
    return figures


def _pull(
    bench: Bench, lab: Lab, case: Case, contestant: str, mirrors: Mirrors, number: int
) -> dict[str, float]:
    """Pull a new image on all nodes. Bytes are counted until the last node, even a slow one, is done."""
    seed = bench.seed * 1000 + next(_image_numbers)
    image = images.image(seed, case.layers)
    reference = lab.registry.push(image, f"bench/app{seed}")
    first, holders, pulling = lab.nodes[0], lab.nodes[: case.holders], lab.nodes[case.holders :]
    timed = [node for node in pulling if node is not first or not case.slow_link]
    for holder in holders:
        holder.containerd.pull(reference)
        contestants.wait_advertised(contestant, holder, pulling, image)
    os.sync()  # keep the writeback of earlier images out of the measurement
    cpu_before = _cpu_seconds(mirrors)
    with ExitStack() as stack:
        stack.callback(herds.lift, lab)
        herds.limit(lab, case.links)
        if case.slow_link:
            first.namespace.limit_bandwidth(case.slow_link[0], upload=case.slow_link[1])
        herd = stack.enter_context(Herd(lab, image, reference))
        busy_before, started_at = busy_cpu_seconds(), time.monotonic()
        _start_pulls(herd, case, number)
        herd.wait_ended(timed)
        busy = (busy_cpu_seconds() - busy_before) / (time.monotonic() - started_at)
        if contestant in BASELINES:  # This saves time. Our mirror would learn from it that the node is fast.
            first.namespace.lift_bandwidth_limit()
        herd.wait_ended()
        cpu = {node: seconds - cpu_before[node] for node, seconds in _cpu_seconds(mirrors).items()}
    result, size = herd.result(), herd.size
    if failed := result.failed:
        raise RuntimeError(f"pulls failed on nodes {', '.join(failed)}\n{lab.describe()}")
    figures = {
        "seconds": max(result.pulls[node.name].seconds for node in timed),
        "registry copies": result.egress,
        BUSY: busy,
    }
    if mirrors:
        figures[CPU] = median(cpu[node] for node in pulling) / (size / 1e9)
    with ThreadPoolExecutor() as pool:
        list(pool.map(kubelet.remove, lab.nodes, repeat(reference)))
    return figures


def _start_pulls(herd: Herd, case: Case, round_number: int) -> None:
    first, *others = herd.lab.nodes[case.holders :]
    if case.head_start:
        herd.begin(first)
        herd.let_pass(case.head_start)
    else:
        # Processes start milliseconds apart, so the first node goes first, in the middle and last in turn.
        others.insert(round_number % 3 * len(others) // 2, first)
    herd.begin(*others)


def _cpu_seconds(mirrors: Mirrors) -> dict[Node, float]:
    return {node: process.cpu_seconds() for node, process in mirrors.items()}


def _report(bench: Bench, case: Case, contestant: str, results: Mapping[str, Samples]) -> None:
    samples = results[contestant]
    contestants.record_version(bench, contestant)
    for figure, values in samples.items():
        bench.figure(figure, values)
    if contestant != "ours":
        return
    if "before" in results:
        for figure in ("seconds", CPU):
            bench.no_worse_than_before(figure, samples, results["before"])
    bench.at_most("registry copies", max(samples["registry copies"]), case.max_copies)
    if case.has_next_image:
        copies = max(samples["next image, registry copies"])
        bench.at_most("next image, registry copies", copies, NEXT_IMAGE_COPIES)
    if "no_mirror" in results:
        bound = time_bound(median(results["no_mirror"]["seconds"]))
        bench.at_most("median seconds", median(samples["seconds"]), bound)
        if case.max_ratio is not None:
            ratio = median(samples["seconds"]) / median(results["no_mirror"]["seconds"])
            bench.at_most("median time relative to no mirror", ratio, case.max_ratio)
        if case.has_next_image:
            ratio = median(samples["next image, seconds"]) / median(results["no_mirror"]["seconds"])
            bench.at_most("next image, relative to no mirror", ratio, NEXT_IMAGE_RATIO)
