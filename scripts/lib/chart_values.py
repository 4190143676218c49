"""Reads each chart value's effective default and description from values.yaml.

The comments follow the convention of helm-docs. `# --` describes the value below it, and `# @default --` says
what an empty value means. A null value otherwise has the default of the setting with the same name.
"""

import json
import re
import sys
from collections.abc import Iterator

import yaml

from spegel_gossip.cli.settings import format_default
from spegel_gossip.config import SETTINGS, default_of


def documented_values(text: str) -> Iterator[tuple[str, str, str]]:
    """Yield the name, default and description of each value, as Markdown."""
    lines = text.splitlines()

    def walk(section: yaml.MappingNode, values: dict, prefix: str) -> Iterator[tuple[str, str, str]]:
        for key, node in section.value:
            name = prefix + key.value
            value = values[key.value]
            comment = comment_above(lines, key.start_mark.line)
            if comment.startswith("-- "):
                description, _, default = comment.removeprefix("-- ").partition(" @default -- ")
                yield f"`{name}`", default or effective_default(name, value), with_links(description)
            elif isinstance(value, dict) and value:
                yield from walk(node, value, f"{name}.")
            else:
                sys.exit(f"{name} has no description: put a `# --` comment above it in values.yaml")

    return walk(yaml.compose(text), yaml.safe_load(text), "")


def comment_above(lines: list[str], position: int) -> str:
    first = position
    while first > 0 and lines[first - 1].lstrip().startswith("#"):
        first -= 1
    return " ".join(line.lstrip("# ") for line in lines[first:position])


def effective_default(name: str, value: object) -> str:
    if value is None:
        return default_of_setting(name)
    if value in ("", [], {}):
        return "none"
    if isinstance(value, str):
        return f"`{value}`"
    return f"`{json.dumps(value)}`"


def default_of_setting(name: str) -> str:
    """Return the program's default: that of `keep_layers` for `spegelGossip.keepLayers`."""
    setting = re.sub(r"\.|(?=[A-Z])", "_", name.removeprefix("spegelGossip.")).lower()
    if setting not in SETTINGS:
        sys.exit(f"{name} is null and names no setting: give it a `# @default --` comment in values.yaml")
    default = default_of(setting)
    if isinstance(default, bool):
        return f"`{json.dumps(default)}`"
    return SETTINGS[setting].default_text or f"`{format_default(default)}`"


def with_links(description: str) -> str:
    return re.sub(r"\bdocs/(([\w/-]+\.md)(#[\w-]+)?)", r"[\2](../\1)", description)
