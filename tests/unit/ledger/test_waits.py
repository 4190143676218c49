import pytest

from spegel_gossip.ledger.downloads import Downloads
from spegel_gossip.ledger.pulls import PullRecord
from spegel_gossip.ledger.waits import slowest_senders
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.reference import Reference

REGISTRY = None


def pull_of(*blobs):
    """Each blob lists its transfers in order, as `(source, bytes, began_at, ended_at)`."""
    downloads, pull = Downloads(), PullRecord(Reference.parse("registry.test/app:v1"), 0, 0, None)
    for number, transfers in enumerate(blobs):
        digest, offset = Digest.of(bytes([number])), 0
        size = sum(count for _, count, _, _ in transfers)
        for source, count, began_at, ended_at in transfers:
            download = downloads.requested(digest, began_at, start=offset, is_writing=offset > 0)
            if source is not REGISTRY:
                relay = downloads.open_relay(digest, offset, size)
                downloads.received(digest, source, count, ended_at, is_partial=False)
                downloads.close_relay(relay, count, ended_at)
            offset += count
            downloads.written(download, offset, size, ended_at, is_stored=offset == size)
        pull.downloads[digest] = download
    return pull


@pytest.mark.parametrize(
    ("blobs", "senders"),
    [
        pytest.param([[("b", 1, 0, 20), (REGISTRY, 99, 20, 22)]], ["b"], id="left a slow peer"),
        pytest.param([[("b", 99, 0, 2), (REGISTRY, 1, 2, 22)]], [], id="a fast peer has failed"),
        pytest.param([[(REGISTRY, 1, 0, 20), ("b", 99, 20, 22)]], [], id="left a slow registry"),
        pytest.param(
            [[("b", 1, 0, 4)], [("c", 1, 4, 9)], [(REGISTRY, 99, 9, 15)]], ["c"], id="waits in a row add up"
        ),
        pytest.param(
            [[("b", 9, 0, 5)], [("c", 9, 0, 5)], [(REGISTRY, 1, 0, 8)]], [], id="parallel waits count once"
        ),
        pytest.param([[(REGISTRY, 1, 0, 20)]], [], id="no peer"),
    ],
)
def test_the_source_that_took_longer_is_the_slow_one_whatever_its_bytes(blobs, senders):
    assert slowest_senders(pull_of(*blobs), now=100) == senders


def test_a_blob_for_which_the_node_gave_way_has_not_waited_for_the_registry_meanwhile():
    pull = pull_of([("b", 1, 0, 20)], [(REGISTRY, 99, 0, 22)])
    pull.blobs[1].gave_way = "it is slow"

    assert slowest_senders(pull, now=100) == ["b"]


@pytest.mark.parametrize(
    ("begun", "later", "senders"),
    [("b", REGISTRY, []), (REGISTRY, "b", ["b"])],
    ids=["by a peer", "by the registry"],
)
def test_the_time_since_a_cancelled_pull_began_a_blob_is_not_this_pulls_wait(begun, later, senders):
    pull = pull_of([(begun, 1, 0, 1), (begun, 9, 60, 61)], [(later, 99, 60, 77)])
    pull.started_at = 60

    assert slowest_senders(pull, now=100) == senders
