"""The chart's network policies. tests/kube/test_cilium.py shows what Cilium makes of them.

These renders cannot see the running pods, so they have the previous release's ports too.
"""

import json

import pytest

ANY_NAMESPACE = {"key": "k8s:io.kubernetes.pod.namespace", "operator": "Exists"}
OWN_NAMESPACE = {"key": "k8s:io.kubernetes.pod.namespace", "operator": "In", "values": ["images"]}
APP = {"key": "k8s:app", "operator": "In", "values": ["prometheus"]}
NO_TEAM = {"key": "k8s:io.cilium.k8s.namespace.labels.team", "operator": "DoesNotExist"}
BY_APP = {"matchLabels": {"app": "prometheus"}}
WITHOUT_TEAM = {"matchExpressions": [{"key": "team", "operator": "DoesNotExist"}]}
BLOCK = {"cidr": "192.0.2.0/24", "except": ["192.0.2.8/29"]}


def host_policy(render, name, value):
    objects = render(
        "--set=networkPolicy.cilium.enabled=true", f"--set-json=networkPolicy.{name}={json.dumps(value)}"
    )
    return next(one["spec"] for one in objects if one["kind"] == "CiliumClusterwideNetworkPolicy")


def pods(*expressions):
    return {"fromEndpoints": [{"matchExpressions": [*expressions]}]}


def test_each_peer_of_metrics_from_means_what_it_means_in_a_network_policy(render):
    cases = [
        ({"namespaceSelector": {}}, pods(ANY_NAMESPACE)),
        ({"podSelector": {}}, pods(OWN_NAMESPACE)),
        ({"podSelector": BY_APP}, pods(OWN_NAMESPACE, APP)),
        ({"podSelector": BY_APP, "namespaceSelector": None}, pods(OWN_NAMESPACE, APP)),
        ({"podSelector": BY_APP, "namespaceSelector": {"matchLabels": {}}}, pods(ANY_NAMESPACE, APP)),
        ({"podSelector": BY_APP, "namespaceSelector": WITHOUT_TEAM}, pods(ANY_NAMESPACE, NO_TEAM, APP)),
        ({"ipBlock": BLOCK}, {"fromCIDRSet": [BLOCK]}),
    ]

    rules = host_policy(render, "metricsFrom", [peer for peer, _ in cases])["ingress"]

    port = {"toPorts": [{"ports": [{"port": "21502", "protocol": "TCP"}]}]}
    assert [rule for rule in rules if "fromEntities" not in rule] == [source | port for _, source in cases]


@pytest.mark.parametrize(
    ("peer", "message"),
    [
        ({}, "either selectors"),
        ({"ipBlock": BLOCK, "podSelector": {}}, "either selectors"),
        ({"namespaceSelector": {}, "podselector": BY_APP}, "no key podselector"),
        ({"namespaceSelector": {"team": "a"}}, "no key team"),
    ],
)
def test_a_peer_that_a_network_policy_would_refuse_is_refused(render, peer, message):
    with pytest.raises(ValueError, match=message):
        host_policy(render, "metricsFrom", [peer])


def test_the_nodes_networks_get_only_the_peer_port_in_both_directions(render):
    networks = ["10.0.0.0/16", "fd00::/64"]

    policy = host_policy(render, "cilium.nodeCIDRs", networks)

    ports = [{"ports": [{"port": "21501", "protocol": one} for one in ("UDP", "TCP")]}]
    for direction, key in (("ingress", "fromCIDR"), ("egress", "toCIDR")):
        assert [rule for rule in policy[direction] if key in rule] == [{key: networks, "toPorts": ports}]


def test_an_address_without_a_prefix_is_no_network_of_nodes(render):
    with pytest.raises(ValueError, match="nodeCIDRs"):
        host_policy(render, "cilium.nodeCIDRs", ["10.0.0.1"])


@pytest.mark.parametrize(("value", "hooks"), [("true", ["post-delete"]), ("false", [])])
def test_the_cleanup_brings_its_own_policy_also_on_the_host_network(render, value, hooks):
    policies = [
        one for one in render(f"--set=cleanup.networkPolicy={value}") if one["kind"] == "NetworkPolicy"
    ]

    assert [one["metadata"]["annotations"]["helm.sh/hook"] for one in policies] == hooks
