"""Eight real containerds pull one new image: what the registry sends, and when the last node has it.

Where $BEFORE has the checkout of an earlier release, both take turns on the same containerds. A part is named
VERSION-herds-CASE (`2.4.3-herds-cold-4x25MB`), VERSION-large, VERSION-newcomer or VERSION-faults-FAULT
(`2.4.3-faults-mirror-killed`); the beginning of such a name, up to a hyphen, is all of them. The large layer
wants 45 GB of disk and ten minutes.
"""

from __future__ import annotations

import os
import resource
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from itertools import count
from pathlib import Path

from benchmarks.harness import Bench, median, run
from benchmarks.programs import checkouts, running
from e2e import herds
from e2e.herd_faults import FAULTS, FaultResult, HerdFault, play, play_slow_registry, play_wrong_credentials
from e2e.herds import Herd, HerdResult, Links
from lab import images
from lab.cluster import Lab
from lab.containerd import NEWEST, containerd_versions
from lab.process import PATIENCE

VERSIONS = ("1.6.20", NEWEST)
NODES = 8
LINKS = Links(registry=200.0, node=400.0)
MB = 1_000_000

ROUNDS = 3
HERDS = {
    "cold-4x25MB": ([25 * MB] * 4, False),
    "cold-1x100MB": ([100 * MB], False),
    "cold-20x5MB": ([5 * MB] * 20, False),
    "warm-4x25MB": ([25 * MB] * 4, True),
}
"""The layers, and whether one node has them already."""

LARGE_NODES = 4
LARGE_LAYER = 8_000 * MB
LARGE_LINKS = Links(registry=1000.0, node=2000.0)
LARGE_TIMEOUT = 540.0

FAULT_LAYER = 100 * MB
SLOW_LINKS = Links(registry=2.0, node=400.0)
SLOW_PARTS = 12
"""The slow registry's image is smaller by this: at 2 Mbit/s the other one would take seven minutes."""

NEWCOMER_NODES = 5
NEWCOMER_BASE = [30 * MB] * 9
NEWCOMER_TOP = 300_000
NEWCOMER_LINKS = Links(registry=100.0, node=100.0)
NEWCOMER_LEAD = 1.0
"""Seconds before the others: as a rule it is told to fetch the new layer, and has asked for all else too."""

NEWCOMER_ROUNDS = 4
NEWCOMER_SECONDS = 3.0
"""Until those who lack one small layer have it: a second until its slot is made, and the layer."""

MAX_EGRESS = 1.05
MAX_EGRESS_AT_FAULT = 2.0
MAX_EGRESS_WHEN_SLOW = 1.1
MAX_SLOWER = 1.05
"""Times the earlier release's seconds."""


class Meter:
    """Processor time of all that takes part, over a block."""

    def __init__(self, lab: Lab) -> None:
        self._lab = lab

    def __enter__(self) -> Meter:
        self._before = self._read()
        return self

    def __exit__(self, *_: object) -> None:
        after = self._read()
        self.ours, self.containerd, self.clients, self.busy, self.idle = (
            later - earlier for later, earlier in zip(after, self._before, strict=True)
        )

    def describe(self) -> str:
        """Return where it went, in a line."""
        return (
            f"CPU s: mirrors {self.ours:.1f}, containerds {self.containerd:.1f}, ctr {self.clients:.1f}, "
            f"all {self.busy:.1f}, idle {self.idle:.1f}"
        )

    def _read(self) -> tuple[float, ...]:
        nodes = self._lab.nodes
        children = resource.getrusage(resource.RUSAGE_CHILDREN)
        ticks = [int(word) for word in Path("/proc/stat").read_text().splitlines()[0].split()[1:9]]
        idle = ticks[3] + ticks[4]
        return (
            sum(node.cpu_seconds() for node in nodes),
            sum(node.containerd.cpu_seconds() for node in nodes),
            children.ru_utime + children.ru_stime,
            (sum(ticks) - idle) / 100,
            idle / 100,
        )


def measure_herds(bench: Bench, version: str) -> None:
    """Nothing goes wrong."""
    wanted = [what for what in HERDS if bench.wants(f"{version}-herds-{what}")]
    if not wanted:
        return
    releases = checkouts()
    seeds = count(bench.seed * 1000)
    results: dict[tuple[str, str], list[HerdResult]] = {}
    with Lab(nodes=NODES, containerd=version) as lab:
        for _ in range(1 if bench.is_short else ROUNDS):
            for release, checkout in releases.items():
                with running(checkout):
                    herds.start(lab)
                for what in wanted:
                    sizes, is_warm = HERDS[what]
                    with Meter(lab) as meter:
                        result = pull(lab, next(seeds), sizes, is_warm=is_warm)
                    results.setdefault((what, release), []).append(result)
                    bench.progress(f"{version}, {what}, {release}: {_describe([result])}; {meter.describe()}")
                lab.end_nodes()
    for (what, release), pulls in results.items():
        name = f"{version}, {what}, {release}"
        bench.figure(name, _describe(pulls))
        bench.at_most(f"{name}: pulls that failed", sum(len(one.failed) for one in pulls), 0)
        if HERDS[what][1]:
            bench.at_most(
                f"{name}: copies sent by the holder",
                max(one.first_node_bytes / one.size for one in pulls),
                1.1,
            )
        limit = 0.0 if HERDS[what][1] else MAX_EGRESS
        bench.at_most(f"{name}: blob bytes, sizes of the image", max(one.egress for one in pulls), limit)
    for what in wanted if len(releases) > 1 else ():
        now, before = (median([one.seconds for one in results[what, release]]) for release in releases)
        bench.at_most(f"{version}, {what}: time, of the earlier release's", now / before, MAX_SLOWER)


def pull(
    lab: Lab,
    seed: int,
    sizes: Sequence[int],
    *,
    is_warm: bool = False,
    links: Links = LINKS,
    timeout: float = PATIENCE,
) -> HerdResult:
    """Let all nodes pull an image that is new, but for the first one where the roll-out is warm."""
    image = images.image(seed, sizes)
    reference = lab.registry.push(image, f"herd/app{seed}")
    nodes = list(lab.nodes)
    if is_warm:
        first = nodes.pop(0)
        first.containerd.pull(reference)
        for node in nodes:
            node.wait_holders(reference, first.name)
    herds.limit(lab, links)
    uploaded = lab.nodes[0].namespace.bytes_sent()
    with Herd(lab, image, reference) as herd:
        herd.begin(*nodes)
        herd.wait_ended(timeout=timeout)
    result = replace(herd.result(), first_node_bytes=lab.nodes[0].namespace.bytes_sent() - uploaded)
    for node in lab.nodes:
        node.containerd.remove(reference)
    herds.lift(lab)
    return result


def _describe(pulls: Sequence[HerdResult]) -> str:
    seconds = ", ".join(f"{one.seconds:.2f}" for one in pulls)
    sent, pause = max(one.egress for one in pulls), max(one.longest_pause for one in pulls)
    return f"last node after {seconds} s, registry sent {sent:.3f} x, longest pause {pause:.2f} s"


def measure_large_layer(bench: Bench, version: str) -> None:
    """A layer so large that writing, hashing and syncing it keeps every disk busy for minutes."""
    if bench.is_short or version != NEWEST or not bench.wants(f"{version}-large"):
        return
    name = f"{version}, a layer of 8 GB to {LARGE_NODES} nodes"
    bench.progress(name)
    with Lab(nodes=LARGE_NODES, containerd=version) as lab:
        herds.start(lab)
        seed = bench.seed * 1000 + 800
        result = pull(lab, seed, [LARGE_LAYER], links=LARGE_LINKS, timeout=LARGE_TIMEOUT)
    bench.figure(name, _describe([result]))
    bench.at_most(f"{name}: pulls that failed", len(result.failed), 0)
    bench.at_most(f"{name}: blob bytes, sizes of the image", result.egress, 1.001)


def measure_newcomer(bench: Bench, version: str) -> None:
    """A roll-out with a node that lacks everything, and fetches the new layer for all."""
    if not bench.wants(f"{version}-newcomer"):
        return
    name = f"{version}, new layer of 300 kB with a fresh node"
    slowest, sent, failed = [], [], 0
    with Lab(nodes=NEWCOMER_NODES, containerd=version) as lab:
        herds.start(lab)
        fresh, *others = lab.nodes
        for number in range(1 if bench.is_short else NEWCOMER_ROUNDS):
            bench.progress(f"{name}, {number + 1}")
            seed = bench.seed * 1000 + 700 + number
            old, new = images.derived_images(seed, shared_layers=NEWCOMER_BASE, own_layers=[NEWCOMER_TOP])
            references = [
                lab.registry.push(one, f"newcomer/{what}{number}")
                for one, what in ((old, "old"), (new, "new"))
            ]
            for node in others:
                node.containerd.pull(references[0])
            for node in others:
                fresh.wait_holders(references[0], node.name)
            herds.limit(lab, NEWCOMER_LINKS)
            with Herd(lab, new, references[1]) as herd:
                herd.begin(fresh)
                herd.let_pass(NEWCOMER_LEAD)
                herd.begin(*others)
                herd.wait_ended()
            slowest.append(herd.result(others).seconds)
            sent.append(herd.result().blob_bytes / NEWCOMER_TOP)
            failed += len(herd.result().failed)
            herds.lift(lab)
            for node in lab.nodes:
                node.containerd.remove(*(references[1:] if node is fresh else references))
    times, sizes = (", ".join(f"{one:.2f}" for one in many) for many in (slowest, sent))
    bench.figure(name, f"those who lack nothing else after {times} s; registry sent {sizes} of it")
    bench.at_most(f"{name}: pulls that failed", failed, 0)
    bench.at_most(f"{name}: those who lack nothing else, s", max(slowest), NEWCOMER_SECONDS)
    bench.at_most(f"{name}: blob bytes, sizes of the new layer", max(sent), MAX_EGRESS)


def measure_faults(bench: Bench, version: str) -> None:
    """Something goes wrong half-way."""
    size = FAULT_LAYER // (4 if bench.is_short else 1)
    plays: dict[str, Callable[[Lab, int], FaultResult]] = {
        fault.name: partial(_play, fault=fault, size=size) for fault in FAULTS
    }
    plays["wrong credentials"] = partial(_play_wrong_credentials, size=size)
    plays["slow registry"] = partial(_play_slow_registry, size=size // SLOW_PARTS)
    wanted = {what: bench.wants(f"{version}-faults-{what.replace(' ', '-')}") for what in plays}
    if not any(wanted.values()):
        return
    with Lab(nodes=NODES, containerd=version) as lab:
        for number, (what, play_it) in enumerate(plays.items()):
            if not wanted[what]:
                continue
            limit = MAX_EGRESS_WHEN_SLOW if what == "slow registry" else MAX_EGRESS_AT_FAULT
            for turn, (release, checkout) in enumerate(checkouts().items()):
                lab.reset()
                with running(checkout):
                    herds.start(lab)
                result = play_it(lab, bench.seed * 1000 + 500 + 100 * turn + number)
                _report_fault(bench, f"{version}, {what}, {release}", result, limit)


def _play(lab: Lab, seed: int, *, fault: HerdFault, size: int) -> FaultResult:
    return play(lab, fault, seed=seed, layer_size=size, links=LINKS)


def _play_wrong_credentials(lab: Lab, seed: int, *, size: int) -> FaultResult:
    return play_wrong_credentials(lab, seed=seed, layer_sizes=[size // 4] * 4, links=LINKS)


def _play_slow_registry(lab: Lab, seed: int, *, size: int) -> FaultResult:
    return play_slow_registry(lab, seed=seed, layer_sizes=[size // 4] * 4, links=SLOW_LINKS)


def _report_fault(bench: Bench, name: str, result: FaultResult, limit: float) -> None:
    herd = result.herd
    again = [*result.others_failed, *(["the victim"] if result.victim_began_again else [])]
    bench.figure(
        name,
        f"the others after {result.others_seconds:.2f} s, their longest pause {result.others_pause:.2f} s, "
        f"registry sent {herd.sent:.2f} x, began again: {', '.join(again) or 'nobody'}",
    )
    bench.at_most(f"{name}: pulls that failed", len(herd.failed), 0)
    if not result.had_hit_all:
        bench.at_most(f"{name}: others that began again", len(result.others_failed), 0)
    bench.at_most(f"{name}: all bytes sent, sizes of the image", herd.sent, limit)


def measure(bench: Bench) -> None:
    """Run every part on every containerd that is here."""
    # Eight containerds want more than two cores have: what else runs is part of the result.
    bench.figure("load average before", os.getloadavg()[0])
    here = containerd_versions()
    versions = [version for version in VERSIONS if version in here][: 1 if bench.is_short else None]
    for version in versions:
        for measure_part in (measure_herds, measure_large_layer, measure_newcomer, measure_faults):
            measure_part(bench, version)


if __name__ == "__main__":
    run("herd", __doc__ or "", measure)
