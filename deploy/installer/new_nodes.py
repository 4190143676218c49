"""Whether new nodes get their first images from peers, and how this cluster can make them."""

from __future__ import annotations

import re
import subprocess
from collections.abc import Sequence
from typing import Any

import click

from installer import Manifest
from installer.cluster import Cluster, query
from installer.release import mirror_of
from spegel_gossip.cli.output import print_line
from spegel_gossip.cli.untaint import DEFAULT_TAINT

VALUE = "startupTaint.addToNewNodes"
PAGE = "docs/tasks/new-nodes.md"

GROUP = "admissionregistration.k8s.io"
FLAGS = f"--feature-gates=MutatingAdmissionPolicy=true --runtime-config={GROUP}/v1beta1=true"
FIRST_WITH_FLAGS = (1, 34)
"""The first Kubernetes in which these flags turn the policies on."""

MANAGED = {"aks", "eks", "gke", "bottlerocket"}
"""The platforms on which the user cannot set the API server's flags."""

_GATE_IS_OFF = re.compile(r'^kubernetes_feature_enabled\{name="MutatingAdmissionPolicy".*\} 0$', re.MULTILINE)

_KUBELET_FLAG = "give the kubelet the flag --register-with-taints={taint}"
_NODE_SETTINGS = {
    "aks": "give `az aks update` the flag --node-init-taints {taint}",
    "bottlerocket": 'add "{key}" = ["true:NoSchedule"] under [settings.kubernetes.node-taints]',
    "gke": "create the node pool with --node-taints={taint}",
    "k0s": "give `k0s install worker` the flag --taints={taint}",
    "k3s": 'add node-taint: ["{taint}"] to /etc/rancher/k3s/config.yaml',
    "kubeadm": 'add taints: [{{key: {key}, value: "true", effect: NoSchedule}}] under nodeRegistration in '
    "the JoinConfiguration",
    "rke2": 'add node-taint: ["{taint}"] to /etc/rancher/rke2/config.yaml',
}
"""How each platform's nodes register with a taint. The others take the kubelet's flag."""


def check_new_nodes(cluster: Cluster, release: Sequence[Manifest], platform: str) -> None:
    """Refuse a release whose admission policy the API server would reject or ignore."""
    if _has_policy(release) and not _can_taint(cluster):
        lines = [
            f"{VALUE} needs MutatingAdmissionPolicy, which this API server lacks, so nothing was changed.",
            *_ways_without_policies(cluster, release, platform),
        ]
        raise click.ClickException("\n".join(lines))


def print_new_nodes(cluster: Cluster, release: Sequence[Manifest], platform: str) -> None:
    """Say where the first images of a new node will come from, and how to change that."""
    if _has_policy(release):
        print_line("New nodes get their first images from peers, because their pods wait for the mirror.")
        print_line(f"  To stop that, run this again with --set {VALUE}=false")
        return
    if key := _taint_key(release):
        print_line(f"New nodes get their first images from peers only if they register with the taint {key}.")
    else:
        print_line(
            "New nodes may get their first images from the registry: pods can start before the mirror."
        )
    if _can_taint(cluster):
        print_line(f"  To have every new node wait for its mirror, run this again with --set {VALUE}=true")
    else:
        for line in _ways_without_policies(cluster, release, platform):
            print_line(line)


def _ways_without_policies(cluster: Cluster, release: Sequence[Manifest], platform: str) -> list[str]:
    key = _taint_key(release) or DEFAULT_TAINT
    setting = _NODE_SETTINGS.get(platform, _KUBELET_FLAG).format(key=key, taint=f"{key}=true:NoSchedule")
    upgrade = "upgrade to Kubernetes 1.36"
    if platform not in MANAGED and _version(cluster) >= FIRST_WITH_FLAGS:
        upgrade = f"start the API server with {FLAGS}"
    instead = f"{VALUE}=false," if _has_policy(release) else ""
    return [
        f"  To have every new node wait for its mirror, do one of these ({PAGE}):",
        f"  - Use --set {VALUE}=true, after you {upgrade}",
        f"  - Use --set {instead}startupTaint.enabled=true, and for each new node {setting}",
    ]


def _has_policy(release: Sequence[Manifest]) -> bool:
    return any(one["kind"] == "MutatingAdmissionPolicy" for one in release)


def _taint_key(release: Sequence[Manifest]) -> str:
    variables = mirror_of(release)["spec"]["containers"][0]["env"]
    return next(
        (one.get("value", "") for one in variables if one["name"] == "SPEGEL_GOSSIP_STARTUP_TAINT"), ""
    )


def _can_taint(cluster: Cluster) -> bool:
    """Whether the API server serves the policies, and is not known to ignore them."""
    served = {one["version"] for one in _read(cluster, f"/apis/{GROUP}")["versions"]} & {"v1", "v1beta1"}
    resources = (one for version in served for one in _read(cluster, f"/apis/{GROUP}/{version}")["resources"])
    if not any(one["name"] == "mutatingadmissionpolicies" for one in resources):
        return False
    # Not every user may read the metrics.
    argv = cluster.kubectl_argv("get", "--raw=/metrics")
    return not _GATE_IS_OFF.search(subprocess.run(argv, capture_output=True, text=True, check=False).stdout)  # noqa: S603


def _version(cluster: Cluster) -> tuple[int, ...]:
    return tuple(map(int, re.findall(r"\d+", _read(cluster, "/version")["gitVersion"])[:2]))


def _read(cluster: Cluster, path: str) -> dict[str, Any]:
    return query(*cluster.kubectl_argv("get", f"--raw={path}"))
