"""Keeps what the mirror stores clear of the kubelets' thresholds."""

import copy
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import click

from installer import Node, Pod, step
from installer.cluster import Cluster, query
from kubectl_spegel_gossip.eviction import VALUE, floor_of, read_kubelets
from kubectl_spegel_gossip.image_collection import collection_warnings
from kubectl_spegel_gossip.pod_checks import exclusion
from spegel_gossip.cli.output import print_line

RAISED_FLOOR = "spegel-gossip/raised-min-free-space"
"""An annotation with the floor that the installer set. Any other floor is the user's."""

LONGHORN_API = "longhorn.io/v1beta2"
"""The chart raises the floor in a cluster that serves this API."""

KEEPING_PLATFORMS = frozenset({"k3s", "rke2", "k0s", "microk8s"})
"""Their containerd keeps layers by default, so the mirror stores none. `doctor` knows each node's setting."""


def without_raised_floor(values: dict[str, Any]) -> dict[str, Any]:
    values = copy.deepcopy(values)
    raised = (values.get("daemonsetAnnotations") or {}).pop(RAISED_FLOOR, None)
    if raised and (values.get("spegelGossip") or {}).get("minFreeSpace") == raised:
        del values["spegelGossip"]["minFreeSpace"]
    return values


def longhorn_options(cluster: Cluster) -> list[str]:
    """Return the options with which `helm template` renders the floor that `helm upgrade` will."""
    try:
        query(*cluster.kubectl_argv("get", f"--raw=/apis/{LONGHORN_API}"))
    except click.ClickException:
        return []
    return [f"--api-versions={LONGHORN_API}"]


def floor_options(
    cluster: Cluster, nodes: Sequence[Node], *, mirror: Pod, with_raised: Pod, platform: str
) -> list[str]:
    """Return the Helm options that raise the floor, and warn of what is the user's to decide.

    `mirror` has only the user's values, and `with_raised` also the floor for Longhorn or of an earlier run.
    That floor is never lowered, because the node pool that needs it may have no nodes just now.
    """
    is_users = floor_of(mirror["spec"]) != ""
    spec: dict[str, Any] = (mirror if is_users else with_raised)["spec"]
    floor = floor_of(spec)
    by_name = {node["metadata"]["name"]: dict(node) for node in nodes if not exclusion(dict(node), spec)}
    found = read_kubelets(cluster.plugin_kubectl(), dict.fromkeys(by_name, spec), by_name)
    for assumption in found.assumptions():
        print_line(f"warning: {assumption}", err=True)
    if found.endangered and not is_users:
        floor = f"{found.safe_floor}%"
        step(f"raising {VALUE} to {floor}, because {found.cause}")
        found.collectors = [replace(one, kept_free=found.safe_floor) for one in found.collectors]
    if platform in KEEPING_PLATFORMS:
        found = found.without_idle(by_name)
    if found.endangered and is_users:
        print_line(
            f"warning: with your {VALUE} of {floor}, {found.danger}, because {found.cause}: "
            f"set it to {found.safe_floor}%",
            err=True,
        )
    for warning in collection_warnings(found, with_imports=by_name):
        print_line(f"warning: {warning.title}, because {warning.summary}: {warning.remedy}", err=True)
    if is_users or not floor:
        return []
    return [f"--set-string={VALUE}={floor},daemonsetAnnotations.{RAISED_FLOOR}={floor}"]
