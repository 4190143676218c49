from dataclasses import replace

import pytest

from spegel_gossip.routing.swarm.request import TrickleDetector
from spegel_gossip.transfer.config import TransferConfig
from spegel_gossip.transfer.history import MIN_SAMPLE_BYTES, MIN_SAMPLES, Rates
from spegel_gossip.transfer.stream import Judgement, Pace

CONFIG = TransferConfig(slow_timeout=10, slow_fraction=0.125, min_rate=1000, stall_timeout=2)
USUAL = 65_536.0


def rates(*bytes_a_second: float) -> Rates:
    known = Rates()
    for rate in bytes_a_second:
        known.add(moved_bytes=MIN_SAMPLE_BYTES, seconds=MIN_SAMPLE_BYTES / rate)
    return known


def usual() -> Rates:
    return rates(*[USUAL] * MIN_SAMPLES)


def test_the_usual_rate_is_the_median_once_there_are_enough() -> None:
    assert rates(*[50.0] * (MIN_SAMPLES - 1)).usual == 0
    assert rates(10, 1e9, 200).usual == pytest.approx(200)


def test_a_small_blob_is_not_used_as_a_rate_sample() -> None:
    known = rates(10, 20, 30)
    known.add(moved_bytes=MIN_SAMPLE_BYTES - 1, seconds=1e-9)
    known.add(moved_bytes=MIN_SAMPLE_BYTES, seconds=0)

    assert known.usual == pytest.approx(20)


@pytest.mark.parametrize(
    ("rate", "verdict"),
    [
        (USUAL, Judgement.FINE),
        (8192, Judgement.FINE),  # an eighth
        (8191, Judgement.SLOW),
        (1000, Judgement.SLOW),
        (999, Judgement.DRIPPING),
        (0, Judgement.DRIPPING),
    ],
)
def test_a_rate_is_compared_with_the_typical_and_minimum_rates(rate: int, verdict: Judgement) -> None:
    pace = Pace(replace(CONFIG, stall_timeout=20), rates=usual())

    assert [pace.judge(waited=2.5, moved=rate * 5 // 2) for _ in range(3)] == [Judgement.FINE] * 3
    assert pace.judge(waited=2.5, moved=10 * rate - 3 * (rate * 5 // 2)) is verdict


def test_a_source_that_got_better_is_judged_by_what_it_did_since() -> None:
    pace = Pace(CONFIG, rates=usual())

    assert pace.judge(waited=10, moved=20_000) is Judgement.SLOW
    assert pace.judge(waited=10, moved=800_000) is Judgement.FINE


def test_without_a_typical_rate_only_the_minimum_applies() -> None:
    pace = Pace(CONFIG)

    assert pace.judge(waited=10, moved=10_000) is Judgement.FINE
    assert pace.judge(waited=10, moved=9_999) is Judgement.DRIPPING


def test_the_first_source_is_compared_with_rates_measured_later() -> None:
    known = rates()
    pace = Pace(CONFIG, rates=known)
    assert pace.judge(waited=10, moved=20_000) is Judgement.FINE
    for _ in range(MIN_SAMPLES):
        known.add(moved_bytes=MIN_SAMPLE_BYTES, seconds=MIN_SAMPLE_BYTES / USUAL)
    assert pace.judge(waited=10, moved=20_000) is Judgement.SLOW


def test_a_source_that_trickles_for_the_stall_timeout_is_slow() -> None:
    pace = Pace(CONFIG, rates=usual())

    assert pace.judge(waited=1, moved=100_000) is Judgement.FINE
    assert pace.judge(waited=1.5, moved=0) is Judgement.FINE
    assert pace.judge(waited=0, moved=300) is Judgement.FINE
    assert pace.judge(waited=1.5, moved=0) is Judgement.SLOW


def test_a_source_can_recover_from_a_brief_trickle() -> None:
    pace = Pace(CONFIG, rates=usual())

    verdicts = [pace.judge(waited=1.5, moved=moved) for moved in (0, 100_000, 0, 100_000)]

    assert verdicts == [Judgement.FINE] * 4


def test_the_only_source_is_kept_until_it_has_dripped_for_long() -> None:
    pace = Pace(CONFIG, rates=usual())
    assert pace.judge(waited=3, moved=100) is Judgement.SLOW

    pace.keep()

    verdicts = [pace.judge(waited=2, moved=100) for _ in range(4)]
    assert verdicts == [Judgement.FINE] * 3 + [Judgement.DRIPPING]


def test_without_a_minimum_rate_a_trickle_is_accepted() -> None:
    pace = Pace(TransferConfig(min_rate=0, slow_timeout=10, stall_timeout=2))

    assert [pace.judge(waited=3, moved=0) for _ in range(4)] == [Judgement.FINE] * 4


def test_a_partial_source_whose_rate_collapses_is_reconsidered() -> None:
    pace = Pace(CONFIG, drip=TrickleDetector(), patience=2.75)

    assert [pace.judge(waited=1, moved=25_000_000) for _ in range(2)] == [Judgement.FINE] * 2
    verdicts = [pace.judge(waited=1, moved=50_000) for _ in range(3)]

    assert verdicts == [Judgement.FINE] * 2 + [Judgement.FALLEN_BEHIND]


def test_a_complete_source_is_not_compared_with_partial_sources() -> None:
    pace = Pace(CONFIG)

    assert pace.judge(waited=1, moved=25_000_000) is Judgement.FINE
    assert [pace.judge(waited=1, moved=50_000) for _ in range(5)] == [Judgement.FINE] * 5


def test_a_holder_is_judged_by_what_it_sends_to_all_requests():
    totals = {}
    paces = [Pace(CONFIG, totals=totals, source="busy") for _ in range(10)]

    assert {pace.judge(waited=1, moved=500) for _ in range(20) for pace in paces} == {Judgement.FINE}
