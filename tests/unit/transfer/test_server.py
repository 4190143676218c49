from contextlib import ExitStack

from spegel_gossip.transfer.server import Readers

DIGEST = "sha256:" + "ab" * 32


def test_the_partial_upload_limit_does_not_apply_to_complete_copies() -> None:
    readers, is_full = Readers(2), []
    with ExitStack() as stack:
        for number in range(5):
            stack.enter_context(readers.reading(DIGEST, f"whole{number}", is_partial=False))
        for name in "ab":
            is_full.append(readers.is_full("sha256:a"))
            stack.enter_context(readers.reading(f"sha256:{name}", name, is_partial=True))
        is_full += [readers.is_full("sha256:a"), readers.is_full("sha256:nobody reads it")]
    is_full.append(readers.is_full("sha256:a"))
    assert is_full == [False, False, True, False, False]
    assert readers.by_blob() == {}


def test_two_ranges_of_one_reader_are_one_name_until_both_ended() -> None:
    readers = Readers(8)
    with readers.reading(DIGEST, "a", is_partial=True):
        with readers.reading(DIGEST, "a", is_partial=True):
            pass
        assert readers.by_blob() == {DIGEST: ["a"]}
    assert DIGEST not in readers
