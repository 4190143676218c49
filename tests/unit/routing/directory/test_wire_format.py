"""The directory's messages keep the bytes that the previous release reads and writes."""

import msgpack
import pytest

from spegel_gossip.interfaces.keys import pack_key
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.reference import TagName
from spegel_gossip.routing.directory.codec import decode_untrusted, encode
from spegel_gossip.routing.directory.messages import (
    Advertise,
    DownloadProgress,
    EndOfSync,
    KeyResult,
    LookupKey,
    LookupPurpose,
    LookupRequest,
    LookupResponse,
    Message,
    Receipt,
    ReceiptStatus,
    Record,
    RecordKind,
    Resync,
    Summary,
    SwarmState,
    TagVersion,
    decode_note_untrusted,
    encode_note,
    record_hash,
)

BLOB = pack_key(Digest("sha256", "ab" * 32))
TAG = pack_key(TagName("docker.io", "library/nginx", "1.27"))
TAGGED = Record(TAG, RecordKind.COMPLETE, 8, 1_234, BLOB, 1_700_000_000_123)

GOLDEN: list[tuple[Message, str]] = [
    (
        Advertise(
            7,
            1_700_000_000_000,
            2,
            (Record(BLOB, RecordKind.COMPLETE, 5, 77), TAGGED),
            EndOfSync.of(0xFEDCBA9876543210, Summary(2, 0x0123456789ABCDEF), 6),
        ),
        (
            "960107cf0000018bcfe56800029296c42101abababababababababababababababababababababababababababababab"
            "abab01054dc00096c41d03646f636b65722e696f2f6c6962726172792f6e67696e783a312e32370108cd04d2c42101ab"
            "abababababababababababababababababababababababababababababababcf0000018bcfe5687b94cffedcba9876543210"
            "02cf0123456789abcdef06"
        ),
    ),
    (
        Advertise(7, 1, 0, (Record(BLOB, RecordKind.WITHDRAWN, 9),)),
        "96010701009196c42101abababababababababababababababababababababababababababababababab000900c000c0",
    ),
    (Receipt(7, ReceiptStatus.DIFFERS), "93020701"),
    (Resync(7, 1), "93030701"),
    (
        LookupRequest(7, LookupPurpose.EXPLAIN, (LookupKey(BLOB, 9), LookupKey(TAG, 10))),
        (
            "940407029292c42101abababababababababababababababababababababababababababababababab0992c41d03646f"
            "636b65722e696f2f6c6962726172792f6e67696e783a312e32370a"
        ),
    ),
    (
        LookupResponse(
            7,
            3,
            (
                KeyResult(is_young=True, has_same_view=True, holders=(1, 2), size=77),
                KeyResult(is_young=False, has_same_view=True, digest=BLOB, observed_at_ms=1_700_000_000_123),
            ),
        ),
        (
            "94050703929403c41000000000000000010000000000000002c4004d9602c400c40000c42101abab"
            "ababababababababababababababababababababababababababababababcf0000018bcfe5687b"
        ),
    ),
    (
        LookupResponse(
            7,
            3,
            (
                KeyResult(
                    is_young=False,
                    has_same_view=True,
                    digest=BLOB,
                    observed_at_ms=9,
                    versions=(TagVersion(BLOB, 9, (1,)),),
                    purged_at_ms=8,
                ),
            ),
        ),
        (
            "94050703919902c400c40000c42101ababababababababababababababababababababababababababababababab"
            "ab099193c42101abababababababababababababababababababababababababababababababab09c40800000000"
            "00000001c40008"
        ),
    ),
    (
        LookupResponse(
            7,
            3,
            (
                KeyResult(
                    is_young=False,
                    has_same_view=True,
                    swarm=SwarmState(
                        (DownloadProgress(1, 5, 9, 70, 0), DownloadProgress(2, 4, 9, None, 1)), 2, 3
                    ),
                ),
            ),
        ),
        "94050703919a02c400c40000c00090c40000949295010509460095020409c001020300",
    ),
    (
        LookupResponse(
            7,
            3,
            (
                KeyResult(
                    is_young=False,
                    has_same_view=True,
                    swarm=SwarmState(sources=(1,), why="why"),
                ),
            ),
        ),
        "94050703919a02c400c40000c00090c400009790000000c408000000000000000100a3776879",
    ),
]


@pytest.mark.parametrize(("message", "written"), GOLDEN)
def test_messages_match_the_golden_bytes(message: Message, written: str) -> None:
    assert encode(message).hex() == written
    assert decode_untrusted(bytes.fromhex(written)) == message


def test_a_message_of_an_unknown_kind_is_skipped() -> None:
    assert decode_untrusted(msgpack.packb([6, 7, BLOB, 9])) is None


def test_record_hashes_match_the_golden_values() -> None:
    assert record_hash(TAGGED, boot=3) == 0xE62A619777F1AF88


def test_ping_notes_match_the_golden_bytes() -> None:
    summary = Summary(2, 0x0123456789ABCDEF)
    raw = encode_note(0xFEDCBA9876543210, summary)
    assert raw.hex() == "76543210000000020123456789abcdef"
    assert decode_note_untrusted(raw, 0x76543210) == summary
    assert decode_note_untrusted(raw, 0x76543211) is None
    assert decode_note_untrusted(raw[:-1], 0x76543210) is None
