from dataclasses import replace

import pytest

from spegel_gossip.transfer.config import TransferConfig
from spegel_gossip.transfer.history import MIN_SAMPLE_BYTES, MIN_SAMPLES, Rates
from spegel_gossip.transfer.watchdog import Action, Watchdog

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


def watchdog(known=None, config=CONFIG):
    return Watchdog(config, "peer", rates=known or rates(), totals={})


def first_action(dog, rate):
    """Feed a steady rate for up to a minute, and return the first intervention and its second."""
    for second in range(1, 61):
        if (action := dog.update(rate, waited=1)) is not Action.CONTINUE:
            return action, second
    return None


@pytest.mark.parametrize(("rate", "second"), [(USUAL / 9, 10), (500, 4), (0, 2)])
def test_the_slower_a_source_the_sooner_another_is_tried(rate, second):
    assert first_action(watchdog(usual()), rate) == (Action.TRY_OTHER, second)


def test_an_eighth_of_the_usual_rate_is_enough():
    assert first_action(watchdog(usual()), USUAL / 8) is None


def test_the_first_source_is_compared_with_rates_measured_later():
    known = rates()
    dog = watchdog(known)
    assert first_action(dog, USUAL / 16) is None
    for _ in range(MIN_SAMPLES):
        known.add(moved_bytes=MIN_SAMPLE_BYTES, seconds=MIN_SAMPLE_BYTES / USUAL)
    assert first_action(dog, USUAL / 16) == (Action.TRY_OTHER, 10)


def test_a_source_can_recover_from_brief_pauses():
    dog = watchdog(usual())
    assert {dog.update(count, waited=1.5) for count in (0, 100_000) * 20} == {Action.CONTINUE}


def test_a_fast_start_does_not_excuse_the_only_source_for_a_later_trickle():
    dog = watchdog(usual())
    dog.may_switch = False
    assert first_action(dog, CONFIG.min_rate) is None
    dog.update(10**9, waited=1)
    assert first_action(dog, CONFIG.min_rate - 1) == (Action.ABANDON, 10)


def test_without_a_minimum_rate_a_trickle_is_accepted():
    assert first_action(watchdog(config=replace(CONFIG, min_rate=0)), 0) is None


def test_a_holder_is_judged_by_what_it_sends_to_all_requests():
    totals = {}
    dogs = [Watchdog(CONFIG, "busy", rates=rates(), totals=totals) for _ in range(10)]
    assert {dog.update(500, waited=1) for _ in range(20) for dog in dogs} == {Action.CONTINUE}
