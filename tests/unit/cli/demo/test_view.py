import io
from collections import Counter

import pytest
from rich.console import Console

from spegel_gossip.cli.demo.cluster import REGISTRY_LABEL
from spegel_gossip.cli.demo.state import DemoState, DemoStep, NodeState, StepState
from spegel_gossip.cli.demo.view import draw, draw_steps


def picture_of_a_pull(nodes: int = 6) -> DemoState:
    steps = [
        DemoStep("the first", StepState.PASSED, 10.0, 1.5, ["a check of the past"]),
        DemoStep("node-2 pulls", StepState.RUNNING, 11.5, 0.0, [f"check {n}" for n in range(5)]),
        *(DemoStep(f"step {number}") for number in range(3, 7)),
    ]
    picture = DemoState(steps=steps, size=240_000_000, running_nodes=nodes - 1, registry_state="serves")
    for number in range(1, nodes + 1):
        picture.nodes[f"node-{number}"] = NodeState(f"node-{number}", "alive", nodes - 1)
    picture.nodes["node-1"].by_source = Counter({REGISTRY_LABEL: 240_000_000})
    picture.nodes["node-2"].by_source = Counter({"node-5": 612, "node-3": 20_000_000, "node-1": 100_000_000})
    return picture


def drawn(picture: DemoState, width: int) -> list[str]:
    console = Console(width=width, file=io.StringIO(), record=True)
    console.print(draw(picture, 13.0, width))
    return console.export_text().splitlines()


@pytest.mark.parametrize("width", [80, 98, 200])
def test_the_view_fits_a_terminal_of_24_lines(width: int) -> None:
    lines = drawn(picture_of_a_pull(), width)

    assert len(lines) <= 23
    assert max(map(len, lines)) <= min(width, 98)


def test_a_row_shows_its_progress_and_its_largest_sources() -> None:
    (row,) = [line for line in drawn(picture_of_a_pull(), 98) if "node-2 " in line and "alive" in line]

    assert "█" * 13 + "·" * 13 + "  node-1 100 MB, node-3 20 MB, +1" in row


@pytest.mark.parametrize("width", [80, 98])
def test_no_cell_is_cut_off_or_wrapped(width: int) -> None:
    picture = picture_of_a_pull(nodes=21)
    height = len(drawn(picture, width))
    picture.nodes["node-21"].state = "suspect"
    picture.nodes["node-21"].by_source = Counter(
        dict.fromkeys((REGISTRY_LABEL, *reversed(picture.nodes)), 1000000000)
    )

    lines = drawn(picture, width)

    assert len(lines) == height
    assert "…" not in "".join(lines)


def test_totals_separate_registry_and_peer_traffic() -> None:
    lines = drawn(picture_of_a_pull(), 98)

    assert any("from the registry" in line and "240 MB" in line for line in lines)
    assert any("from other nodes" in line and "120 MB" in line for line in lines)


def test_a_killed_node_is_not_shown_as_alive() -> None:
    picture = picture_of_a_pull()
    picture.nodes["node-3"].is_killed = True
    assert any("node-3" in line and "killed" in line for line in drawn(picture, 98))

    picture.nodes["node-3"].state = "suspect"
    assert any("node-3" in line and "suspect 5/5" in line for line in drawn(picture, 98))


def test_the_live_view_shows_recent_checks_and_the_final_view_all() -> None:
    picture = picture_of_a_pull()
    console = Console(width=98, file=io.StringIO(), record=True)
    console.print(draw_steps(picture.steps, 13.0, with_all_checks=True))

    live = "\n".join(drawn(picture, 98))
    assert "check 4" in live
    assert "check 1" not in live
    assert "past" not in live
    final = console.export_text()
    assert "check 1" in final
    assert "past" in final


def test_the_initial_state_can_be_rendered() -> None:
    assert drawn(DemoState(), 80)
