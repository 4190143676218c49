from spegel_gossip.oci.digest import Digest
from spegel_gossip.transfer.suspects import BAN_TIMEOUT, MAX_SUSPECT_BLOBS, Suspects

ONE, OTHER = Digest.of(b"one"), Digest.of(b"other")


def corrupted_by(suspects, *senders):
    for name in senders:
        suspects.record_sender(ONE, name)
    return suspects.accuse_senders(ONE)


def test_several_senders_are_suspects_and_a_sole_one_is_banned():
    suspects = Suspects(lambda: 0.0)
    suspects.record_sender(OTHER, "c")

    assert corrupted_by(suspects, "a", "b") == ("a", "b")
    assert suspects.of(ONE) == {"a": False, "b": False}
    assert corrupted_by(suspects, "b") == ("b",)
    assert (suspects.of(ONE), suspects.of(OTHER)) == ({"a": False, "b": True}, {})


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
    assert (corrupted_by(suspects), suspects.of(ONE)) == ((), {})


def test_senders_are_remembered_within_bounds():
    suspects = Suspects(lambda: 0.0)
    digests = [Digest.of(b"%d" % number) for number in range(MAX_SUSPECT_BLOBS + 1)]
    for digest in digests:
        suspects.record_sender(digest, "a")

    assert [suspects.accuse_senders(digest) for digest in digests[:2]] == [(), ("a",)]
