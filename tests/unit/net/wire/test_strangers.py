from __future__ import annotations

import pytest
from structlog.testing import capture_logs

from spegel_gossip.net.wire.credentials import FORGOTTEN_AFTER, MAX_STRANGERS, Mismatch, Strangers


@pytest.fixture
def now() -> list[float]:
    return [0.0]


@pytest.fixture
def strangers(now: list[float]) -> Strangers:
    return Strangers(lambda: now[0])


def test_a_stranger_is_logged_once_and_again_when_more_is_known(strangers: Strangers) -> None:
    with capture_logs() as lines:
        for mismatch in (Mismatch.KEY_OR_CLUSTER, Mismatch.KEY, Mismatch.KEY_OR_CLUSTER, Mismatch.KEY):
            strangers.turned_away("node-b", mismatch)

    assert [line["problem"] for line in lines] == [Mismatch.KEY_OR_CLUSTER, Mismatch.KEY]
    assert {line["name"] for line in lines} == {"node-b"}


def test_a_flood_of_names_is_neither_logged_nor_remembered(strangers: Strangers, now: list[float]) -> None:
    with capture_logs() as lines:
        for number in range(10_000):
            strangers.turned_away(f"n{number}", Mismatch.KEY)
        strangers.turned_away("", Mismatch.KEY)
        strangers.turned_away("\x1b[2J", Mismatch.KEY)
    assert len(lines) == len(strangers.recent(60.0)) == MAX_STRANGERS

    now[0] += FORGOTTEN_AFTER + 1
    assert strangers.recent(60.0) == []
    strangers.turned_away("late", Mismatch.KEY)
    assert [one.name for one in strangers.recent(60.0)] == ["late"]
