"""Resolves the selector of `prefetch` on the laptop, so that the mirror needs no right to list Nodes."""

from typing import Final

import click

from kubectl_spegel_gossip.kubectl import Json
from kubectl_spegel_gossip.output import PROGRAM, format_names, print_line
from kubectl_spegel_gossip.pod_checks import NO_POD_LABELS, UNIT_LABEL, exclusion
from kubectl_spegel_gossip.releases import Mirror, Release
from kubectl_spegel_gossip.target import Target

MAX_NAMES_BYTES: Final = 50_000
"""Size of the selected names, which travel in one admin request. At the limit, the prefetch is refused."""


def select_nodes(target: Target, selector: str) -> tuple[str, list[Mirror]]:
    """Return the Nodes' names, joined by commas, and their mirrors that may take the command, best first.

    Only a selected node may take it, because that node pulls a private image.
    """
    # An empty selector is probably an unset shell variable, and must not mean "all nodes".
    if not selector.strip():
        raise click.BadParameter("it is empty", param_hint="--selector")
    target = target.with_all_mirrors()
    nodes = target.kubectl.items("nodes", f"--selector={selector}")
    if not nodes:
        raise click.ClickException(f"no node matches {selector}: see `kubectl get nodes --show-labels`")
    served = {mirror.node for release in target.releases for mirror in release.mirrors}
    by_reason: dict[str, list[str]] = {}
    for node in nodes:
        name = node["metadata"]["name"]
        by_reason.setdefault("" if name in served else _why_left_out(node, target.release), []).append(name)
    names = set(by_reason.pop("", []))
    for reason, skipped in by_reason.items():
        print_line(f"warning: skipping {format_names(skipped)}, where no mirror runs: {reason}", err=True)
    if len(joined := ",".join(sorted(names))) > MAX_NAMES_BYTES:
        raise click.ClickException(f"{len(names)} nodes match {selector}: select fewer at a time")
    if mirrors := [mirror for mirror in target.mirrors if mirror.node in names]:
        return joined, mirrors
    if target.node is not None:
        raise click.ClickException(
            f"node {target.node} does not match {selector}: omit --node, or give another"
        )
    raise click.ClickException(
        f"no mirror runs on a node that matches {selector}: `{PROGRAM} doctor` says why"
    )


def _why_left_out(node: Json, release: Release) -> str:
    """Return why a node is meant to have no mirror, or "" if it should have one."""
    labels = dict(node["metadata"].get("labels", {}).items() & NO_POD_LABELS.items())
    if UNIT_LABEL in labels:
        return ""
    if labels:
        return f"the chart leaves out nodes with the label {'='.join(min(labels.items()))}"
    excluded = exclusion(node, release.pod_spec)
    return "{} (see the chart's {})".format(*excluded) if excluded else ""
