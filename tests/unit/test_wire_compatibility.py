"""Parts of the released wire format that a round trip through today's codecs cannot pin."""

import pytest

from spegel_gossip.interfaces.pulling import PullProblem
from spegel_gossip.replication.prefetch.messages import PullState
from spegel_gossip.routing.directory.codec import decode_untrusted
from spegel_gossip.routing.directory.messages import (
    DownloadProgress,
    LookupPurpose,
    ReceiptStatus,
    RecordKind,
    SwarmState,
)
from spegel_gossip.transfer import requests


def test_a_0_1_0_answer_that_lists_partial_holders_is_decoded():
    data = bytes.fromhex(
        "94050703929403c41000000000000000010000000000000002c40800000000000000034d9602c400c40000c42101abab"
        "ababababababababababababababababababababababababababababababcf0000018bcfe5687b"
    )
    blob, tag = decode_untrusted(data).answers
    assert (blob.holders, blob.size, tag.observed_at_ms) == ((1, 2), 77, 1_700_000_000_123)


def test_a_0_1_0_answer_with_its_retired_swarm_field_is_decoded():
    data = bytes.fromhex("94050703919a02c400c40000c00090c40000949295010509460095020409c001020304")
    [answer] = decode_untrusted(data).answers
    assert answer.swarm == SwarmState(
        (DownloadProgress(1, 5, 9, 70, 0), DownloadProgress(2, 4, 9, None, 1)), 2, 3
    )


@pytest.mark.parametrize(
    ("enum", "released"),
    [
        (LookupPurpose, {"READ": 0, "FETCH": 1, "EXPLAIN": 2}),
        (ReceiptStatus, {"OK": 0, "DIFFERS": 1, "REFUSED": 2}),
        (RecordKind, {"WITHDRAWN": 0, "COMPLETE": 1, "PARTIAL": 2}),
        (PullState, {"WAITING": 1, "PULLING": 2, "DONE": 3, "FAILED": 4}),
        (
            PullProblem,
            {
                "NONE": 0,
                "FAILED": 1,
                "UNKNOWN_IMAGE": 2,
                "UNAUTHORISED": 3,
                "UNSUPPORTED": 4,
                "UNAVAILABLE": 5,
                "FILTERED": 6,
                "BUSY": 7,
                "UNREACHABLE": 8,
                "STOPPED": 9,
                "TIMED_OUT": 10,
            },
        ),
    ],
)
def test_enum_members_keep_their_numbers(enum, released):
    assert {name: enum[name].value for name in released} == released


def test_blob_transfer_headers_keep_their_names():
    assert requests.BACKGROUND_HEADER == "Spegel-Gossip-Background"
    assert requests.VERIFY_HEADER == "Spegel-Gossip-Verify"
    assert requests.RELAYED_HEADER == "Spegel-Gossip-Relayed"
    assert requests.BUSY_HEADER == "Spegel-Gossip-Busy"
