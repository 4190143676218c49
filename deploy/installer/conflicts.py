"""Explains why Helm 4 refuses an upgrade: a field of the release was edited by something other than Helm."""

import json
import re
import shlex
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass

import click

from installer.cluster import Cluster

_TOKENS = re.compile(
    r"applying object (?:\S*/)?(?P<name>\S+) \S+, Kind=(?P<kind>\w+)"
    r'|conflicts? with "(?P<manager>[^"]*)"'
    r"|(?:(?<=: )|(?<=^- ))(?P<field>\.[^\s\[]+(?:\[[^]]*\][^\s\[]*)*)",
    re.MULTILINE,
)
"""In Helm's error, an object is followed by its field managers, and each of them by its fields."""

_POD = ".spec.template.spec"
_VALUES = {
    f'{_POD}.containers[name="untaint"].resources': "startupTaint.resources",
    f'{_POD}.containers[name="mirror"].resources': "resources",
    f'{_POD}.initContainers[name="hosts"].resources': "resources",
    **{f".spec.{name}": name for name in ("minReadySeconds", "revisionHistoryLimit", "updateStrategy")},
    **{
        f"{_POD}.{name}": name
        for name in ("nodeSelector", "priorityClassName", "terminationGracePeriodSeconds", "tolerations")
    },
}
"""The fields of the DaemonSet into which the chart copies a value."""


@dataclass(frozen=True)
class Edit:
    kind: str
    name: str
    manager: str
    field: str


def find_edits(error: str) -> Iterator[Edit]:
    kind = name = manager = ""
    for found in _TOKENS.finditer(error):
        if found["kind"]:
            kind = found["kind"]
            name = found["name"]
            manager = ""
        elif found["manager"]:
            manager = found["manager"]
        elif manager:
            yield Edit(kind, name, manager, found["field"])


def explain_conflicts(cluster: Cluster, error: str) -> str:
    """Return the edits that Helm's error reports, and how to keep or drop them. It is empty without any."""
    edits = list(dict.fromkeys(find_edits(error)))
    if not edits:
        return ""
    lines = ["it does not overwrite these edits, which were made outside the release:"]
    for edit in edits:
        lines.append(f"  {edit.manager} changed {edit.field} of {edit.kind} {edit.name}")
        lines.append(f"    to keep it, {_how_to_keep(cluster, edit)}")
    # Even for an edit that is kept: Helm compares the spelling, so that 1 and "1" still conflict.
    lines.append("Run this again with --force-conflicts, which drops every edit that you do not keep.")
    return "\n".join(lines)


def _how_to_keep(cluster: Cluster, edit: Edit) -> str:
    prefix = next((one for one in _VALUES if edit.kind == "DaemonSet" and edit.field.startswith(one)), None)
    if prefix is None:
        return "give the same setting as a chart value (docs/reference/chart-values.md)"
    name = _VALUES[prefix] + edit.field.removeprefix(prefix)
    path = re.sub(r'\[name=("[^"]*")\]', r"[?(@.name==\1)]", edit.field)
    with suppress(click.ClickException, ValueError):
        (value,) = json.loads(
            cluster.kubectl("get", edit.kind, edit.name, f"--output=jsonpath-as-json={{{path}}}")
        )
        if isinstance(value, dict | list):
            return f"add a values file that has {name}: {json.dumps(value)}"
        return f"add --set {shlex.quote(f'{name}={value}')}"
    return f"give the same setting as the chart value {name}"
