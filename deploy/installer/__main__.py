"""The installer behind scripts/install. It inspects the cluster before it builds or changes anything."""

import json
import tempfile
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import click

from installer import CHART, RELEASE, Node, step
from installer.builds import print_pod_service
from installer.check import check_release, print_next_steps
from installer.cluster import Cluster, ignore_preferences
from installer.delivery import deliver
from installer.disk import floor_options, longhorn_options, without_raised_floor
from installer.dry_run import check_admission, skipping_if_forbidden
from installer.image import lay_out, parse_repository, push_image
from installer.image_values import image_options, pull_repository
from installer.imports import print_unshared_imports
from installer.naming import name_options
from installer.new_nodes import check_new_nodes, check_node_pools, print_new_nodes
from installer.nodes import (
    ARCHITECTURES,
    PLATFORMS,
    detect_platform,
    ready_nodes,
    selected_nodes,
    supported_nodes,
)
from installer.peer_port import try_new_port
from installer.pods import COMMAND_LABEL
from installer.release import daemonset_of, installed_values, mirror_of, render_mirror, render_release
from installer.rollout import roll_out
from installer.temporary import TRIAL, markers_in, without_temporary
from installer.trial import confinement, forget_trials, trial_node, try_on_one_node
from installer.values import (
    check_settings,
    chosen_hints_options,
    detect_values,
    namespace_options,
    parse_given_values,
    seed_hint_values,
    value_options,
    without_empty_sections,
)
from spegel_gossip.cli.output import Duration, print_line
from spegel_gossip.version import __version__


@click.command(context_settings={"help_option_names": ["-h", "--help"]})
@click.argument("repository", type=parse_repository)
@click.option("--dry-run", is_flag=True)
@click.option("--context")
@click.option("-n", "--namespace", default=RELEASE)
@click.option("-f", "--values", type=click.Path(exists=True, dir_okay=False), multiple=True)
@click.option("--set", multiple=True)
@click.option("--set-string", multiple=True)
@click.option("--set-json", multiple=True)
@click.option("--set-file", multiple=True)
@click.option("--set-literal", multiple=True)
@click.option("--platform", type=click.Choice(list(PLATFORMS)))
@click.option("--arch", type=click.Choice(sorted(ARCHITECTURES)), multiple=True)
@click.option("--plain-http", is_flag=True)
@click.option("--force-conflicts", is_flag=True)
@click.option("--timeout", type=Duration(min=1), default="10m")
def install(
    *,
    repository: str,
    dry_run: bool,
    context: str | None,
    namespace: str,
    values: Sequence[str],
    platform: str | None,
    arch: Sequence[str],
    plain_http: bool,
    force_conflicts: bool,
    timeout: float,
    **settings: Sequence[str],
) -> None:
    """Install or upgrade spegel-gossip. scripts/install has the help for the options."""
    cluster = Cluster.from_kubeconfig(context, namespace, overwrites_edits=force_conflicts)
    step(str(cluster))
    cluster.log_in()  # first, because a kuberc can forbid the program that logs in
    ignore_preferences()
    known_nodes, kept_values = _read_cluster(cluster, is_dry_run=dry_run)
    all_nodes = known_nodes or []
    if override := (kept_values or {}).get("namespaceOverride"):
        cluster = replace(cluster, namespace=override, release_namespace=namespace)
    is_first = kept_values is None or TRIAL in markers_in(kept_values)

    with tempfile.TemporaryDirectory() as directory:
        installed = Path(directory, "installed.yaml")
        suggested = Path(directory, "suggested.yaml")
        kept = without_temporary(kept_values or {})
        installed.write_text(json.dumps(kept, ensure_ascii=False), "utf-8")
        suggested.write_text(json.dumps(detect_values(all_nodes)))
        given = [
            without_empty_sections(Path(file), Path(directory, f"{number}.yaml"))
            for number, file in enumerate(values)
        ]

        flags = [f"--{name.replace('_', '-')}={one}" for name in settings for one in settings[name]]
        given_values = parse_given_values(value_options(given, flags))
        flags += namespace_options(cluster.namespace, given=given_values, installed=kept)

        def chart_with(*base: str | Path) -> list[str]:
            return [RELEASE, str(CHART), *value_options([suggested, *base, *given], flags)]

        with_raised = render_mirror(cluster, chart_with(installed) + longhorn_options(cluster))
        pulled_from = pull_repository(
            repository, given=given_values, flags=parse_given_values(flags), installed=kept
        )
        installed.write_text(json.dumps(without_raised_floor(kept), ensure_ascii=False), "utf-8")
        selector = with_raised["spec"]["nodeSelector"]
        selected = selected_nodes(all_nodes, selector)
        if all_nodes and not selected:
            print_line(f"warning: no node has the labels {json.dumps(selector)}: label some", err=True)
        # If no node is selected yet, the others still show the platform.
        nodes = [] if known_nodes is None else supported_nodes(selected or all_nodes)
        mirror_nodes = nodes if selected else []
        detected = platform or detect_platform(nodes)
        # Later files win: the release's values override a detected platform, but not a chosen one.
        base = [installed, PLATFORMS[platform]] if platform else [PLATFORMS[detected], installed]
        hints = Path(directory, "hints.yaml")
        hint_values = seed_hint_values(mirror_nodes, kept)
        hints.write_text(json.dumps(hint_values))
        chart = chart_with(*base, hints)
        if given_values.get("daemonsetAnnotations") == {}:
            chart += chosen_hints_options(hint_values or kept)
        release = render_release(cluster, chart)
        mirror = mirror_of(release)
        check_settings(mirror)
        check_new_nodes(cluster, release, detected)
        check_node_pools(cluster, release, kept_values or {})
        # The uninstall hook also runs on nodes that are not selected.
        present = {node["status"]["nodeInfo"]["architecture"] for node in all_nodes}
        architectures = sorted({*arch, *present} & ARCHITECTURES)
        if all_nodes:
            built_for = " and ".join(architectures)
            step(f"platform {detected}, {built_for}, {len(selected)} of {len(all_nodes)} nodes")
        elif platform:
            step(f"platform {platform}")
        else:
            step(f"no nodes were read, so assuming the platform {detected}; --platform chooses another")
        chart += name_options(cluster, mirror, all_nodes, kept_values or {}, is_first=is_first)
        chart += floor_options(
            cluster, mirror_nodes, mirror=mirror, with_raised=with_raised, platform=detected
        )
        if "--zone-from-node" in mirror["spec"]["containers"][0]["args"]:
            step("zoneFromNode is on: each mirror reads its Node's zone, and prefers peers in that zone")
        if dry_run:
            chart += image_options(pushed_to=repository, repository=pulled_from, tag=__version__)
            check_admission(cluster, chart, is_upgrade=kept_values is not None)
            action = "install" if kept_values is None else "upgrade"
            step(f"dry run: would push {repository}, and {action} the chart in namespace {cluster.namespace}")
            return

        layout = Path(directory, "image")
        tag = lay_out(architectures, layout)
        push = partial(push_image, layout, f"{repository}:{tag}", plain_http=plain_http)
        ready = ready_nodes(mirror_nodes)
        stranded = deliver(cluster, f"{pulled_from}:{tag}", push, mirror=mirror, nodes=ready)
        step(f"installing the chart in namespace {cluster.namespace}")
        cluster.prepare_namespace()
        cluster.delete_pods(f"--selector={COMMAND_LABEL}")
        chart += image_options(pushed_to=repository, repository=pulled_from, tag=tag)
        if is_first and (first := trial_node(ready, mirror)):
            confined = [*chart, *confinement(first, mirror, is_only_node=len(selected) == 1)]
            try_on_one_node(cluster, confined, first, timeout)
            step("installing on all nodes")
        if not is_first:
            try_new_port(cluster, chart, daemonset_of(release), timeout, stranded=stranded)
        roll_out(cluster, chart, timeout, stranded=stranded)
        forget_trials(cluster)

    if not ready:
        step("the chart is installed, but not checked, because no selected node is ready")
        return
    step("checking the cluster")
    check_release(cluster, stranded=stranded)
    step("spegel-gossip is installed")
    print_next_steps(context)
    print_new_nodes(cluster, release)
    print_pod_service(cluster, release)
    print_unshared_imports(cluster)


def _read_cluster(cluster: Cluster, *, is_dry_run: bool) -> tuple[list[Node] | None, dict[str, Any] | None]:
    """Return the nodes, and the values of the release if it exists. A dry run may get neither."""
    nodes = None
    values = None
    with skipping_if_forbidden("the nodes and their platform", is_dry_run=is_dry_run):
        nodes = cluster.nodes()
    with skipping_if_forbidden("whether a release exists, and its values", is_dry_run=is_dry_run):
        values = installed_values(cluster)
    return nodes, values


if __name__ == "__main__":
    install(prog_name="scripts/install")
