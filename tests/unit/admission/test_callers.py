from dataclasses import replace
from ipaddress import ip_address, ip_network

import pytest

from spegel_gossip.admission.callers import Caller, NodeFacts, PodNetwork, Refusal, is_invited, refusal_of
from spegel_gossip.diagnostics.callers import caller_findings
from spegel_gossip.util.findings import Level

USER = 1000


def process(uid):
    return Caller(address=ip_address("127.0.0.1"), is_local=True, uid=uid)


def remote(address):
    return Caller(address=ip_address(address), is_local=False)


OWNERLESS = process(None)
NODE = NodeFacts(mirror=process(0))
POD_NETWORK = PodNetwork(
    node_addresses=frozenset([ip_address("10.0.0.1")]),
    other_clients=[ip_network("fd00::/8"), ip_network("10.0.0.0/31")],
)


@pytest.mark.parametrize("pod_network", [None, POD_NETWORK])
@pytest.mark.parametrize(
    ("caller", "refusal"),
    [
        pytest.param(process(0), None, id="root"),
        pytest.param(process(USER), Refusal.OTHER_USER, id="a user"),
        pytest.param(OWNERLESS, Refusal.UNKNOWN_SOCKET, id="a closed socket"),
        pytest.param(replace(remote("10.0.0.2"), is_local=True), Refusal.UNKNOWN_SOCKET, id="masqueraded"),
    ],
)
def test_a_local_client_must_be_root_and_the_key_stands_in_only_for_an_unknown_socket(
    pod_network, caller, refusal
):
    node = replace(NODE, pod_network=pod_network)

    assert (refusal_of(caller, node), is_invited(caller, node)) == (refusal, False)
    assert refusal_of(replace(caller, has_key=True), node) is (refusal if caller.uid else None)


def test_a_mirror_that_is_not_root_serves_its_own_user_and_root():
    node = NodeFacts(mirror=process(USER))

    assert [refusal_of(process(uid), node) for uid in (USER, 0, USER + 1)] == [None, None, Refusal.OTHER_USER]


def test_a_kernel_that_names_no_owners_makes_local_clients_keyless():
    node = NodeFacts(mirror=OWNERLESS)

    assert (refusal_of(OWNERLESS, node), is_invited(OWNERLESS, node)) == (None, False)


@pytest.mark.parametrize(
    ("address", "is_served", "gets_all"),
    [
        ("10.0.0.1", True, False),
        ("10.0.0.7", True, False),
        ("fd00::1", True, True),
        ("10.0.0.2", False, False),
    ],
)
def test_in_the_pod_network_the_node_is_keyless_and_listed_clients_are_invited(address, is_served, gets_all):
    node, caller = replace(NODE, containerd=remote("10.0.0.7"), pod_network=POD_NETWORK), remote(address)

    assert (refusal_of(caller, node) is None, is_invited(caller, node)) == (is_served, gets_all)


def test_a_registry_port_that_the_operator_has_opened_serves_other_machines():
    assert (refusal_of(remote("10.0.0.2"), NODE), is_invited(remote("10.0.0.2"), NODE)) == (None, True)


@pytest.mark.parametrize(("mirror", "level"), [(process(0), Level.OK), (OWNERLESS, Level.WARN)])
def test_doctor_warns_if_the_kernel_names_no_owners(mirror, level):
    (finding,) = caller_findings(NodeFacts(mirror=mirror), has_pods=True)

    assert finding.level is level
