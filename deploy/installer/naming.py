"""The cluster's name, which keeps two clusters apart even if they share a key and reuse an address."""

import re
import uuid
from collections.abc import Mapping, Sequence
from typing import Any

import click

from installer import RELEASE, Node, Pod, step
from installer.cluster import Cluster, query
from installer.nodes import UNIT_LABEL
from spegel_gossip.cli.output import print_line
from spegel_gossip.util.chart_values import CONFIG_ENVVAR
from spegel_gossip.util.findings import format_names

_NAME_SOURCES = {"--cluster-name", "--config", "SPEGEL_GOSSIP_CLUSTER_NAME", CONFIG_ENVVAR}
"""The flags and variables through which the user may have named the cluster."""

_GENERATED = re.compile(rf"--cluster-name=({RELEASE}-[0-9a-f]{{8}})")


def name_options(
    cluster: Cluster, mirror: Pod, nodes: Sequence[Node], installed: Mapping[str, Any], *, is_first: bool
) -> list[str]:
    """Return the Helm options that name the cluster, unless the values behind `mirror` do.

    An upgrade keeps the release's name, even the default one, because a new name would split the cluster.
    """
    container = mirror["spec"]["containers"][0]
    arguments = [*map(str, container["args"])]
    variables = [one["name"] for one in container["env"]]
    if any(one.partition("=")[0] in _NAME_SOURCES for one in [*arguments, *variables]):
        if is_first:
            _warn_if_copied(cluster, arguments)
        return []
    name = (installed.get("cluster") or {}).get("name")
    if is_first and not name:
        name = generate_name(cluster)
        step(f"cluster name {name}")
        _warn_of_units(nodes, name)
    return [f"--set-string=cluster.name={name}"] if name else []


def generate_name(cluster: Cluster) -> str:
    """Derive a name from the cluster's identity, so that a reinstall rejoins the nodes that run the unit."""
    argv = cluster.kubectl_argv("get", "namespace", "kube-system", "--output=json")
    try:
        uid = query(*argv)["metadata"]["uid"]
    except click.ClickException:
        uid = uuid.uuid4().hex
    return f"{RELEASE}-{uid[:8]}"


def _warn_if_copied(cluster: Cluster, arguments: Sequence[str]) -> None:
    for found in filter(None, map(_GENERATED.fullmatch, arguments)):
        if found[1] != generate_name(cluster):
            print_line(
                f"warning: the name {found[1]} seems to come from another cluster, which would merge with "
                "this one if they share a key: remove cluster.name from your values",
                err=True,
            )


def _warn_of_units(nodes: Sequence[Node], name: str) -> None:
    described = [node["metadata"] for node in nodes]
    if units := [one["name"] for one in described if one.get("labels", {}).get(UNIT_LABEL) == "true"]:
        print_line(
            f"warning: the systemd unit on {format_names(units)} needs the same name: set "
            f'cluster-name = "{name}" in its config.toml, or give its name with --set cluster.name=NAME',
            err=True,
        )
