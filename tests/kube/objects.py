"""Pods and DaemonSets for the tests, which only need to be pulled and started."""

from collections.abc import Mapping
from typing import Any

GRACE = 1
"""The termination grace period of test pods in seconds. pause exits immediately."""


def pod(name: str, image: str, *, node: str) -> dict[str, Any]:
    """An idle pod that is bound to one node."""
    containers = [{"name": "app", "image": image, "imagePullPolicy": "IfNotPresent"}]
    spec = {"nodeName": node, "containers": containers, "terminationGracePeriodSeconds": GRACE}
    return {"apiVersion": "v1", "kind": "Pod", "metadata": _named(name), "spec": spec}


def scheduled_pod(name: str, image: str, *, labels: Mapping[str, str]) -> dict[str, Any]:
    """A pod that the scheduler places on a node with these labels, honouring taints and ports."""
    unplaced = pod(name, image, node="")
    unplaced["spec"]["nodeSelector"] = labels
    return unplaced


def daemon_set(name: str, image: str) -> dict[str, Any]:
    """A DaemonSet that runs an idle pod on every node."""
    labels = {"app": name}
    containers = [{"name": "app", "image": image, "imagePullPolicy": "IfNotPresent"}]
    template = {
        "metadata": {"labels": labels},
        "spec": {"containers": containers, "terminationGracePeriodSeconds": GRACE},
    }
    spec = {"selector": {"matchLabels": labels}, "template": template}
    return {"apiVersion": "apps/v1", "kind": "DaemonSet", "metadata": _named(name), "spec": spec}


def deployment(name: str, image: str, *, replicas: int) -> dict[str, Any]:
    """A Deployment of idle pods, each on a node of its own."""
    spec = daemon_set(name, image)["spec"]
    apart = [{"labelSelector": spec["selector"], "topologyKey": "kubernetes.io/hostname"}]
    spec["template"]["spec"]["affinity"] = {
        "podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": apart}
    }
    return {**daemon_set(name, image), "kind": "Deployment", "spec": {**spec, "replicas": replicas}}


def is_rolled_out(found: Mapping[str, Any], count: int) -> bool:
    """Whether a DaemonSet has `count` pods that are all up to date and ready."""
    status = found.get("status", {})
    wanted = ("desiredNumberScheduled", "numberReady", "updatedNumberScheduled")
    is_observed = status.get("observedGeneration") == found["metadata"]["generation"]
    return is_observed and all(status.get(one) == count for one in wanted)


def _named(name: str) -> dict[str, str]:
    return {"name": name, "namespace": "default"}
