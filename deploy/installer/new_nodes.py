"""Whether new nodes get their first images from peers, and how this cluster can make them."""

import re
import shlex
import subprocess
import time
from collections.abc import Mapping, Sequence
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

LEASE_TIMEOUT = 60.0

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
    if _policy_name(release) and not _can_taint(cluster):
        lines = [
            f"{VALUE} needs MutatingAdmissionPolicy, which this API server lacks, so nothing was changed.",
            *_ways_without_policies(cluster, release, platform),
        ]
        raise click.ClickException("\n".join(lines))


def check_node_pools(cluster: Cluster, release: Sequence[Manifest], installed: Mapping[str, Any]) -> None:
    """Refuse to stop removing a taint that Karpenter still adds. `installed` are the release's values."""
    before = installed.get("startupTaint") or {}
    key = before.get("key") or DEFAULT_TAINT
    if not (before.get("enabled") or before.get("addToNewNodes")) or key == _taint_key(release):
        return
    try:
        pools = cluster.items("nodepools.karpenter.sh")
    except click.ClickException:
        pools = []  # The cluster has no Karpenter, or the user may not see it.
    if listing := [
        pool["metadata"]["name"]
        for pool in pools
        if any(one["key"] == key for one in pool["spec"]["template"]["spec"].get("startupTaints", []))
    ]:
        raise click.ClickException(
            f"Karpenter adds the taint {key} to new nodes, and nothing would remove it, so nothing was "
            f"changed.\nFirst remove it from the startupTaints of these NodePools: {', '.join(listing)}"
        )
    print_line(f"warning: nothing will remove the taint {key}: no node pool may still set it", err=True)


def print_new_nodes(cluster: Cluster, release: Sequence[Manifest]) -> None:
    """Say where the first images of a new node will come from, and how to change that."""
    if policy := _policy_name(release):
        if _wait_for_lease(cluster, policy):
            print_line("New nodes get their first images from peers, because their pods wait for the mirror.")
        else:
            print_line("New nodes do not wait for the mirror yet, because the taint's remover does not work:")
            for arguments in (("describe", "pods", policy), ("logs", f"deployment/{policy}")):
                print_line(f"  {shlex.join(cluster.kubectl_argv(*arguments))}")
        print_line(
            "  To turn that off, first remove the taint from Karpenter's startupTaints, if it is there."
        )
        print_line(f"  Then run this again with --set {VALUE}=false")
    elif key := _taint_key(release):
        print_line("New nodes get their first images from peers only if they register with this taint:")
        print_line(f"  {key}=true:NoSchedule")
        print_line(f"  Remove it from your node pools before you turn startupTaint off ({PAGE}).")
    else:
        print_line(f"A new node may get its first images from the registry. To avoid that, see {PAGE}.")


def _wait_for_lease(cluster: Cluster, policy: str) -> bool:
    """Return whether the remover lets the policy taint nodes, which takes it a few seconds."""
    deadline = time.monotonic() + LEASE_TIMEOUT
    while "timeslots" not in str(
        cluster.items("clusterroles", f"--field-selector=metadata.name={policy}-lease")
    ):
        if time.monotonic() > deadline:
            return False
        time.sleep(1)  # noqa: TID251 - the installer has no event loop
    return True


def _ways_without_policies(cluster: Cluster, release: Sequence[Manifest], platform: str) -> list[str]:
    key = _taint_key(release) or DEFAULT_TAINT
    setting = _NODE_SETTINGS.get(platform, _KUBELET_FLAG).format(key=key, taint=f"{key}=true:NoSchedule")
    upgrade = "upgrade to Kubernetes 1.36"
    if platform not in MANAGED and _version(cluster) >= FIRST_WITH_FLAGS:
        upgrade = f"start the API server with {FLAGS}"
    return [
        f"  To have every new node wait for its mirror, do one of these ({PAGE}):",
        f"  - Use --set {VALUE}=true, after you {upgrade}",
        f"  - Use --set {VALUE}=false,startupTaint.enabled=true, and for each new node {setting}",
    ]


def _policy_name(release: Sequence[Manifest]) -> str:
    return next((one["metadata"]["name"] for one in release if one["kind"] == "MutatingAdmissionPolicy"), "")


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
