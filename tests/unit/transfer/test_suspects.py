import pytest

from spegel_gossip.oci.digest import Digest
from spegel_gossip.transfer.suspects import BAN_TIMEOUT, MAX_SUSPECT_BLOBS, CopyVerdict, Suspects

ONE, OTHER = Digest.of(b"one"), Digest.of(b"other")


def corrupted_by(suspects, *senders):
    for name in senders:
        suspects.record_sender(ONE, name)
    return suspects.accuse_senders(ONE)


def test_only_the_senders_of_the_corrupt_blob_are_suspects():
    suspects = Suspects(lambda: 0.0)
    suspects.record_sender(OTHER, "c")

    assert corrupted_by(suspects, "a", "b") == ("a", "b")
    assert (suspects.of(ONE), suspects.of(OTHER), suspects.names()) == (["a", "b"], [], {"a", "b"})


@pytest.mark.parametrize(
    ("verdict", "other_sender", "is_at_fault"),
    [
        (CopyVerdict.CORRUPT, "b", True),
        (CopyVerdict.INTACT, None, True),
        (CopyVerdict.INTACT, "b", False),
        (CopyVerdict.INTACT, "registry", False),
        (CopyVerdict.RELAYED, None, False),
    ],
)
def test_a_verdict_clears_a_sender_that_need_not_be_at_fault(verdict, other_sender, is_at_fault):
    suspects = Suspects(lambda: 0.0)
    if other_sender == "registry":
        suspects.record_registry(ONE)
    elif other_sender:
        suspects.record_sender(ONE, other_sender)
    corrupted_by(suspects, "a")

    suspects.record_verdict(ONE, "a", verdict)

    assert ("a" in suspects.of(ONE), "a" in suspects.names()) == (is_at_fault, is_at_fault)


def test_a_sender_that_relays_a_corrupt_blob_again_is_avoided_but_not_blamed():
    suspects = Suspects(lambda: 0.0)
    for _ in range(2):
        corrupted_by(suspects, "a")
        suspects.record_verdict(ONE, "a", CopyVerdict.RELAYED)

    assert (suspects.of(ONE), suspects.names()) == (["a"], set())


def test_a_ban_ends():
    now = 0.0
    suspects = Suspects(lambda: now)
    corrupted_by(suspects, "a")

    now = BAN_TIMEOUT - 1
    assert suspects.names() == {"a"}
    now = BAN_TIMEOUT
    assert suspects.names() == set()


def test_a_corrupt_blob_from_the_registry_accuses_no_peer():
    suspects = Suspects(lambda: 0.0)
    assert (corrupted_by(suspects), suspects.of(ONE)) == ((), [])


def test_senders_are_remembered_within_bounds():
    suspects = Suspects(lambda: 0.0)
    digests = [Digest.of(b"%d" % number) for number in range(MAX_SUSPECT_BLOBS + 1)]
    for digest in digests:
        suspects.record_sender(digest, "a")

    assert [suspects.accuse_senders(digest) for digest in digests[:2]] == [(), ("a",)]
