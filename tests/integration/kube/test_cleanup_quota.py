"""The uninstall in a namespace whose quota is full. tests/kube/test_company_cluster.py has a real quota."""

import pytest

from fakes.virtual_time import SleepingTime
from spegel_gossip.cli.output import print_line
from spegel_gossip.errors import SpegelGossipError
from spegel_gossip.kube import cleanup_quota, cleanup_wait
from spegel_gossip.kube.cleanup_pods import CleanupPod
from spegel_gossip.kube.cleanup_quota import RefusedPods, wait_for_turn

QUOTA = "exceeded quota: team"


@pytest.fixture(autouse=True)
def _virtual_rounds(monkeypatch):
    for module in (cleanup_quota, cleanup_wait):
        monkeypatch.setattr(module, "time", SleepingTime())


def wait(*, nodes, reason):
    """Only the node `a` has a pod, until the Job makes room for that of `b`."""
    admitted = {"a"}
    return cleanup_wait.wait_for_nodes(
        lambda: admitted,
        bool,
        60,
        print_line,
        list_pods=lambda: [CleanupPod(one, frozenset([one]), is_started=True) for one in admitted],
        find_refused=lambda pods: RefusedPods(nodes - len(pods), reason) if nodes > len(pods) else None,
        make_room=lambda: admitted.add("b"),
    )


@pytest.mark.parametrize("reason", [QUOTA, ""])
def test_the_job_makes_room_for_the_last_node(reason):
    assert wait(nodes=2, reason=reason) == {"a", "b"}


@pytest.mark.parametrize(("nodes", "reason"), [(3, QUOTA), (2, "the label team is required")])
def test_a_refusal_that_the_job_cannot_end_is_reported(nodes, reason):
    with pytest.raises(cleanup_wait.NotCleanedError, match=f"{nodes - 1} node.*{reason}"):
        wait(nodes=nodes, reason=reason)


def test_only_the_first_cleaned_pod_asks_whether_to_stand_in_and_it_outlasts_errors():
    listings = [["c", "b"], [], *[["d", "c", "a"]] * 3]
    answers = [None, False, True]

    def needs_stand_in():
        if (answer := answers.pop(0)) is None:
            raise SpegelGossipError("no response")
        return answer

    wait_for_turn("c", lambda: listings.pop(0), "a".__ne__, needs_stand_in)

    assert listings == answers == []


class UninstallEndedError(Exception):
    pass


@pytest.mark.parametrize("listed", [1000, 10, 0], ids=["current", "stale", "failing"])
def test_a_thousand_pods_make_at_most_twenty_lookups_a_second(monkeypatch, listed):
    addresses = [f"pod-{number:03}" for number in range(1000)]
    seconds = 120
    lookups = 0

    def resolve():
        nonlocal lookups
        if cleanup_quota.time.monotonic() > seconds:
            raise UninstallEndedError
        lookups += 1
        return addresses[:listed]

    for address in addresses:
        monkeypatch.setattr(cleanup_quota, "time", SleepingTime())
        with pytest.raises(UninstallEndedError):
            wait_for_turn(address, resolve, bool, lambda: False)

    assert lookups <= 20 * seconds


@pytest.mark.parametrize(("own", "cleaned"), [(0, []), (0, [0, 1]), (700, [700, 701])])
def test_a_pod_stands_in_after_one_lookup_however_many_nodes_fail_their_cleanup(own, cleaned):
    listings = [[f"{number:03}" for number in range(1000)]]

    wait_for_turn(f"{own:03}", listings.pop, lambda address: int(address) in cleaned, lambda: True)

    assert listings == []


def test_nodes_that_dns_does_not_list_are_not_simply_called_unclean(capsys):
    pods = [CleanupPod("n1", frozenset(["a"]), is_started=True)]

    with pytest.raises(cleanup_wait.NotCleanedError):
        cleanup_wait.wait_for_nodes(list, bool, 60, print_line, list_pods=lambda: pods)

    assert "clusterDomain" in capsys.readouterr().err


def test_the_job_is_completed_once_although_a_request_fails():
    failures = [True, False, False]

    def complete_job():
        if failures.pop(0):
            raise SpegelGossipError("no response")

    cleanup_quota.complete_with_retries(complete_job, print_line)

    assert failures == [False]


@pytest.mark.parametrize("stale", [["b"], ["b", "c"], ["b", "c", "gone"]])
def test_in_a_small_cluster_a_pod_that_dns_does_not_list_yet_soon_asks_again(stale):
    listings = [["a", "b", "c"], stale]
    began_at = cleanup_quota.time.monotonic()

    wait_for_turn("a", listings.pop, bool, lambda: True)

    assert cleanup_quota.time.monotonic() - began_at < cleanup_quota.FIRST_STAND_IN_INTERVAL + 10
