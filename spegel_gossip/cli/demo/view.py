"""Renders the demo's live view: the steps, each node's progress and the traffic totals.

Every node and the registry has a colour. A node's progress bar is divided by the sources of its bytes.
"""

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

from spegel_gossip.cli.demo.cluster import REGISTRY_LABEL
from spegel_gossip.cli.demo.state import DemoState, DemoStep, NodeState, StepState, by_number, megabytes

COLOURS = ("cyan", "green", "magenta", "blue", "bright_red", "bright_cyan", "bright_green", "bright_magenta")
REGISTRY_COLOUR = "yellow"
TOTAL_WIDTH = 44

MAX_CHECKS = 3
"""Maximum number of passed checks listed under the running step of the demo."""

VIEW_WIDTH = 98
"""Preferred width in columns. The view also fits in 80."""

_EIGHTHS = " ▏▎▍▌▋▊▉█"
_SPINNER = "⠋⠙⠹⠸⠼⠴⠦⠧⠇⠏"

_TITLE_STYLES = {StepState.RUNNING: "bold", StepState.PENDING: "dim"}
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
            _draw_nodes(demo, is_wide=width >= VIEW_WIDTH),
            Text(),
            _draw_totals(demo),
        ),
        title="[bold]spegel-gossip demo[/]",
        subtitle=f"[dim]{demo.seconds(now):.1f} s[/]",
        border_style="dim",
        padding=(0, 1),
        width=min(width, VIEW_WIDTH),
    )


def draw_steps(steps: Sequence[DemoStep], now: float, *, with_all_checks: bool = False) -> RenderableType:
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
            Text(step.title, _TITLE_STYLES.get(step.state, "")),
            Text("" if step.state is StepState.PENDING else f"{seconds:.1f} s", "dim"),
        )
        if with_all_checks:
            shown = step.checks
        elif is_running:
            shown = step.checks[-MAX_CHECKS:]
        else:
            continue
        for check in shown:
            table.add_row("", Text.assemble(("  ✓ ", "green"), (check, "dim")), "")
    return table


def _draw_nodes(demo: DemoState, *, is_wide: bool) -> RenderableType:
    width, named = (26, 2) if is_wide else (24, 1)
    table = Table.grid(padding=(0, 2))
    table.add_row(*(Text(name, "dim") for name in ("node", "seen as", "bytes by source", "largest sources")))
    for node in demo.nodes.values():
        table.add_row(
            Text(node.name, f"bold {_colour(node.name)}"),
            _state(node, demo.running_nodes),
            _progress(node, demo.size, width),
            describe_sources(node, named),
        )
    table.add_row(
        Text(REGISTRY_LABEL, f"bold {REGISTRY_COLOUR}"),
        Text(demo.registry_state, _STATES.get(demo.registry_state, "dim")),
    )
    return table


def _state(node: NodeState, running_nodes: int) -> Text:
    if node.is_killed and node.state in {"alive", "starting"}:
        # The process is dead, but the failure has not been detected yet.
        return Text("killed…", "bold red")
    by = f" {node.seen_by}/{running_nodes}" if node.seen_by else ""
    return Text.assemble((node.state, _STATES.get(node.state, "dim")), (by, "dim"))


def _progress(node: NodeState, size: int, width: int) -> Text:
    text, received = Text(), 0
    for source in sorted(by_number(node.by_source), key=lambda name: name != REGISTRY_LABEL):
        received += node.by_source[source]
        cells = round(width * min(1.0, received / size)) - len(text)
        text.append("█" * cells, "bright_black" if node.is_killed else _colour(source))
    return text.append("·" * (width - len(text)), "dim")


def describe_sources(node: NodeState, count: int) -> Text:
    """Name a node's `count` largest sources with their bytes, and give the number of the others."""
    parts = [
        Text(f"{name} {megabytes(size)}", _colour(name)) for name, size in node.by_source.most_common(count)
    ]
    if (others := len(node.by_source) - count) > 0:
        parts.append(Text(f"+{others}", "dim"))
    return Text(", ").join(parts)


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
    if name == REGISTRY_LABEL:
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
        transfers = sum(len(node.by_source) for node in demo.nodes.values() if node.is_pulling)
        # Prefer the latest such frame, because little is visible early in a pull.
        if transfers >= max(best, 1):
            best = transfers
            console = Console(record=True, width=VIEW_WIDTH, file=io.StringIO(), force_terminal=True)
            console.print(draw(demo, trio.current_time(), VIEW_WIDTH))
            svg = console.export_svg(title="scripts/demo", unique_id="demo")
            # Remove web fonts, so that viewing the SVG makes no network requests.
            await trio.Path(path).write_text(_FONTS.sub("", svg), encoding="utf-8")
        await trio.sleep(FRAME_INTERVAL)
