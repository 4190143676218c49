import pytest
import trio
from structlog.testing import capture_logs

from spegel_gossip.membership.gossip.event_log import BATCH_INTERVAL, MAX_SINGLE, EventLog
from spegel_gossip.swim.address import Address
from spegel_gossip.swim.events import (
    BootRaised,
    ClockDiffers,
    MemberDied,
    MemberJoined,
    MembershipEvent,
    NameConflicted,
    UdpBlocked,
)
from spegel_gossip.swim.member import Member, MemberRecord, MemberState

ADDRESS = Address("10.0.0.1", 21501)


def member(name: str) -> Member:
    return Member(MemberRecord(name, 1, (ADDRESS,)), MemberState.ALIVE, 1)


def test_the_first_few_changes_are_logged_immediately() -> None:
    event_log = EventLog()

    with capture_logs() as lines:
        for name in "abc":
            event_log.record(MemberJoined(member(name)))
        event_log.record(MemberDied(member("d")))

    assert [line["name"] for line in lines] == ["a", "b", "c", "d"]


async def test_a_burst_of_changes_is_summarised(
    nursery: trio.Nursery, autojump_clock: trio.testing.MockClock
) -> None:
    event_log = EventLog()
    nursery.start_soon(event_log.run)

    with capture_logs() as lines:
        for number in range(500):
            event_log.record(MemberDied(member(f"n{number}")))
        event_log.record(MemberJoined(member("m")))
        await trio.sleep(2 * BATCH_INTERVAL)
        event_log.record(MemberDied(member("last")))

    assert len(lines) == MAX_SINGLE + 3
    [storm] = [line for line in lines if "count" in line]
    assert storm["count"] == 500 - MAX_SINGLE
    assert lines[-1]["name"] == "last"


@pytest.mark.parametrize(
    "event",
    [NameConflicted("a", ADDRESS, 2), UdpBlocked(member("a")), BootRaised(9)],
    ids=range(3),
)
def test_actionable_problems_are_logged_as_warnings_immediately(event: MembershipEvent) -> None:
    with capture_logs() as lines:
        EventLog().record(event)

    assert [line["log_level"] for line in lines] == ["warning"]


async def test_clock_skew_warnings_are_limited_to_one_a_minute(
    nursery: trio.Nursery, autojump_clock: trio.testing.MockClock
) -> None:
    # A node whose own clock is wrong sees skew with every member that it pings.
    event_log = EventLog()
    nursery.start_soon(event_log.run)

    with capture_logs() as lines:
        for number in range(20):
            event_log.record(ClockDiffers(member(f"n{number}"), 172_800.4))
            await trio.sleep(2 * BATCH_INTERVAL)
        event_log.record(ClockDiffers(member("back"), 0.2))
        await trio.sleep(30.0)

    assert [line["log_level"] for line in lines] == ["warning", "warning"]
    assert (lines[0]["name"], lines[0]["ahead_s"]) == ("n0", 172_800)
    assert lines[1]["count"] == 19
