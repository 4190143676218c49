"""Tells the user at which address builds inside pods find the mirrors, and what would keep them away."""

from collections.abc import Sequence

from installer import RELEASE, Manifest
from installer.cluster import Cluster
from kubectl_spegel_gossip.pod_service import check_pod_service, service_port
from kubectl_spegel_gossip.releases import choose_release, find_releases
from spegel_gossip.cli.output import print_line

PAGE = "docs/tasks/builds.md"


def print_pod_service(cluster: Cluster, release: Sequence[Manifest]) -> None:
    """Print nothing unless the release has the Service for builds."""
    for service in (dict(one) for one in release if one["kind"] == "Service"):
        if port := service_port(service):
            address = f"{service['metadata']['name']}.{cluster.namespace}.svc:{port}"
            print_line(f"Give builds inside pods this registry mirror: {address} ({PAGE})")
            _print_problems(cluster)


def _print_problems(cluster: Cluster) -> None:
    kubectl = cluster.plugin_kubectl()
    installed = choose_release(find_releases(kubectl, cluster.namespace), name=RELEASE, node=None)
    for problem in check_pod_service(kubectl, installed):
        print_line(f"warning: {problem.title}: {problem.summary}", err=True)
        print_line(f"  {problem.remedy}", err=True)
