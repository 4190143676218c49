"""The chart with `podImages`. tests/kube/test_builds.py has real builds behind its Service."""

import ipaddress

import click
import pytest

from deploy.rendered import NODES, arguments_of, check_rendered, config_of, named
from deploy.variants import BUILDS
from spegel_gossip.admission.pods import ListedRepositories

SERVICE = "mirror-spegel-gossip-pods"
POD_NETWORK = "--set=hostNetwork=false,networkPolicy.enabled=true"
CILIUM = "--set=networkPolicy.cilium.enabled=true"
MOVED = "--set=service.pods.port=6000"


@pytest.mark.parametrize("policy", [POD_NETWORK, CILIUM])
def test_without_repositories_the_other_values_change_nothing(render, policy):
    objects = render(policy, MOVED, "--set=spegelGossip.podClients={10.244.0.0/16}")

    assert objects == render(policy)
    assert SERVICE not in [one["metadata"]["name"] for one in objects]
    assert [one for one in arguments_of(objects, NODES[0]) if one.startswith("--pod-")] == []


@pytest.mark.parametrize("node", NODES)
def test_the_mirror_serves_the_repositories_to_the_ranges_on_its_own_address(render, node):
    config = config_of(render(BUILDS, MOVED), node)

    assert (config.pod_listen.host, config.pod_listen.port) == (node["ADDRESS"], 6000)
    assert config.pod_images == (ListedRepositories.parse("docker.io/library/"),)
    assert list(config.pod_clients) == [ipaddress.ip_network(one) for one in ("10.244.0.0/16", "fd00::/48")]


def test_builds_keep_their_address_when_the_mirrors_move_to_another_port(render):
    objects = render(BUILDS, MOVED)

    service = named(objects, "Service", SERVICE)["spec"]
    pod = named(objects, "DaemonSet")["spec"]["template"]
    ports = {one["name"]: one["containerPort"] for one in pod["spec"]["containers"][0]["ports"]}
    assert [(one["port"], ports[one["targetPort"]]) for one in service["ports"]] == [(21504, 6000)]
    assert service["selector"].items() <= pod["metadata"]["labels"].items()
    assert service["sessionAffinity"] == "ClientIP"


@pytest.mark.parametrize(("version", "expected"), [("1.33.4", None), ("1.34.1-gke.100", "PreferSameNode")])
def test_the_service_prefers_the_builds_own_node_where_kubernetes_can(render, version, expected):
    service = named(render(BUILDS, f"--kube-version={version}"), "Service", SERVICE)

    assert service["spec"].get("trafficDistribution") == expected


def test_values_from_before_the_feature_get_the_default_port(render):
    assert config_of(render(BUILDS, "--set=service.pods=null"), NODES[0]).pod_listen.port == 21504


@pytest.mark.parametrize(
    ("value", "message"),
    [
        ("spegelGossip.podClients=[]", "podImages needs the address ranges of your pods"),
        ("spegelGossip.podClients=null", "podImages needs the address ranges of your pods"),
        ('spegelGossip.podClients=["10.244.0.0"]', "podClients"),
        ('spegelGossip.podImages=[".*"]', "does not begin with a registry's name"),
        ('spegelGossip.podImages=["library/alpine"]', "does not begin with a registry's name"),
        ('spegelGossip.podImages=["docker.io/*"]', "end the entry at the slash"),
        ('spegelGossip.podImages=[""]', "podImages"),
        ("service.pods.port=21502", "service.pods.port must differ"),
    ],
)
def test_the_chart_refuses_values_that_cannot_work(render, value, message):
    valid = '--set-json=spegelGossip={"podImages":["docker.io/"],"podClients":["10.244.0.0/16"]}'

    with pytest.raises(ValueError, match=message):
        render(valid, f"--set-json={value}")


def test_the_chart_accepts_each_way_to_name_a_registry(render):
    entries = [r"^docker\.io/library/", "quay.io/(fedora|centos)/", "ghcr.io", "localhost/a", "cache:5000/a"]

    objects = render(BUILDS, "--set=spegelGossip.podImages={" + ",".join(entries).replace("\\", r"\\") + "}")

    assert config_of(objects, NODES[0]).pod_images == tuple(map(ListedRepositories.parse, entries))


def test_a_cluster_that_serves_no_builds_may_use_their_port_for_something_else(render):
    assert config_of(render("--set=service.metrics.port=21504"), NODES[0]).status_listen.port == 21504


@pytest.mark.parametrize("value", ["podImages={docker.io/(}", "podClients={10.244.0.0/99}"])
def test_the_installer_refuses_what_only_the_mirror_can_parse(render, value):
    with pytest.raises(click.UsageError, match="the mirror would refuse these values"):
        check_rendered(render, BUILDS, f"--set=spegelGossip.{value}")


def added_rules(render, kind, policy):
    before, after = (named(render(policy, MOVED, *more), kind)["spec"] for more in ([], [BUILDS]))
    return [[rule for rule in after[way] if rule not in before[way]] for way in ("ingress", "egress")]


def test_the_network_policy_opens_only_that_port(render):
    ingress, egress = added_rules(render, "NetworkPolicy", POD_NETWORK)

    ports = [{"port": 6000, "protocol": "TCP"}]
    ranges = [{"ipBlock": {"cidr": one}} for one in ("10.244.0.0/16", "fd00::/48")]
    mirrors = {"podSelector": named(render(), "DaemonSet")["spec"]["selector"]}
    assert ingress == [{"from": [{"namespaceSelector": {}}, *ranges], "ports": ports}]
    assert egress == [{"to": [mirrors], "ports": ports}]


def test_the_cilium_policy_opens_that_port_only_within_the_cluster(render):
    ingress, egress = added_rules(render, "CiliumClusterwideNetworkPolicy", CILIUM)

    ports = [{"ports": [{"port": "6000", "protocol": "TCP"}]}]
    assert ingress == [{"fromEntities": ["cluster"], "toPorts": ports}]
    assert egress == [{"toEntities": ["remote-node"], "toPorts": ports}]
