"""Parts of the released wire format that a round trip through today's codecs cannot pin."""

import pytest

from spegel_gossip.interfaces.pulling import PullProblem
from spegel_gossip.pods.claims import CLAIMS_PATH
from spegel_gossip.pods.feeds import ARRIVING_BLOBS_PATH
from spegel_gossip.pods.manifests import ARRIVING_MANIFESTS_PATH
from spegel_gossip.replication.prefetch.messages import PullState
from spegel_gossip.routing.directory.messages import (
    LookupPurpose,
    ReceiptStatus,
    RecordKind,
)
from spegel_gossip.transfer import requests


@pytest.mark.parametrize(
    ("enum", "released"),
    [
        (LookupPurpose, {"READ": 0, "EXPLAIN": 2}),
        (ReceiptStatus, {"OK": 0, "DIFFERS": 1}),
        (RecordKind, {"WITHDRAWN": 0, "COMPLETE": 1}),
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


def test_the_paths_for_bases_keep_their_names():
    assert (CLAIMS_PATH, ARRIVING_MANIFESTS_PATH, ARRIVING_BLOBS_PATH) == (
        "/bases/claims",
        "/bases/manifests/",
        "/bases/blobs/",
    )


def test_blob_transfer_headers_keep_their_names():
    assert requests.BACKGROUND_HEADER == "Spegel-Gossip-Background"
    assert requests.VERIFY_HEADER == "Spegel-Gossip-Verify"
    assert requests.RELAYED_HEADER == "Spegel-Gossip-Relayed"
    assert requests.BUSY_HEADER == "Spegel-Gossip-Busy"
