"""Reads the public interface from the product. Run as a program, it prints the record of a release.

Routes, stored files and command output need a running node. They are listed in `golden/running-node.json`.
"""

import importlib
import json
from pathlib import Path

import click
import yaml
from prometheus_client import REGISTRY

import spegel_gossip
from kubectl_spegel_gossip.main import cli as plugin_cli
from spegel_gossip.cli.main import cli
from spegel_gossip.config import NodeConfig
from spegel_gossip.config.setting import KEY

REMOVED = {}
"""The words that each entry of the last release's record has lost, or None if the whole entry is gone."""

SHAPES = {
    "": "spegel_gossip.diagnostics.admin.shapes",
    "cluster.": "spegel_gossip.diagnostics.cluster.shapes",
}
"""The modules that declare JSON documents, by the prefix of their names in the record."""

VALUES = Path(spegel_gossip.__file__).parents[1] / "deploy" / "chart" / "values.yaml"


def commands(command: click.Command = cli, path: str = "") -> dict[str, list[str]]:
    """The flags and arguments of every command."""
    if isinstance(command, click.Group):
        context = click.Context(command)
        found = {}
        for name in command.list_commands(context):
            if (entry := command.get_command(context, name)) is not None:
                found |= commands(entry, f"{path} {name}".strip())
        return found
    words = [word for option in command.params for word in (*option.opts, *option.secondary_opts)]
    return {path: sorted(words)}


def plugin() -> dict[str, list[str]]:
    """The same for the kubectl plugin."""
    return commands(plugin_cli)


def settings() -> dict[str, str]:
    """The TOML key of every setting of the node, and its environment variable."""
    given = [
        field.metadata[KEY] for field in NodeConfig.__dataclass_fields__.values() if KEY in field.metadata
    ]
    return {entry.flag: entry.envvar for entry in given}


def metrics() -> dict[str, list[str]]:
    """The labels of every metric."""
    root = Path(spegel_gossip.__file__).parent
    for path in root.rglob("*.py"):
        if "import prometheus_client" in (text := path.read_text()) or "from prometheus_client" in text:
            importlib.import_module(".".join(path.relative_to(root.parent).with_suffix("").parts))
    known = {id(entry): entry for entry in REGISTRY._names_to_collectors.values()}
    own = [entry for entry in known.values() if getattr(entry, "_name", "").startswith("spegel_gossip")]
    return {entry._name: sorted(entry._labelnames) for entry in own}


def json_keys() -> dict[str, list[str]]:
    """The keys of each document that `--json` prints and `/api` returns."""
    return {
        prefix + name: sorted(entry.__annotations__)
        for prefix, module in SHAPES.items()
        for name, entry in vars(importlib.import_module(module)).items()
        if isinstance(entry, type) and entry.__module__ == module
    }


def chart_values(values: object = None, path: str = "") -> list[str]:
    """Each value of the chart, by its path."""
    if values is None and not path:
        values = yaml.safe_load(VALUES.read_text())
    if not isinstance(values, dict) or not values:
        return [path]
    return [leaf for key, entry in values.items() for leaf in chart_values(entry, f"{path}.{key}".strip("."))]


def everything() -> dict[str, object]:
    return {
        "commands": commands(),
        "plugin": plugin(),
        "settings": settings(),
        "metrics": metrics(),
        "json": json_keys(),
        "values": chart_values(),
    }


def as_json(record: dict[str, object]) -> str:
    """Format a record with one line per command, metric or document."""

    def section(value: object) -> str:
        if not isinstance(value, dict):
            return json.dumps(value)
        lines = [f"  {json.dumps(key)}: {json.dumps(value[key])}" for key in sorted(value)]
        return "{\n" + ",\n".join(lines) + "\n }"

    return "{\n" + ",\n".join(f' "{kind}": {section(record[kind])}' for kind in sorted(record)) + "\n}"


if __name__ == "__main__":
    print(as_json(everything()))  # noqa: T201
