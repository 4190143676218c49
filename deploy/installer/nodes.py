"""What the Node objects tell: the platform, and where the mirror can run."""

from collections.abc import Mapping, Sequence

import click

from installer import ROOT, Node, Pod
from spegel_gossip.cli.output import print_line

PLATFORMS = {path.stem: path for path in sorted((ROOT / "deploy" / "platforms").glob("*.yaml"))}
ARCHITECTURES = {"amd64", "arm64"}
CONTROL_PLANE_LABEL = "node-role.kubernetes.io/control-plane"

PLATFORM_MARKERS = {
    "bottlerocket": "Bottlerocket",
    "talos": "Talos",
    "k3s": "+k3s",
    "rke2": "+rke2",
    "eks": "-eks-",
    "gke": "-gke.",
    "k0s": "+k0s",
    "aks": "kubernetes.azure.com/cluster",
    "microk8s": "microk8s.io/cluster",
}
"""Substrings of a Node's OS image, kubelet version or label names that identify its platform.

The first match wins.
"""

UNIT_LABEL = "spegel-gossip/systemd"
"""Marks a node that runs the mirror as a systemd unit."""

EXCLUDED_NODE_LABELS = {
    UNIT_LABEL: "true",
    "eks.amazonaws.com/compute-type": "fargate",
    "type": "virtual-kubelet",
}
"""The chart excludes nodes that have one of these labels."""


def is_ready(resource: Node | Pod) -> bool:
    conditions = {one["type"]: one["status"] for one in resource["status"].get("conditions", [])}
    return conditions.get("Ready") == "True" and "deletionTimestamp" not in resource["metadata"]


def unready_names(nodes: Sequence[Node]) -> set[str]:
    return {node["metadata"]["name"] for node in nodes if not is_ready(node)}


def selected_nodes(nodes: Sequence[Node], selector: Mapping[str, str]) -> list[Node]:
    return [
        node
        for node in nodes
        if selector.items() <= (labels := node["metadata"].get("labels", {}).items())
        and labels.isdisjoint(EXCLUDED_NODE_LABELS.items())
    ]


def supported_nodes(nodes: Sequence[Node]) -> list[Node]:
    """Return the nodes that can run the mirror, and warn about Linux nodes that would stall the rollout."""
    supported = []
    for node in nodes:
        name = node["metadata"]["name"]
        info = node["status"]["nodeInfo"]
        runtime = info["containerRuntimeVersion"]
        architecture = info["architecture"]
        if info["operatingSystem"] != "linux":
            continue
        if architecture not in ARCHITECTURES or not runtime.startswith("containerd:"):
            print_line(
                f"warning: {name} runs {runtime} on {architecture}: exclude it with nodeSelector", err=True
            )
            continue
        if not is_ready(node):
            print_line(f"warning: {name} is not ready: it gets the new mirror when it returns", err=True)
        supported.append(node)
    if not supported:
        raise click.ClickException("no node runs containerd on amd64 or arm64 Linux: check the context")
    return supported


def ready_nodes(nodes: Sequence[Node]) -> list[Node]:
    """Return the ready nodes, beginning with those likely to stay: the control plane, then the oldest."""

    def rank(node: Node) -> tuple[bool, str, str]:
        metadata = node["metadata"]
        return CONTROL_PLANE_LABEL not in metadata["labels"], metadata["creationTimestamp"], metadata["name"]

    return sorted(filter(is_ready, nodes), key=rank)


def detect_platform(nodes: Sequence[Node]) -> str:
    """Return the name of the file in deploy/platforms that fits these nodes."""
    found = {_platform_of(node) for node in nodes}
    if len(found) > 1:
        raise click.UsageError(f"the nodes differ ({', '.join(sorted(found))}): choose with --platform")
    return next(iter(found), "kubeadm")


def _platform_of(node: Node) -> str:
    info = node["status"]["nodeInfo"]
    metadata = node["metadata"]
    if "container-runtime-endpoint" in metadata.get("annotations", {}).get("k3s.io/node-args", ""):
        return "kubeadm"  # k3s on the system's containerd
    text = " ".join([info["osImage"], info["kubeletVersion"], *metadata.get("labels", {})])
    return next((name for name, marker in PLATFORM_MARKERS.items() if marker in text), "kubeadm")
