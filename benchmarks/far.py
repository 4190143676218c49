"""Pulls through CRI from a far registry, with TLS, tokens, a redirect to a CDN, and real packet delay.

Four nodes pull an image with ordinary layer sizes. Its bytes are random, so that unpacking on shared cores
does not hide the round trips. A part's name ends in its contestant: `no_mirror`, `spegel`, `ours`, `cluster`
for this checkout with that policy, or `before` for the checkout at $BEFORE.

- `pulls_20`, `pulls_80`: the everyday pulls, with the registry that many milliseconds away.
- `lossy`: the registry is 80 ms away. Two nodes are 10 ms from the others, and that link loses 2 % of its
  packets.

Each pull is the first on its node for over 10 s, so that no earlier check of the registry serves it.
"""

import math
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from statistics import median

from benchmarks import contestants, shapes
from benchmarks.harness import Bench, run
from lab import images, kubelet
from lab.cluster import Lab
from lab.containerd import NEWEST
from lab.node import Node
from lab.sites import own_bridge, site_link
from spegel_gossip.endpoint.resolve.upstreams import CHECK_INTERVAL

LAYERS = (3_600_000, 500_000, 600, 900, 400, 1_200, 1_400, 12_000_000, 250_000, 3_000, 130_000, 2_000)
UPDATED_LAYERS = 2
"""A release replaces this many of the last layers."""

MEGABITS = 1_000

AIMS = {"held": 0.6, "new": 1.05, "small layers": 1.05, "herd": 1.05}
"""The longest time relative to no mirror, with a registry 80 ms away."""


@dataclass(frozen=True)
class Release:
    reference: str
    image: images.Artifact
    new_bytes: int


class Scene:
    """One contestant's cluster, and the figures of its pulls."""

    def __init__(self, lab: Lab, mirror: str) -> None:
        self.lab = lab
        self.figures: dict[str, list[float]] = defaultdict(list)
        self._mirror = mirror
        self._began_at: dict[Node, float] = dict.fromkeys(lab.nodes, -math.inf)

    def publish(self, repository: str, version: int = 1) -> Release:
        base = shapes.layers(repository, LAYERS[:-UPDATED_LAYERS], shapes.RANDOM_BYTES)
        own = shapes.layers(f"{repository} {version}", LAYERS[-UPDATED_LAYERS:], shapes.RANDOM_BYTES)
        image = images.index_of({"amd64": images.image_of([*base, *own], repository, "amd64")})
        reused = sum(blob.size for blob, _ in base) if version > 1 else 0
        reference = self.lab.registry.push(image, f"bench/{repository}", f"v{version}")
        return Release(reference, image, sum(blob.size for blob in image.blobs) - reused)

    def pull(self, release: Release, nodes: Sequence[Node]) -> float:
        """Pull on some nodes at once, and return the seconds until the last has finished."""
        began_at = time.monotonic()
        self._began_at |= dict.fromkeys(nodes, began_at)
        with ThreadPoolExecutor(len(nodes)) as pool:
            for outcome in pool.map(lambda node: kubelet.pull(node, release.reference), nodes):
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
            time.sleep(1)  # A pod starts, and the mirrors advertise the image.
        self.figures[f"{case}, seconds"].append(seconds)
        self.figures[f"{case}, copies"].append(self.lab.registry.blob_bytes() / release.new_bytes)

    def _wait_for_checks_to_expire(self, nodes: Sequence[Node]) -> None:
        if self._mirror in {"ours", "before"}:
            expires_at = max(self._began_at[node] for node in nodes) + CHECK_INTERVAL + 0.5
            time.sleep(max(0, expires_at - time.monotonic()))


def everyday_round(scene: Scene, number: int) -> None:
    nodes = a, b, c, d = scene.lab.nodes
    shared = scene.publish(f"shared{number}")
    scene.measure("herd", shared, nodes)
    lone = scene.publish(f"lone{number}")
    scene.measure("new", lone, [a])
    scene.measure("held", lone, [b])
    scene.measure("always", shared, [c])
    scene.measure("small layers", scene.publish(f"shared{number}", 2), [d])
    scene.measure("update", scene.publish(f"shared{number}", 3), [a], [b], [c], [d])


def lossy_round(scene: Scene, number: int) -> None:
    a, _, c, _ = scene.lab.nodes
    scene.measure("herd", scene.publish(f"shared{number}"), scene.lab.nodes)
    lone = scene.publish(f"lone{number}")
    scene.pull(lone, [a])
    scene.measure("held", lone, [c])


@contextmanager
def far_registry(milliseconds: int, *, is_lossy: bool) -> Iterator[Lab]:
    with Lab(nodes=4, containerd=NEWEST, is_stock=True) as lab, ExitStack() as stack:
        stack.enter_context(own_bridge(lab, "br2", ["reg"]))
        sites = ["br0"]
        if is_lossy:
            sites.append("br1")
            stack.enter_context(own_bridge(lab, "br1", ["c", "d"]))
            stack.enter_context(site_link(lab, *sites, megabits=MEGABITS, round_trip=0.01, loss=0.02))
        for site in sites:
            stack.enter_context(
                site_link(lab, site, "br2", megabits=MEGABITS, round_trip=milliseconds / 1000, has_tso=True)
            )
        yield lab


def play(
    bench: Bench, name: str, milliseconds: int, play_round: Callable[[Scene, int], None]
) -> dict[str, list[float]]:
    mirror, flags = ("ours", ["--resolve-policy=.=cluster"]) if name == "cluster" else (name, [])
    with (
        far_registry(milliseconds, is_lossy=play_round is lossy_round) as lab,
        contestants.started(lab, mirror, flags=flags),
    ):
        scene = Scene(lab, name)
        scene.measure("first herd", scene.publish("first"), lab.nodes)  # The mirrors measure the registry.
        for number in range(bench.rounds):
            play_round(scene, number)
    contestants.record_version(bench, name)
    for figure, values in scene.figures.items():
        bench.figure(figure, values)
    return scene.figures


def pulls(bench: Bench, name: str, milliseconds: int, baseline: dict[str, list[float]]) -> None:
    figures = play(bench, name, milliseconds, everyday_round)
    if name == "no_mirror":
        baseline.update(figures)
    if name != "ours":
        return
    bench.at_most("herd, copies", max(figures["herd, copies"]), 1.05)
    if baseline and milliseconds == 80:
        for case, aim in AIMS.items():
            ratio = median(figures[f"{case}, seconds"]) / median(baseline[f"{case}, seconds"])
            bench.at_most(f"{case}, relative to no mirror", ratio, aim)


def lossy(bench: Bench, name: str, baseline: dict[str, list[float]]) -> None:
    figures = play(bench, name, 80, lossy_round)
    if name == "no_mirror":
        baseline.update(figures)
    if name == "ours" and baseline:
        for figure in ("held, seconds", "herd, seconds"):
            bench.at_most(figure, max(figures[figure]), round(2 * median(baseline[figure]) + 3, 1))


def measure(bench: Bench) -> None:
    names = [
        one for one in (*contestants.BASELINES, "before", "ours") if contestants.is_available(bench, one)
    ]
    for milliseconds in (80,) if bench.is_short else (80, 20):
        baseline: dict[str, list[float]] = {}
        for name in (*names, "cluster"):
            bench.run_part(f"pulls_{milliseconds}-{name}", pulls, name, milliseconds, baseline)
    baseline = {}
    for name in names:
        bench.run_part(f"lossy-{name}", lossy, name, baseline)


if __name__ == "__main__":
    run("far", __doc__ or "", measure)
