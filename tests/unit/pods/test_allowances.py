from spegel_gossip.oci.reference import Reference
from spegel_gossip.pods.allowances import MAX_NAMES, MAX_PULLS, NAME_INTERVAL, PULL_INTERVAL, Allowance

NAMES = [Reference.parse(f"base:{number}") for number in range(MAX_NAMES + 1)]


def test_only_a_further_name_is_refused_and_only_for_a_while():
    allowance = Allowance()

    assert [allowance.take_name(name, 0) for name in NAMES] == [True] * MAX_NAMES + [False]
    assert allowance.take_name(NAMES[0], 1)
    assert allowance.take_name(NAMES[-1], NAME_INTERVAL)


def test_pulls_come_back_when_they_are_old_or_were_not_counted():
    allowance = Allowance()

    assert [allowance.take_pull(at) for at in range(MAX_PULLS + 1)] == [True] * MAX_PULLS + [False]
    allowance.return_pull()
    assert allowance.pulls_left(MAX_PULLS) == 1
    assert allowance.pulls_left(PULL_INTERVAL + 1) == 3
