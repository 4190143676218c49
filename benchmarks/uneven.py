"""Six real containerds on uneven links pull 4 x 25 MB, with and without the mirror.

A part is named CASE-CONTESTANT, such as `slow_link-now`; CASE alone runs all contestants. The release checked
out at $BEFORE takes part alone (`before`) and on every other node (`mixed`). The mirrors restart for each
round, so they know no rates. The slow node starts first, third and last in the three rounds.
"""

from __future__ import annotations

import os
from contextlib import nullcontext
from dataclasses import dataclass

from benchmarks.harness import Bench, run
from benchmarks.programs import checkouts, running
from e2e import herds
from e2e.herds import Herd, Links
from lab import images
from lab.cluster import Lab
from lab.containerd import NEWEST
from lab.sites import remote_site

NODES = 6
NODE_MEGABITS = 400.0
LAYERS = [25_000_000] * 4
POSITIONS = (0, 2, 5)
START_INTERVAL = 0.05
SITE = {"megabits": 100.0, "round_trip": 0.05}


@dataclass(frozen=True)
class Case:
    """Links in Mbit/s; `download` and `upload` are those of the first node."""

    download: float = NODE_MEGABITS
    upload: float = NODE_MEGABITS
    registry: float = 1000.0
    is_warm: bool = False
    """Whether the first node has the image already."""
    others: int = NODES - 1
    images: int = 1
    has_sites: bool = False


CASES = {
    "uniform": Case(),
    "slow_link": Case(download=40.0, upload=40.0),
    "slow_upload": Case(upload=20.0),
    "slow_holder": Case(upload=20.0, registry=400.0, is_warm=True, others=1, images=2),
    "sites": Case(has_sites=True),
}


def start(lab: Lab, releases: list[str | None], *, has_sites: bool) -> None:
    """Start the mirrors, taking the releases in turn."""
    for number, node in enumerate(lab.nodes):
        with running(releases[number % len(releases)]):
            zone = [f"--zone=site{number % 2}"] if has_sites else []
            node.start(*zone, seeds=[other.address for other in lab.nodes if other is not node])
    for node in lab.nodes:
        node.wait_ready()
        node.wait_members(*(one.name for one in lab.nodes))
    lab.nodes[0].wait_settled()


def pull(lab: Lab, case: Case, seed: int, position: int, *, has_mirror: bool) -> dict[str, float]:
    """Return the time of the other nodes, and the bytes sent until all nodes are done."""
    first, *others = lab.nodes[: case.others + 1]
    image = images.image(seed, LAYERS)
    reference = lab.registry.push(image, f"uneven/app{seed}")
    pulling = others if case.is_warm else [*others[:position], first, *others[position:]]
    if case.is_warm:
        first.containerd.pull(reference)
        if has_mirror:
            others[0].wait_holders(reference, first.name)
    herds.limit(lab, Links(case.registry, NODE_MEGABITS))
    first.namespace.limit_bandwidth(case.download, upload=case.upload)
    sites = remote_site(lab, lab.nodes[1::2], **SITE) if case.has_sites else nullcontext()
    with sites as site_link, Herd(lab, image, reference) as herd:
        herd.begin(*pulling, apart=START_INTERVAL)
        herd.wait_ended(others)
        herds.lift(lab)
        herd.wait_ended()
    result = herd.result()
    if result.failed:
        raise SystemExit(f"pulls failed on {result.failed}")
    figures = {
        "seconds": max(result.pulls[one.name].seconds for one in others),
        "registry copies": result.egress,
    }
    for node in (first, *others):
        node.containerd.remove(reference)
    return figures | ({"copies between sites": site_link.bytes / herd.size} if site_link else {})


def measure_case(bench: Bench, lab: Lab, name: str, case: Case, releases: list[str | None]) -> None:
    """Record all rounds of one case and contestant."""
    rounds: dict[str, list[float]] = {}
    for position in POSITIONS[1:2] if bench.is_short else POSITIONS:
        if releases:
            start(lab, releases, has_sites=case.has_sites)
        for number in range(case.images if releases else 1):
            for what, value in pull(
                lab, case, bench.seed + number, position, has_mirror=bool(releases)
            ).items():
                rounds.setdefault(f"next image, {what}" if number else what, []).append(value)
        lab.end_nodes()
    for what, values in rounds.items():
        bench.figure(f"{name}: {what}", ", ".join(f"{value:.2f}" for value in values))
    bench.figure(f"{name}: load average", os.getloadavg()[0])


def measure(bench: Bench) -> None:
    """Run the cases that were asked for."""
    contestants = {"no_mirror": []} | {name: [checkout] for name, checkout in checkouts().items()}
    if "before" in contestants:
        contestants["mixed"] = contestants["now"] + contestants["before"]
    with Lab(nodes=NODES, containerd=NEWEST) as lab:
        for what, case in CASES.items():
            for who, releases in contestants.items():
                if bench.wants(f"{what}-{who}"):
                    measure_case(bench, lab, f"{what}, {who}", case, releases)


if __name__ == "__main__":
    run("uneven", __doc__ or "", measure)
