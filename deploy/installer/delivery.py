"""Decides whether the image must be pushed, so that values can change while the image's registry is down.

A new mirror pod starts without the registry only if its node has the image, and the kubelet does not pull
again. The cluster cannot help, because a node's mirror does not run while that node pulls the mirror's image.
"""

from collections.abc import Callable, Sequence

import click

from installer import Node, Pod, step
from installer.cluster import Cluster
from installer.nodes import is_ready
from installer.pods import MIRROR_SELECTOR, node_of
from kubectl_spegel_gossip.releases import CONTAINER, mirror_container
from spegel_gossip.cli.output import print_line
from spegel_gossip.util.findings import format_names

_MANUAL = "docs/tasks/outages.md#change-a-value-during-an-outage"


def deliver(
    cluster: Cluster, image: str, push: Callable[[], object], *, mirror: Pod, nodes: Sequence[Node]
) -> set[str]:
    """Push `image` if any of `nodes` needs it, and return the nodes that have to wait for the registry.

    `mirror` is the new pod template. If the push fails, the install goes on only if no node loses its mirror.
    """
    pods = cluster.items("pods", MIRROR_SELECTOR)
    holders = [pod for pod in pods if _has_run(pod, image)]
    lacking = {node["metadata"]["name"] for node in nodes} - set(map(node_of, holders))
    if not holders or any(is_ready(pod) and node_of(pod) in lacking for pod in pods):
        obstacle = f"Some nodes do not run {image}. To change only values without a push, see {_MANUAL}."
    else:
        obstacle = _why_pulled_again(cluster, mirror, holders)
    if not (lacking or obstacle):
        step(f"the nodes already run {image}, so it is not pushed")
        return set()
    try:
        push()
    except click.ClickException as exc:
        if not pods:
            raise
        if obstacle:
            raise click.ClickException(f"{exc.message}\n{obstacle}") from exc
        names = format_names(sorted(lacking))
        print_line(f"warning: the push failed, so no mirror can start on {names} yet", err=True)
        return lacking
    return set()


def _has_run(pod: Pod, image: str) -> bool:
    """The kubelet keeps an image while a container of it exists, even one that has crashed."""
    statuses = pod["status"].get("containerStatuses", [])
    has_container = any(one["name"] == CONTAINER and one.get("imageID") for one in statuses)
    return has_container and mirror_container(pod["spec"])["image"] == image


def _why_pulled_again(cluster: Cluster, mirror: Pod, holders: Sequence[Pod]) -> str:
    """Return why a new pod would need the registry although its node has the image, or ""."""
    problem = "No new mirror starts without its registry, because"
    if _pulls_always(mirror):
        return f"{problem} image.pullPolicy is Always: add --set image.pullPolicy=IfNotPresent."
    templates = [one["spec"]["template"] for one in cluster.items("daemonsets", MIRROR_SELECTOR)]
    if any(map(_pulls_always, holders)) and not any(map(_pulls_always, templates)):
        return f"{problem} admission sets imagePullPolicy: Always. See docs/operations.md#admission."
    return ""


def _pulls_always(pod: Pod) -> bool:
    return bool(mirror_container(pod["spec"]).get("imagePullPolicy") == "Always")
