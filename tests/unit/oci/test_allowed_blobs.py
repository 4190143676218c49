import pytest

from spegel_gossip.oci import allowed_blobs as module
from spegel_gossip.oci.allowed_blobs import AllowedBlobs
from spegel_gossip.oci.digest import Digest

ONE, TWO = Digest.of(b"one"), Digest.of(b"two")


def test_the_callback_fires_only_when_a_digest_is_first_added() -> None:
    allowed, told = AllowedBlobs(), list[Digest]()
    allowed.on_allowed = told.append
    allowed.add([ONE, ONE])
    allowed.add([ONE, TWO])
    assert told == [ONE, TWO]


def test_the_least_recently_added_digest_is_evicted_first(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "MAX_DIGESTS", 2)
    allowed = AllowedBlobs()
    allowed.add([ONE, TWO])
    allowed.add([ONE, Digest.of(b"three")])
    assert allowed.is_allowed(ONE)
    assert not allowed.is_allowed(TWO)
