import trio
from structlog.testing import capture_logs

from spegel_gossip.net.wire.metrics import LOG_INTERVAL, RateLimitedLog


async def test_a_flood_logs_one_line_a_minute_with_the_suppressed_count(
    autojump_clock: trio.testing.MockClock,
) -> None:
    quiet = RateLimitedLog("dropped")
    with capture_logs() as lines:
        for _ in range(100):
            quiet(reason="garbage")
        await trio.sleep(LOG_INTERVAL)
        quiet(reason="garbage")

    assert [line["left_out"] for line in lines] == [0, 99]
    assert {line["log_level"] for line in lines} == {"debug"}
