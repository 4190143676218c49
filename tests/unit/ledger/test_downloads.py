"""Which source gets the credit for each written byte."""

import pytest

from spegel_gossip.ledger.downloads import MAX_DOWNLOADS, REGISTRY, UNNAMED_PEER, Downloads, SourceKind
from spegel_gossip.oci.digest import Digest

LAYER, SIZE = Digest.of(b"layer"), 100


class Blob:
    def __init__(self, start=0):
        self.downloads = Downloads()
        self.download = self.request(start)

    def request(self, start, *, is_writing=True):
        return self.downloads.requested(LAYER, 0.0, start=start, is_writing=is_writing)

    def relay(self, start, sent, peer):
        relay = self.downloads.open_relay(LAYER, start, SIZE)
        self.receive(peer, sent)
        self.downloads.close_relay(relay, sent, 0.0)

    def receive(self, peer, count, *, is_partial=False):
        self.downloads.received(LAYER, peer, count, 0.0, is_partial=is_partial)

    def write(self, offset):
        self.downloads.written(self.download, offset, SIZE, 0.0, is_stored=offset == SIZE)
        return dict(self.download.sources)


def test_registry_bytes_are_counted_while_they_arrive():
    blob = Blob()

    assert blob.write(40) == {REGISTRY: 40}
    assert blob.downloads.totals == {SourceKind.UPSTREAM: 40}


@pytest.mark.parametrize("is_written_first", [False, True])
def test_pieces_from_several_peers_may_be_reported_before_or_after_they_are_written(is_written_first):
    blob = Blob()
    relay = blob.downloads.open_relay(LAYER, 0, SIZE)
    if is_written_first:
        assert blob.write(SIZE) == {}
    blob.receive("a", 30)
    blob.receive("b", 70, is_partial=True)
    blob.downloads.close_relay(relay, SIZE, 0.0)

    assert blob.write(SIZE) == {"a": 30, "b": 70}
    assert blob.downloads.totals == {SourceKind.COMPLETE: 30, SourceKind.PARTIAL: 70}
    assert blob.download.is_settled


def test_the_rest_of_a_truncated_response_comes_from_the_registry():
    blob = Blob()
    blob.relay(0, 30, "a")
    blob.request(30)

    assert blob.write(SIZE) == {"a": 30, REGISTRY: 70}


def test_pieces_that_the_client_never_got_save_nothing():
    blob = Blob()
    blob.receive("a", 90)

    assert blob.write(SIZE) == {REGISTRY: SIZE}


def test_bytes_that_a_cancelled_pull_dropped_save_nothing():
    blob = Blob()
    blob.relay(0, 60, "a")
    blob.write(20)
    blob.request(20)

    assert blob.write(SIZE) == {"a": 20, REGISTRY: 80}


def test_overlapping_responses_count_once():
    blob = Blob()
    blob.relay(0, 90, "a")
    blob.relay(10, 90, "a")

    assert blob.write(SIZE) == {"a": SIZE}


@pytest.mark.parametrize("has_begun_again", [False, True])
def test_a_discarded_download_is_counted_again_from_its_start(has_begun_again):
    blob = Blob()
    blob.relay(0, SIZE, "corrupt")
    blob.write(90)
    if has_begun_again:
        blob.write(0)
    blob.request(0, is_writing=has_begun_again)

    assert blob.write(SIZE)[REGISTRY] == SIZE


def test_a_download_resumed_after_a_restart_counts_only_the_rest():
    assert Blob(start=70).write(SIZE) == {REGISTRY: 30}


def test_content_from_the_mirrors_cache_is_not_the_registrys():
    blob = Blob()
    blob.downloads.close_relay(blob.downloads.open_relay(LAYER, 0, SIZE), SIZE, 0.0)

    assert blob.write(SIZE) == {UNNAMED_PEER: SIZE}


def test_a_blob_that_is_pulled_again_counts_again():
    blob = Blob()
    blob.write(SIZE)
    blob.download = blob.request(0)
    blob.write(SIZE)

    assert blob.downloads.totals == {SourceKind.UPSTREAM: 2 * SIZE}


def test_the_oldest_download_is_evicted():
    blob = Blob()
    for number in range(MAX_DOWNLOADS):
        blob.downloads.requested(Digest.of(b"%d" % number), 0.0)

    assert blob.downloads.get(LAYER) is None
