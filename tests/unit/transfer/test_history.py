from prometheus_client import REGISTRY

from spegel_gossip.oci.digest import Digest
from spegel_gossip.transfer.history import (
    BAN_TIMEOUT,
    MAX_REMEMBERED,
    MAX_ZONES,
    OTHER_ZONES,
    SenderBans,
    ZoneCounter,
)

ONE, OTHER_BLOB = Digest.of(b"one"), Digest.of(b"other")


class Clock:
    def __init__(self) -> None:
        self.now = 100.0

    def __call__(self) -> float:
        return self.now


def test_all_senders_of_a_corrupt_blob_are_banned_for_that_blob_only() -> None:
    blame = SenderBans(Clock())
    for holder in ("a", "b"):
        blame.record_sender(ONE, holder)
    blame.record_sender(OTHER_BLOB, "c")

    assert blame.ban_senders(ONE) == ("a", "b")

    assert [blame.is_banned(ONE, name) for name in "abc"] == [True, True, False]
    assert not any(blame.is_banned(OTHER_BLOB, name) for name in "abc")


def test_a_ban_ends() -> None:
    clock = Clock()
    blame = SenderBans(clock)
    blame.record_sender(ONE, "a")
    blame.ban_senders(ONE)

    clock.now += BAN_TIMEOUT - 1
    assert blame.is_banned(ONE, "a")
    clock.now += 1
    assert not blame.is_banned(ONE, "a")


def test_a_corrupt_blob_from_upstream_bans_no_peer() -> None:
    blame = SenderBans(Clock())

    assert blame.ban_senders(ONE) == ()


def test_a_source_is_blamed_once() -> None:
    blame = SenderBans(Clock())
    blame.record_sender(ONE, "a")
    blame.ban_senders(ONE)
    blame.record_sender(ONE, "b")

    assert blame.ban_senders(ONE) == ("b",)
    assert blame.is_banned(ONE, "a")


def test_the_sources_of_blobs_are_remembered_within_bounds() -> None:
    blame = SenderBans(Clock())
    digests = [Digest.of(str(number).encode()) for number in range(MAX_REMEMBERED + 1)]
    for digest in digests:
        blame.record_sender(digest, "a")

    assert blame.ban_senders(digests[0]) == ()
    assert blame.ban_senders(digests[1]) == ("a",)


def counted(source: str, zone: str) -> float:
    labels = {"source_zone": source, "zone": zone}
    return REGISTRY.get_sample_value("spegel_gossip_transfer_zone_bytes_total", labels) or 0.0


def test_bytes_are_counted_by_pair_of_zones() -> None:
    counter = ZoneCounter("here")

    counter.received(10, zone="there")
    counter.received(5, zone="there")
    counter.received(1, zone="")

    assert (counted("there", "here"), counted("", "here")) == (15, 1)


def test_the_number_of_zone_series_is_bounded() -> None:
    counter = ZoneCounter("flooded")
    for number in range(MAX_ZONES + 10):
        counter.received(1, zone=f"zone-{number}")
    counter.received(1, zone="zone-0")

    assert counted(OTHER_ZONES, "flooded") == 10
    assert counted("zone-0", "flooded") == 2
