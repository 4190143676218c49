import pytest

from fakes.swim_values import make_claim
from spegel_gossip.swim import codec
from spegel_gossip.swim.claims import Claim
from spegel_gossip.swim.dissemination import DisseminationQueue, transmit_limit
from spegel_gossip.swim.member import MemberState

SIZE = len(codec.encode(make_claim("m1")))


def names_in(taken: list[bytes]) -> list[str]:
    messages = [message for data in taken for message in codec.decode_datagram_untrusted(data)]
    return [message.name for message in messages if isinstance(message, Claim)]


def add(queue: DisseminationQueue, claim: Claim) -> None:
    queue.add(claim.name, codec.encode(claim))


def queue_of(*names: str) -> DisseminationQueue:
    queue = DisseminationQueue(max_claim_bytes=1000)
    for name in names:
        add(queue, make_claim(name))
    return queue


@pytest.mark.parametrize(
    ("multiplier", "n", "limit"), [(3, 0, 0), (3, 1, 3), (3, 99, 6), (4, 8, 4), (4, 1000, 16)]
)
def test_the_transmit_limit_is_that_of_memberlist(multiplier: int, n: int, limit: int) -> None:
    assert transmit_limit(multiplier, n) == limit


def test_the_newest_goes_first_and_then_the_least_sent() -> None:
    queue = queue_of("m1", "m2", "m3")
    assert names_in(queue.take(2 * SIZE, limit=9)) == ["m3", "m2"]
    assert names_in(queue.take(2 * SIZE, limit=9)) == ["m1", "m2"]


def test_a_claim_is_forgotten_after_its_last_transmit() -> None:
    queue = queue_of("m1", "m2", "m3", "m4")
    lengths = [len(queue.take(3 * SIZE, limit=2)) for _ in range(4)]
    assert lengths == [3, 3, 2, 0]
    assert len(queue) == 0


def test_a_newer_claim_replaces_the_older_and_resets_its_transmit_count() -> None:
    queue = queue_of("m1")
    queue.take(SIZE, limit=2)
    add(queue, make_claim("m1", MemberState.SUSPECT))
    taken = [queue.take(SIZE, limit=2) for _ in range(3)]
    claims = [claim for data in taken for one in data for claim in codec.decode_datagram_untrusted(one)]
    assert claims == [make_claim("m1", MemberState.SUSPECT)] * 2


@pytest.mark.parametrize(("room", "taken"), [(4 * SIZE, 4), (4 * SIZE - 1, 3), (SIZE - 1, 0)])
def test_claims_fill_the_available_space_exactly(room: int, taken: int) -> None:
    # memberlist's TestTransmitLimited_GetBroadcasts: four messages that just fit, or just do not.
    assert len(queue_of("m1", "m2", "m3", "m4").take(room, limit=9)) == taken


def test_claims_never_exceed_the_available_space() -> None:
    queue = queue_of(*(f"m{number}" for number in range(9)))
    for room in range(0, 6 * SIZE, 7):
        assert sum(map(len, queue.take(room, limit=99))) <= room


def test_a_claim_that_does_not_fit_does_not_block_smaller_claims() -> None:
    queue = queue_of("m1")
    add(queue, make_claim("a-member-with-quite-a-long-name-1"))
    assert names_in(queue.take(SIZE, limit=9)) == ["m1"]


def test_a_claim_too_large_for_any_datagram_is_left_to_push_pull() -> None:
    queue = DisseminationQueue(max_claim_bytes=SIZE)
    add(queue, make_claim("a-member-with-quite-a-long-name-1"))
    assert len(queue) == 0


def test_a_claim_already_in_the_datagram_is_not_repeated() -> None:
    assert names_in(queue_of("m1", "m2").take(9 * SIZE, limit=9, omit="m2")) == ["m1"]
