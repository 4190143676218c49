import itertools
import random

import pytest

from fakes.directories import summary_of
from spegel_gossip.interfaces.keys import PackedKey, pack_key, token_of
from spegel_gossip.oci.digest import Digest
from spegel_gossip.ring.ring import Ring
from spegel_gossip.routing.directory.advertisement import (
    ACK_TIMEOUT,
    COALESCE_INTERVAL,
    RESYNC_INTERVAL,
    SPREAD_INTERVAL,
    STREAM_AFTER_FAILURES,
    Advertisement,
    OutgoingAdvertise,
)
from spegel_gossip.routing.directory.membership import RingChange
from spegel_gossip.routing.directory.messages import (
    MAX_BATCH_RECORDS,
    ReceiptStatus,
    Record,
    RecordKind,
    Summary,
    encode_note,
)

KEYS = [pack_key(Digest.of(str(number).encode())) for number in range(50)]
ALONE = Ring.of({"me": ""})
BOTH = Ring.of({"me": "", "owner": ""})


def due_messages(advertisement: Advertisement, now: float, *, to: str = "owner") -> OutgoingAdvertise | None:
    """Return the messages due for one owner, and acknowledge those for all other owners."""
    mine = None
    for telling in advertisement.handle_timer(now):
        if telling.owner == to:
            mine = telling
        else:
            advertisement.acknowledged(telling.owner, telling.message.id, ReceiptStatus.OK, now)
    return mine


def put(advertisement: Advertisement, key: PackedKey, now: float) -> None:
    advertisement.put(key, now, size=1)


def note_for(advertisement: Advertisement, owner: str = "owner") -> bytes | None:
    return dict(advertisement.notes()).get(owner)


@pytest.fixture
def in_sync() -> Advertisement:
    """Return a holder without records that is in sync with its only peer at time 10."""
    advertisement = Advertisement("me", 7, max_datagram=1_100, rng=random.Random(1))
    advertisement.ring_changed(RingChange(Ring(), BOTH), 0.0)
    telling = due_messages(advertisement, SPREAD_INTERVAL)
    assert telling is not None
    advertisement.acknowledged("owner", telling.message.id, ReceiptStatus.OK, SPREAD_INTERVAL)
    assert advertisement.next_timer_at() is None
    return advertisement


def test_a_new_owner_gets_an_end_of_sync_marker_even_without_records() -> None:
    advertisement = Advertisement("me", 7, max_datagram=1_100, rng=random.Random(1))
    advertisement.ring_changed(RingChange(Ring(), BOTH), 0.0)
    telling = due_messages(advertisement, SPREAD_INTERVAL)
    assert telling is not None
    assert (telling.message.boot, telling.message.records, telling.by_stream) == (7, (), False)
    assert telling.message.end_of_sync is not None
    assert (telling.message.end_of_sync.epoch, telling.message.end_of_sync.summary) == (BOTH.epoch, Summary())


def test_consecutive_changes_are_batched(in_sync: Advertisement) -> None:
    put(in_sync, KEYS[0], 10.0)
    put(in_sync, KEYS[1], 10.001)
    assert due_messages(in_sync, 10.0) is None
    telling = due_messages(in_sync, 10.0 + COALESCE_INTERVAL)
    assert telling is not None
    assert [record.key for record in telling.message.records] == KEYS[:2]
    assert telling.message.end_of_sync is None
    sequences = [record.sequence for record in telling.message.records]
    assert sequences == sorted(set(sequences))


def test_a_change_skips_the_delay_after_a_ring_change() -> None:
    advertisement = Advertisement("me", 7, max_datagram=1_100, rng=random.Random(1))
    advertisement.ring_changed(RingChange(Ring(), BOTH), 0.0)
    put(advertisement, KEYS[0], 0.0)
    telling = due_messages(advertisement, COALESCE_INTERVAL)
    assert telling is not None
    assert [record.key for record in telling.message.records] == [KEYS[0]]


def test_a_change_does_not_wait_for_the_next_resync(in_sync: Advertisement) -> None:
    in_sync.resync("owner", 10.0)
    telling = due_messages(in_sync, 10.0 + COALESCE_INTERVAL)
    assert telling is not None
    in_sync.acknowledged("owner", telling.message.id, ReceiptStatus.DIFFERS, 10.1)
    put(in_sync, KEYS[0], 10.2)
    telling = due_messages(in_sync, 10.2 + COALESCE_INTERVAL)
    assert telling is not None
    assert [record.key for record in telling.message.records] == [KEYS[0]]


def test_an_unchanged_record_is_not_resent(in_sync: Advertisement) -> None:
    put(in_sync, KEYS[0], 10.0)
    telling = due_messages(in_sync, 11.0)
    assert telling is not None
    in_sync.acknowledged("owner", telling.message.id, ReceiptStatus.OK, 11.0)
    put(in_sync, KEYS[0], 12.0)
    in_sync.withdraw(KEYS[1], 12.0)
    assert in_sync.next_timer_at() is None


def test_retries_back_off_and_fall_back_to_tcp(in_sync: Advertisement) -> None:
    put(in_sync, KEYS[0], 10.0)
    now, gaps, streams = 10.0, [], []
    for _ in range(6):
        while (telling := due_messages(in_sync, now)) is None:
            at = in_sync.next_timer_at()
            assert at is not None
            assert at > now
            now = at
        gaps.append(now)
        streams.append(telling.by_stream)
        assert [record.key for record in telling.message.records] == KEYS[:1]
        if telling.by_stream:
            in_sync.failed("owner", telling.message.id, now)
    pauses = [later - sooner for sooner, later in itertools.pairwise(gaps)]
    assert pauses[-1] > pauses[1] > ACK_TIMEOUT
    assert streams == [False] * STREAM_AFTER_FAILURES + [True] * (6 - STREAM_AFTER_FAILURES)


def test_an_owner_that_is_unreachable_for_days_is_still_retried(in_sync: Advertisement) -> None:
    put(in_sync, KEYS[0], 10.0)
    for _ in range(2_000):
        at = in_sync.next_timer_at()
        assert at is not None
        telling = due_messages(in_sync, at)
        assert telling is not None
        in_sync.failed("owner", telling.message.id, at)
    assert in_sync.next_timer_at() is not None


def test_a_change_is_sent_after_the_message_in_flight(in_sync: Advertisement) -> None:
    put(in_sync, KEYS[0], 10.0)
    first = due_messages(in_sync, 10.1)
    assert first is not None
    in_sync.withdraw(KEYS[0], 10.15)
    assert due_messages(in_sync, 10.2) is None
    in_sync.acknowledged("owner", first.message.id, ReceiptStatus.OK, 10.3)
    second = due_messages(in_sync, 10.4)
    assert second is not None
    assert [record.is_withdrawn for record in second.message.records] == [True]
    assert second.message.records[0].sequence > first.message.records[0].sequence
    in_sync.acknowledged("owner", second.message.id, ReceiptStatus.OK, 10.5)
    assert dict(in_sync.records) == {}


def test_a_late_or_unrelated_acknowledgement_is_ignored(in_sync: Advertisement) -> None:
    put(in_sync, KEYS[0], 10.0)
    telling = due_messages(in_sync, 11.0)
    assert telling is not None
    in_sync.acknowledged("owner", telling.message.id + 1, ReceiptStatus.OK, 11.1)
    in_sync.acknowledged("stranger", telling.message.id, ReceiptStatus.OK, 11.1)
    in_sync.failed("owner", telling.message.id + 1, 11.1)
    assert in_sync.next_timer_at() == 11.0 + ACK_TIMEOUT


def test_large_batches_use_tcp_and_are_split(in_sync: Advertisement) -> None:
    for number in range(MAX_BATCH_RECORDS + 10):
        put(in_sync, pack_key(Digest.of(f"many {number}".encode())), 10.0)
    first = due_messages(in_sync, 11.0)
    assert first is not None
    assert first.by_stream
    assert len(first.message.records) == MAX_BATCH_RECORDS
    in_sync.acknowledged("owner", first.message.id, ReceiptStatus.OK, 11.5)
    second = due_messages(in_sync, 12.0)
    assert second is not None
    assert (len(second.message.records), second.by_stream) == (10, False)


def test_the_ping_note_is_empty_while_records_are_pending(in_sync: Advertisement) -> None:
    assert note_for(in_sync) == encode_note(BOTH.epoch, Summary())
    put(in_sync, KEYS[0], 10.0)
    assert note_for(in_sync) == b""
    telling = due_messages(in_sync, 11.0)
    assert telling is not None
    in_sync.acknowledged("owner", telling.message.id, ReceiptStatus.OK, 11.0)
    record = Record(KEYS[0], RecordKind.COMPLETE, telling.message.records[0].sequence, 1)
    assert note_for(in_sync) == encode_note(BOTH.epoch, summary_of([record], 7))
    assert in_sync.notes() == []


def test_a_resync_resends_all_records_in_a_new_round(in_sync: Advertisement) -> None:
    for key in KEYS[:3]:
        put(in_sync, key, 10.0)
    telling = due_messages(in_sync, 11.0)
    assert telling is not None
    in_sync.acknowledged("owner", telling.message.id, ReceiptStatus.OK, 11.0)
    in_sync.resync("owner", 12.0)
    again = due_messages(in_sync, 13.0)
    assert again is not None
    assert again.message.records == telling.message.records
    assert again.message.round == 1
    assert again.message.end_of_sync is not None
    assert again.message.end_of_sync.last_sequence == telling.message.records[-1].sequence


def test_failed_resyncs_back_off(in_sync: Advertisement) -> None:
    put(in_sync, KEYS[0], 10.0)
    telling = due_messages(in_sync, 11.0)
    resyncs: list[float] = []
    now = 11.0
    while len(resyncs) < 4:
        if telling is not None:
            if telling.message.records and telling.message.end_of_sync is not None:
                resyncs.append(now)
            in_sync.acknowledged("owner", telling.message.id, ReceiptStatus.DIFFERS, now)
        at = in_sync.next_timer_at()
        assert at is not None
        now = at
        telling = due_messages(in_sync, now)
    pauses = [later - sooner for sooner, later in itertools.pairwise(resyncs)]
    assert pauses[0] >= RESYNC_INTERVAL * 0.9
    assert pauses == sorted(pauses)
    assert pauses[-1] > 2 * pauses[0]


def test_a_restarted_owner_receives_all_records(in_sync: Advertisement) -> None:
    put(in_sync, KEYS[0], 10.0)
    telling = due_messages(in_sync, 11.0)
    assert telling is not None
    in_sync.acknowledged("owner", telling.message.id, ReceiptStatus.OK, 11.0)
    in_sync.restarted(["owner"], 20.0)
    again = due_messages(in_sync, 20.0 + SPREAD_INTERVAL)
    assert again is not None
    assert [record.key for record in again.message.records] == KEYS[:1]
    assert again.message.end_of_sync is not None


def test_raising_the_boot_number_resends_all_records(in_sync: Advertisement) -> None:
    put(in_sync, KEYS[0], 10.0)
    due_messages(in_sync, 11.0)
    in_sync.boot_raised(9, 12.0)
    again = due_messages(in_sync, 12.0 + SPREAD_INTERVAL)
    assert again is not None
    assert (again.message.boot, len(again.message.records)) == (9, 1)


def test_a_member_that_left_the_ring_receives_nothing(in_sync: Advertisement) -> None:
    put(in_sync, KEYS[0], 10.0)
    in_sync.ring_changed(RingChange(BOTH, ALONE), 10.0)
    assert due_messages(in_sync, 30.0) is None
    in_sync.withdraw(KEYS[0], 31.0)
    due_messages(in_sync, 32.0)
    assert dict(in_sync.records) == {}


def test_advertisements_after_a_join_are_jittered() -> None:
    firsts = []
    for seed in range(20):
        advertisement = Advertisement("me", 7, max_datagram=1_100, rng=random.Random(seed))
        advertisement.ring_changed(RingChange(Ring(), ALONE), 0.0)
        due_messages(advertisement, 0.0)
        advertisement.ring_changed(RingChange(ALONE, BOTH), 100.0)
        due_messages(advertisement, 100.0)
        at = advertisement.next_timer_at()
        assert at is not None
        firsts.append(at - 100.0)
    assert max(firsts) - min(firsts) > SPREAD_INTERVAL / 2
    assert max(firsts) <= SPREAD_INTERVAL


def test_a_change_is_sent_after_an_empty_retry() -> None:
    five = Ring.of(dict.fromkeys(("me", "owner", "b", "c", "d"), ""))
    six = five.changed_to({**five.zones, "e": ""})
    candidates = [pack_key(Digest.of(f"candidate {number}".encode())) for number in range(500)]
    lost = next(
        key
        for key in candidates
        if "owner" in five.preference_list(token_of(key))
        and "owner" not in six.preference_list(token_of(key))
    )
    kept = next(key for key in candidates if "owner" in six.preference_list(token_of(key)))
    advertisement = Advertisement("me", 7, max_datagram=1_100, rng=random.Random(1))

    def count_sent(start: float, *, arrives: bool) -> int:
        """Send everything due within a minute, and return the number of records sent to the owner."""
        count = 0
        while (at := advertisement.next_timer_at()) is not None and at < start + 60.0:
            for telling in advertisement.handle_timer(at):
                if telling.owner != "owner" or arrives:
                    advertisement.acknowledged(telling.owner, telling.message.id, ReceiptStatus.OK, at)
                else:
                    advertisement.failed("owner", telling.message.id, at)
                    advertisement.ring_changed(RingChange(rings[-1], six), at)
                    rings.append(six)
                count += len(telling.message.records) if telling.owner == "owner" else 0
        return count

    advertisement.ring_changed(RingChange(Ring(), five), 0.0)
    rings = [five]
    count_sent(0.0, arrives=True)
    put(advertisement, lost, 100.0)
    assert count_sent(100.0, arrives=False) == 1
    put(advertisement, kept, 200.0)
    assert count_sent(200.0, arrives=True) == 1
