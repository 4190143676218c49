"""Prints text, sizes and times in the same style as the commands in the pod."""

import json
import os
import re
import sys
from collections.abc import Sequence
from typing import Final

import click

PROGRAM: Final = "kubectl spegel-gossip"
INDENT: Final = " " * 6

_MARKS: Final = {
    "ok": ("ok    ", "green"),
    "wait": ("wait  ", None),
    "warn": ("warn  ", "yellow"),
    "fail": ("FAIL  ", "red"),
}
_SHOWN_NAMES: Final = 4


def print_line(text: str = "", *, err: bool = False, colour: str | None = None) -> None:
    click.echo(_styled(printable(text), colour), err=err)


def print_level(level: str, text: str) -> None:
    """Print a line that starts with ok, wait, warn or FAIL."""
    click.echo(_styled(*_MARKS[level]) + printable(text))


def print_wrapped(label: str, text: str) -> None:
    """Print text after a label. A terminal gets indented lines, in which commands stay whole for copying."""
    width = os.get_terminal_size().columns if sys.stdout.isatty() else 0
    lines = [label]
    for word in re.findall(r"(?:`[^`]*`|\S)+", printable(text)):
        if 0 < width < len(lines[-1]) + len(word) and len(lines[-1]) > len(label):
            lines.append(" " * len(label))
        lines[-1] += f"{word} "
    click.echo("\n".join(line.rstrip() for line in lines))


def print_fields(*fields: str) -> None:
    click.echo("\t".join(map(printable, fields)))


def print_json(value: object) -> None:
    click.echo(json.dumps(value, indent=2))


def _styled(text: str, colour: str | None) -> str:
    return click.style(text, fg=colour) if colour and not os.environ.get("NO_COLOR") else text


def printable(text: str) -> str:
    """Escape control characters. Any pod or registry can put text into an event or a status."""
    return "".join(one if one.isprintable() else one.encode("unicode_escape").decode() for one in text)


def check_new_file(path: str) -> None:
    if os.path.lexists(path):
        raise click.ClickException(f"{path} exists: give the name of a new file")


def write_new_file(path: str, content: bytes) -> None:
    """Create a file that only its owner can read."""
    try:
        with open(path, "xb", opener=lambda name, flags: os.open(name, flags, 0o600)) as file:
            file.write(content)
    except OSError as exc:
        raise click.ClickException(f"cannot write {path} ({exc.strerror}): choose another path") from exc


def format_bytes(size: float) -> str:
    for unit, length in (("GB", 1e9), ("MB", 1e6), ("kB", 1e3)):
        if size >= length:
            return f"{size / length:.1f} {unit}"
    return f"{size:.0f} B"


def format_seconds(seconds: float) -> str:
    if seconds < 60:
        return f"{seconds:.1f} s"
    minutes, rest = divmod(round(seconds), 60)
    return f"{minutes}m{rest}s" if minutes < 60 else f"{minutes // 60}h{minutes % 60}m"


def format_count(count: int, noun: str) -> str:
    return f"{count:,} {noun}{'' if count == 1 else 's'}"


def format_names(names: Sequence[str]) -> str:
    """Join names as in "a, b and c", and only count those after the first few."""
    if len(names) > _SHOWN_NAMES:
        names = [*names[: _SHOWN_NAMES - 1], f"{len(names) - _SHOWN_NAMES + 1:,} more"]
    return " and ".join(filter(None, [", ".join(names[:-1]), *names[-1:]]))
