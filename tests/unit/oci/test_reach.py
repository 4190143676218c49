import pytest

from spegel_gossip.oci import reach as module
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.reach import Reach

ONE, TWO = Digest.of(b"one"), Digest.of(b"two")


def test_the_callback_fires_only_when_a_digest_is_first_added() -> None:
    reach, told = Reach(), list[Digest]()
    reach.on_reached = told.append
    reach.add([ONE, ONE])
    reach.add([ONE, TWO])
    assert told == [ONE, TWO]


def test_the_least_recently_added_digest_is_evicted_first(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "MAX_DIGESTS", 2)
    reach = Reach()
    reach.add([ONE, TWO])
    reach.add([ONE, Digest.of(b"three")])
    assert reach.is_reached(ONE)
    assert not reach.is_reached(TWO)
