import random

import pytest

from spegel_gossip.client.config import ClientConfig
from spegel_gossip.client.errors import TransientError
from spegel_gossip.client.sources import Patience

CONFIG = ClientConfig(attempts=5, attempts_to_connect=2, max_resumes=20, first_delay=0.5, max_delay=2.0)
CUT = TransientError("cut")


@pytest.mark.parametrize("seed", range(20))
def test_delays_double_up_to_a_limit_and_then_retries_stop(seed: int) -> None:
    budget = Patience(CONFIG, random.Random(seed))

    delays = [budget.delay_after(CUT) for _ in range(5)]

    assert delays[-1] is None
    for delay, longest in zip(delays, (0.5, 1.0, 2.0, 2.0), strict=False):
        assert delay is not None
        assert longest / 2 <= delay <= longest


def test_progress_resets_the_failure_count_up_to_a_total_limit() -> None:
    budget = Patience(CONFIG, random.Random(0))

    delays = [budget.delay_after(CUT, has_progressed=True) for _ in range(20)]

    assert all(delay is not None and delay <= 0.5 for delay in delays[:-1])
    assert delays[-1] is None


def test_an_unreachable_registry_gets_fewer_attempts() -> None:
    budget = Patience(CONFIG, random.Random(0))
    refused = TransientError("refused", is_unreachable=True)

    assert budget.delay_after(refused) is not None
    assert budget.delay_after(refused) is None


@pytest.mark.parametrize(
    ("asked", "waited"), [(0.0, 0.0), (7.0, 7.0), (60.0, 60.0), (61.0, None), (1e9, None)]
)
def test_retry_after_is_honoured_up_to_a_limit(asked: float, waited: float | None) -> None:
    budget = Patience(CONFIG, random.Random(0))

    assert budget.delay_after(TransientError("429", retry_after=asked)) == waited


def test_same_seed_gives_the_same_delays() -> None:
    def delays(seed: int) -> list[float | None]:
        budget = Patience(CONFIG, random.Random(seed))
        return [budget.delay_after(CUT) for _ in range(4)]

    assert delays(1) == delays(1)
    assert delays(1) != delays(2)
