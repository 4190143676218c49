"""A DaemonSet's rolling update on three k3s nodes, with a private registry on an unlimited link.

The parts are `no_mirror`, `built_in` (k3s's embedded Spegel) and `ours` (with `--warm-updates`). Run
`no_mirror` first, because the target is relative to it. Run scripts/make k3s and scripts/image beforehand:
`ours` installs the image in dist/.

The benchmark `updates` measures the same without Kubernetes.
"""

from __future__ import annotations

import gzip
import io
import json
import re
import subprocess
import tarfile
import time
from collections.abc import Callable, Iterator
from datetime import datetime
from functools import cache
from itertools import pairwise
from pathlib import Path
from typing import Any

from benchmarks.harness import RESULTS, Bench, run
from benchmarks.k3s import Workload
from kube.objects import daemon_set, pod
from kube.release import IMAGE, Release
from kubelab.archives import program_image, read_archive, with_note
from kubelab.cluster import KubeCluster, holds_yet, missing_for_cluster
from kubelab.node import KubeNode
from kubelab.programs import program
from kubelab.runtime import EMBEDDED
from lab.built import image_archive
from lab.images import CONFIG, LAYER, LAYER_GZIP, MANIFEST, Artifact, Blob
from lab.process import wait_until
from lab.registry import HOST
from lab.tokens import LOGIN

NODES = 3
IMAGE_BYTES = 300_000_000
UNPACKED_LAYER_BYTES = 100_000_000
FILES = ("/usr/lib", "/usr/bin", "/usr/share")

MIN_READY_SECONDS = {"no_mirror": 45, "built_in": 45, "ours": 90}
"""Longer than one pull. Two nodes that warm at once on shared cores take twice as long as one.

The other parts are idle between two pods, so a longer pause would not change their figures.
"""

POLL_INTERVAL = 5.0
"""Long, because kubectl competes with the pulls for the CPU."""

ROLL_OUT_TIMEOUT = 900.0
MAX_SHARE = 0.1
MAX_SENT = 1.1
LATER_PULLS = "later pulls, seconds"

_PULLED = re.compile(r"Successfully pulled image \S+ in (\S+)")
_UNITS = {"ms": 0.001, "s": 1, "m": 60}


def _files() -> Iterator[Path]:
    for directory in FILES:
        yield from (
            one for one in sorted(Path(directory).rglob("*")) if one.is_file() and not one.is_symlink()
        )


@cache
def release_image(size: int) -> Artifact:
    """A small base, plus gzipped layers of this machine's files that add up to at least `size` bytes."""
    config, *layers = program_image(program("pause")).blobs
    settings, files = json.loads(config.head), _files()
    while sum(layer.size for layer in layers) < size:
        buffer = io.BytesIO()
        with tarfile.open(fileobj=buffer, mode="w", dereference=True) as archive:
            while buffer.tell() < min(size, UNPACKED_LAYER_BYTES):
                archive.add(path := next(files), f"app{path}")
        settings["rootfs"]["diff_ids"].append(Blob.of(LAYER, buffer.getvalue()).digest)
        layers.append(Blob.of(LAYER_GZIP, gzip.compress(buffer.getvalue(), compresslevel=1)))
    config = Blob.of(CONFIG, json.dumps(settings).encode())
    manifest = {"schemaVersion": 2, "mediaType": MANIFEST, "config": config.descriptor()}
    manifest["layers"] = [layer.descriptor() for layer in layers]
    return Artifact((Blob.of(MANIFEST, json.dumps(manifest).encode()),), (config, *layers))


def _with_secret(spec: dict[str, Any]) -> None:
    spec["imagePullSecrets"] = [{"name": "login"}]


def _application(reference: str, min_ready_seconds: int) -> dict[str, Any]:
    application = daemon_set("app", reference)
    application["spec"]["minReadySeconds"] = min_ready_seconds
    _with_secret(application["spec"]["template"]["spec"])
    return application


def _poll(cluster: KubeCluster, condition: Callable[[], bool], what: str) -> None:
    deadline = time.monotonic() + ROLL_OUT_TIMEOUT
    while not holds_yet(condition):
        if time.monotonic() > deadline:
            raise TimeoutError(f"gave up waiting for {what}\n{cluster.describe()}")
        time.sleep(POLL_INTERVAL)


def _pods(cluster: KubeCluster, reference: str) -> list[dict[str, Any]]:
    """Return the pods of an image, oldest first."""
    pods = [one for one in cluster.get("pods")["items"] if one["spec"]["containers"][0]["image"] == reference]
    return sorted(pods, key=_created_at)


def _created_at(found: dict[str, Any]) -> float:
    return datetime.fromisoformat(found["metadata"]["creationTimestamp"]).timestamp()


def _megabytes(directory: Path) -> float:
    # du still prints a total if it exits with 1 because containerd deleted a file meanwhile.
    done = subprocess.run(["du", "-sB1", directory], capture_output=True, text=True, check=False)
    return int(done.stdout.split()[0]) / 1e6


def _disk_megabytes(node: KubeNode) -> float:
    return _megabytes(node.machine.directory / "var/lib/rancher/k3s/agent/containerd")


def _start_seconds(running: dict[str, Any]) -> float:
    """Return the time from a pod's creation to its container's start. Kubernetes reports whole seconds."""
    started_at = running["status"]["containerStatuses"][0]["state"]["running"]["startedAt"]
    return datetime.fromisoformat(started_at).timestamp() - _created_at(running)


def _pull_seconds(cluster: KubeCluster, running: dict[str, Any]) -> float:
    events = cluster.get("events", f"--field-selector=involvedObject.name={running['metadata']['name']}")
    duration = next(found[1] for one in events["items"] if (found := _PULLED.match(one["message"])))
    return sum(float(count) * _UNITS[unit] for count, unit in re.findall(r"([\d.]+)(ms|s|m)", duration))


def _is_warm(node: KubeNode) -> bool:
    return "spare.invalid/team/app/warm-" in node.ctr("images", "ls", "-q")


def roll_out(bench: Bench, cluster: KubeCluster, reference: str, min_ready_seconds: int) -> list[float]:
    """Update the DaemonSet and record its figures. Return the times of the pulls after the first."""
    before = {node.name: _disk_megabytes(node) for node in cluster.nodes}

    def added(node: KubeNode) -> float:
        return _disk_megabytes(node) - before[node.name]

    ahead: list[float] = []

    def is_updated() -> bool:
        pods = _pods(cluster, reference)
        updated = {one["spec"]["nodeName"] for one in pods if one["status"]["phase"] == "Running"}
        if len(pods) == len(updated) == NODES - 1:
            ahead[:] = [added(node) for node in cluster.nodes if node.name not in updated]
        return len(updated) == NODES

    cluster.apply(_application(reference, min_ready_seconds))
    _poll(cluster, is_updated, "the update")
    pods = _pods(cluster, reference)
    if any(_created_at(later) - _created_at(one) < min_ready_seconds for one, later in pairwise(pods)):
        raise RuntimeError(f"the pods were not replaced one at a time\n{cluster.describe()}")
    first, *later = (_pull_seconds(cluster, one) for one in pods)
    bench.figure("minReadySeconds", min_ready_seconds)
    bench.figure("creation to running, seconds", [_start_seconds(one) for one in pods])
    bench.figure("first pull, seconds", first)
    bench.figure(LATER_PULLS, later)
    bench.figure("disk added on the last node before its pull, MB", ahead)
    bench.figure("disk added on each node in the end, MB", [added(node) for node in cluster.nodes])
    return later


def check_secret(bench: Bench, cluster: KubeCluster, reference: str) -> None:
    """Make the last node warm a further release, and start a pod there that has no pull secret."""
    first, *_, last = cluster.nodes
    wait_until(lambda: not _is_warm(last), what="the pulled image to be handed over")
    allowed = pod("allowed", reference, node=first.name)
    _with_secret(allowed["spec"])
    cluster.apply(allowed)
    wait_until(lambda: _is_warm(last), what="the image to be warm")
    cluster.apply(pod("denied", reference, node=last.name))

    def state() -> str:
        status = cluster.get("pod", "denied")["status"]
        waiting = [
            one["state"].get("waiting", {}).get("reason") for one in status.get("containerStatuses", [])
        ]
        return next(filter(None, waiting), status["phase"])

    wait_until(lambda: state() not in {"Pending", "ContainerCreating"}, what="the pod without a secret")
    bench.figure("pod without the secret on a warm node", found := state())
    bench.at_most("pods that start without the secret", found not in {"ErrImagePull", "ImagePullBackOff"}, 0)


def measure_update(bench: Bench, part: str) -> None:
    min_ready_seconds = MIN_READY_SECONDS[part] // (5 if bench.is_short else 1)
    config = {"embedded-registry": part == "built_in"}
    with KubeCluster(nodes=NODES, containerd=EMBEDDED, config=config) as cluster:
        login = (f"--docker-server={HOST}", f"--docker-username={LOGIN[0]}", f"--docker-password={LOGIN[1]}")
        cluster.kubectl("create", "secret", "docker-registry", "login", *login)
        # Started first, so that its minReadySeconds pass during the rest of the setup.
        old = cluster.push(program_image(program("pause"), note="v1"), "team/app", "v1")
        cluster.apply(_application(old, min_ready_seconds))
        if part == "ours":
            cluster.push(read_archive(image_archive()), "spegel-gossip", "dev")
            Release(cluster, IMAGE).install("spegelGossip.warmUpdates=true")
        elif part == "built_in":
            Workload(bench, cluster).warm_up()
        image = release_image(IMAGE_BYTES // (30 if bench.is_short else 1))
        size = sum(blob.size for blob in image.blobs)
        new = cluster.push(image, "team/app", "v2")
        # An update replaces all pods at once that have been ready for less than minReadySeconds.
        _poll(
            cluster,
            lambda: cluster.get("daemonset", "app")["status"].get("numberAvailable") == NODES,
            "the first release",
        )
        cluster.registry.start(is_private=True)
        cluster.registry.forget()
        bench.figure("image, MB", size / 1e6)
        later = roll_out(bench, cluster, new, min_ready_seconds)
        bench.figure("registry copies", copies := cluster.registry.blob_bytes(image) / size)
        if part == "ours":
            bench.at_most("registry copies", copies, MAX_SENT)
            _compare(bench, later)
            check_secret(bench, cluster, cluster.push(with_note(image, "v3"), "team/app", "v3"))


def _compare(bench: Bench, later: list[float]) -> None:
    path = RESULTS / "warm.json"
    baseline = json.loads(path.read_text()).get("no_mirror") if path.exists() else None
    if baseline is None or bench.is_short:
        bench.progress("  no comparison: it needs a saved result of `no_mirror` at the same size")
        return
    share = max(later) / min(baseline["figures"][LATER_PULLS])
    bench.at_most("slowest later pull, relative to no mirror", share, MAX_SHARE)


def measure(bench: Bench) -> None:
    for part in MIN_READY_SECONDS:
        if bench.wants(part) and (reason := missing_for_cluster(EMBEDDED)):
            raise SystemExit(f"{part} not run: {reason}")
        bench.run_part(part, measure_update, part)


if __name__ == "__main__":
    run("warm", __doc__ or "", measure)
