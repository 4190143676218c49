"""Times simultaneous pulls by real containerds, for the cases of `uneven` and `cost`."""

from __future__ import annotations

import os
from collections import defaultdict
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, nullcontext
from dataclasses import dataclass, field, replace
from itertools import count, groupby, repeat
from statistics import median

from benchmarks import contestants
from benchmarks.contestants import BASELINES
from benchmarks.harness import Bench
from benchmarks.programs import peak_mebibytes
from e2e import herds
from e2e.herds import Herd, Links
from lab import images, kubelet
from lab.cluster import Lab
from lab.containerd import NEWEST
from lab.node import Node
from lab.process import WAIT_TIMEOUT, Process
from lab.sites import remote_site

MB = 1_000_000
SITE_LINK = {"megabits": 100.0, "round_trip": 0.05}
SHORT_LAYER = 2 * MB
FAST_REGISTRY = Links(registry=1000.0, node=400.0)

Samples = dict[str, list[float]]
"""One value per round, by the name of the figure."""

Mirrors = Mapping[Node, Process]

_image_numbers = count()


@dataclass(frozen=True, kw_only=True)
class Case:
    """A cluster, its links and an image. The first node is the slow node or the holder, if there is one."""

    nodes: int
    links: Links = FAST_REGISTRY
    layers: Sequence[int] = (25 * MB,) * 4
    contestants: Sequence[str] = (*BASELINES, "ours")
    slow_link: tuple[float, float] | None = None
    """The first node's download and upload rates in Mbit/s. A slow node's own pull is not timed."""

    head_start: float = 0.0
    """Seconds by which the first node starts before the others."""

    holders: int = 0
    """How many of the first nodes already have the image."""

    pullers: int | None = None
    """How many of the other nodes pull it, if not all."""

    has_next_image: bool = False
    """Whether our mirrors pull a second image, using the rates that they measured on the first."""

    has_sites: bool = False
    """Whether every other node is in a second site, behind `SITE_LINK`."""

    flags: Sequence[str] = ()
    """More flags for our releases."""

    max_rounds: int = 3
    timeout: float = WAIT_TIMEOUT
    limits: Mapping[str, float] = field(default_factory=dict)
    """Upper limits for our worst round, by figure."""

    max_ratios: Mapping[str, float] = field(default_factory=dict)
    """Upper limits for our median time relative to other contestants."""


def measure_cases(bench: Bench, cases: Mapping[str, Case]) -> None:
    """Run the selected CASE-CONTESTANT parts. Consecutive cases with the same nodes share a lab."""
    selected = []
    for name, case in cases.items():
        names = [
            contestant
            for contestant in case.contestants
            if bench.wants(f"{name}-{contestant}") and contestants.is_available(bench, contestant)
        ]
        layers = [SHORT_LAYER] * len(case.layers) if bench.is_short else case.layers
        if names:
            selected.append((name, replace(case, contestants=names, layers=layers)))
    for nodes, group in groupby(selected, lambda item: item[1].nodes):
        with Lab(nodes=nodes, containerd=NEWEST) as lab:
            kubelet.enable_cri(lab.nodes)  # Spegel requires it
            for name, case in group:
                _measure_case(bench, lab, name, case)


def _measure_case(bench: Bench, lab: Lab, name: str, case: Case) -> None:
    rounds = range(min(bench.rounds, case.max_rounds))
    releases = [contestant for contestant in case.contestants if contestant not in BASELINES]
    # A baseline starts once for all rounds. Our releases alternate, and restart so that they know no rates.
    turns = [(contestant, rounds) for contestant in case.contestants if contestant in BASELINES]
    turns += [(release, [number]) for number in rounds for release in reversed(releases)]
    results: dict[str, Samples] = {contestant: defaultdict(list) for contestant in case.contestants}
    for contestant, numbers in turns:
        if contestant not in results:
            continue
        try:
            zones = ("near", "far") if case.has_sites else ()
            with contestants.started(lab, contestant, zones=zones, flags=case.flags) as mirrors:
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
    first, holders, pulling = (
        lab.nodes[0],
        lab.nodes[: case.holders],
        lab.nodes[case.holders :][: case.pullers],
    )
    timed = [node for node in pulling if node is not first or not case.slow_link]
    for holder in holders:
        holder.containerd.pull(reference)
        contestants.wait_advertised(contestant, holder, pulling, image)
    os.sync()  # keep the writeback of earlier images out of the measurement
    sent_before, cpu_before = _bytes_sent(holders), _cpu_seconds(mirrors)
    with ExitStack() as stack:
        stack.callback(herds.lift, lab)
        herds.limit(lab, case.links)
        if case.slow_link:
            first.namespace.limit_bandwidth(case.slow_link[0], upload=case.slow_link[1])
        sites = remote_site(lab, lab.nodes[1::2], **SITE_LINK) if case.has_sites else nullcontext()
        site_link = stack.enter_context(sites)
        herd = stack.enter_context(Herd(lab, image, reference))
        _start_pulls(herd, case, number)
        herd.wait_ended(timed, timeout=case.timeout)
        first.namespace.lift_bandwidth_limit()
        herd.wait_ended()
        cpu = {node: seconds - cpu_before[node] for node, seconds in _cpu_seconds(mirrors).items()}
    result, size = herd.result(), herd.size
    if failed := result.failed:
        raise RuntimeError(f"pulls failed on nodes {', '.join(failed)}\n{lab.describe()}")
    figures = {
        "seconds": max(result.pulls[node.name].seconds for node in timed),
        "registry copies": result.egress,
    }
    if holders:
        figures["holder copies"] = (_bytes_sent(holders) - sent_before) / size
    if site_link:
        figures["copies between sites"] = site_link.bytes / size
    if mirrors:
        per_node = median(cpu[node] for node in pulling) / (size / 1e9)
        figures["mirror CPU seconds"] = sum(cpu.values())
        figures["CPU seconds per GB of the median reader"] = per_node
        figures["Gbit/s that one core would read"] = 8 / per_node if per_node else 0.0
        figures["peak MiB of one mirror"] = max(map(peak_mebibytes, mirrors.values()))
    if mirrors and holders:
        sent = (_bytes_sent(holders) - sent_before) / 1e9
        figures["CPU seconds per GB of the holders together"] = sum(cpu[node] for node in holders) / sent
    with ThreadPoolExecutor() as pool:
        list(pool.map(kubelet.remove, lab.nodes, repeat(reference)))
    return figures


def _start_pulls(herd: Herd, case: Case, round_number: int) -> None:
    first, *others = herd.lab.nodes[case.holders :][: case.pullers]
    if case.head_start:
        herd.begin(first)
        herd.let_pass(case.head_start)
    else:
        # Processes start milliseconds apart, so the first node goes first, in the middle and last in turn.
        others.insert(round_number * len(others) // 2, first)
    herd.begin(*others)


def _bytes_sent(nodes: Sequence[Node]) -> int:
    return sum(node.namespace.bytes_sent() for node in nodes)


def _cpu_seconds(mirrors: Mirrors) -> dict[Node, float]:
    return {node: process.cpu_seconds() for node, process in mirrors.items()}


def _report(bench: Bench, case: Case, contestant: str, results: Mapping[str, Samples]) -> None:
    samples = results[contestant]
    contestants.record_version(bench, contestant)
    for figure, values in samples.items():
        bench.figure(figure, values)
    if contestant != "ours":
        return
    for figure, limit in case.limits.items():
        bench.at_most(figure, max(samples[figure]), limit)
    for other, limit in case.max_ratios.items():
        if other in results:
            ratio = median(samples["seconds"]) / median(results[other]["seconds"])
            bench.at_most(f"median time relative to {other}", ratio, limit)
