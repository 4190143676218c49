"""The chart's files, and ways to read the objects that it renders."""

import json
from pathlib import Path
from typing import Any

from installer.values import check_settings
from spegel_gossip.cli.run import run
from spegel_gossip.cli.settings import load_settings
from spegel_gossip.config import NodeConfig

ROOT = Path(__file__).resolve().parents[2]
CHART = ROOT / "deploy" / "chart"
DASHBOARD = CHART / "dashboards" / "spegel-gossip.json"
SCHEMA = json.loads((CHART / "values.schema.json").read_text())
# The values that each node's kubelet substitutes for $(NAME). The second node is IPv6-only and has no zone.
NODES = [
    {"NODE_NAME": "node-a", "ADDRESS": "10.0.0.1", "ZONE": "eu-1a"},
    {"NODE_NAME": "node-b.example", "ADDRESS": "fd00::2", "ZONE": ""},
]

Objects = list[dict[str, Any]]


def named(objects: Objects, kind: str, name: str = "mirror-spegel-gossip") -> dict[str, Any]:
    return next(
        resource for resource in objects if resource["kind"] == kind and resource["metadata"]["name"] == name
    )


def is_hook(resource: dict[str, Any]) -> bool:
    return "helm.sh/hook" in resource["metadata"].get("annotations", {})


def arguments_of(objects: Objects, node: dict[str, str], container: str = "mirror") -> list[str]:
    spec = named(objects, "DaemonSet")["spec"]["template"]["spec"]
    both = [*spec["containers"], *spec.get("initContainers", [])]
    arguments: list[str] = next(item["args"] for item in both if item["name"] == container)
    for name, value in node.items():
        arguments = [argument.replace(f"$({name})", value) for argument in arguments]
    assert not any("$(" in argument for argument in arguments)
    return arguments


def config_of(objects: Objects, node: dict[str, str]) -> NodeConfig:
    given = run.make_context("run", arguments_of(objects, node)[1:]).params
    return NodeConfig(**load_settings(given, {}))


def check_rendered(render, *arguments):
    check_settings(named(render(*arguments), "DaemonSet")["spec"]["template"])
