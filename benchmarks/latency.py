"""Latency of 20 kB blobs that a mirror fetches from a peer, one at a time and each for the first time.

The parts are `spegel`, `ours`, and `before` for the checkout at $BEFORE.
"""

from __future__ import annotations

import time
from contextlib import closing

from benchmarks import contestants
from benchmarks.harness import Bench, quantile, run
from lab import images, kubelet
from lab.cluster import Lab
from lab.containerd import NEWEST
from lab.node import MIRROR_PORT, Node
from lab.registry import HOST

BLOB_BYTES = 20_000
BLOBS_PER_ROUND = 300


def measure(bench: Bench) -> None:
    size = 10 if bench.is_short else BLOBS_PER_ROUND
    rounds = [images.image(bench.seed * 1000 + number, [BLOB_BYTES] * size) for number in range(bench.rounds)]
    with Lab(nodes=3, containerd=NEWEST) as lab:
        kubelet.enable_cri(lab.nodes)  # Spegel requires it
        for number, image in enumerate(rounds):
            lab.nodes[0].containerd.fetch(lab.registry.push(image, "bench", f"v{number}"))
        for name in ("spegel", "ours", "before"):
            if bench.wants(name) and contestants.is_available(bench, name):
                bench.run_part(name, measure_contestant, lab, name, rounds)


def measure_contestant(bench: Bench, lab: Lab, name: str, rounds: list[images.Artifact]) -> None:
    # A third node checks the advertisements, so that the reader has no cached lookups.
    holder, observer, reader = lab.nodes
    with contestants.started(lab, name):
        for image in rounds:
            contestants.wait_advertised(name, holder, [observer], image)
        samples = [fetch_layers(reader, image) for image in rounds]
    contestants.record_version(bench, name)
    bench.figure("misses", sum(len(image.blobs) - 1 for image in rounds) - sum(map(len, samples)))
    for label, fraction in (("p50", 0.5), ("p99", 0.99)):
        bench.figure(f"{label}, ms", [1000 * quantile(seconds, fraction) for seconds in samples])


def fetch_layers(node: Node, image: images.Artifact) -> list[float]:
    """Return the seconds taken by each layer that the node's mirror served correctly."""
    seconds = []
    with closing(node.namespace.http("127.0.0.1", MIRROR_PORT)) as connection:
        for layer in image.blobs[1:]:
            started_at = time.monotonic()
            connection.request("GET", f"/v2/bench/blobs/{layer.digest}?ns={HOST}")
            body = connection.getresponse().read()
            elapsed = time.monotonic() - started_at
            if body == b"".join(layer.chunks()):
                seconds.append(elapsed)
    return seconds


if __name__ == "__main__":
    run("latency", __doc__ or "", measure)
