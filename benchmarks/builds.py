"""Ten BuildKit builds on three nodes, each with a new daemon and the same base image from Docker Hub.

The parts are `small-CONTESTANT` and `large-CONTESTANT`. The contestants are `no_mirror`, `cache`
(Distribution as a pull-through cache, on a machine of its own) and `ours`. The builds run three at a time,
in the nodes' own networks. A counted pull is a download of a platform's manifest.
"""

import json
from collections import defaultdict
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from statistics import median

from benchmarks import contestants, shapes
from benchmarks.harness import Bench, Samples, run, time_bound
from lab import buildkit, images
from lab.cluster import Lab
from lab.containerd import NEWEST
from lab.network import SUBNET
from lab.node import Node
from lab.registry import REGISTRY_PORT, Registry

NODES = 3
BUILDS = 10
CASES = {"small": (14_000_000, 9_000_000, 1_000_000), "large": (130_000_000, 80_000_000, 30_000_000)}
CONTESTANTS = ("no_mirror", "cache", "ours")
REGISTRY_MEGABITS = 400.0
MAX_COPIES = 1.1

POD_PORT = 21504
CACHE_HOST = 4


class Cache(Registry):
    """Distribution as a pull-through cache of the lab's Docker Hub."""

    def _settings(self) -> str:
        return super()._settings() + f"proxy: {json.dumps({'remoteurl': 'https://registry-1.docker.io'})}\n"


@contextmanager
def mirrors(lab: Lab, contestant: str) -> Iterator[dict[Node, str]]:
    """Run a contestant, and yield the address of each node's mirror."""
    if contestant == "cache":
        namespace = lab.network.add("cache", CACHE_HOST, open_ports=[REGISTRY_PORT])
        lab.registry.introduce_to(namespace)
        (directory := lab.directory / "cache").mkdir()
        with closing(Cache(namespace, directory)) as cache:
            cache.start()
            yield dict.fromkeys(lab.nodes, f"{namespace.address}:{REGISTRY_PORT}")
    elif contestant == "ours":
        flags = [
            "--pod-image=docker.io/library/",
            f"--pod-client={SUBNET}",
            f"--pod-listen=0.0.0.0:{POD_PORT}",
        ]
        with contestants.started(lab, contestant, flags=flags):
            yield {node: f"{node.address}:{POD_PORT}" for node in lab.nodes}
    else:
        yield {}


def run_round(contestant: str, sizes: Sequence[int], label: str) -> dict[str, float]:
    image = shapes.image(label, sizes, shapes.RANDOM_BYTES)
    index = images.index_of({"amd64": image, "arm64": images.image(0, architecture="arm64")})
    with Lab(nodes=NODES, containerd=NEWEST, is_stock=True) as lab, mirrors(lab, contestant) as addresses:
        registry = lab.registry
        registry.push(index, "library/base", "v1")
        registry.namespace.limit_bandwidth(REGISTRY_MEGABITS)
        registry.forget()

        def build(node: Node) -> float:
            settings = buildkit.mirror_settings(addresses[node]) if addresses else ""
            return buildkit.build(node.namespace, "base:v1", settings=settings, timeout=600)

        seconds: list[float] = []
        with ThreadPoolExecutor(NODES) as pool:
            while len(seconds) < BUILDS:
                seconds += pool.map(build, lab.nodes[: BUILDS - len(seconds)])
        return {
            "counted pulls": registry.counted_pulls(image),
            "copies": registry.blob_bytes(image) / sum(blob.size for blob in image.blobs),
            "slowest first build, seconds": max(seconds[:NODES]),
            "median later build, seconds": median(seconds[NODES:]),
        }


def measure(bench: Bench) -> None:
    for case, sizes in CASES.items():
        results: dict[str, Samples] = {}
        for name in CONTESTANTS:
            shown = [size // 20 for size in sizes] if bench.is_short else sizes
            bench.run_part(f"{case}-{name}", measure_part, name, shown, results)


def measure_part(bench: Bench, name: str, sizes: Sequence[int], results: dict[str, Samples]) -> None:
    samples: Samples = defaultdict(list)
    for number in range(bench.rounds):
        for figure, value in run_round(name, sizes, f"{bench.seed}-{number}").items():
            samples[figure].append(value)
    results[name] = samples
    for figure, values in samples.items():
        bench.figure(figure, values)
    if name == "ours":
        bench.at_most("counted pulls", max(samples["counted pulls"]), 1)
        bench.at_most("copies", max(samples["copies"]), MAX_COPIES)
        if "no_mirror" in results:
            first = "slowest first build, seconds"
            bench.at_most(first, median(samples[first]), time_bound(median(results["no_mirror"][first])))


if __name__ == "__main__":
    run("builds", __doc__ or "", measure)
