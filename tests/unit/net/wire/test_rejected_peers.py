import pytest
from structlog.testing import capture_logs

from spegel_gossip.net.wire.credentials import MAX_REJECTED_PEERS, REJECTION_MAX_AGE, Mismatch, RejectedPeers


@pytest.fixture
def now() -> list[float]:
    return [0.0]


@pytest.fixture
def rejected_peers(now: list[float]) -> RejectedPeers:
    return RejectedPeers(lambda: now[0])


def test_a_rejected_peer_is_logged_again_only_for_a_more_specific_reason(
    rejected_peers: RejectedPeers,
) -> None:
    with capture_logs() as lines:
        for mismatch in (Mismatch.KEY_OR_CLUSTER, Mismatch.KEY, Mismatch.KEY_OR_CLUSTER, Mismatch.KEY):
            rejected_peers.record("node-b", mismatch)

    assert [line["problem"] for line in lines] == [Mismatch.KEY_OR_CLUSTER, Mismatch.KEY]
    assert {line["name"] for line in lines} == {"node-b"}


def test_a_flood_of_names_is_neither_logged_nor_remembered(
    rejected_peers: RejectedPeers, now: list[float]
) -> None:
    with capture_logs() as lines:
        rejected_peers.record("", Mismatch.KEY)
        rejected_peers.record("\x1b[2J", Mismatch.KEY)
        assert lines == []
        for number in range(10 * MAX_REJECTED_PEERS):
            rejected_peers.record(f"n{number}", Mismatch.KEY)
    assert len(lines) == len(rejected_peers.recent(60.0)) == MAX_REJECTED_PEERS

    now[0] += REJECTION_MAX_AGE + 1
    assert rejected_peers.recent(60.0) == []
    rejected_peers.record("late", Mismatch.KEY)
    assert [one.name for one in rejected_peers.recent(60.0)] == ["late"]
