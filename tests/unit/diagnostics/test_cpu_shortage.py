"""From the kernel's readings to the advice for a mirror that waits for a CPU."""

import re
from pathlib import Path

import pytest
import trio

from spegel_gossip.diagnostics.cpu_shortage import advise, cpu_findings
from spegel_gossip.swarm.contention import CpuDelay
from spegel_gossip.transfer.cpu_history import CpuHistory


def transfer(history, began_at, seconds, *, waiting=0.0, throttled=0.0, sees_limit=True):
    """Record ten readings a second. `waiting` and `throttled` are shares of the time."""
    for tick in range(seconds * 10 + 1):
        elapsed = tick / 10
        history.update(CpuDelay(waiting * elapsed, throttled * elapsed, sees_limit), began_at + elapsed)
    history.update(None, began_at + seconds)


def test_a_pull_gets_only_the_wait_of_its_own_time():
    history = CpuHistory()
    transfer(history, 0, 20, waiting=0.9)
    transfer(history, 100, 20, waiting=0.1)

    waits = [history.between(*times).seconds for times in [(0, 20), (10, 110), (50, 60)]]

    assert waits == pytest.approx([18, 10, 0])


@pytest.mark.parametrize(
    ("shares", "expected"),
    [
        ({"waiting": 0.8, "throttled": 0.8}, (8, 8)),
        ({"waiting": 0.0, "throttled": 0.8}, (8, 8)),
        ({"waiting": 0.1, "throttled": 7.0, "sees_limit": False}, (1, 0)),
    ],
    ids=["a limit that counts as waiting", "a limit that does not", "idle cores"],
)
def test_throttled_time_counts_once_and_only_if_the_kernel_shows_it(shares, expected):
    history = CpuHistory()
    transfer(history, 0, 10, **shares)

    assert history.between(0, 10)[2:] == pytest.approx(expected)


@pytest.mark.parametrize(
    ("ago", "seconds", "waiting", "warnings"),
    [(60, 15, 0.9, 1), (60, 5, 0.9, 0), (600, 300, 0.3, 0), (999, 15, 0.9, 0)],
)
async def test_doctor_warns_of_a_long_and_recent_shortage(ago, seconds, waiting, warnings):
    history = CpuHistory()
    transfer(history, trio.current_time() - ago, seconds, waiting=waiting)
    transfer(history, trio.current_time() - 30, 25)

    assert len(list(cpu_findings(history))) == warnings


def test_the_advice_is_that_of_the_manual():
    page = (Path(__file__).parents[3] / "docs/tasks/resources.md").read_text()
    rows = re.findall(r"^\| (?:up to )?(\d+)(?: or more)? \| `(\w+)` \|$", page, re.MULTILINE)

    assert len(rows) == 2
    for cores, request in rows:
        assert f"requests.cpu to {request};" in advise(cores=int(cores), is_throttled=False, in_pod=True)


def test_no_request_helps_against_a_limit():
    assert "requests" not in advise(cores=2, is_throttled=True, in_pod=True)
