import random

from fakes.swim_values import address_of, make_claim, make_record
from spegel_gossip.swim.member import MemberState
from spegel_gossip.swim.members import MemberTable


def test_the_indexes_list_exactly_the_live_peers_after_any_changes() -> None:
    rng, table = random.Random(1), MemberTable(make_claim("n0"), max_members=8)
    names = [f"n{number}" for number in range(8)]
    for _ in range(200):
        table.put(make_claim(rng.choice(names), rng.choice(list(MemberState))), 0)

        live = {entry.name for entry in table if entry.member.is_live} - {"n0"}
        assert sorted(entry.name for entry in table.sample(8, rng)) == sorted(live)
        assert {name for name in names if table.at_address(address_of(name))} == live
        chosen = table.sample(1, rng, excluding=lambda entry: entry.name != "n1")
        assert {entry.name for entry in chosen} == live & {"n1"}


def test_a_reused_address_stays_with_its_new_member_when_the_old_one_dies() -> None:
    table = MemberTable(make_claim("n0"), max_members=8)
    table.put(make_claim("n1"), 0)
    successor = table.put(make_claim("n2", record=make_record("n2", address=address_of("n1"))), 0)

    table.put(make_claim("n1", MemberState.DEAD), 0)

    assert table.at_address(address_of("n1")) is successor


def test_only_an_ex_member_has_an_age() -> None:
    table = MemberTable(make_claim("n0"), max_members=8)

    alive = table.put(make_claim("n1", age=5), 10)
    dead = table.put(make_claim("n2", MemberState.DEAD, age=5), 10)

    assert [(one.since_at, one.claim(20).age) for one in (alive, dead)] == [(10, 0), (5, 15)]
