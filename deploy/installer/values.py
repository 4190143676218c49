"""Chart values: those that the installer suggests, and the user's."""

import base64
import json
import re
import tempfile
from collections.abc import Collection, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import click
import yaml

from installer import CHART, Node, Pod
from installer.cluster import run
from installer.nodes import ready_nodes
from spegel_gossip.cli.output import print_line
from spegel_gossip.cli.run import run as run_command
from spegel_gossip.cli.settings import load_settings
from spegel_gossip.config import NodeConfig
from spegel_gossip.errors import ConfigError
from spegel_gossip.util.chart_values import CONFIG_ENVVAR

ZONE_LABEL = "topology.kubernetes.io/zone"
MAX_SEED_HINTS = 6

CHOSEN_HINTS = "spegel-gossip/chosen-seed-hints"
"""An annotation with the hints that the installer chose. Any other hints are the user's."""

HELM_HEADINGS = ("USER-SUPPLIED VALUES", "COMPUTED VALUES")
"""The first line of `helm get values`, which YAML reads as an empty section."""

EXAMPLE_FIELDS = {"spec.nodeName": "node", "status.hostIP": "192.0.2.1", "status.podIP": "192.0.2.1"}
"""Stand-ins for the pod fields that the kubelet puts into the environment."""


def detect_values(nodes: Sequence[Node]) -> dict[str, bool]:
    """Return chart values that suit these nodes. The release's and the user's values override them."""
    zones = {node["metadata"].get("labels", {}).get(ZONE_LABEL) for node in nodes} - {None, ""}
    return {"zoneFromNode": True} if len(zones) > 1 else {}


def seed_hint_values(nodes: Sequence[Node], installed: Mapping[str, Any]) -> dict[str, Any]:
    """Return values with addresses at which a new node can join before the cluster's DNS works on it.

    New hints restart every mirror, so the installer replaces its own only when one of their nodes is gone.
    """
    stored = (installed.get("discovery") or {}).get("seedHints")
    if stored is not None:
        are_ours = ",".join(stored) == (installed.get("daemonsetAnnotations") or {}).get(CHOSEN_HINTS)
        if not are_ours or (stored and set(stored) <= set(_addresses(nodes))):
            return {}
    hints = _addresses(ready_nodes(nodes))[:MAX_SEED_HINTS]
    return {"discovery": {"seedHints": hints}, "daemonsetAnnotations": {CHOSEN_HINTS: ",".join(hints)}}


def chosen_hints_options(values: Mapping[str, Any]) -> list[str]:
    """Return the Helm options that restore `CHOSEN_HINTS`, which an empty section of the user erases."""
    hints = (values.get("daemonsetAnnotations") or {}).get(CHOSEN_HINTS)
    return [] if hints is None else [f"--set-json=daemonsetAnnotations.{CHOSEN_HINTS}={json.dumps(hints)}"]


def _addresses(nodes: Sequence[Node]) -> list[str]:
    addresses = (
        [one["address"] for one in node["status"].get("addresses", []) if one["type"] == "InternalIP"]
        for node in nodes
    )
    return [internal[0] for internal in addresses if internal]


def parse_given_values(options: Sequence[str]) -> dict[str, Any]:
    """Return the values in the user's Helm options. Helm parses them, for a chart without defaults."""
    with tempfile.TemporaryDirectory() as chart:
        Path(chart, "Chart.yaml").write_text("{apiVersion: v2, name: given, version: 1.0.0}")
        Path(chart, "templates").mkdir()
        # Helm reads its output as YAML, which forbids some characters that JSON allows.
        Path(chart, "templates", "values.yaml").write_text("values: {{ toJson .Values | b64enc }}")
        rendered = run("helm", "template", chart, *options, remedy="correct the values", capture=True)
    return dict(json.loads(base64.b64decode(yaml.safe_load(rendered)["values"])))


def warn_of_ignored(name: str, reason: str) -> None:
    print_line(f"warning: {name} is ignored, because {reason}", err=True)


def namespace_options(namespace: str, *, given: Mapping[str, Any], installed: Mapping[str, Any]) -> list[str]:
    """Return the Helm options that keep the mirror in `namespace`, where the installer looks for it."""
    if given.get("namespaceOverride") not in (None, "", namespace):
        reason = f"the installer uses namespace {namespace}: for a new release, choose one with --namespace"
        warn_of_ignored("namespaceOverride", reason)
    if "namespaceOverride" not in given:
        return []
    return [f"--set-string=namespaceOverride={installed.get('namespaceOverride') or ''}"]


def value_options(files: Sequence[str | Path], flags: Sequence[str]) -> list[str]:
    """Return Helm's options for these values, in which each null section has its default.

    Helm fails if a later `--set`, such as the installer's own, writes into a section that is null.
    """
    options = _reset_null_sections([f"--values={file}" for file in files])
    return _reset_null_sections([*options, *flags]) if flags else options


def _reset_null_sections(options: list[str]) -> list[str]:
    defaults = yaml.safe_load((CHART / "values.yaml").read_bytes())
    for path in _null_sections(parse_given_values(options), defaults):
        # Helm applies --set after --set-json, whatever their order.
        assignment = re.compile(rf"(?:(?<=^--set=)|(?<=[^\\],)){re.escape(path)}=(?i:null)(?:,|$)")
        options = [assignment.sub("", one) if one.startswith("--set=") else one for one in options]
        options.append(f"--set-json={path}={{}}")
    return options


def _null_sections(values: Mapping[str, Any], defaults: Mapping[str, Any], prefix: str = "") -> Iterator[str]:
    """Skips free-form mappings with defaults, such as `resources`, because null removes those defaults."""
    sections = {*_sections(), "nodeSelector"}
    for key, value in values.items():
        path = f"{prefix}{key}"
        if value is None and (path in sections or defaults.get(key) == {}):
            yield path
        elif isinstance(value, dict) and path in sections:
            yield from _null_sections(value, defaults[key], f"{path}.")


def _sections() -> list[str]:
    return list(json.loads((CHART / "sections.json").read_text("utf-8")))


def without_empty_sections(file: Path, copy: Path) -> Path:
    """Return a values file, or a copy without its empty sections, which would erase the platform's values."""
    sections = [*_sections(), *HELM_HEADINGS]

    # The scalars stay unparsed, because Helm reads some of them differently.
    try:
        documents = list(yaml.compose_all(file.read_bytes(), yaml.SafeLoader))
    except yaml.YAMLError:
        return file  # Helm reports the error.
    removed = []
    for document in documents:
        removed += _remove_empty_sections(document, sections)
    if not removed:
        return file
    copy.write_text(yaml.serialize_all(documents), "utf-8")
    return copy


def _remove_empty_sections(mapping: yaml.Node, sections: Collection[str], prefix: str = "") -> list[str]:
    """Return the paths of the sections that were removed."""
    if not isinstance(mapping, yaml.MappingNode):
        return []
    removed = []
    for key, value in list(mapping.value):
        path = f"{prefix}{key.value}"
        if path not in sections:
            continue
        if value.tag.endswith(":null"):
            mapping.value.remove((key, value))
            removed.append(path)
        else:
            removed += _remove_empty_sections(value, sections, f"{path}.")
    return removed


def check_settings(pod: Pod) -> None:
    """Parse the mirror's arguments and environment as the mirror will, and refuse what it would refuse.

    Settings that come from a file, a Secret or a ConfigMap cannot be checked here, and nor can the rest.
    """
    mirror = pod["spec"]["containers"][0]
    environment = {}
    unknown = set()
    for variable in mirror["env"]:
        source = variable.get("valueFrom", {})
        if "fieldRef" in source:
            environment[variable["name"]] = EXAMPLE_FIELDS.get(source["fieldRef"]["fieldPath"], "example")
        elif source:
            unknown.add(variable["name"])
        else:
            environment[variable["name"]] = _expand(str(variable.get("value", "")), environment)
    arguments = [_expand(str(argument), environment) for argument in mirror["args"][1:]]
    texts = " ".join([*arguments, *environment.values()])
    if any(name.startswith("SPEGEL_GOSSIP_") or f"$({name})" in texts for name in unknown):
        return
    try:
        flags = run_command.make_context("run", arguments).params
        if not (flags["config"] or environment.get(CONFIG_ENVVAR)):
            NodeConfig(**load_settings(flags, environment))
    except (ConfigError, click.UsageError) as exc:
        reason = exc.format_message() if isinstance(exc, click.UsageError) else exc
        raise click.UsageError(
            f"the mirror would refuse these values, so nothing was changed: {reason}"
        ) from exc


def _expand(text: str, environment: Mapping[str, str]) -> str:
    """Replace `$(NAME)` and `$$` as the kubelet does."""
    return re.sub(r"\$\$|\$\((\w+)\)", lambda ref: environment.get(ref[1], ref[0]) if ref[1] else "$", text)
