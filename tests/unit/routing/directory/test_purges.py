from __future__ import annotations

import random

import pytest

from spegel_gossip.interfaces.keys import pack_key
from spegel_gossip.oci.reference import TagName
from spegel_gossip.routing.directory.messages import ReceiptStatus
from spegel_gossip.routing.directory.purges import (
    MAX_CLOCK_LEAD_MS,
    MAX_PURGES,
    PURGE_INTERVAL,
    OutgoingPurge,
    Purges,
)

NOW_MS = 1_700_000_000_000
TAG = pack_key(TagName("docker.io", "library/nginx", "latest"))


def purges() -> Purges:
    return Purges(max_datagram=1_000, rng=random.Random(1))


def test_the_later_of_two_purges_counts() -> None:
    known = purges()
    assert known.add(TAG, NOW_MS, 0.0, NOW_MS)
    assert not known.add(TAG, NOW_MS - 1, 0.0, NOW_MS)
    assert known.add(TAG, NOW_MS + 5, 0.0, NOW_MS + 5)
    assert known.purged_at_ms(TAG, 0.0) == NOW_MS + 5


def test_a_purge_expires_a_day_after_its_timestamp() -> None:
    known = purges()
    known.add(TAG, NOW_MS - 1_000_000, 0.0, NOW_MS)
    assert known.purged_at_ms(TAG, PURGE_INTERVAL - 1_001.0) == NOW_MS - 1_000_000
    assert known.purged_at_ms(TAG, PURGE_INTERVAL - 1_000.0) == 0
    assert known.known(PURGE_INTERVAL) == {}


def test_an_expired_purge_is_ignored_and_a_future_one_is_clamped() -> None:
    known = purges()
    assert not known.add(TAG, NOW_MS - int(PURGE_INTERVAL * 1000), 0.0, NOW_MS)
    assert known.add(TAG, NOW_MS + MAX_CLOCK_LEAD_MS + 1, 0.0, NOW_MS)
    assert known.purged_at_ms(TAG, 0.0) == NOW_MS
    assert known.add(TAG, NOW_MS + MAX_CLOCK_LEAD_MS, 0.0, NOW_MS)


@pytest.mark.parametrize("days", [-2, 0, 2])
def test_a_purge_is_corrected_for_local_clock_skew(days: int) -> None:
    known = purges()
    known.clock_lead_ms = days * 86_400_000
    own_ms = NOW_MS + known.clock_lead_ms
    assert known.add(TAG, NOW_MS, 0.0, own_ms)
    assert known.covers(TAG, own_ms, 0.0)
    assert not known.covers(TAG, own_ms + 1, 0.0)


def test_a_refused_purge_is_not_resent_and_stays_unacknowledged() -> None:
    known = purges()
    known.add(TAG, NOW_MS, 0.0, NOW_MS)
    known.enqueue(["peer"], [TAG], 0.0, delay=0.0)
    (told,) = known.handle_timer(1.0, 100)

    assert known.acknowledged("peer", told.message.id, ReceiptStatus.REFUSED, 1.0)

    assert known.unacknowledged(TAG) == 1
    assert known.next_timer_at() is None
    # A new purge is sent to the member again. A member that has left no longer counts.
    known.add(TAG, NOW_MS + 5, 2.0, NOW_MS + 5)
    known.enqueue(["peer"], [TAG], 2.0, delay=0.0)
    (again,) = known.handle_timer(3.0, 200)
    assert known.acknowledged("peer", again.message.id, ReceiptStatus.OK, 3.0)
    assert known.unacknowledged(TAG) == 0
    known.enqueue(["peer"], [TAG], 4.0, delay=0.0)
    known.handle_timer(5.0, 300)
    assert known.acknowledged("peer", 300, ReceiptStatus.REFUSED, 5.0)
    known.member_gone("peer")
    assert known.unacknowledged(TAG) == 0


def test_the_table_is_bounded_and_the_oldest_goes_first() -> None:
    known = purges()
    keys = [pack_key(TagName("docker.io", "library/nginx", f"v{number}")) for number in range(MAX_PURGES + 1)]
    for number, key in enumerate(keys):
        known.add(key, NOW_MS + number, 0.0, NOW_MS + number)
    assert len(known.known(0.0)) == MAX_PURGES
    assert known.purged_at_ms(keys[0], 0.0) == 0


def test_a_purge_is_resent_until_acknowledged() -> None:
    known = purges()
    known.add(TAG, NOW_MS, 0.0, NOW_MS)
    known.enqueue(["peer"], [TAG], 0.0, delay=0.0)
    now = 0.0
    sent: list[OutgoingPurge] = []
    for _ in range(4):
        at = known.next_timer_at()
        assert at is not None
        now = max(now, at)
        sent += known.handle_timer(now, 100 + len(sent))
    assert [told.to for told in sent] == ["peer", "peer"]
    assert known.unacknowledged(TAG) == 1
    assert not known.acknowledged("peer", sent[0].message.id, ReceiptStatus.OK, now), "that one was given up"
    sent += known.handle_timer(now + 10.0, 200)
    assert sent[-1].by_stream, "datagrams do not arrive"
    assert known.acknowledged("peer", sent[-1].message.id, ReceiptStatus.OK, now + 10.0)
    assert known.unacknowledged(TAG) == 0
    assert known.next_timer_at() is None


def test_many_purges_are_split_across_messages() -> None:
    known = purges()
    keys = [pack_key(TagName("docker.io", "x" * 200, f"v{number}")) for number in range(10)]
    for key in keys:
        known.add(key, NOW_MS, 0.0, NOW_MS)
    known.enqueue(["peer"], keys, 0.0, delay=0.0)
    told = []
    for number in range(10):
        at = known.next_timer_at()
        if at is None:
            break
        for one in known.handle_timer(at, number):
            assert len(one.message.items) < 5
            told += [item.key for item in one.message.items]
            known.acknowledged("peer", one.message.id, ReceiptStatus.OK, at)
    assert told == keys


def test_nothing_is_sent_to_a_departed_member() -> None:
    known = purges()
    known.add(TAG, NOW_MS, 0.0, NOW_MS)
    known.enqueue(["peer"], [TAG], 0.0, delay=0.0)
    known.member_gone("peer")
    assert known.next_timer_at() is None
