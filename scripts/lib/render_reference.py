"""Renders the manual's reference tables from the code.

Each table replaces the lines between `<!-- generated:NAME -->` and `<!-- end -->`. The rest of each page is
edited directly. With `--check`, prints the difference instead, and exits with 1 if there is one.
"""

import difflib
import functools
import importlib
import inspect
import operator
import pkgutil
import re
import sys
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from types import ModuleType

import cause_codes
import click
import json_reference
import limits
import yaml
from chart_values import documented_values
from prometheus_client import REGISTRY
from prometheus_client.metrics import MetricWrapperBase
from prometheus_client.registry import Collector

import spegel_gossip
from spegel_gossip.admission.names import Entitlement, Origin, RegistryState, action_for, entitlement_for
from spegel_gossip.cli.main import cli
from spegel_gossip.cli.settings import format_default
from spegel_gossip.config import SETTINGS, default_of
from spegel_gossip.diagnostics.doctor import causes as mirror_causes
from spegel_gossip.diagnostics.status.metrics import FindingsCollector
from spegel_gossip.membership.gossip.metrics import GossipCollector, GossipStatus
from spegel_gossip.oci.resolve_policy import ResolvePolicy
from spegel_gossip.swim.config import SwimConfig
from spegel_gossip.swim.introspection import SwimCounters

ROOT = Path(__file__).parents[2]
PAGES = sorted((ROOT / "docs").rglob("*.md"))
CHART = ROOT / "deploy" / "chart"
METRIC_PREFIX = "spegel_gossip_"

PORTS = {
    "registry": ("TCP", "`127.0.0.1`", "containerd's pulls"),
    "router": ("UDP and TCP", "the node's", "gossip and transfers between nodes"),
    "metrics": ("TCP", "`127.0.0.1` and the node's", "metrics and health probes"),
    "cleanup": ("TCP", "a cleanup pod's", "progress checks between the pods of an uninstall"),
    "pods": ("TCP", "the node's, only with `podImages`", "[builds inside pods](builds.md)"),
}
"""Protocol, address and purpose of each port under the chart's `service`."""

CHART_COMMANDS = {"cleanup node", "cleanup taint", "cleanup wait", "untaint"}
"""Only the chart's pods run these commands, so the manual leaves their flags to `--help`."""

PROTOCOL_METRICS = (f"{METRIC_PREFIX}swim_", f"{METRIC_PREFIX}wire_")
"""The prefixes of the metrics that the manual lists only by name, because operators rarely need them."""

REGISTRY_STATES = {
    RegistryState.PRESUMED_UP: "responds, even slowly or with a refusal",
    RegistryState.RATE_LIMITED: "rate-limits a public repository, and the kubelet retries the pull",
    RegistryState.SUSPECT: "fails the mirror's request in a way that proves no outage",
    RegistryState.NEVER_REACHED: "has never been reached by any mirror",
    RegistryState.DOWN: "is down, or you have declared an outage",
}
"""What the registry does in each state."""

CONDITIONS = {
    None: "",
    Entitlement.PUBLIC_IMAGE: ", if the image is public",
}


@functools.cache
def modules() -> list[ModuleType]:
    found = pkgutil.walk_packages(spegel_gossip.__path__, "spegel_gossip.")
    return [importlib.import_module(entry.name) for entry in found if not entry.name.endswith("__main__")]


def classes() -> dict[str, type]:
    return {
        f"{module.__name__}.{name}": value
        for module in modules()
        for name, value in vars(module).items()
        if isinstance(value, type) and value.__module__ == module.__name__
    }


def table(heads: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    lines = [" | ".join(" ".join(cell.split()).replace("|", "\\|") for cell in row).rstrip() for row in rows]
    return "\n".join([" | ".join(heads), "|".join("---" for _ in heads), *lines])


def quoted(words: Iterable[str]) -> str:
    return ", ".join(f"`{word}`" for word in words)


def all_commands(group: click.Group = cli, path: str = "") -> Iterator[tuple[str, click.Command]]:
    context = click.Context(group)
    for name in group.list_commands(context):
        command = group.get_command(context, name)
        if isinstance(command, click.Group):
            yield from all_commands(command, f"{path}{name} ")
        elif command is not None:
            yield path + name, command


def commands() -> str:
    def synopsis(name: str, command: click.Command) -> str:
        arguments = [one for one in command.params if isinstance(one, click.Argument)]
        words = [(one.metavar or str(one.name).upper(), one.required) for one in arguments]
        return " ".join([name, *(word if required else f"[{word}]" for word, required in words)])

    rows = [(f"`{synopsis(name, one)}`", one.get_short_help_str(300)) for name, one in all_commands()]
    return table(("command", "purpose"), rows)


def typed_default(option: click.Option) -> str:
    """An option's default, as a user would type it."""
    if option.secondary_opts:
        return (option.opts if option.default else option.secondary_opts)[0]
    return format_default(option.default)


def flags() -> str:
    """The flags other than settings. Commands that share a flag share its entry."""
    shared = {"--config", "--json", *(f"--{setting.flag}" for setting in SETTINGS.values())}
    users: dict[tuple[str, str], list[str]] = {}
    for name, command in all_commands():
        if name in CHART_COMMANDS:
            continue
        for option in command.params:
            if isinstance(option, click.Option) and not option.hidden and option.opts[0] not in shared:
                flag = " ".join(filter(None, ["/".join(option.opts + option.secondary_opts), option.metavar]))
                default = f" Default: `{typed_default(option)}`." if option.show_default is True else ""
                users.setdefault((flag, f"{option.help}{default}"), []).append(name)
    sections: dict[str, list[str]] = {}
    for (flag, text), names in users.items():
        sections.setdefault(quoted(names), []).append(f"- `{flag}`: {' '.join(text.split())}")
    return "\n\n".join("\n".join([f"### {title}", "", *items]) for title, items in sections.items())


def settings() -> str:
    sections = []
    for name, setting in SETTINGS.items():
        dashes = "--[no-]" if setting.has_negative else "--"
        flag = f"{dashes}{setting.flag} {setting.metavar}".strip()
        if setting.is_many:
            flag += "…"
        default = setting.default_text or f"`{format_default(default_of(name))}`"
        sections += [f"### `{flag}`", setting.help]
        if default != "none":
            sections.append(f"Default: {default}.")
    return "\n\n".join(sections)


def all_metrics() -> Iterator[tuple[str, str, Sequence[str], str]]:
    """Yield the name, type, labels and help of each metric."""
    idle = GossipStatus(
        members=[], tcp_blocked=0, local_health=0, queue_length=0, streams_open=0, counters=SwimCounters()
    )
    collectors = {GossipCollector: GossipCollector(lambda: idle), FindingsCollector: FindingsCollector(list)}
    for name, value in classes().items():
        if Collector in value.__mro__ and value not in collectors:
            sys.exit(f"{name} exports metrics: add an instance to `all_metrics` in {__file__}")
    for collector in collectors.values():
        for family in collector.collect():
            yield family.name, family.type, family._labelnames, family.documentation
    for one in REGISTRY._collector_to_names:
        if isinstance(one, MetricWrapperBase):
            yield one._name, one._type, one._labelnames, one._documentation


def metric_rows(*, of_protocols: bool) -> Iterator[tuple[str, str, str]]:
    for name, kind, labels, text in sorted(all_metrics()):
        if name.startswith(PROTOCOL_METRICS) != of_protocols:
            continue
        shown = name.removeprefix(METRIC_PREFIX)
        if kind == "counter":
            shown += "_total"
        if labels:
            shown += f"{{{','.join(labels)}}}"
        yield f"`{shown}`", kind, text


def metrics() -> str:
    return table(("metric", "type", "meaning"), metric_rows(of_protocols=False))


def protocol_metrics() -> str:
    return "\n".join(f"- {name}" for name, _, _ in metric_rows(of_protocols=True))


def json_keys() -> str:
    sections = []
    for shape in json_reference.shapes():
        sources = json_reference.DOCUMENTS.get(shape)
        text = inspect.cleandoc(shape.__doc__) + (f" From {quoted(sources)}." if sources else "")
        keys = table(("key", "type", "meaning"), json_reference.keys(shape))
        sections += [f"## {json_reference.title(shape)}", text, keys]
    return "\n\n".join(sections)


def causes() -> str:
    sys.path.append(str(ROOT / "plugin"))
    plugin_causes = importlib.import_module("kubectl_spegel_gossip.causes")
    of_mirror = {rule.code for rule in mirror_causes.CAUSES}
    # `why` passes on what the mirror's test finds, unless that is a success.
    passed_on = {rule.code for rule in mirror_causes.CAUSES if rule.basis == "probe"} - {"served"}
    of_why = {plugin_causes.UNKNOWN.code, *plugin_causes.BY_CODE, *passed_on}
    if differing := (of_why | of_mirror) ^ cause_codes.MEANINGS.keys():
        sys.exit(f"add or remove {quoted(sorted(differing))} in scripts/lib/cause_codes.py")
    users = {"why": of_why, "doctor IMAGE": of_mirror}
    rows = [
        (f"`{code}`", meaning, quoted(command for command, codes in users.items() if code in codes))
        for code, meaning in sorted(cause_codes.MEANINGS.items())
    ]
    return table(("code", "meaning", "given by"), rows)


def name_decisions() -> str:
    def resolver(state: RegistryState, origin: Origin, *, is_reserved: bool = False) -> str:
        if not action_for(ResolvePolicy.PUBLIC, state, origin, has_reserved_name=is_reserved).is_served:
            return "registry"
        return f"**cluster**{CONDITIONS[entitlement_for(ResolvePolicy.PUBLIC, origin)]}"

    rows = [
        (
            words,
            resolver(state, Origin.PULLED),
            resolver(state, Origin.IMPORTED),
            resolver(state, Origin.IMPORTED, is_reserved=True),
        )
        for state, words in REGISTRY_STATES.items()
    ]
    return table(("the registry", "pulled", "imported or retagged", "the same, under `*.invalid/`"), rows)


def values_file() -> dict:
    return yaml.safe_load((CHART / "values.yaml").read_text())


def chart_values() -> str:
    return table(("value", "default", "description"), documented_values((CHART / "values.yaml").read_text()))


def ports() -> str:
    rows = []
    for name, service in values_file()["service"].items():
        protocol, address, purpose = PORTS[name]
        rows.append((f"{service['port']} {protocol}", address, purpose, f"`service.{name}.port`"))
    return table(("port", "address", "purpose", "chart value"), rows)


def limit_table() -> str:
    def value_of(package: str, name: str) -> int:
        inside = [one for one in modules() if one.__name__.startswith(f"spegel_gossip.{package}")]
        having = [one for one in (*inside, SwimConfig()) if hasattr(one, name.partition(".")[0])]
        values = set(map(operator.attrgetter(name), having))
        if len(values) != 1:
            sys.exit(f"{package} has {len(values)} values of {name}: correct scripts/lib/limits.py")
        return values.pop()

    rows = [
        (subject, f"{value_of(package, name):,}", result) for subject, package, name, result in limits.ROWS
    ]
    return table(("per node", "limit", "beyond it"), rows)


TABLES = {
    one.__name__: one
    for one in (
        commands,
        flags,
        settings,
        metrics,
        protocol_metrics,
        json_keys,
        causes,
        name_decisions,
        chart_values,
        ports,
        limit_table,
    )
}


def rendered(page: str) -> str:
    return re.sub(
        r"(<!-- generated:(\w+) -->\n).*?(<!-- end -->)",
        lambda block: f"{block[1]}\n{TABLES[block[2]]()}\n\n{block[3]}",
        page,
        flags=re.DOTALL,
    )


def main() -> int:
    is_stale = False
    for page in PAGES:
        old = page.read_text()
        new = rendered(old)
        if new == old:
            continue
        if sys.argv[1:] == ["--check"]:
            is_stale = True
            lines = old.splitlines(keepends=True), new.splitlines(keepends=True)
            sys.stdout.writelines(difflib.unified_diff(*lines, page.name, page.name, n=0))
        else:
            page.write_text(new)
    return int(is_stale)


if __name__ == "__main__":
    sys.exit(main())
