"""`cleanup taint` against a scripted API server. tests/kube/test_new_nodes.py runs it on Kubernetes."""

import pytest

from fakes.virtual_time import SleepingTime
from integration.membership.discovery import api_server as api
from spegel_gossip.cli.output import print_line
from spegel_gossip.kube import taint_policy
from spegel_gossip.kube.taint_policy import TaintPolicy
from spegel_gossip.kube.taints import StartupTaint
from spegel_gossip.net.api_server import ApiRequestError

OURS = {"key": "ours", "effect": "NoSchedule"}
FOUND, MISSING = api.body({}), api.body({}, 404)
TAINTED = api.body(api.node("any", OURS))


@pytest.fixture
def server(monkeypatch):
    monkeypatch.setattr(taint_policy, "time", SleepingTime())
    monkeypatch.setattr(taint_policy, "POLICY_LAG", taint_policy.POLICY_INTERVAL)  # one watch
    with api.running(api.ApiServer()) as server:
        server.node_lists = [api.node_list(api.node("old"), api.node("joining", OURS))]
        server.watches = [api.changes(("ADDED", api.node("late", OURS)))]
        yield server


def remove_unless_bound(server):
    def configure(configuration):
        configuration.host = server.url

    policy = TaintPolicy("images", "policy", configure=configure)
    return taint_policy.remove_unless_bound(policy, StartupTaint("ours", configure=configure), print_line)


@pytest.mark.parametrize("responses", [[FOUND], [MISSING, FOUND]], ids=["v1", "v1beta1"])
def test_nothing_is_removed_while_any_version_of_the_policy_is_bound(server, responses):
    server.lists = responses

    assert not remove_unless_bound(server)
    assert server.patches == []


def test_a_failed_request_does_not_count_as_a_deleted_policy(server):
    server.lists = [MISSING, api.body({}, 503)]

    with pytest.raises(ApiRequestError, match="503"):
        remove_unless_bound(server)


@pytest.mark.parametrize(("afterwards", "is_done"), [(MISSING, True), (FOUND, False)], ids=["gone", "back"])
def test_nodes_that_joined_before_or_just_after_the_deletion_lose_the_taint(server, afterwards, is_done):
    server.lists = [MISSING, MISSING, *[TAINTED] * 4, afterwards]

    assert remove_unless_bound(server) == is_done
    assert len(server.patches) == 2
    assert {"/api/v1/nodes/joining", "/api/v1/nodes/late"} <= {path for path, _ in server.asked}
