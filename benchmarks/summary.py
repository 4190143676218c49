"""The figures in the README: five rows that are a fair sample, and the sentences around them."""

from collections.abc import Iterable

from benchmarks import shapes
from benchmarks.cells import timed
from benchmarks.chart import CONTESTANTS
from benchmarks.rollouts import NODES
from benchmarks.saved import Results

COPIES = "registry copies"
HERDS = ("two", "three", "four")
SLOW_NODES = {"small_image_first": "Six nodes pull 28 MB.", "large_layers_first": "Four nodes pull 60 MB."}
"""The cases of `uneven` in which a slow node delays a short pull, which costs most in proportion."""


def _row(saved: Results, title: str, benchmark: str, case: str, seconds: str, copies: str) -> list[str]:
    cells = [timed(saved, benchmark, f"{case}-{one}", seconds, copies) for one in CONTESTANTS]
    return [f"{title} (Release {saved.release(benchmark, f'{case}-ours')})", *cells]


def _worst(benchmark: str, cases: Iterable[str]) -> str:
    """Return the case in which the mirror takes longest, relative to no mirror."""

    def ratio(case: str) -> float:
        ours, none = (
            Results().median(benchmark, f"{case}-{one}", "seconds") for one in ("ours", "no_mirror")
        )
        return ours / none

    return max(cases, key=ratio)


def _slow_registry(saved: Results) -> list[str]:
    title = "**A slow registry,** with 25 Mbit/s in total. Four nodes pull a new image of 80 MB."
    return _row(saved, title, "rollouts", "slow", "cold, seconds", "cold, copies")


def _far_registry(saved: Results) -> list[str]:
    title = (
        "**A far registry,** 80 ms away. One node pulls an image of 16 MB that a peer has. Spegel skips the "
        "registry's checks, and so does [the policy `cluster`](docs/tasks/policies.md)."
    )
    names = "held, seconds", "held, copies"
    *others, ours = _row(saved, title, "far", "pulls_80", *names)
    return [*others, f"{ours}; with `cluster`, {timed(saved, 'far', 'pulls_80-cluster', *names)}"]


def _fast_registry(saved: Results) -> list[str]:
    case = _worst("herds", HERDS)
    title = f"**A fast registry.** {case.capitalize()} nodes pull a new image of 80 MB over 200 Mbit/s links."
    return _row(saved, title, "herds", case, "seconds", COPIES)


def _slow_node(saved: Results) -> list[str]:
    case = _worst("uneven", SLOW_NODES)
    title = (
        f"**A slow node.** {SLOW_NODES[case]} The node that starts first has a tenth of the others' "
        "bandwidth, and only the others are timed."
    )
    return _row(saved, title, "uneven", case, "seconds", COPIES)


def _rolling_update(saved: Results) -> list[str]:
    title = (
        "**A rolling update** with a fast registry and warm updates. Four nodes with slow links and disks "
        "take turns to pull a 12 MB update. The result is the sum of their pull times."
    )
    return _row(saved, title, "updates", "one_by_one", "wait, seconds", "copies")


ROWS = (_slow_registry, _far_registry, _fast_registry, _slow_node, _rolling_update)


def trade_off(saved: Results) -> str:
    none, spegel, ours = (saved.median("herds", f"one_holder-{one}", "seconds") for one in CONTESTANTS)
    release = saved.release("herds", "one_holder-ours")
    return (
        f"If one node has the image, three others pull it in {ours:.1f} s, against {spegel:.1f} s with "
        f"Spegel and {none:.1f} s from a fast registry (release {release}). "
        "To copy an image from a peer, the mirror uses "
        f"{_cpu_ratios(saved)} times as much CPU time as Spegel, and its memory peaks at "
        f"{_peak_mib(saved, 'ours'):.0f} MiB, against {_peak_mib(saved, 'spegel'):.0f} MiB."
    )


def gain(saved: Results) -> str:
    none, _, ours = (saved.median("rollouts", f"slow-{one}", "cold, seconds") for one in CONTESTANTS)
    return (
        f"From a slow registry, four nodes pull a new image in **{ours:.0f} s, against {none:.0f} s** "
        "with no mirror ([results](#results))."
    )


def _cpu_ratios(saved: Results) -> str:
    reader = "CPU seconds per GB of the median reader"
    ratios = [
        saved.median(benchmark, f"{case}ours", name) / saved.median(benchmark, f"{case}spegel", name)
        for benchmark, case, name in (
            ("gigabit", "", "held, CPU seconds per GB"),
            ("cost", "warm-", reader),
            ("cost", "relay-", reader),
            ("cost", "packets-", reader),
        )
    ]
    return f"{min(ratios):.1f} to {max(ratios):.1f}"


def _peak_mib(saved: Results, contestant: str) -> float:
    roll_outs = ("gigabit", ""), ("rollouts", "slow-"), ("rollouts", "fast-")
    return max(max(saved.values(benchmark, case + contestant, "peak MiB")) for benchmark, case in roll_outs)


def overhead(saved: Results) -> str:
    def new_image(name: str) -> str:
        gigabytes = NODES * sum(shapes.LAYERS) / 1e9
        fast = saved.median("gigabit", name, "cold, CPU seconds per GB")
        slow = saved.median("rollouts", f"slow-{name}", "cold, CPU seconds of all mirrors") / gigabytes
        return f"{fast:.1f} to {slow:.1f}"

    return (
        f"To copy an image from a peer, the mirror uses {_cpu_ratios(saved)} times as much "
        "CPU time as Spegel. The ratio depends on the network, and on how many nodes pull at once. "
        f"For a new image, a mirror uses {new_image('ours')} CPU seconds per GB: least with a fast "
        f"registry, and most with the slow registry (release {saved.release('rollouts', 'slow-ours')}). "
        f"Spegel uses only {new_image('spegel')} seconds per GB, "
        "because a new image goes straight from the registry to containerd. Across all roll-outs, a mirror's "
        f"resident memory peaks at {_peak_mib(saved, 'ours'):.0f} MiB, and Spegel's at "
        f"{_peak_mib(saved, 'spegel'):.0f} MiB."
    )
