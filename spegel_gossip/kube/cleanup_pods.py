"""Lists the pods of the uninstall hook, including those that DNS lacks because their node is down.

Import this module lazily, for the reason given in `net/api_server.py`.
"""

from dataclasses import dataclass
from typing import Any

from spegel_gossip.net.api_server import Configure, RestClient, configure_in_cluster


@dataclass(frozen=True, slots=True)
class CleanupPod:
    node: str
    addresses: frozenset[str]
    is_started: bool
    """Whether its node's kubelet has taken it up."""


def list_cleanup_pods(
    namespace: str, selector: str, *, configure: Configure = configure_in_cluster
) -> list[CleanupPod]:
    """Return the pods of a DaemonSet, without those of an earlier uninstall that are being deleted.

    Raises:
        SpegelGossipError: the API server did not say.
    """
    api = RestClient(configure, kind="Pod", rights=f"list pods in namespace {namespace}")
    pods, _ = api.list_all(f"/api/v1/namespaces/{namespace}/pods", {"labelSelector": selector}, _parse)
    return [pod for pod in pods if pod]


def _parse(pod: dict[str, Any], _now: float) -> CleanupPod | None:
    if "deletionTimestamp" in pod["metadata"]:
        return None
    # A pod that is not scheduled has its node only in the affinity that the DaemonSet gave it.
    required = pod["spec"]["affinity"]["nodeAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"]
    node = required["nodeSelectorTerms"][0]["matchFields"][0]["values"][0]
    addresses = frozenset(one["ip"] for one in pod["status"].get("podIPs", []))
    return CleanupPod(node, addresses, is_started="startTime" in pod["status"])
