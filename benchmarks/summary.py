"""The figures in the README: five rows that are a fair sample, and the sentences around them."""

from collections.abc import Iterable

from benchmarks import herds, rollouts, uneven
from benchmarks.cells import megabytes, timed
from benchmarks.chart import CONTESTANTS
from benchmarks.pulls import CPU, Case
from benchmarks.saved import Results, listed

COPIES = "registry copies"
NUMBERS = {2: "Two", 3: "Three", 4: "Four", 6: "Six", 8: "Eight"}
HERDS = ("three", "four")
SLOW_NODES = ("small_image_first", "large_layers_first")


def pull_of(case: Case) -> str:
    nodes, image = NUMBERS[case.nodes], megabytes(case.layers)
    return f"{nodes} nodes pull a new image of {image} over {case.links.node:.0f} Mbit/s links."


def _row(saved: Results, title: str, benchmark: str, case: str, seconds: str, copies: str) -> list[str]:
    return [title, *(timed(saved, benchmark, f"{case}-{one}", seconds, copies) for one in CONTESTANTS)]


def _worst(benchmark: str, cases: Iterable[str]) -> str:
    """Return the case in which the mirror takes longest, relative to no mirror."""

    def ratio(case: str) -> float:
        ours, none = (
            Results().median(benchmark, f"{case}-{one}", "seconds") for one in ("ours", "no_mirror")
        )
        return ours / none

    return max(cases, key=ratio)


def _slow_registry(saved: Results) -> list[str]:
    rate, image = rollouts.SLOW_REGISTRY_MEGABITS, megabytes(rollouts.LAYERS)
    title = f"**A slow registry,** with {rate:.0f} Mbit/s in total. Four nodes pull a new image of {image}."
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
    title = f"**A fast registry.** {pull_of(herds.CASES[case])}"
    return _row(saved, title, "herds", case, "seconds", COPIES)


def _slow_node(saved: Results) -> list[str]:
    case = _worst("uneven", SLOW_NODES)
    title = (
        f"**A slow node.** {pull_of(uneven.CASES[case])} The node that starts first has a tenth of that "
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
    return f"{_cost(saved)} These figures are from release {listed(saved.releases())}."


def gain(saved: Results) -> str:
    none, _, ours = (saved.median("rollouts", f"slow-{one}", "cold, seconds") for one in CONTESTANTS)
    return (
        f"From a slow registry, four nodes pull a new image in **{ours:.0f} s, against {none:.0f} s** "
        "with no mirror ([results](#results))."
    )


def _cost(saved: Results) -> str:
    ratios = [
        saved.median(benchmark, f"{case}ours", name) / saved.median(benchmark, f"{case}spegel", name)
        for benchmark, case, name in (
            ("gigabit", "", "held, CPU seconds per GB"),
            ("cost", "warm-", CPU),
            ("cost", "many-", CPU),
        )
    ]
    return (
        f"To copy an image from a peer, the mirror uses {min(ratios):.1f} to {max(ratios):.1f} times "
        f"as much CPU time as Spegel. Its resident memory peaks at {_peak_mib(saved, 'ours'):.0f} MiB, "
        f"against Spegel's {_peak_mib(saved, 'spegel'):.0f} MiB."
    )


def _peak_mib(saved: Results, contestant: str) -> float:
    roll_outs = ("gigabit", ""), ("rollouts", "slow-")
    return max(max(saved.values(benchmark, case + contestant, "peak MiB")) for benchmark, case in roll_outs)


def overhead(saved: Results) -> str:
    def new_image(name: str) -> str:
        gigabytes = rollouts.NODES * sum(rollouts.LAYERS) / 1e9
        fast = saved.median("gigabit", name, "cold, CPU seconds per GB")
        slow = saved.median("rollouts", f"slow-{name}", "cold, CPU seconds of all mirrors") / gigabytes
        return f"{fast:.1f} CPU seconds per GB with a fast registry, and {slow:.1f} with the slow registry"

    return (
        f"{_cost(saved)} For a new image, the mirror uses {new_image('ours')}. Spegel, which leaves a new "
        f"image to the registry, uses {new_image('spegel')}."
    )
