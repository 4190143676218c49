import pytest

from fakes.solo_engine import SoloEngine
from fakes.swim_values import BOOT
from spegel_gossip.swim.events import ClockDiffers
from spegel_gossip.swim.messages import Ack, Ping

OTHERS = ("n1", "n2", "n3", "n4", "n5")
UNIX_NOW = 1_800_000_000.0
DAY = 86_400.0


def started(*others: str) -> SoloEngine:
    solo = SoloEngine(*(others or OTHERS))
    solo.start()
    return solo


def ahead(solo: SoloEngine) -> float | None:
    detail = solo.engine.detail("n1", solo.now)
    assert detail is not None
    return detail.clock_offset


def test_clock_skew_is_measured_from_acks_and_reported_when_it_changes() -> None:
    solo = started("n1")
    solo.engine.set_clock(UNIX_NOW, solo.now)
    began_at = solo.now
    for offset in (0.5, 2 * DAY, 2 * DAY + 1.0, -2 * DAY, 0.0):
        _, ping = solo.run_until_sent(Ping)
        solo.run_until(solo.now + 0.1)
        # The round trip takes 0.1 s, so the peer read its clock 0.05 s ago.
        looked_at = UNIX_NOW + (solo.now - 0.05 - began_at)
        solo.receive("n1", Ack(ping.seq, BOOT, time_ms=round(1000 * (looked_at + offset))))
        assert ahead(solo) == pytest.approx(offset, abs=0.01)
    told = [event for event in solo.events if isinstance(event, ClockDiffers)]
    assert [event.seconds for event in told] == pytest.approx([2 * DAY, -2 * DAY, 0.0], abs=0.01)
    assert {event.member.name for event in told} == {"n1"}


def test_our_own_clock_may_be_set_between_two_acks() -> None:
    solo = started("n1")
    for unix_now in (UNIX_NOW, UNIX_NOW - DAY):
        _, ping = solo.run_until_sent(Ping)
        solo.engine.set_clock(unix_now, solo.now)
        solo.receive("n1", Ack(ping.seq, BOOT, time_ms=round(1000 * UNIX_NOW)))
    assert ahead(solo) == pytest.approx(DAY, abs=0.01)


def test_acks_carry_the_time_once_the_clock_is_set() -> None:
    solo = SoloEngine("n1")
    solo.receive("n1", Ping(1, BOOT))
    solo.engine.set_clock(UNIX_NOW, solo.now)
    solo.receive("n1", Ping(2, BOOT))
    assert solo.messages_to("n1", Ack) == [Ack(1, BOOT), Ack(2, BOOT, b"", 1_800_000_000_000)]


def test_relayed_acks_and_acks_without_a_time_give_no_clock_offset() -> None:
    solo = started()
    solo.engine.set_clock(UNIX_NOW, solo.now)
    sent, ping = solo.run_until_sent(Ping)
    relay = next(name for name in OTHERS if name != sent.target)
    solo.receive(relay, Ack(ping.seq, BOOT, time_ms=1))
    sent, ping = solo.run_until_sent(Ping)
    solo.receive(sent.target, Ack(ping.seq, BOOT))
    assert [detail.clock_offset for detail in solo.engine.details(solo.now)] == [None] * 6
    assert solo.events == []
