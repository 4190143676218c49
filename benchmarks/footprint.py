"""The memory that a mirror and its watchdog hold all day, beside a real containerd.

Parts are named CASE-CONTESTANT. The contestants are `ours`, and `before` for the checkout at $BEFORE.

Three mirrors form a cluster on loopback, so each stores three directory records for every blob of its own, as
in a cluster of any size. They share one containerd, which has no image in `empty`, 100 in `typical` and 1,000
in `full`. An image has ten blobs that no other image shares, and the three names that the kubelet's pull
gives it. Each mirror is probed and scraped as the kubelet and Prometheus would.

`MiB` is the anonymous memory. Each mirror has its own cgroup, whose working set is what the kubelet counts.
The kernel charges a program file to the cgroup that reads it first, which here is the lab's. So the target
adds the resident program files to the working set, as for a pod that starts after a reboot.
"""

import json
import os
import tempfile
import time
from collections import Counter
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from statistics import median

from prometheus_client.parser import text_string_to_metric_families

from benchmarks import contestants
from benchmarks.harness import Bench, run
from benchmarks.programs import (
    LoopbackMirror,
    anonymous_mebibytes,
    chart_mebibytes,
    checkouts,
    get,
    running,
    status_mebibytes,
    write_key,
)
from kubelab.archives import write_archive
from lab.cgroups import Cgroup, is_version_2
from lab.containerd import NEWEST, Containerd
from lab.images import INDEX, LAYER_GZIP, MIB, Artifact, Blob, image_of
from lab.process import wait_until
from spegel_gossip.oci.descriptor import Descriptor
from spegel_gossip.oci.digest import Digest
from spegel_gossip.stores.containerd.config import ContainerdConfig
from spegel_gossip.stores.containerd.service import ContainerdService

CASES = {"empty": (0, 0), "typical": (100, 0), "full": (1_000, 48)}
"""The number of images in each case, and the MiB by which its target exceeds the chart's request."""

NODES = 3
LAYERS = 8
LAYER_BYTES = 1_000
ALL_IMAGES = "registry.test/all:v1"
IMPORT_BATCH = 500
"""containerd refuses an import of more than 10,000 blobs."""

POLLS = 15
POLL_INTERVAL = 1.0
QUIET_POLLS = 5
TIMEOUT = 600.0


def measure(bench: Bench) -> None:
    with tempfile.TemporaryDirectory(prefix="footprint-") as directory, ExitStack() as stack:
        containerd = LoopbackMirror("store", Path(directory), stack, containerd=NEWEST).containerd
        stack.callback(containerd.kill)
        containerd.start()
        stored = 0
        for case, (count, excess) in CASES.items():
            names = [name for name in checkouts() if bench.wants(f"{case}-{name}")]
            if bench.is_short and count:
                break
            while names and stored < count:
                add_images(containerd, batch := range(stored, min(count, stored + IMPORT_BATCH)))
                stored = batch.stop
            for name in names:
                bench.run_part(f"{case}-{name}", measure_cluster, containerd, name, count, excess)


def measure_cluster(bench: Bench, containerd: Containerd, name: str, count: int, excess: int) -> None:
    with tempfile.TemporaryDirectory(prefix="footprint-") as directory, ExitStack() as stack:
        key = write_key(Path(directory))
        nodes = [LoopbackMirror(f"node-{number}", Path(directory), stack) for number in range(NODES)]
        cgroups = [Cgroup(f"footprint-{os.getpid()}-{node.name}") for node in nodes]
        for node, cgroup in zip(nodes, cgroups, strict=True):
            stack.callback(cgroup.delete)
            node.containerd, node.program = containerd, cgroup.argv(*node.program)
            with running(checkouts()[name]):
                node.start(key, [other.peers for other in nodes if other is not node])
        bench.figure("directory records", _wait_settled(nodes, count))
        contestants.record_version(bench, name)
        bench.figure("CPU seconds until settled", [node.process.cpu_seconds() for node in nodes])
        for _ in range(POLLS):
            _request(nodes, "/readyz", "/livez", "/metrics")
            time.sleep(POLL_INTERVAL)
        bench.figure("MiB", [anonymous_mebibytes(node) for node in nodes])
        bench.figure("working set, MiB", working_sets := list(map(_working_set_mebibytes, cgroups)))
        files = [status_mebibytes(node.process.pid, "RssFile") for node in nodes]
        bench.figure("program files, MiB", files)
        if name == "ours":
            total = median(working_sets) + median(files)
            bench.at_most("working set with program files, MiB", total, chart_mebibytes("requests") + excess)


def _working_set_mebibytes(cgroup: Cgroup) -> float:
    """Return a cgroup's memory without its inactive files, as cAdvisor computes it for the kubelet."""
    directory = cgroup.path("memory")
    usage = (directory / ("memory.current" if is_version_2() else "memory.usage_in_bytes")).read_text()
    stat = dict(line.split() for line in (directory / "memory.stat").read_text().splitlines())
    return (int(usage) - int(stat["inactive_file"])) / MIB


def add_images(containerd: Containerd, numbers: range) -> None:
    """Add images under the names that a pull would give them. One import is much faster than the pulls."""
    made = {number: _image(number) for number in numbers}
    roots = [image.root for image in made.values()]
    document = {"schemaVersion": 2, "mediaType": INDEX, "manifests": [root.descriptor() for root in roots]}
    index = Blob.of(INDEX, json.dumps(document).encode())
    blobs = tuple(blob for image in made.values() for blob in image.blobs)
    archive = containerd.root.with_name("images.tar")
    write_archive(Artifact((*roots, index), blobs), archive, ALL_IMAGES)
    containerd.ctr("images", "import", "--all-platforms", "--no-unpack", str(archive), timeout=TIMEOUT)

    def add_names(number: int) -> None:
        config, root = made[number].blobs[0], made[number].root
        target = Descriptor(Digest.parse(root.digest), root.size, root.media_type)
        repository = f"registry.test/team/app-{number // 5}"
        for name in (f"{repository}:v{number}", f"{repository}@{root.digest}", config.digest):
            service.create_image(name, target, {})

    config = ContainerdConfig(address=containerd.socket, call_timeout=TIMEOUT)
    with closing(ContainerdService(config)) as service, ThreadPoolExecutor(8) as pool:
        list(pool.map(add_names, numbers))
    containerd.remove(ALL_IMAGES)


def _image(number: int) -> Artifact:
    layers = [Blob.of(LAYER_GZIP, f"{number} {layer}".encode().ljust(LAYER_BYTES)) for layer in range(LAYERS)]
    return image_of([(layer, layer.digest) for layer in layers], str(number), "amd64")


def _wait_settled(nodes: Sequence[LoopbackMirror], count: int) -> int:
    """Wait until the mirrors know all images and their directories stop growing. Return one's size."""
    history: list[list[float]] = []

    def is_settled() -> bool:
        time.sleep(POLL_INTERVAL)
        metrics = [_metrics(node) for node in nodes]
        if all(one["members"] == len(nodes) and one["store_tags"] == count for one in metrics):
            history.append([one["directory_records"] for one in metrics])
        return bool(history) and history[-QUIET_POLLS:] == history[-1:] * QUIET_POLLS

    wait_until(is_settled, what="the mirrors to settle", timeout=TIMEOUT, logs=[node.log for node in nodes])
    return int(history[-1][0])


def _metrics(node: LoopbackMirror) -> Counter[str]:
    """Return each metric's total, or nothing before readiness. The JSON API would start Hypercorn."""
    totals: Counter[str] = Counter()
    with suppress(OSError):
        get(node.status, "/readyz")
        for family in text_string_to_metric_families(get(node.status, "/metrics")):
            totals[family.name.removeprefix("spegel_gossip_")] += sum(one.value for one in family.samples)
    return totals


def _request(nodes: Sequence[LoopbackMirror], *paths: str) -> None:
    for node in nodes:
        for path in paths:
            get(node.status, path)


if __name__ == "__main__":
    run("footprint", __doc__ or "", measure)
