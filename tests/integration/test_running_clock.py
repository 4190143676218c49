import time

import trio

from fakes.virtual_time import LONGEST_STEP


async def test_a_pause_of_the_process_causes_no_timeout():
    with trio.move_on_after(10 * LONGEST_STEP) as timeout:
        time.sleep(15 * LONGEST_STEP)  # noqa: ASYNC251, TID251
        await trio.lowlevel.checkpoint()

    assert not timeout.cancelled_caught


async def test_a_wait_still_times_out():
    with trio.move_on_after(3 * LONGEST_STEP) as timeout:
        await trio.sleep_forever()

    assert timeout.cancelled_caught
