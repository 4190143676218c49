"""Time until a DaemonSet with a new image is ready on three k3s nodes.

The parts are `no_mirror`, `built_in` (k3s's embedded Spegel) and `ours`. Run scripts/make k3s and
scripts/image first: `ours` installs the image in dist/.
"""

from __future__ import annotations

import gzip
import io
import json
import sysconfig
import tarfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

from benchmarks.harness import Bench, run
from kube.objects import daemon_set
from kube.release import IMAGE, Release
from kubelab.archives import program_image, read_archive
from kubelab.cluster import KubeCluster, missing_for_cluster
from kubelab.programs import program
from kubelab.runtime import EMBEDDED
from lab.built import image_archive
from lab.images import CONFIG, LAYER, LAYER_GZIP, MANIFEST, Artifact, Blob
from lab.process import wait_until

NODES = 3
REGISTRY_MEGABITS = 80.0
"""Low enough that the network limits a pull, rather than the CPU that all nodes share."""

ADVERTISE_SECONDS = 2.0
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


class Workload:
    """Pushes new images and runs them on a cluster."""

    def __init__(self, bench: Bench, cluster: KubeCluster) -> None:
        self._bench = bench
        self._cluster = cluster
        self._pulled = 0

    def warm_up(self) -> None:
        """Wait until the mirrors serve each other."""
        wait_until(self._is_sharing, what="the mirrors to share an image")

    def daemonset(self) -> tuple[float, float]:
        """Apply a DaemonSet with a new image. Returns the registry copies and seconds until it is ready."""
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

    def _is_sharing(self) -> bool:
        """Return whether the other nodes can pull a new image from the last node alone."""
        self._pulled += 1
        *readers, holder = self._cluster.nodes
        image = program_image(program("pause"), layers={self._pulled: 100_000})
        reference = self._push(image)
        holder.pull(reference)
        time.sleep(ADVERTISE_SECONDS)
        self._cluster.registry.forget()
        for node in readers:
            node.pull(reference)
        return self._cluster.registry.blob_bytes(image) == 0


def _no_mirror() -> KubeCluster:
    return KubeCluster(nodes=NODES, containerd=EMBEDDED)


class EmbeddedSpegelCluster(KubeCluster):
    """A cluster in which k3s's own Spegel mirrors every registry."""

    def __init__(self, **options) -> None:
        super().__init__(**options, config={"embedded-registry": True})

    def prepare_nodes(self, *arguments, **options):
        nodes = super().prepare_nodes(*arguments, **options)
        for node in nodes:
            node.machine.write(Path("/etc/rancher/k3s/registries.yaml"), 'mirrors:\n  "*":\n')
        return nodes


def _built_in() -> KubeCluster:
    return EmbeddedSpegelCluster(nodes=NODES, containerd=EMBEDDED)


@contextmanager
def _ours() -> Iterator[KubeCluster]:
    with KubeCluster(nodes=NODES, containerd=EMBEDDED) as cluster:
        cluster.push(read_archive(image_archive()), "spegel-gossip", "dev")
        Release(cluster, IMAGE).install()
        yield cluster


def measure_daemonset(bench: Bench, make_cluster: Callable) -> None:
    with make_cluster() as cluster:
        workload = Workload(bench, cluster)
        if make_cluster is not _no_mirror:
            workload.warm_up()
        cluster.registry.namespace.limit_bandwidth(REGISTRY_MEGABITS)
        copies, seconds = zip(*(workload.daemonset() for _ in range(bench.rounds)), strict=True)
    bench.figure("seconds", list(seconds))
    bench.figure("registry copies", list(copies))
    if make_cluster is _ours:
        bench.at_most("registry copies", max(copies), MAX_SENT)


def measure(bench: Bench) -> None:
    if reason := missing_for_cluster(EMBEDDED):
        raise SystemExit(f"not run: {reason}")
    for name, make_cluster in {"ours": _ours, "built_in": _built_in, "no_mirror": _no_mirror}.items():
        bench.run_part(name, measure_daemonset, make_cluster)


if __name__ == "__main__":
    run("k3s", __doc__ or "", measure)
