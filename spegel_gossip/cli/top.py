"""`spegel-gossip top`: a live view of one node in the terminal."""

import time
from pathlib import Path

import click
lazy from rich.console import Console, Group, RenderableType
lazy from rich.live import Live
lazy from rich.table import Table
lazy from rich.text import Text

from spegel_gossip.cli.admin_options import socket_options
from spegel_gossip.cli.output import human_seconds, printable, short_digest
from spegel_gossip.diagnostics.admin.client import AdminError, admin_get
from spegel_gossip.diagnostics.admin.shapes import ActivityShape, StatusShape, TransferShape
from spegel_gossip.util.findings import format_bytes

INTERVAL = 1.0
_LEVELS = {"warn": "yellow", "fail": "red"}
_BAR_WIDTH = 20
_PIPE_WIDTH = 400
"""Columns without a terminal: enough that no row is cut or wrapped."""


@click.command("top")
@socket_options
def top(socket: Path) -> None:
    """Show this node's problems and active transfers, refreshed every second.

    Without a terminal, print one screen, with the rates over one second.
    """
    console = Console(highlight=False)
    frame = Frame()

    def render() -> RenderableType:
        return frame.draw(admin_get(socket, "/status"), admin_get(socket, "/activity"), time.monotonic())

    # Fail if no node is running now. Later errors are displayed, so the view survives a restart.
    screen = render()
    if not console.is_terminal:
        # A rate needs two samples.
        time.sleep(INTERVAL)  # noqa: TID251 - no event loop here, and nothing else to do
        Console(highlight=False, width=_PIPE_WIDTH).print(render())
        return
    with Live(screen, console=console, screen=True, auto_refresh=False) as live:
        while True:
            try:
                live.update(render(), refresh=True)
            except AdminError as exc:
                live.update(Text(printable(str(exc)), style="red"), refresh=True)
            time.sleep(INTERVAL)  # noqa: TID251 - no event loop here, and nothing else to do


class Frame:
    """Renders the screens of `top`, and calculates transfer rates from the change since the last screen."""

    def __init__(self) -> None:
        self._offsets: dict[tuple[str, str], tuple[float, int]] = {}

    def draw(self, status: StatusShape, activity: ActivityShape, now: float) -> RenderableType:
        """Render the node's status and active transfers. `now` is monotonic time in seconds."""
        state = ("ready", "green") if status["ready"] else ("not ready", "red")
        members = ", ".join(f"{count} {name}" for name, count in status["members"].items() if count)
        lines = [
            Text.assemble(
                printable(status["node"]), " ", state, f", up {human_seconds(status['uptime_s'])}; {members}"
            )
        ]
        for finding in status["findings"]:
            if finding["level"] in _LEVELS:
                lines.append(Text(printable(finding["summary"]), style=_LEVELS[finding["level"]]))
                lines.append(Text(f"  {printable(finding['remedy'])}"))
        saved = activity["saved"]
        lines.append(
            Text(
                f"received in the last {human_seconds(saved['seconds'])}: "
                f"{format_bytes(saved['peers'])} from peers, "
                f"{format_bytes(saved['upstream'])} from registries"
            )
        )
        table = Table(box=None, pad_edge=False, header_style="bold")
        for column in ("BLOB", "FROM", "TO", "RECEIVED", "", "RATE"):
            table.add_column(column, no_wrap=column != "FROM")
        for transfer in activity["moving"]:
            table.add_row(*(Text(printable(cell)) for cell in self._row(transfer, now)))
        self._offsets = {
            (transfer["digest"], transfer["target"]): (now, transfer["offset"])
            for transfer in activity["moving"]
            if transfer["offset"] is not None
        }
        transfers = table if activity["moving"] else Text("no active transfers")
        return Group(
            *lines, Text(), transfers, *([Text(f"{activity['more']} more")] if activity["more"] else [])
        )

    def _row(self, transfer: TransferShape, now: float) -> tuple[str, ...]:
        offset, total = transfer["offset"], transfer["total"]
        digest = short_digest(transfer["digest"])
        source = transfer["source"] or transfer["origin"]
        if offset is None:
            return digest, source, transfer["target"], f"of {format_bytes(total)}", "", ""
        progress = format_bytes(offset) + (f" of {format_bytes(total)}" if total else "")
        done = int(_BAR_WIDTH * offset / total) if total else 0
        seen_at, before = self._offsets.get((transfer["digest"], transfer["target"]), (now, offset))
        rate = f"{format_bytes(int((offset - before) / (now - seen_at)))}/s" if now > seen_at else ""
        return (
            digest,
            source,
            transfer["target"],
            progress,
            "━" * done + "─" * (_BAR_WIDTH - done) if total else "",
            rate,
        )
