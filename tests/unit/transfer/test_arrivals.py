from spegel_gossip.oci.digest import Digest
from spegel_gossip.transfer.arrivals import MAX_ARRIVALS, Arrivals, Origin

LAYER, CONFIG, OTHER = (Digest.of(name) for name in (b"layer", b"config", b"other"))


def origins(*, upstream: int = 0, complete: int = 0, partial: int = 0) -> dict[Origin, int]:
    return {Origin.UPSTREAM: upstream, Origin.COMPLETE: complete, Origin.PARTIAL: partial}


def test_bytes_not_sent_by_peers_are_attributed_to_the_registry() -> None:
    arrivals = Arrivals()
    arrivals.requested(LAYER, 1.0)
    arrivals.opened(LAYER)
    arrivals.received(LAYER, 30, Origin.PARTIAL)
    arrivals.received(LAYER, 20, Origin.COMPLETE)
    arrivals.closed(LAYER)

    arrivals.added(LAYER, 100, 4.0)

    assert arrivals.totals == origins(upstream=50, complete=20, partial=30)
    arrived = arrivals.take([LAYER])
    assert arrived is not None
    assert (arrived.digests, arrived.bytes, arrived.from_peers) == ((LAYER,), 100, 50)
    assert (arrived.started_at, arrived.ended_at) == (1.0, 4.0)


def test_bytes_that_are_counted_after_the_blob_is_here_are_not_the_registrys() -> None:
    arrivals = Arrivals()
    arrivals.requested(LAYER, 1.0)
    arrivals.opened(LAYER)

    # containerd commits the moment it has the last byte; the stream's end is noticed later.
    arrivals.added(LAYER, 100, 2.0)
    assert arrivals.take([LAYER]) is None
    assert arrivals.is_pending([LAYER])
    arrivals.received(LAYER, 100, Origin.COMPLETE)
    arrivals.closed(LAYER)

    assert arrivals.totals == origins(complete=100)


def test_an_unrequested_blob_is_not_counted() -> None:
    arrivals = Arrivals()

    arrivals.added(LAYER, 100, 1.0)

    assert not arrivals.totals
    assert arrivals.take([LAYER]) is None
    assert not arrivals.has_unreported


def test_bytes_sent_twice_are_counted_once() -> None:
    arrivals = Arrivals()
    arrivals.requested(LAYER, 1.0)
    arrivals.received(LAYER, 90, Origin.PARTIAL)
    arrivals.received(LAYER, 90, Origin.COMPLETE)
    arrivals.added(LAYER, 100, 2.0)

    assert arrivals.totals == origins(complete=90, partial=10)


def test_content_served_from_memory_is_not_attributed_to_the_registry() -> None:
    arrivals = Arrivals()
    arrivals.requested(LAYER, 1.0)
    arrivals.attribute_to_peers(LAYER, 100)
    arrivals.attribute_to_peers(LAYER, 100)
    arrivals.added(LAYER, 100, 2.0)

    assert arrivals.totals == origins(complete=100)


def test_an_image_is_reported_once_and_only_when_complete() -> None:
    arrivals = Arrivals()
    for digest in (LAYER, CONFIG):
        arrivals.requested(digest, 1.0)
    arrivals.added(LAYER, 100, 2.0)
    assert arrivals.take([LAYER, CONFIG, OTHER]) is None

    arrivals.added(CONFIG, 7, 3.0)

    arrived = arrivals.take([LAYER, CONFIG, OTHER])
    assert arrived is not None
    assert arrived.by_origin == origins(upstream=107)
    assert arrivals.take([LAYER, CONFIG, OTHER]) is None
    assert not arrivals.has_unreported


def test_a_blob_that_was_collected_and_is_pulled_again_counts_again() -> None:
    arrivals = Arrivals()
    for started_at in (1.0, 5.0):
        arrivals.requested(LAYER, started_at)
        arrivals.added(LAYER, 100, started_at + 1)
        assert arrivals.take([LAYER]) is not None
        arrivals.removed(LAYER)

    assert arrivals.totals == origins(upstream=200)


def test_progress_is_available_during_a_download() -> None:
    arrivals = Arrivals()
    arrivals.requested(LAYER, 1.0)
    arrivals.requested(CONFIG, 1.0)
    arrivals.received(LAYER, 40, Origin.PARTIAL)
    arrivals.added(CONFIG, 7, 2.0)

    assert arrivals.bytes_by_origin([LAYER, CONFIG, OTHER]) == origins(upstream=7, partial=40)
    assert arrivals.upstream_and_peers([LAYER, CONFIG, OTHER]) == (7, 40)
    assert arrivals.upstream_and_peers() == (7, 0)


def test_a_layer_that_came_with_another_image_is_no_part_of_the_last_pull() -> None:
    arrivals = Arrivals()
    for digest, started_at in ((OTHER, 1.0), (CONFIG, 500.0), (LAYER, 501.0)):
        arrivals.requested(digest, started_at)
        arrivals.added(digest, 100, started_at + 3)

    pull = arrivals.last_pull([OTHER, CONFIG, LAYER], 900.0)

    assert pull is not None
    assert set(pull.digests) == {CONFIG, LAYER}
    assert (pull.started_at, pull.ended_at) == (500.0, 504.0)
    assert arrivals.last_pull([Digest.of(b"unasked")], 900.0) is None


def test_the_table_is_bounded_and_evicted_blobs_are_ignored() -> None:
    arrivals = Arrivals()
    digests = [Digest.of(b"%d" % number) for number in range(MAX_ARRIVALS + 10)]
    for digest in digests:
        arrivals.requested(digest, 1.0)
        arrivals.added(digest, 1, 2.0)

    arrived = arrivals.take(digests)

    assert arrived is not None
    assert len(arrived.digests) == MAX_ARRIVALS
    assert not arrivals.has_unreported
