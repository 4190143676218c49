"""Three k3s nodes pull one new image: with the mirror that k3s has built in (Spegel), then with ours."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Sequence
from contextlib import contextmanager
from typing import TYPE_CHECKING

from benchmarks.harness import Bench, median, run
from kube.release import IMAGE, Release
from kubelab.archives import program_image, read_archive
from kubelab.cluster import KubeCluster, missing_for_cluster
from kubelab.node import KubeNode
from kubelab.programs import program
from kubelab.runtime import EMBEDDED
from lab.built import image_archive

if TYPE_CHECKING:
    from collections.abc import Iterator

NODES = 3
LAYERS = 4
LAYER_SIZE = 10_000_000
REGISTRY_MEGABITS = 80.0
"""A pull waits for the network, and not for a processor that all nodes share."""

ROUNDS = 3
WARM_TIMEOUT = 60.0
MAX_SENT = 1.1


class Mirrored:
    """A cluster with one of the two mirrors, and the images that it pulls."""

    def __init__(self, bench: Bench, cluster: KubeCluster) -> None:
        self._bench = bench
        self._cluster = cluster
        self._pulled = 0

    def warm_up(self) -> None:
        """Wait until an image of one node reaches the others without the registry: the mirrors have met."""
        deadline = time.monotonic() + WARM_TIMEOUT
        while self.rolled_out()[0] > 0 and time.monotonic() < deadline:
            self._bench.progress("the mirrors have not met yet")

    def cold(self) -> tuple[float, float]:
        """All nodes at once, and nobody has it."""
        return self._measure(first=None)

    def rolled_out(self) -> tuple[float, float]:
        """One node has it, the others pull at once."""
        return self._measure(first=lambda _: None)

    def after_restart(self) -> tuple[float, float]:
        """k3s was restarted on the node that has it."""

        def restart(node: KubeNode) -> None:
            node.stop_k3s()
            node.start_k3s()

        return self._measure(first=restart)

    def _measure(self, first: Callable[[KubeNode], None] | None) -> tuple[float, float]:
        """What the registry sends, in sizes of the image, and after how many seconds the last node has it."""
        cluster, nodes = self._cluster, list(self._cluster.nodes)
        self._pulled += 1
        seeds = range(self._pulled * LAYERS, (self._pulled + 1) * LAYERS)
        image = program_image(program("pause"), layers=dict.fromkeys(seeds, LAYER_SIZE))
        reference = cluster.push(image, f"bench/{self._pulled}", "v1")
        if first is not None:
            # Not the server: with it, its API server would be restarted too.
            holder = nodes.pop()
            holder.pull(reference)
            first(holder)
            time.sleep(2.0)  # what a roll-out takes to reach the next node
        cluster.registry.forget()
        began_at = time.monotonic()
        _together(nodes, lambda node: node.pull(reference))
        took = time.monotonic() - began_at
        sent = cluster.registry.blob_bytes(image) / sum(blob.size for blob in image.blobs)
        for node in cluster.nodes:
            node.remove_image(reference)
        return sent, took


def _together(nodes: Sequence[KubeNode], do: Callable[[KubeNode], None]) -> None:
    failures: list[Exception] = []

    def attempt(node: KubeNode) -> None:
        try:
            do(node)
        except Exception as error:  # noqa: BLE001 - raised below, in the thread that waits
            failures.append(error)

    threads = [threading.Thread(target=attempt, args=(node,)) for node in nodes]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    if failures:
        raise ExceptionGroup("pulls failed", failures)


@contextmanager
def _built_in() -> Iterator[KubeCluster]:
    with KubeCluster(nodes=NODES, containerd=EMBEDDED, config={"embedded-registry": True}) as cluster:
        yield cluster


@contextmanager
def _ours() -> Iterator[KubeCluster]:
    with KubeCluster(nodes=NODES, containerd=EMBEDDED) as cluster:
        cluster.push(read_archive(image_archive()), "spegel-gossip", "dev")
        Release(cluster, IMAGE).install()
        yield cluster


def measure(bench: Bench) -> None:
    """Measure both, one after the other."""
    if reason := missing_for_cluster(EMBEDDED):
        raise SystemExit(f"not run: {reason}")
    cases = {
        "cold herd": Mirrored.cold,
        "roll-out": Mirrored.rolled_out,
        "after a restart": Mirrored.after_restart,
    }
    sent: dict[tuple[str, str], float] = {}
    for name, cluster_of in {"built in": _built_in, "ours": _ours}.items():
        bench.progress(f"{name}: {NODES} nodes start")
        with cluster_of() as cluster:
            mirrored = Mirrored(bench, cluster)
            mirrored.warm_up()
            cluster.registry.namespace.limit_bandwidth(REGISTRY_MEGABITS)
            for case, play in cases.items():
                results = [play(mirrored) for _ in range(1 if bench.is_short else ROUNDS)]
                sent[name, case] = median([one for one, _ in results])
                bench.figure(f"{case}, {name}: sizes sent by the registry", sent[name, case])
                bench.figure(f"{case}, {name}: seconds to the last node", median([two for _, two in results]))
    bench.at_most("cold herd, ours: sizes sent by the registry", sent["ours", "cold herd"], MAX_SENT)
    for case in cases:
        most = max(sent["built in", case], MAX_SENT)
        bench.at_most(f"{case}, ours beside the built-in mirror", sent["ours", case], most)


if __name__ == "__main__":
    run("k3s", __doc__ or "", measure)
