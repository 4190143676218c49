import pytest

from fakes.directories import summary_of
from spegel_gossip.interfaces.keys import PackedKey, pack_key, pack_private_tag, token_of
from spegel_gossip.oci.digest import Digest
from spegel_gossip.ring.ring import Ring
from spegel_gossip.routing.directory import shard as shard_module
from spegel_gossip.routing.directory.membership import RingChange
from spegel_gossip.routing.directory.messages import (
    Advertise,
    EndOfSync,
    ReceiptStatus,
    Record,
    RecordKind,
    Summary,
)
from spegel_gossip.routing.directory.shard import (
    FORMER_OWNER_INTERVAL,
    GONE_HOLDER_INTERVAL,
    TOMBSTONE_INTERVAL,
    Shard,
)

KEYS = [pack_key(Digest.of(bytes([number]))) for number in range(20)]
ALONE = Ring.of({"owner": ""})
MANY = Ring.of({"owner": "", **{f"other-{number}": "" for number in range(9)}})


def record(key: PackedKey, sequence: int, kind: int = RecordKind.COMPLETE) -> Record:
    return Record(key, kind, sequence)


def advertise(
    shard: Shard,
    *records: Record,
    boot: int = 1,
    round_: int = 0,
    end_of_sync: EndOfSync | None = None,
    now: float = 0.0,
) -> ReceiptStatus:
    return shard.advertised("holder", Advertise(0, boot, round_, records, end_of_sync), now)


def named(shard: Shard, key: PackedKey) -> list[str]:
    return [holder.name for holder, _ in shard.live_records(key)]


@pytest.fixture
def shard() -> Shard:
    shard = Shard("owner")
    shard.ring_changed(RingChange(Ring(), ALONE), 0.0)
    shard.member_alive("holder", 1, "", 0.0)
    return shard


def test_a_withdrawal_overrides_a_delayed_older_record(shard: Shard) -> None:
    advertise(shard, record(KEYS[0], 2, RecordKind.WITHDRAWN))
    shard.handle_timer(TOMBSTONE_INTERVAL - 1)
    advertise(shard, record(KEYS[0], 1))
    assert named(shard, KEYS[0]) == []
    assert shard.next_timer_at() == TOMBSTONE_INTERVAL
    shard.handle_timer(TOMBSTONE_INTERVAL)
    assert shard.counts()["withdrawn"] == 0
    assert shard.next_timer_at() is None


def test_an_expiring_tombstone_does_not_remove_a_newer_record(shard: Shard) -> None:
    advertise(shard, record(KEYS[0], 2, RecordKind.WITHDRAWN))
    advertise(shard, record(KEYS[0], 3))
    shard.handle_timer(TOMBSTONE_INTERVAL)
    assert named(shard, KEYS[0]) == ["holder"]


def test_a_new_boot_drops_the_previous_records(shard: Shard) -> None:
    advertise(shard, record(KEYS[0], 9))
    shard.member_alive("holder", 2, "", 1.0)
    assert named(shard, KEYS[0]) == []
    advertise(shard, record(KEYS[0], 10), boot=1)
    assert named(shard, KEYS[0]) == []
    advertise(shard, record(KEYS[0], 1), boot=2)
    assert named(shard, KEYS[0]) == ["holder"]


def test_early_records_become_visible_when_their_holder_joins() -> None:
    shard = Shard("owner")
    shard.ring_changed(RingChange(Ring(), ALONE), 0.0)
    advertise(shard, record(KEYS[0], 1))
    assert named(shard, KEYS[0]) == []
    shard.member_alive("holder", 1, "", 1.0)
    assert named(shard, KEYS[0]) == ["holder"]


def test_a_departed_holder_expires(shard: Shard) -> None:
    advertise(shard, record(KEYS[0], 1))
    shard.member_gone("holder", 5.0)
    shard.handle_timer(5.0 + GONE_HOLDER_INTERVAL - 1)
    assert shard.counts()["complete"] == 1
    assert shard.next_timer_at() == 5.0 + GONE_HOLDER_INTERVAL
    shard.handle_timer(5.0 + GONE_HOLDER_INTERVAL)
    assert shard.counts()["complete"] == 0
    assert shard.next_timer_at() is None


def test_a_former_owner_answers_for_a_while(shard: Shard) -> None:
    for sequence, key in enumerate(KEYS):
        advertise(shard, record(key, sequence))
    shard.ring_changed(RingChange(ALONE, MANY), 10.0)
    lost = [key for key in KEYS if "owner" not in MANY.preference_list(token_of(key))]
    assert 0 < len(lost) < len(KEYS)
    assert all(named(shard, key) for key in KEYS)
    assert shard.summary_of("holder").count == len(KEYS) - len(lost)
    assert shard.next_timer_at() == 10.0 + FORMER_OWNER_INTERVAL
    shard.handle_timer(10.0 + FORMER_OWNER_INTERVAL)
    assert [key for key in KEYS if not named(shard, key)] == lost


def test_records_that_precede_the_ring_change_are_kept(shard: Shard) -> None:
    shard.ring_changed(RingChange(ALONE, MANY), 0.0)
    early = next(key for key in KEYS if "owner" not in MANY.preference_list(token_of(key)))
    advertise(shard, record(early, 1))
    assert not shard.owns(early)
    assert shard.summary_of("holder") == Summary()
    shard.ring_changed(RingChange(MANY, ALONE), 1.0)
    shard.handle_timer(FORMER_OWNER_INTERVAL + 1)
    assert named(shard, early) == ["holder"]
    assert shard.summary_of("holder").count == 1


def test_a_checksum_mismatch_is_reported(shard: Shard) -> None:
    advertise(shard, record(KEYS[0], 1))
    same = EndOfSync.of(ALONE.epoch, summary_of([record(KEYS[0], 1)], 1), 1)
    assert advertise(shard, end_of_sync=same) is ReceiptStatus.OK
    assert shard.has_synced("holder", 1)
    assert advertise(shard, end_of_sync=EndOfSync.of(ALONE.epoch, Summary(5, 5), 1)) is ReceiptStatus.DIFFERS
    # Under another ring there is nothing to compare.
    assert advertise(shard, end_of_sync=EndOfSync.of(MANY.epoch, Summary(5, 5), 1)) is ReceiptStatus.OK


def test_a_resync_drops_records_that_were_not_resent(shard: Shard) -> None:
    advertise(shard, record(KEYS[0], 1), record(KEYS[1], 2))
    advertise(shard, record(KEYS[2], 4))  # advertised during the resync
    summary = summary_of([record(KEYS[1], 2), record(KEYS[2], 4)], 1)
    status = advertise(shard, record(KEYS[1], 2), round_=1, end_of_sync=EndOfSync.of(ALONE.epoch, summary, 3))
    assert status is ReceiptStatus.OK
    assert [bool(named(shard, key)) for key in KEYS[:3]] == [False, True, True]


def test_a_tombstone_survives_a_resync(shard: Shard) -> None:
    # If the resync dropped the tombstone, a delayed duplicate would restore the record.
    advertise(shard, record(KEYS[0], 2, RecordKind.WITHDRAWN))
    advertise(shard, round_=1, end_of_sync=EndOfSync.of(ALONE.epoch, Summary(), 2))
    advertise(shard, record(KEYS[0], 1))
    assert named(shard, KEYS[0]) == []


def test_tables_are_bounded(shard: Shard, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(shard_module, "MAX_RECORDS_PER_HOLDER", 3)
    monkeypatch.setattr(shard_module, "MAX_RECORDED_HOLDERS", 2)
    advertise(shard, *(record(key, 1) for key in KEYS))
    assert (shard.counts()["complete"], shard.refused) == (3, len(KEYS) - 3)
    for name in ("x", "y", "z"):
        shard.advertised(name, Advertise(0, 1, 0, (record(KEYS[0], 1),)), 0.0)
    assert shard.counts()["complete"] == 4


def test_blobs_leave_room_for_facts(shard: Shard, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(shard_module, "MAX_RECORDS", 3)
    fact = pack_private_tag(b"moved")
    advertise(shard, *(record(key, 1) for key in (*KEYS, fact)))
    assert shard.has_record("holder", fact)


def test_kinds_of_a_later_release_are_kept_and_counted_apart(shard: Shard) -> None:
    advertise(shard, record(KEYS[0], 1, kind=77))
    assert shard.counts() == {"withdrawn": 0, "complete": 0, "unknown": 1}
    assert shard.summary_of("holder").count == 1
