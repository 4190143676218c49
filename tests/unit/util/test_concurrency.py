import pytest
import trio

from spegel_gossip.errors import ConfigError
from spegel_gossip.util.concurrency import map_concurrently


@pytest.mark.parametrize(("limit", "seconds"), [(1, 7), (2, 4), (3, 3), (100, 3)])
async def test_results_keep_their_order_within_the_limit(limit, seconds, autojump_clock):
    async def work(duration: int) -> int:
        await trio.sleep(duration)
        return -duration

    assert await map_concurrently(work, [3, 1, 2, 1], limit=limit) == [-3, -1, -2, -1]
    assert trio.current_time() == seconds
    assert await map_concurrently(work, [], limit=limit) == []


async def test_the_first_failure_cancels_the_rest_and_is_raised_alone(autojump_clock):
    async def fail_after(duration: int) -> None:
        await trio.sleep(duration)
        raise ConfigError(f"after {duration}")

    items = iter([5, 1, 1, 9])
    with pytest.raises(ConfigError, match="after 1"):
        await map_concurrently(fail_after, items, limit=3)

    assert trio.current_time() == 1
    assert list(items) == [9]
