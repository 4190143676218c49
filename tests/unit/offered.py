"""Reads the public interface from the product. Run as a program, it prints the record of a release.

Routes, stored files and command output need a running node. They are listed in the record of 0.1.0.
"""

import importlib
import inspect
import json
import pkgutil
from pathlib import Path

import click
import yaml
from prometheus_client import REGISTRY

import spegel_gossip
from spegel_gossip.cli.main import cli
from spegel_gossip.config import NodeConfig
from spegel_gossip.config.setting import KEY

LIBRARY = ("swim", "ring", "oci", "client")
VALUES = Path(spegel_gossip.__file__).parents[1] / "deploy" / "chart" / "values.yaml"


def commands(command: click.Command = cli, path: str = "") -> dict[str, list[str]]:
    """The flags and arguments of every command."""
    if isinstance(command, click.Group):
        context = click.Context(command)
        found = {}
        for name in command.list_commands(context):
            if (one := command.get_command(context, name)) is not None:
                found |= commands(one, f"{path} {name}".strip())
        return found
    words = [word for option in command.params for word in (*option.opts, *option.secondary_opts)]
    return {path: sorted(words)}


def settings() -> dict[str, str]:
    """The TOML key of every setting of the node, and its environment variable."""
    given = [
        field.metadata[KEY] for field in NodeConfig.__dataclass_fields__.values() if KEY in field.metadata
    ]
    return {one.flag: one.envvar for one in given}


def modules(package: str = "spegel_gossip") -> list[str]:
    """Every module of the product that is no program."""
    found = pkgutil.walk_packages(importlib.import_module(package).__path__, package + ".")
    return [one.name for one in found if not one.name.endswith("__main__")]


def metrics() -> dict[str, list[str]]:
    """The labels of every metric."""
    root = Path(spegel_gossip.__file__).parent
    for path in root.rglob("*.py"):
        if "import prometheus_client" in (text := path.read_text()) or "from prometheus_client" in text:
            importlib.import_module(".".join(path.relative_to(root.parent).with_suffix("").parts))
    known = {id(one): one for one in REGISTRY._names_to_collectors.values()}
    own = [one for one in known.values() if getattr(one, "_name", "").startswith("spegel_gossip")]
    return {one._name: sorted(one._labelnames) for one in own}


def json_keys() -> dict[str, list[str]]:
    """The keys of each document that `--json` prints and `/api` answers with."""
    shapes = importlib.import_module("spegel_gossip.diagnostics.admin.shapes")
    return {
        name: sorted(one.__annotations__)
        for name, one in vars(shapes).items()
        if isinstance(one, type) and one.__module__ == shapes.__name__
    }


def library() -> dict[str, list[str]]:
    """The public names of the packages that others may import."""
    found = {}
    for package in LIBRARY:
        for path in [f"spegel_gossip.{package}", *modules(f"spegel_gossip.{package}")]:
            module = importlib.import_module(path)
            own = [
                name
                for name, value in vars(module).items()
                if not name.startswith("_")
                and (name.isupper() or (inspect.isclass(value) or inspect.isfunction(value)))
                and getattr(value, "__module__", path) == path
            ]
            found[path] = sorted(own)
    return found


def chart_values(values: object = None, path: str = "") -> list[str]:
    """Each value of the chart, by its path."""
    if values is None and not path:
        values = yaml.safe_load(VALUES.read_text())
    if not isinstance(values, dict) or not values:
        return [path]
    return [leaf for key, one in values.items() for leaf in chart_values(one, f"{path}.{key}".strip("."))]


def everything() -> dict[str, object]:
    return {
        "commands": commands(),
        "settings": settings(),
        "metrics": metrics(),
        "json": json_keys(),
        "library": library(),
        "values": chart_values(),
    }


def as_json(record: dict[str, object]) -> str:
    """Format a record with one line per command, metric or module."""

    def section(value: object) -> str:
        if not isinstance(value, dict):
            return json.dumps(value)
        lines = [f"  {json.dumps(key)}: {json.dumps(value[key])}" for key in sorted(value)]
        return "{\n" + ",\n".join(lines) + "\n }"

    return "{\n" + ",\n".join(f' "{kind}": {section(record[kind])}' for kind in sorted(record)) + "\n}"


if __name__ == "__main__":
    print(as_json(everything()))  # noqa: T201
