"""Three k3s nodes pull one new image: with no mirror, with k3s's built-in one (Spegel), and with ours.

A part is named CONTESTANT-CASE, such as `built_in-daemonset`; CONTESTANT alone runs all its cases.
"""

from __future__ import annotations

import gzip
import io
import json
import sysconfig
import tarfile
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING

from benchmarks.harness import Bench, median, run
from kube.objects import daemon_set
from kube.release import IMAGE, Release
from kubelab.archives import program_image, read_archive
from kubelab.cluster import KubeCluster, missing_for_cluster
from kubelab.node import KubeNode
from kubelab.programs import program
from kubelab.runtime import EMBEDDED
from lab.built import image_archive
from lab.images import CONFIG, LAYER, LAYER_GZIP, MANIFEST, Artifact, Blob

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
PACKAGES = ("grpc", "cryptography", "kubernetes")


def application_image(number: int) -> Artifact:
    """`pause`, plus gzipped layers of three installed Python packages under a new directory."""
    config, *layers = program_image(program("pause")).blobs
    settings = json.loads(config.head)
    for directory in (Path(sysconfig.get_path("platlib"), name) for name in PACKAGES):
        buffer = io.BytesIO()
        with tarfile.open(fileobj=buffer, mode="w") as archive:
            archive.add(directory, f"app{number}/{directory.name}")
        settings["rootfs"]["diff_ids"].append(Blob.of(LAYER, buffer.getvalue()).digest)
        layers.append(Blob.of(LAYER_GZIP, gzip.compress(buffer.getvalue(), compresslevel=1)))
    config = Blob.of(CONFIG, json.dumps(settings).encode())
    manifest = {"schemaVersion": 2, "mediaType": MANIFEST, "config": config.descriptor()}
    manifest["layers"] = [layer.descriptor() for layer in layers]
    return Artifact((Blob.of(MANIFEST, json.dumps(manifest).encode()),), (config, *layers))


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

    def daemonset(self) -> tuple[float, float]:
        """From `kubectl apply` until all pods of a DaemonSet with a new image are ready."""
        self._pulled += 1
        cluster, name, image = self._cluster, f"app{self._pulled}", application_image(self._pulled)
        size = sum(blob.size for blob in image.blobs)
        self._bench.figure("DaemonSet image, MB", size / 1e6)
        reference = self._push(image)
        began_at = time.monotonic()
        cluster.apply(daemon_set(name, reference))
        cluster.kubectl(
            "wait", f"daemonset/{name}", f"--for=jsonpath={{.status.numberReady}}={NODES}", "--timeout=90s"
        )
        return cluster.registry.blob_bytes(image) / size, time.monotonic() - began_at

    def _push(self, image: Artifact) -> str:
        reference = self._cluster.push(image, f"bench/{self._pulled}", "v1")
        self._cluster.registry.forget()
        return reference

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
        reference = self._push(image)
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


def _no_mirror() -> KubeCluster:
    return KubeCluster(nodes=NODES, containerd=EMBEDDED)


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
    """Measure the contestants, one after the other."""
    if reason := missing_for_cluster(EMBEDDED):
        raise SystemExit(f"not run: {reason}")
    cases = {
        "cold": Mirrored.cold,
        "warm": Mirrored.rolled_out,
        "daemonset": Mirrored.daemonset,
        "restart": Mirrored.after_restart,
    }
    for name, cluster_of in {"no_mirror": _no_mirror, "built_in": _built_in, "ours": _ours}.items():
        wanted = [case for case in cases if bench.wants(f"{name}-{case}")]
        if not wanted:
            continue
        with cluster_of() as cluster:
            mirrored = Mirrored(bench, cluster)
            if cluster_of is not _no_mirror:
                mirrored.warm_up()
            cluster.registry.namespace.limit_bandwidth(REGISTRY_MEGABITS)
            for case in wanted:
                results = [cases[case](mirrored) for _ in range(1 if bench.is_short else ROUNDS)]
                sent = median([copies for copies, _ in results])
                bench.figure(f"{case}, {name}: registry copies", sent)
                bench.figure(f"{case}, {name}: seconds", ", ".join(f"{took:.2f}" for _, took in results))
                if cluster_of is _ours:
                    bench.at_most(f"{case}, ours: registry copies", sent, MAX_SENT)


if __name__ == "__main__":
    run("k3s", __doc__ or "", measure)
