"""Renders the demo's live view: the steps, each node's layers and the traffic totals.

Every node and the registry has a colour. A layer is drawn in the colour of the source that sent most of it.
"""

from __future__ import annotations

import io
import re
from collections.abc import Sequence
from pathlib import Path

import trio
from rich.console import Console, Group, RenderableType
from rich.live import Live
from rich.panel import Panel
from rich.table import Table
from rich.text import Text

from spegel_gossip.cli.demo.cluster import REGISTRY
from spegel_gossip.cli.demo.state import BlobState, DemoState, NodeState, Step, StepState, by_number

COLOURS = ("cyan", "green", "magenta", "blue", "bright_red", "bright_cyan", "bright_green", "bright_magenta")
REGISTRY_COLOUR = "yellow"
TOTAL_WIDTH = 46

MAX_CHECKS = 3
"""Maximum number of passed checks listed under the running step of the demo."""

VIEW_WIDTH = 98
"""Preferred width in columns. The view also fits in 80."""

_EIGHTHS = " ▏▎▍▌▋▊▉█"
_SPINNER = "⠋⠙⠹⠸⠼⠴⠦⠧⠇⠏"

_MARKS = {
    StepState.PENDING: ("·", "dim"),
    StepState.PASSED: ("✔", "bold green"),
    StepState.FAILED: ("✘", "bold red"),
}

_STATES = {"alive": "green", "suspect": "yellow", "dead": "red", "serves": "green", "stopped": "red"}

FRAME_INTERVAL = 0.1
"""Seconds between frames."""

_FONTS = re.compile(r"@font-face {.*?}\s*", re.DOTALL)


def draw(demo: DemoState, now: float, width: int) -> RenderableType:
    """Render the demo's current state, at most `width` columns wide."""
    return Panel(
        Group(
            draw_steps(demo.steps, now),
            Text(),
            _draw_nodes(demo, now, is_wide=width >= VIEW_WIDTH),
            Text(),
            _draw_totals(demo),
        ),
        title="[bold]spegel-gossip demo[/]",
        subtitle=f"[dim]{demo.seconds(now):.1f} s[/]",
        border_style="dim",
        padding=(0, 1),
        width=min(width, VIEW_WIDTH),
    )


def draw_steps(steps: Sequence[Step], now: float, *, with_all_checks: bool = False) -> RenderableType:
    """Render the list of demo steps.

    Passed checks are listed under the running step, or under every step if `with_all_checks` is set.
    """
    table = Table.grid(padding=(0, 1), expand=True)
    table.add_column(width=1)
    table.add_column(ratio=1, no_wrap=not with_all_checks, overflow="ellipsis")
    table.add_column(justify="right", width=6)
    for step in steps:
        is_running = step.state is StepState.RUNNING
        mark, style = _MARKS.get(step.state, (_SPINNER[int(now * 10) % len(_SPINNER)], "bold"))
        seconds = now - step.started_at if is_running else step.seconds
        table.add_row(
            Text(mark, style),
            Text(step.title, "bold" if is_running else "dim" if step.state is StepState.PENDING else ""),
            Text("" if step.state is StepState.PENDING else f"{seconds:.1f} s", "dim"),
        )
        shown = step.checks if with_all_checks else step.checks[-MAX_CHECKS:] if is_running else []
        for check in shown:
            table.add_row("", Text.assemble(("  ✓ ", "green"), (check, "dim")), "")
    return table


def _draw_nodes(demo: DemoState, now: float, *, is_wide: bool) -> RenderableType:
    # Widths of the ring bar and of the layer bars, which are proportional to layer size.
    ring, layers = (10, 24) if is_wide else (6, 16)
    table = Table.grid(padding=(0, 1))
    for _ in range(5):
        table.add_column(no_wrap=True, overflow="ellipsis")
    table.add_row(
        *(Text(name, "dim") for name in ("node", "seen as", "ring share", "layers by sender", "receives"))
    )
    for node in demo.nodes.values():
        table.add_row(
            Text(node.name, f"bold {_colour(node.name)}"),
            _state(node, demo.running_nodes),
            _ring(node, ring),
            _layers(node, demo, layers),
            _receives(node, now),
        )
    is_up = demo.registry_state == "serves"
    table.add_row(
        Text(REGISTRY, f"bold {REGISTRY_COLOUR}"),
        Text(demo.registry_state, _STATES.get(demo.registry_state, "dim")),
        "",
        _bar_of_layers([(1.0, REGISTRY_COLOUR) for _ in demo.layers], demo, layers) if is_up else "",
        "",
    )
    return table


def _state(node: NodeState, running_nodes: int) -> Text:
    if node.is_killed and node.state in {"alive", "starting"}:
        # The process is dead, but the failure has not been detected yet.
        return Text("killed…", "bold red")
    by = f" {node.seen_by}/{running_nodes}" if node.seen_by else ""
    return Text.assemble((node.state, _STATES.get(node.state, "dim")), (by, "dim"))


def _ring(node: NodeState, width: int) -> Text:
    # A full bar is half of the ring: with several nodes, no share is larger.
    return Text.assemble(
        (_bar(min(1.0, 2 * node.share), width), _colour(node.name)),
        (f" {node.share:3.0%}" if node.share else "    ", "dim"),
    )


def _layers(node: NodeState, demo: DemoState, width: int) -> Text:
    parts = []
    for layer in demo.layers:
        blob = node.blobs.get(str(layer.digest), BlobState())
        colour = _colour(blob.main_source)
        # A layer is dim until it is advertised, because only then can other nodes find it.
        is_known = node.name in demo.holders.get(layer.digest, ())
        fraction = 1.0 if blob.is_complete else blob.received / layer.size
        parts.append(
            (fraction, "bright_black" if node.is_killed else colour if is_known else f"dim {colour}")
        )
    return _bar_of_layers(parts, demo, width)


def _bar_of_layers(parts: Sequence[tuple[float, str]], demo: DemoState, columns: int) -> Text:
    text = Text()
    whole = sum(layer.size for layer in demo.layers)
    for (fraction, style), layer in zip(parts, demo.layers, strict=True):
        width = max(1, round(columns * layer.size / whole))
        text.append(_bar(fraction, width), style).append(" ")
    return text


def _receives(node: NodeState, now: float) -> Text:
    if not node.is_pulling:
        return Text()
    sources = by_number(node.active_sources)
    if not sources:
        return Text("   waiting…", "dim")
    received = sum(blob.received for blob in node.blobs.values())
    rate = received / max(now - node.pull_started_at, FRAME_INTERVAL)
    text = Text.assemble(f"{rate / 1e6:4.0f} MB/s ", ("← ", "dim"))
    for source in sources:
        text.append(f"{source} ", _colour(source))
    return text


def _draw_totals(demo: DemoState) -> RenderableType:
    table = Table.grid(padding=(0, 2))
    registry, peers = demo.traffic_totals()
    most = max(registry, peers, 1)
    for label, count, colour in (
        ("from the registry", registry, REGISTRY_COLOUR),
        ("from other nodes", peers, "green"),
    ):
        table.add_row(label, Text(_bar(count / most, TOTAL_WIDTH), colour), f"{count / 1e6:6.0f} MB")
    return table


def _colour(name: str) -> str:
    if name == REGISTRY:
        return REGISTRY_COLOUR
    number = name.rpartition("-")[2]
    return COLOURS[(int(number) - 1) % len(COLOURS)] if number.isdigit() else "default"


def _bar(fraction: float, width: int) -> str:
    eighths = round(max(0.0, min(1.0, fraction)) * width * 8)
    full, part = divmod(eighths, 8)
    return ("█" * full + (_EIGHTHS[part] if part else "")).ljust(width, "·" if not eighths else " ")


async def run_screen(demo: DemoState, console: Console) -> None:
    """Redraw the view until cancelled, then clear it."""
    with Live(console=console, auto_refresh=False, transient=True) as live:
        while True:
            live.update(draw(demo, trio.current_time(), console.width), refresh=True)
            await trio.sleep(FRAME_INTERVAL)


async def save_busiest_frame(demo: DemoState, path: Path) -> None:
    """Watch the demo until cancelled, and save the frame with the most concurrent transfers as an SVG."""
    best = 0
    while True:
        view = draw(demo, trio.current_time(), VIEW_WIDTH)
        transfers = sum(len(node.active_sources) for node in demo.nodes.values())
        # Prefer the latest such frame, because little is visible early in a pull.
        if transfers >= max(best, 1):
            best = transfers
            console = Console(record=True, width=VIEW_WIDTH, file=io.StringIO(), force_terminal=True)
            console.print(view)
            svg = console.export_svg(title="scripts/demo", unique_id="demo")
            # Remove web fonts, so that viewing the SVG makes no network requests.
            await trio.Path(path).write_text(_FONTS.sub("", svg))
        await trio.sleep(FRAME_INTERVAL)
