"""Renders a suggested change to containerd's configuration as a diff, with restart instructions."""

import difflib
import json
import re
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

from spegel_gossip.util.textfiles import TextFileError, parse_toml

_HEADER: Final = re.compile(r"\s*\[([^\[\]]+)\]\s*+(?:#.*+)?\s*")

_RESTART_COMMANDS: Final = {
    "/rancher/k3s/": "`systemctl restart k3s`, or `systemctl restart k3s-agent` on an agent node",
    "/rancher/rke2/": "`systemctl restart rke2-server`, or `systemctl restart rke2-agent` on an agent node",
    "/snap/microk8s/": "`snap restart microk8s.daemon-containerd`",
    "/etc/k0s/containerd.d/": "k0s does that by itself",
    "/etc/k0s/": "`k0s stop` and `k0s start`",
    "/etc/cri/": "on Talos, by applying the change to the machine configuration",
}


@dataclass(frozen=True, slots=True)
class Edit:
    """A suggested change to containerd's configuration file: set `key` to `value` in a TOML table."""

    table: str
    """The name of the TOML table, as written between the brackets of its header."""

    key: str
    value: str | bool

    @property
    def line(self) -> str:
        """The `key = value` line in TOML syntax."""
        return f"{self.key} = {json.dumps(self.value, ensure_ascii=False)}"


def restart_advice(file: str) -> str:
    """Return instructions for restarting containerd, guessing the platform from its config file's path."""
    commands = (command for part, command in _RESTART_COMMANDS.items() if part in file)
    return f"restart containerd ({next(commands, '`systemctl restart containerd`')})"


def render_diff(file: str, text: str, edits: Sequence[Edit], *, preamble: str = "") -> str:
    """Return a unified diff that applies `edits` to `text`, or "" if the result would be invalid TOML.

    `file` is the path on the node, and `preamble` is what the file must start with if it is empty. The diff
    has no context lines, because neighbouring lines may hold registry passwords.
    """
    before = text.splitlines(keepends=True)
    after = before.copy() or preamble.splitlines(keepends=True)
    if after and not after[-1].endswith("\n"):
        before[-1] = after[-1] = f"{after[-1]}\n"
    for edit in edits:
        _apply(edit, after)
    # The result is invalid if the table is written inline, or if the file is a template.
    with suppress(TextFileError):
        parse_toml("".join(after))
        return "".join(difflib.unified_diff(before, after, file, file, n=0))
    return ""


def _apply(edit: Edit, lines: list[str]) -> None:
    headers = {
        number: _normalized(found[1])
        for number, line in enumerate(lines)
        if (found := _HEADER.fullmatch(line))
    }
    start = next((number for number, table in headers.items() if table == _normalized(edit.table)), None)
    if start is None:
        lines += [f"[{edit.table}]\n", f"  {edit.line}\n"]
        return
    end = next((number for number in headers if number > start), len(lines))
    for number in range(start + 1, end):
        if _normalized(lines[number]).startswith(f"{edit.key}="):
            lines[number] = f"{_indent(lines[number])}{edit.line}\n"
            return
    lines.insert(start + 1, f"{_indent(lines[start])}  {edit.line}\n")


def _normalized(text: str) -> str:
    return re.sub(r"""["'\s]""", "", text)


def _indent(line: str) -> str:
    return line.removesuffix(line.lstrip())
