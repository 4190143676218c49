"""Pulls through CRI in a cluster of two sites, with real delay between them.

The registry is 20 ms and 200 Mbit/s from every node. The same run pulls with no mirror. A part's name ends
in `ours`, or in `before` for the checkout at $BEFORE.

- `regions_2`, `regions_80`, `regions_160`, `regions_280`: two zones of two nodes, that many milliseconds and
  500 Mbit/s apart. All four pull a new image, and then one pulls an image that only the other zone holds.
- `tunnel`: no zones. A neighbour and a node behind 40 ms and 100 Mbit/s both hold the image.
"""

import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import cache
from itertools import count
from statistics import median

from benchmarks import contestants
from benchmarks.harness import Bench, run
from lab import images, kubelet
from lab.cluster import Lab
from lab.containerd import NEWEST
from lab.node import Node
from lab.process import run as run_command
from lab.sites import own_bridge, set_mtu, site_link
from simulation.distances import MOSTLY_TINY

MB = 1_000_000
MIN_LAYER = 10_240
"""The smallest tar archive."""

REGISTRY_ROUND_TRIP, REGISTRY_MEGABITS = 0.02, 200
MTU = 9_000
"""Jumbo frames, so that the threads that delay them need little CPU time."""

_numbers = count()


@dataclass
class Pulled:
    seconds: list[float]
    copies: float
    share_from_afar: float


def pull_new_image(
    lab: Lab, nodes: Sequence[Node], sizes: Sequence[float], *, held_by: Sequence[Node] = ()
) -> Pulled:
    image = images.image(number := next(_numbers), [max(MIN_LAYER, int(size)) for size in sizes])
    reference, size = lab.registry.push(image, f"bench/app{number}"), sum(one.size for one in image.blobs)

    def pull(node: Node) -> float:
        started_at = time.monotonic()
        if (outcome := kubelet.pull(node, reference)).image_id != image.blobs[0].digest:
            raise RuntimeError(f"the pull on node {node.name} failed: {outcome}")
        return time.monotonic() - started_at

    def sent_from_afar() -> int:
        return sum(node.namespace.bytes_sent() for node in lab.nodes[2:])

    for holder in held_by:
        pull(holder)
    for blob in image.blobs[-3:] if held_by else ():  # the last to be advertised
        nodes[0].wait_holders(blob.digest, *(holder.name for holder in held_by))
    lab.registry.forget()
    sent_before = sent_from_afar()
    with ThreadPoolExecutor(len(nodes)) as pool:
        seconds = list(pool.map(pull, nodes))
    pulled = Pulled(seconds, lab.registry.blob_bytes(image) / size, (sent_from_afar() - sent_before) / size)
    for node in (*held_by, *nodes):
        kubelet.remove(node, reference)
    return pulled


@cache
def without_mirror(lab: Lab, nodes: int, sizes: Sequence[float], rounds: int) -> list[Pulled]:
    """Every node is equally far from the registry, so the parts share these pulls."""
    return [pull_new_image(lab, lab.nodes[:nodes], sizes) for _ in range(rounds)]


@contextmanager
def two_sites() -> Iterator[Lab]:
    """Yield a lab whose nodes `c` and `d` are at the far site. No link joins the sites yet."""
    with Lab(nodes=4, containerd=NEWEST, is_stock=True) as lab, ExitStack() as stack:
        stack.enter_context(own_bridge(lab, "br1", ["c", "d"]))
        stack.enter_context(own_bridge(lab, "br2", ["reg"]))
        for site in ("br0", "br1"):
            stack.enter_context(site_link(lab, site, "br2", megabits=10_000, round_trip=REGISTRY_ROUND_TRIP))
        set_mtu(lab, lab.registry.namespace, "reg", MTU)
        for node in lab.nodes:
            set_mtu(lab, node.namespace, node.name, MTU)
        _limit_each_client(lab)
        yield lab


def _limit_each_client(lab: Lab) -> None:
    commands = ["qdisc add dev eth0 root handle 1: htb"]
    for number, node in enumerate(lab.nodes, 1):
        commands += [
            f"class add dev eth0 parent 1: classid 1:{number} htb rate {REGISTRY_MEGABITS}mbit burst 256kb "
            "cburst 256kb quantum 65536",
            f"filter add dev eth0 parent 1: protocol ip u32 match ip dst {node.address} flowid 1:{number}",
        ]
    run_command("tc", "-n", lab.registry.namespace.name, "-batch", "-", input_text="\n".join(commands) + "\n")


def _record(
    bench: Bench, name: str, label: str, pulls: list[Pulled], alone: list[Pulled], copies: float
) -> None:
    seconds, baseline = [max(one.seconds) for one in pulls], [max(one.seconds) for one in alone]
    bench.figure(f"{label}, seconds with no mirror", baseline)
    bench.figure(f"{label}, seconds", seconds)
    bench.figure(f"{label}, copies", [one.copies for one in pulls])
    if name == "ours":
        bench.at_most(f"{label}, seconds", max(seconds), round(2 * median(baseline) + 3, 1))
        bench.at_most(f"{label}, copies", max(one.copies for one in pulls), copies + 0.05)


def regions(bench: Bench, lab: Lab, name: str, milliseconds: int) -> None:
    rounds, nodes = range(bench.rounds), lab.nodes
    herds_alone, lone_alone = (without_mirror(lab, count, MOSTLY_TINY, bench.rounds) for count in (4, 1))
    link = site_link(lab, "br0", "br1", megabits=500, round_trip=milliseconds / 1000)
    with link, contestants.started(lab, name, zones=["near", "near", "far", "far"]):
        pull_new_image(lab, nodes, MOSTLY_TINY)  # measures the registry
        herds = [pull_new_image(lab, nodes, MOSTLY_TINY) for _ in rounds]
        lone = [pull_new_image(lab, nodes[2:3], MOSTLY_TINY, held_by=nodes[:1]) for _ in rounds]
    contestants.record_version(bench, name)
    is_far = milliseconds / 1000 > REGISTRY_ROUND_TRIP
    _record(bench, name, "herd", herds, herds_alone, 1 + is_far)
    _record(bench, name, "lone pull", lone, lone_alone, is_far)


def tunnel(bench: Bench, lab: Lab, name: str) -> None:
    rounds, sizes, (reader, neighbour, remote, _) = range(bench.rounds), (5 * MB,) * 8, lab.nodes
    alone = without_mirror(lab, 1, sizes, bench.rounds)
    link = site_link(lab, "br0", "br1", megabits=100, round_trip=0.04)
    with link, contestants.started(lab, name, nodes=lab.nodes[:3]):
        pulls = [pull_new_image(lab, [reader], sizes, held_by=[remote, neighbour]) for _ in rounds]
    contestants.record_version(bench, name)
    _record(bench, name, "pull", pulls, alone, 0)
    bench.figure("share through the tunnel", shares := [one.share_from_afar for one in pulls])
    if name == "ours":
        bench.at_most("share through the tunnel", max(shares), 0.05)


def measure(bench: Bench) -> None:
    names = [name for name in ("before", "ours") if contestants.is_available(bench, name)]
    with two_sites() as lab:
        for name in names:
            for milliseconds in (160,) if bench.is_short else (2, 80, 160, 280):
                bench.run_part(f"regions_{milliseconds}-{name}", regions, lab, name, milliseconds)
            bench.run_part(f"tunnel-{name}", tunnel, lab, name)


if __name__ == "__main__":
    run("distance", __doc__ or "", measure)
