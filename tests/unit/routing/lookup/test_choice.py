import random

import pytest

from spegel_gossip.interfaces.routing import Peer
from spegel_gossip.routing.lookup.choice import SKIP_INTERVAL, HolderChoice
from spegel_gossip.swim.address import Address


def peer(name: str, zone: str = "") -> Peer:
    return Peer(name, zone, (Address("10.0.0.1", 29501),))


A, B = peer("a"), peer("b")


@pytest.fixture(params=range(5))
def choice(request: pytest.FixtureRequest) -> HolderChoice:
    return HolderChoice(
        zone="here", rng=random.Random(request.param), fails_over_tcp=lambda name: name == "udp"
    )


def first(choice: HolderChoice, *peers: Peer, now: float = 0.0) -> str:
    return choice.order(peers, now)[0].name


def test_the_own_zone_goes_before_all_others(choice: HolderChoice) -> None:
    far = [peer(f"far-{number}", "there") for number in range(9)]
    assert first(choice, *far, peer("near", "here")) == "near"


def test_everybody_is_named_once(choice: HolderChoice) -> None:
    peers = [peer(f"p{number}", "here" if number % 2 else "") for number in range(20)]
    assert sorted(one.name for one in choice.order(peers, 0.0)) == sorted(one.name for one in peers)


def test_an_unreachable_holder_is_skipped_for_a_while(choice: HolderChoice) -> None:
    choice.record_failure("a", 5.0)
    assert choice.order([A, B], 5.0 + SKIP_INTERVAL - 0.1) == (B,)
    assert choice.order([A], 5.0 + SKIP_INTERVAL) == (A,)


def test_a_member_that_answers_over_udp_only_is_not_named(choice: HolderChoice) -> None:
    assert choice.order([peer("udp"), B], 0.0) == (B,)


def test_every_holder_is_first_at_times(choice: HolderChoice) -> None:
    peers = [peer(f"p{number}") for number in range(10)]
    assert len({first(choice, *peers) for _ in range(200)}) == len(peers)


def test_a_nearer_site_goes_before_the_own_zone() -> None:
    distances = {"tunnel": 0.04, "neighbour": 0.001}
    choice = HolderChoice(
        zone="", rng=random.Random(1), fails_over_tcp=lambda _name: False, distance=distances.__getitem__
    )
    assert first(choice, peer("tunnel"), peer("neighbour", "there")) == "neighbour"
