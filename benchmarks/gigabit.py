"""Three nodes on 1 Gbit/s links pull through CRI with default settings. The registry has no link limit.

The parts are the contestants: `no_mirror`, `spegel`, `ours`, and `before` for the checkout at $BEFORE. Each
has its own cluster, and they take turns, so that a change in the machine's speed affects them alike. After
one untimed herd, each round has the cases `cold`, `lone` and `held` of `rollouts`.
"""

from collections import defaultdict
from contextlib import ExitStack
from statistics import median

from benchmarks import contestants, shapes
from benchmarks.contestants import BASELINES
from benchmarks.harness import Bench, Samples, run
from benchmarks.rollouts import IDEAL_COPIES, Cluster
from lab.cluster import Lab
from lab.containerd import NEWEST

NODES = 3
NODE_MEGABITS = 1000.0
LAYERS = [2 * size for size in shapes.LAYERS]
CASES = ("cold", "held")
PULLERS = {"cold": NODES, "held": NODES - 1}
CPU = "CPU seconds per GB"
MAX_RATIO_TO_SPEGEL = 1.15
"""The target for a case's median time. On shared cores, the work of either mirror delays the unpacking."""


def measure(bench: Bench) -> None:
    wanted = filter(bench.wants, (*BASELINES, "ours", "before"))
    names = [name for name in wanted if contestants.is_available(bench, name)]
    layers = [size // 20 for size in LAYERS] if bench.is_short else LAYERS
    results: dict[str, Samples] = {name: defaultdict(list) for name in names}
    with ExitStack() as stack:
        clusters = {name: _start(name, layers, stack) for name in names}
        for number in range(bench.rounds):
            for name, (lab, cluster) in clusters.items():
                bench.progress(f"round {number + 1}: {name}")
                _run_round(name, lab, cluster, layers, f"{bench.seed}-{number}")
                for figure, value in cluster.figures.items():
                    results[name][figure].append(value)
    for name in names:
        with bench.part(name):
            _report(bench, name, results)


def _start(name: str, layers: list[int], stack: ExitStack) -> tuple[Lab, Cluster]:
    lab = stack.enter_context(Lab(nodes=NODES, containerd=NEWEST, is_stock=True))
    for node in lab.nodes:
        node.namespace.limit_bandwidth(NODE_MEGABITS)
    cluster = Cluster(lab, name, stack)
    cluster.join(lab.nodes)
    cluster.push("first", layers)
    cluster.pull("first", lab.nodes)
    cluster.remove()
    cluster.figures.clear()
    return lab, cluster


def _run_round(name: str, lab: Lab, cluster: Cluster, layers: list[int], label: str) -> None:
    holder, *readers = lab.nodes
    cluster.push(f"cold-{label}", layers)
    cluster.pull("cold", lab.nodes)
    cluster.remove()
    image = cluster.push(f"held-{label}", layers)
    if cluster.mirrors:
        cluster.pull("lone", [holder])
        contestants.wait_advertised(name, holder, readers, image)
    cluster.pull("held", readers)
    cluster.remove()
    for case in CASES if cluster.mirrors else ():
        gigabytes = PULLERS[case] * sum(layers) / 1e9
        cluster.figures[f"{case}, {CPU}"] = cluster.figures[f"{case}, CPU seconds of all mirrors"] / gigabytes


def _report(bench: Bench, name: str, results: dict[str, Samples]) -> None:
    contestants.record_version(bench, name)
    for figure, values in results[name].items():
        bench.figure(figure, values)
    if name != "ours":
        return
    ours = results[name]
    for case in CASES:
        bench.at_most(f"{case}, copies", median(ours[f"{case}, copies"]), IDEAL_COPIES[case] + 0.02)
        if "spegel" in results:
            ratio = median(ours[f"{case}, seconds"]) / median(results["spegel"][f"{case}, seconds"])
            bench.at_most(f"{case}, seconds, relative to Spegel", ratio, MAX_RATIO_TO_SPEGEL)
    if "before" in results:
        timed = [f"{case}, {figure}" for case in CASES for figure in ("seconds", CPU)]
        for figure in (*timed, "lone, CPU seconds of all mirrors", "peak MiB"):
            bench.no_worse_than_before(figure, ours, results["before"])


if __name__ == "__main__":
    run("gigabit", __doc__ or "", measure)
