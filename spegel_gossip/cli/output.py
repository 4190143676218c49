"""Terminal and JSON output, and the options that several commands share."""

import json
import re
import shutil
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Protocol

import click
lazy from rich.console import Console
lazy from rich.progress import BarColumn, DownloadColumn, Progress, TaskID, TextColumn, TransferSpeedColumn
lazy from rich.table import Table
lazy from rich.text import Text

from spegel_gossip.oci.tag_policy import parse_duration
from spegel_gossip.util.findings import Check
lazy from spegel_gossip.config.values import duration_warning
lazy from spegel_gossip.diagnostics.admin.shapes import FindingShape

_MAX_WRAPPED_ROWS = 1_000
"""Tables with more rows than this are printed as plain text, because rich is slow to lay them out."""

_LEVEL_MARKS = {"ok": ("ok    ", "green"), "warn": ("warn  ", "yellow"), "fail": ("FAIL  ", "red")}
_SHOWN_HEX = 12
INDENT = " " * 6
_CONTINUATION = " " * 8
_WIDTH = 120
"""The width of `doctor`'s output if there is no terminal, as under `kubectl exec`."""

_BREAKS = tuple(map(re.compile, (r"(?<=[;.]) ", r"(?<=:) ", r"(?<=,) | (?=\()", " ")))
"""Where to break a long line, from best to worst."""

json_option = click.option("--json", "as_json", is_flag=True, help="Print JSON.")


@dataclass(frozen=True, slots=True)
class Cell:
    """A table cell that is coloured on a terminal."""

    text: str
    colour: str | None = None

    def __str__(self) -> str:
        return self.text


def print_json(value: object) -> None:
    click.echo(json.dumps(value, indent=2))


def print_table(columns: Sequence[str], rows: Sequence[Sequence[object]]) -> None:
    """Print a table. On a terminal, cells are coloured and wrapped to fit the terminal's width."""
    console = Console(highlight=False)
    if not console.is_terminal or len(rows) > _MAX_WRAPPED_ROWS:
        _print_aligned([columns, *rows])
        return
    table = Table(box=None, pad_edge=False, header_style="bold")
    for column in columns:
        table.add_column(column, overflow="fold")
    for row in rows:
        table.add_row(
            *(
                Text(printable(str(cell)), style=(cell.colour or "") if isinstance(cell, Cell) else "")
                for cell in row
            )
        )
    # rich pads every line to the table's width; strip the trailing spaces.
    with console.capture() as capture:
        console.print(table)
    click.echo("\n".join(line.rstrip() for line in capture.get().splitlines()))


def _print_aligned(rows: Sequence[Sequence[object]]) -> None:
    cells = [[printable(str(cell)) for cell in row] for row in rows]
    widths = [max(map(len, column)) for column in zip(*cells, strict=True)]
    click.echo("\n".join("  ".join(map(str.ljust, row, widths, strict=True)).rstrip() for row in cells))


def print_line(text: object = "", *, err: bool = False, mark: str = "", colour: str | None = None) -> None:
    """Print one line with control characters escaped.

    `mark` is a prefix that is printed unescaped. `colour` applies to the prefix, or to the whole line if
    there is no prefix.
    """
    escaped = printable(str(text))
    coloured = click.style(mark or escaped, fg=colour) if colour else mark or escaped
    click.echo(coloured + escaped if mark else coloured, err=err)


def printable(text: str) -> str:
    """Escape control, bidirectional and invisible characters.

    Names come from registries, image layouts and other nodes. Unescaped, they could send commands to the
    terminal or forge lines of output.
    """
    if text.isprintable():
        return text
    return "".join(
        character if character.isprintable() else character.encode("unicode_escape").decode("ascii")
        for character in text
    )


def short_digest(digest: str) -> str:
    return digest.rpartition(":")[2][:_SHOWN_HEX]


def human_seconds(seconds: float) -> str:
    """Format a duration with its two largest units, such as `1h30m`."""
    whole = int(seconds)
    for length, unit, smaller, smaller_unit in (
        (86400, "d", 3600, "h"),
        (3600, "h", 60, "m"),
        (60, "m", 1, "s"),
    ):
        if whole >= length:
            return f"{whole // length}{unit}{whole % length // smaller}{smaller_unit}"
    return f"{whole}s"


class Duration(click.FloatRange):
    """A click parameter type for durations such as `90`, `90s`, `15m` or `1h30m`, converted to seconds."""

    name = "duration: write 90s, 15m or 1h"

    def convert(self, value: float, param: click.Parameter | None, ctx: click.Context | None) -> float:
        seconds = parse_duration(str(value))
        seconds = super().convert(value if seconds is None else seconds, param, ctx)
        if param is not None:
            warn_if_ambiguous(param.opts[0], duration=str(value))
        return seconds


def warn_if_ambiguous(flag: str, *, duration: str) -> None:

    if warning := duration_warning(duration):
        print_line(f"warning: {flag}: {warning}", err=True)


def print_fields(fields: Mapping[str, str]) -> None:
    """Print one `name: value` per line, with the values aligned."""
    width = max(len(name) for name in fields) + 1
    for name, value in fields.items():
        print_line(f"{name + ':':<{width}} {value}")


def print_level(level: str, text: str) -> None:
    """Print a line that starts with ok, warn or FAIL."""
    mark, colour = _LEVEL_MARKS.get(level, ("?     ", "yellow"))
    print_wrapped(text, mark=mark, colour=colour)


def print_wrapped(text: str, *, mark: str = INDENT, colour: str | None = None) -> None:
    """Print text after a mark, broken into lines that fit the terminal."""
    width = shutil.get_terminal_size((_WIDTH, 0)).columns - len(_CONTINUATION)
    for line in wrap(printable(text), width):
        print_line(line, mark=mark, colour=colour)
        mark, colour = _CONTINUATION, None


def wrap(text: str, width: int) -> Iterator[str]:
    """Break text between clauses where possible, and never within a word or a command in backticks."""
    while len(text) > width:
        spaces = [
            [found.start() for found in pattern.finditer(text) if not text.count("`", 0, found.start()) % 2]
            for pattern in _BREAKS
        ]
        fitting = (at for places in spaces for at in reversed(places) if width // 4 <= at <= width)
        if not (at := next(fitting, 0) or next(filter(None, spaces[-1]), 0)):
            break
        yield text[:at]
        text = text[at + 1 :]
    yield text


def print_finding(finding: FindingShape) -> None:
    """Print the result of one `doctor` check, followed by the suggested remedy."""
    age = finding["age_s"]
    since = "" if age is None else f" (for {human_seconds(age)})"
    if age is not None and finding["check"] == Check.IMAGE:
        since = f", {human_seconds(age)} ago"
    print_level(finding["level"], f"{finding['summary']}{since}")
    if finding["remedy"]:
        print_wrapped(finding["remedy"])
    for line in finding["diff"].splitlines():
        print_line(f"{INDENT}{line.expandtabs()}")


class ProgressView(Protocol):
    """Shows progress on standard error, leaving standard output for the result."""

    def update(self, name: str, detail: str, *, completed: int, total: int | None, is_done: bool) -> None:
        """Show that `completed` of `total` bytes of the transfer `name` are done.

        `total` is None while the size is unknown.
        """

    def note(self, text: str) -> None:
        """Print a message without disturbing the progress display."""


@contextmanager
def view(*, is_silent: bool) -> Iterator[ProgressView]:
    """Yield a progress display: progress bars on a terminal, otherwise one line per finished transfer."""
    if is_silent or not sys.stderr.isatty():
        yield _Lines(is_silent=is_silent)
        return

    columns = (
        TextColumn("{task.description}", markup=False),
        BarColumn(),
        DownloadColumn(),
        TransferSpeedColumn(),
        TextColumn("{task.fields[detail]}", markup=False),
    )
    with Progress(*columns, console=Console(stderr=True, highlight=False)) as progress:
        yield _Bars(progress)


class _Lines:
    def __init__(self, *, is_silent: bool) -> None:
        self._is_silent = is_silent
        self._done: set[str] = set()

    def update(self, name: str, detail: str, *, completed: int, total: int | None, is_done: bool) -> None:  # noqa: ARG002 - required by ProgressView
        if is_done and name not in self._done:
            self._done.add(name)
            self.note(f"{name}: {detail}")

    def note(self, text: str) -> None:
        if not self._is_silent:
            print_line(text, err=True)


class _Bars:
    def __init__(self, progress: Progress) -> None:
        self._progress = progress
        self._rows: dict[str, TaskID] = {}

    def update(self, name: str, detail: str, *, completed: int, total: int | None, is_done: bool) -> None:  # noqa: ARG002 - required by ProgressView
        if name not in self._rows:
            self._rows[name] = self._progress.add_task(printable(name), total=total, detail="")
        row = self._rows[name]
        self._progress.update(row, total=total, completed=completed, detail=printable(detail), refresh=False)

    def note(self, text: str) -> None:
        self._progress.console.print(printable(text), markup=False)
