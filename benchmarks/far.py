"""Pulls through CRI from a registry 80 ms away, with TLS, tokens, a redirect to a CDN, and real packet delay.

The image has ordinary layer sizes. Its bytes are random, so that unpacking on shared cores does not hide the
round trips. A part's name ends in its contestant: `no_mirror`, `spegel`, `ours`, `cluster` for this checkout
with that policy, or `before` for the checkout at $BEFORE.

- `pulls_80`: the everyday pulls of a public image.
- `private`: the serial round trips of a private image's pulls. Its layers are tiny, so that no round trip is
  spent on TCP's slow start.
- `lossy`: two nodes are 10 ms from the other two, and that link loses 2 % of its packets.

Each pull is the first on its node for over 10 s, so that no earlier check of the registry serves it.
$LABS clusters run side by side (default: 2).
"""

import math
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from statistics import median

from benchmarks import contestants, shapes
from benchmarks.contestants import BASELINES
from benchmarks.harness import Bench, Samples, run, side_by_side, time_bound
from benchmarks.round_trips import serial_round_trips
from lab import images, kubelet
from lab.capture import timed_capture
from lab.cluster import Lab
from lab.containerd import NEWEST
from lab.node import Node
from lab.sites import own_bridge, site_link
from lab.tokens import LOGIN
from spegel_gossip.resolving.upstreams import CHECK_INTERVAL

LAYERS = (3_600_000, 500_000, 600, 900, 400, 1_200, 1_400, 12_000_000, 250_000, 3_000, 130_000, 2_000)
TINY_LAYERS = (600, 900, 1_200, 2_000)
UPDATED_LAYERS = 2
"""A release replaces this many of the last layers."""

MEGABITS = 1_000
ROUND_TRIP = 0.08

MAX_RATIOS = {"held": 0.75, "new": 1.1, "small layers": 1.1, "update": 1.0}
"""The targets for the median time relative to no mirror."""

MAX_ROUND_TRIPS = {"always": 7, "update": 11}


@dataclass(frozen=True)
class Release:
    reference: str
    image: images.Artifact
    new_bytes: int


class Scene:
    """One contestant's cluster, and the figures of its pulls."""

    def __init__(self, lab: Lab, mirror: str, *, is_private: bool) -> None:
        self.lab = lab
        self.figures: Samples = defaultdict(list)
        self._mirror = mirror
        self._layers = TINY_LAYERS if is_private else LAYERS
        self._login = LOGIN if is_private else None
        self._began_at: dict[Node, float] = dict.fromkeys(lab.nodes, -math.inf)

    def publish(self, repository: str, version: int = 1) -> Release:
        base = shapes.layers(repository, self._layers[:-UPDATED_LAYERS], shapes.RANDOM_BYTES)
        own = shapes.layers(f"{repository} {version}", self._layers[-UPDATED_LAYERS:], shapes.RANDOM_BYTES)
        image = images.index_of({"amd64": images.image_of([*base, *own], repository, "amd64")})
        reused = sum(blob.size for blob, _ in base) if version > 1 else 0
        reference = self.lab.registry.push(image, f"bench/{repository}", f"v{version}")
        return Release(reference, image, sum(blob.size for blob in image.blobs) - reused)

    def pull(self, release: Release, nodes: Sequence[Node]) -> float:
        """Pull on some nodes at once, and return the seconds until the last has finished."""
        began_at = time.monotonic()
        self._began_at |= dict.fromkeys(nodes, began_at)
        with ThreadPoolExecutor(len(nodes)) as pool:
            for outcome in pool.map(lambda node: kubelet.pull(node, release.reference, self._login), nodes):
                if outcome.image_id != release.image.blobs[0].digest:
                    raise RuntimeError(f"the pull of {release.reference} failed: {outcome}")
        return time.monotonic() - began_at

    def measure(self, case: str, release: Release, *waves: Sequence[Node]) -> None:
        """Record the sum of the waves' pulls, and what the registry has sent for them."""
        self.lab.registry.forget()
        seconds = 0.0
        for nodes in waves:
            self._wait_for_checks_to_expire(nodes)
            seconds += self.pull(release, nodes)
            self.let_pod_start()
        self.figures[f"{case}, seconds"].append(seconds)
        self.figures[f"{case}, copies"].append(self.lab.registry.blob_bytes() / release.new_bytes)

    def count_round_trips(self, case: str, release: Release, node: Node) -> None:
        self._wait_for_checks_to_expire([node])
        with timed_capture(node.namespace) as packets:
            self.pull(release, [node])
            ended_at = time.time()
        registry = self.lab.registry.namespace.address
        count = serial_round_trips(packets, registry, round_trip=ROUND_TRIP, ended_at=ended_at)
        self.figures[f"{case}, round trips"].append(count)

    def let_pod_start(self) -> None:
        """Wait a moment, in which the mirrors advertise the image."""
        time.sleep(1)

    def _wait_for_checks_to_expire(self, nodes: Sequence[Node]) -> None:
        if self._mirror in {"ours", "before"}:
            expires_at = max(self._began_at[node] for node in nodes) + CHECK_INTERVAL + 0.5
            time.sleep(max(0, expires_at - time.monotonic()))


def everyday_round(scene: Scene, number: int, shared: Release) -> None:
    a, b, c, d = scene.lab.nodes
    lone = scene.publish(f"lone{number}")
    scene.measure("new", lone, [a])
    scene.measure("held", lone, [b])
    scene.measure("always", shared, [c])
    scene.measure("small layers", scene.publish("shared", 2 * number + 2), [d])
    scene.measure("update", scene.publish("shared", 2 * number + 3), [a], [b], [c], [d])


def private_round(scene: Scene, number: int, shared: Release) -> None:
    a, b, c, _ = scene.lab.nodes
    update = scene.publish("shared", number + 2)
    scene.count_round_trips("first node", update, a)
    scene.let_pod_start()
    scene.count_round_trips("update", update, b)
    scene.count_round_trips("always", shared, c)


def lossy_round(scene: Scene, number: int, _: Release) -> None:
    a, _, c, _ = scene.lab.nodes
    scene.measure("herd", scene.publish(f"herd{number}"), scene.lab.nodes)
    lone = scene.publish(f"lone{number}")
    scene.pull(lone, [a])
    scene.measure("held", lone, [c])


def everyday_targets(bench: Bench, results: Mapping[str, Samples]) -> None:
    for case, limit in MAX_RATIOS.items() if "no_mirror" in results else ():
        ours, none = (median(results[name][f"{case}, seconds"]) for name in ("ours", "no_mirror"))
        bench.at_most(f"{case}, relative to no mirror", ours / none, limit)


def private_targets(bench: Bench, results: Mapping[str, Samples]) -> None:
    for case, limit in MAX_ROUND_TRIPS.items():
        bench.at_most(f"{case}, median round trips", median(results["ours"][f"{case}, round trips"]), limit)


def lossy_targets(bench: Bench, results: Mapping[str, Samples]) -> None:
    for figure in ("held, seconds", "herd, seconds") if "no_mirror" in results else ():
        bench.at_most(figure, max(results["ours"][figure]), time_bound(median(results["no_mirror"][figure])))


@dataclass(frozen=True)
class Case:
    play_round: Callable[[Scene, int, Release], None]
    """Takes the round's number, and a release that all nodes have."""

    record_targets: Callable[[Bench, Mapping[str, Samples]], None]
    contestants: Sequence[str] = (*BASELINES, "before", "ours")
    is_private: bool = False
    is_lossy: bool = False


CASES = {
    "pulls_80": Case(everyday_round, everyday_targets, (*BASELINES, "before", "ours", "cluster")),
    "private": Case(private_round, private_targets, is_private=True),
    "lossy": Case(lossy_round, lossy_targets, is_lossy=True),
}


@contextmanager
def far_registry(case: Case) -> Iterator[Lab]:
    with Lab(nodes=4, containerd=NEWEST, is_stock=True) as lab, ExitStack() as stack:
        lab.registry.start(is_private=case.is_private)
        lab.registry.tokens.accepts_post = lab.registry.tokens.keeps_connections = True
        stack.enter_context(own_bridge(lab, "br2", ["reg"]))
        sites = ["br0"]
        if case.is_lossy:
            sites.append("br1")
            stack.enter_context(own_bridge(lab, "br1", ["c", "d"]))
            stack.enter_context(site_link(lab, *sites, megabits=MEGABITS, round_trip=0.01, loss=0.02))
        for site in sites:
            stack.enter_context(
                site_link(lab, site, "br2", megabits=MEGABITS, round_trip=ROUND_TRIP, has_tso=True)
            )
        yield lab


def play(case: Case, name: str, rounds: int) -> Samples:
    mirror, flags = ("ours", ["--resolve-policy=.=cluster"]) if name == "cluster" else (name, [])
    with far_registry(case) as lab, contestants.started(lab, mirror, flags=flags):
        scene = Scene(lab, name, is_private=case.is_private)
        scene.pull(shared := scene.publish("shared"), lab.nodes)  # The mirrors measure the registry.
        for number in range(rounds):
            case.play_round(scene, number, shared)
    return scene.figures


def measure(bench: Bench) -> None:
    results: dict[str, dict[str, Samples]] = defaultdict(dict)
    with side_by_side(2) as pool:
        parts = [
            (title, name, pool.submit(play, case, name, bench.rounds))
            for title, case in CASES.items()
            for name in case.contestants
            if bench.wants(f"{title}-{name}") and contestants.is_available(bench, name)
        ]
        for title, name, figures in parts:
            with bench.part(f"{title}-{name}"):
                results[title][name] = figures.result()
                contestants.record_version(bench, name)
                for figure, values in results[title][name].items():
                    bench.figure(figure, values)
                if name == "ours":
                    CASES[title].record_targets(bench, results[title])


if __name__ == "__main__":
    run("far", __doc__ or "", measure)
