from spegel_gossip.oci.digest import Digest
from spegel_gossip.routing.swarm.downloads import Downloads
from spegel_gossip.routing.swarm.slots import (
    EMPTY_RESPONSES_TTL,
    MAX_EMPTY_RESPONSES,
    MAX_REMEMBERED,
    QUEUED_LEASE_TIMEOUT,
    EmptyResponses,
    Slots,
)

BLOB, OTHER = Digest.of(b"one"), Digest.of(b"other")
TWICE = range(MAX_EMPTY_RESPONSES)


def test_the_third_empty_response_is_refused_and_resets_the_count() -> None:
    answers = EmptyResponses()
    for _ in TWICE:
        assert not answers.is_limit_reached(BLOB, 0.0)
        answers.add(BLOB, 0.0)

    assert not answers.is_limit_reached(OTHER, 0.0)
    assert answers.is_limit_reached(BLOB, 0.0)
    assert not answers.is_limit_reached(BLOB, 0.0)


def test_old_empty_responses_do_not_count_against_a_new_pull() -> None:
    answers = EmptyResponses()
    for _ in TWICE:
        answers.add(BLOB, 0.0)

    assert not answers.is_limit_reached(BLOB, EMPTY_RESPONSES_TTL)


def test_empty_answers_are_remembered_within_bounds() -> None:
    answers = EmptyResponses()
    for _ in TWICE:
        answers.add(BLOB, 0.0)
    for number in range(MAX_REMEMBERED):
        answers.add(Digest.of(str(number).encode()), 0.0)

    assert not answers.is_limit_reached(BLOB, 0.0)


def test_a_blob_yields_its_slot_at_most_twice() -> None:
    slots = Slots(Downloads())
    assert all(slots.may_yield(BLOB, 0.0) for _ in TWICE)
    assert not slots.may_yield(BLOB, 0.0)
    assert slots.may_yield(OTHER, 1.0)
    assert slots.may_yield(BLOB, EMPTY_RESPONSES_TTL + 1.0)
    slots.began(BLOB)
    assert all(slots.may_yield(BLOB, EMPTY_RESPONSES_TTL + 2.0) for _ in TWICE)


def waiting(*, begun: bool = False) -> Slots:
    """Return the slots of a node with one leased download, which has bytes if `begun` is set."""
    downloads = Downloads()
    downloads.requested(OTHER, offset=0, total=100, now=0.0)
    downloads.leased(OTHER, 7, now=0.0)
    downloads.changed(OTHER, offset=int(begun), total=100, now=0.0)
    return Slots(downloads)


def test_a_slot_is_yielded_to_another_blobs_lease_without_bytes() -> None:
    assert waiting().must_yield(BLOB, 1.0)
    assert not waiting().must_yield(OTHER, 1.0)
    assert not waiting(begun=True).must_yield(BLOB, 1.0)


def test_one_response_per_second_ends_early_for_a_queued_lease() -> None:
    slots = waiting()
    assert not slots.must_end_midway(BLOB, QUEUED_LEASE_TIMEOUT - 0.1), "its request may be on its way"
    assert slots.must_end_midway(BLOB, QUEUED_LEASE_TIMEOUT)
    assert not slots.must_end_midway(BLOB, 2 * QUEUED_LEASE_TIMEOUT - 0.1)
    assert slots.must_end_midway(BLOB, 2 * QUEUED_LEASE_TIMEOUT)
    assert not waiting(begun=True).must_end_midway(BLOB, 10.0)
