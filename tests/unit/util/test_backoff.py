import pytest

from spegel_gossip.util.backoff import backoff


def test_the_delay_doubles_up_to_the_maximum() -> None:
    assert [backoff(failures, first=0.5, longest=15.0) for failures in range(7)] == [0.5, 1, 2, 4, 8, 15, 15]


@pytest.mark.parametrize("failures", [63, 1_023, 1_024, 10**9])
def test_a_huge_failure_count_does_not_overflow(failures: int) -> None:
    assert backoff(failures, first=1.0, longest=15.0) == 15.0
