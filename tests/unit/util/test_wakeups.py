import math

import pytest
import trio

from spegel_gossip.util.wakeups import Alarm, sleep_until_beat


async def test_checks_that_start_at_different_times_wake_together(autojump_clock):
    woke_at = set()

    async def check(start, interval):
        await trio.sleep(start)
        while True:
            await sleep_until_beat(interval)
            woke_at.add(trio.current_time())

    with trio.move_on_after(6.5):
        async with trio.open_nursery() as nursery:
            for start, interval in ((0.1, 1.0), (0.7, 1.0), (0.4, 2.0), (1.3, 5.0)):
                nursery.start_soon(check, start, interval)

    assert woke_at == {1, 2, 3, 4, 5, 6}


@pytest.mark.parametrize("interval", [0.1, 0.3, 1.0])
async def test_rounding_neither_repeats_nor_skips_a_beat(autojump_clock, interval):
    for _ in range(200):
        await sleep_until_beat(interval)

    assert trio.current_time() == pytest.approx(200 * interval)


@pytest.mark.parametrize(("first", "moved", "expected"), [(5, 8, 8), (5, 2, 2), (math.inf, 3, 3), (5, 0, 1)])
async def test_an_alarm_ends_at_its_latest_time(autojump_clock, first, moved, expected):
    alarm = Alarm()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(alarm.sleep_until, first)
        await trio.sleep(1)
        alarm.move_to(moved)

    assert trio.current_time() == expected


async def test_ringing_ends_only_the_current_sleep(autojump_clock):
    alarm = Alarm()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(alarm.sleep_until, 5)
        await trio.sleep(1)
        alarm.ring()
    assert trio.current_time() == 1

    alarm.ring()
    await alarm.sleep_until(5)
    assert trio.current_time() == 5
