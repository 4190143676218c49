"""Nodes with small disks of their own, in pairs that differ only in that one of them runs the mirror.

Their containerds discard unpacked layers. Sizes are percentages of the disk.
"""

import random
import shutil
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import count
from pathlib import Path
from typing import Any

from kube.objects import pod
from kube.release import IMAGE, NAME, NAMESPACE, Release
from kubelab.archives import program_image, with_layers, write_archive
from kubelab.cluster import KubeCluster, holds_yet
from kubelab.kubeadm import KubeadmNode
from kubelab.node import DISK
from kubelab.programs import program
from kubelab.runtime import EXTERNAL_CONFIG
from lab import images
from lab.images import MIB, Artifact, Blob
from lab.process import wait_until
from lab.registry import HOST

IMAGE_VOLUMES = "feature-gates=ImageVolume=true"
"""They are on by default only from Kubernetes 1.35."""

CLUSTER = {"nodes": 1, "api_server_flags": (IMAGE_VOLUMES,)}
ON_MIRROR_NODES = "nodeSelector.mirror=present"
"""The chart value that keeps the mirror off the twins and the server."""

PERCENT = 10 * MIB

# Only its log tells that a kubelet has looked at the disk and found nothing to do.
_VERBOSE = "vmodule=kubelet=4,eviction_manager=3"
_COLLECTION = "Image garbage collection "
_SAMPLE = "Eviction manager: synchronize housekeeping"
_COLLECTION_TIMEOUT = 420.0
_DISCARDS = '[plugins."io.containerd.cri.v1.images"]\n  discard_unpacked_layers = true\n'
_CONTENT = DISK / "containerd/io.containerd.content.v1.content/blobs"
_seeds = count(9000)


@dataclass(frozen=True, kw_only=True)
class NodeState:
    """What an operator sees of a node."""

    had_disk_pressure: bool
    pods: dict[str, str]
    """The phase of each pod, or the reason for its failure, such as `Evicted`."""

    images: set[str]


class SmallNode:
    def __init__(self, cluster: KubeCluster, node: KubeadmNode) -> None:
        self._cluster = cluster
        self.node = node

    def free(self) -> float:
        usage = shutil.disk_usage(self.node.machine.path(DISK))
        return 100 * usage.free / usage.total

    def size_of(self, percent: float) -> int:
        return int(shutil.disk_usage(self.node.machine.path(DISK)).total * percent / 100)

    def write_data(self, percent: float) -> None:
        self.node.machine.run("fallocate", "-l", str(self.size_of(percent)), f"{DISK}/data-{next(_seeds)}")

    def has_layers(self, image: Artifact) -> bool:
        return all(map(self.has_blob, image.blobs))

    def has_blob(self, blob: Blob) -> bool:
        return (self.node.machine.path(_CONTENT) / blob.digest.replace(":", "/")).exists()

    def pod_name(self, name: str) -> str:
        return f"{name}-{self.node.name}"

    def pods(self) -> dict[str, str]:
        found = self._cluster.get("pods", f"--field-selector=spec.nodeName={self.node.name}")["items"]
        return {
            one["metadata"]["name"].partition("-")[0]: one["status"].get("reason", one["status"]["phase"])
            for one in found
        }

    def exit_status(self, name: str) -> int:
        """Wait until a pod's only container has exited, and return its status."""

        def state() -> dict[str, Any]:
            return self._cluster.get("pod", self.pod_name(name))["status"]["containerStatuses"][0]["state"]

        wait_for(self, f"pod {name} to exit", lambda: "terminated" in state())
        return state()["terminated"]["exitCode"]

    def had_disk_pressure(self) -> bool:
        conditions = self._cluster.get("node", self.node.name)["status"]["conditions"]
        selector = f"--field-selector=involvedObject.name={self.node.name},reason=NodeHasDiskPressure"
        has_now = any(one["type"] == "DiskPressure" and one["status"] == "True" for one in conditions)
        return has_now or bool(self._cluster.get("events", selector)["items"])

    def state(self) -> NodeState:
        names = self.node.ctr("images", "list", "--quiet").split()
        tags = {one.rpartition("/")[2] for one in names if one.startswith(f"{HOST}/team/") and "@" not in one}
        return NodeState(had_disk_pressure=self.had_disk_pressure(), pods=self.pods(), images=tags)

    def logged(self, words: str) -> int:
        return (self.node.machine.directory / "kubelet.log").read_text(errors="replace").count(words)


class Group:
    """Does the same to each of its nodes: `ours` runs the mirror, and `twin`, if there is one, does not."""

    def __init__(self, cluster: KubeCluster, *, has_twin: bool = True, kubelet_flags: Sequence[str] = ()):
        """Prepare the nodes, which `running` starts."""
        self._cluster = cluster
        self.nodes: list[SmallNode] = []
        self.images: dict[str, Artifact] = {}
        for mirror in ("present", "absent") if has_twin else ("present",):
            (node,) = cluster.prepare_nodes(
                labels=[f"mirror={mirror}"], kubelet_flags=[_VERBOSE, *kubelet_flags], disk_size=100 * PERCENT
            )
            node.machine.write(EXTERNAL_CONFIG, node.runtime.files[EXTERNAL_CONFIG] + _DISCARDS)
            self.nodes.append(SmallNode(cluster, node))

    @property
    def ours(self) -> SmallNode:
        return self.nodes[0]

    @property
    def twin(self) -> SmallNode:
        return self.nodes[1]

    def leave_free(self, percent: float) -> None:
        """Fill each disk to the same level, so that the mirror's own image makes no difference."""
        for one in self.nodes:
            one.write_data(one.free() - percent)

    def write_data(self, percent: float) -> None:
        for one in self.nodes:
            one.write_data(percent)

    def reference(self, name: str) -> str:
        """Return the full name of an image such as `web:v1`, which no other group shares."""
        return f"{HOST}/team/{self.ours.node.name}/{name}"

    def _push(self, name: str, image: Artifact) -> str:
        self.images[name] = image
        return self._cluster.push(image, *self.reference(name).removeprefix(f"{HOST}/").split(":"))

    def pull(self, name: str, image: Artifact) -> None:
        reference = self._push(name, image)
        for one in self.nodes:
            one.node.pull(reference)

    def import_image(self, name: str, image: Artifact, *, is_pinned: bool = False) -> None:
        """Load an image that no registry has."""
        archive = Path("/tmp/image.tar")  # noqa: S108 - the node's own directory
        for one in self.nodes:
            write_archive(image, one.node.machine.path(archive), self.reference(name))
            one.node.import_archive(archive)
            if is_pinned:
                one.node.ctr("images", "label", self.reference(name), "io.cri-containerd.pinned=pinned")

    def run(self, name: str, image: Artifact) -> None:
        """Start a pod that is named after the image's repository."""
        self.start_pod(name.partition(":")[0], self._push(name, image))

    def update(self, name: str, image: Artifact) -> None:
        """Replace a pod with one of a new image."""
        self._cluster.kubectl("delete", "pod", *(one.pod_name(name.partition(":")[0]) for one in self.nodes))
        self.run(name, image)

    def start_pod(self, name: str, reference: str, **more_spec: Any) -> None:
        """Start a pod on each node, and wait until it is no longer pending."""
        for one in self.nodes:
            described = pod(one.pod_name(name), reference, node=one.node.name)
            described["spec"] |= more_spec
            self._cluster.apply(described)
        for one in self.nodes:
            wait_for(one, f"pod {name}", lambda one=one: one.pods()[name] != "Pending")

    def wait_sampled(self) -> None:
        """Wait until each kubelet has checked its eviction thresholds, and has reported the result."""
        # Its statistics, its check and its report each have a period of 10 s.
        for one, before in [(one, one.logged(_SAMPLE)) for one in self.nodes]:
            _wait_logged(one, _SAMPLE, before + 4)


def app(percent: float) -> Artifact:
    """Return a new image that idles, with one compressed layer of this size."""
    layer = images.layer(random.Random(next(_seeds)), int(percent * PERCENT), compressed=True)
    return with_layers(program_image(program("pause")), [layer])


def install_with_helm(cluster: KubeCluster, *groups: Group) -> Release:
    """Install the chart with default values, on the nodes that are meant to have the mirror."""
    release = Release(cluster, IMAGE)
    cluster.helm("install", *release.chart(ON_MIRROR_NODES), "--create-namespace")
    release.wait_rolled_out(NAME, len(groups), namespace=NAMESPACE)
    return release


def wait_for(one: SmallNode, what: str, condition: Callable[[], bool], **options: Any) -> None:
    where = f"{what} on {one.node.name}"
    wait_until(lambda: holds_yet(condition), what=where, logs=one.node.machine.logs, **options)


def _wait_logged(one: SmallNode, words: str, times: int, **options: Any) -> None:
    wait_for(one, f"the kubelet to log {words!r}", lambda: one.logged(words) >= times, **options)


def begin_collection(*groups: Group) -> Callable[[], None]:
    """Restart the kubelets, and return a function that waits for their first pass that can remove images.

    A kubelet notices images at its start and then every five minutes, and spares those that it has just
    noticed. So the restart brings that pass forward from up to ten minutes to five.
    """
    nodes = [one for group in groups for one in group.nodes]
    passes = {}
    for one in nodes:
        one.node.machine.stop("kubelet")
        passes[one] = one.logged(_COLLECTION)
        one.node.start_kubelet()
    for one in nodes:
        _wait_logged(one, _COLLECTION, passes[one] + 1)

    def wait_collected() -> None:
        for one in nodes:
            _wait_logged(one, _COLLECTION, passes[one] + 2, timeout=_COLLECTION_TIMEOUT)

    return wait_collected


@contextmanager
def running(cluster: KubeCluster, *groups: Group) -> Iterator[None]:
    """Start the groups' nodes. Afterwards, remove them with their pods and the release."""
    nodes = [one.node for group in groups for one in group.nodes]
    try:
        cluster.start_nodes(nodes)
        yield
    finally:
        cluster.helm("uninstall", NAME, "-n", NAMESPACE, "--no-hooks", "--ignore-not-found")
        for node in nodes:
            cluster.remove_node(node)
            cluster.kubectl("delete", "pods", "-A", "--force", f"--field-selector=spec.nodeName={node.name}")
