"""The chart's NetworkPolicy from the manual, on a cluster that enforces it."""

import json
from ipaddress import ip_network

import pytest
import yaml

from kube.documents import code_block
from kube.objects import daemon_set
from kube.policies import DENY_ALL, SCRAPE, ClientPod, cleanup_events, installed_with, push
from kube.release import NAME, NAMESPACE
from lab.images import MIB
from lab.node import STATUS_PORT
from lab.process import wait_until
from lab.stock_registry import HTTPS_PORT, TOKEN_HOST
from lab.tokens import TOKEN_PORT

pytestmark = [pytest.mark.only_on("k3s", "cilium"), pytest.mark.timeout(900)]


def example(cluster):
    """Return the manual's values, for the lab's registry and its private CA."""
    page = "docs/tasks/network.md"
    policy = code_block(page, "registryEgress", language="yaml")
    policy = policy.replace("192.0.2.0/24", str(ip_network(cluster.registry.namespace.address)))
    return yaml.safe_load(policy + code_block("docs/installation.md", "node-ca", language="yaml"))


@pytest.fixture(scope="class", params=[(), (DENY_ALL,)], ids=["alone", "beside deny-all"])
def release(cluster, request):
    with installed_with(cluster, example(cluster), *request.param) as release:
        yield release


class TestTheExample:
    """The tests share a release, which the last one uninstalls."""

    def test_nodes_that_pull_together_share_one_copy(self, cluster, release):
        image, reference = push(cluster, 20 * MIB)
        cluster.registry.forget()

        cluster.apply(daemon_set("together", reference))

        release.wait_rolled_out("together", len(cluster.nodes))
        release.assert_sent_once(image)
        cluster.kubectl("delete", "daemonset/together", "--wait=false")

    def test_the_checks_pass(self, cluster, release):
        cluster.helm("test", NAME, "-n", NAMESPACE)

        cluster.kubectl("delete", "pod", f"{NAME}-test", "-n", NAMESPACE)
        assert release.restarts() == 0

    def test_only_prometheus_reaches_a_mirror_and_only_its_status_port(self, cluster, release):
        prometheus, ordinary = ClientPod(cluster, "monitoring"), ClientPod(cluster, "ordinary")
        # The first node's mirror shares a bridge with the clients, and the second node's does not.
        for node in cluster.nodes[:2]:
            address = release.pods()[node.name]["status"]["podIP"]

            wait_until(lambda to=address: prometheus.open_ports(to), what="the policy to admit the new pod")

            assert prometheus.open_ports(address) == {STATUS_PORT}
            assert "spegel_gossip_" in prometheus.run(SCRAPE, f"http://{address}:{STATUS_PORT}/metrics")
            assert ordinary.open_ports(address) == set()
            assert ordinary.open_ports(node.address) == set()
        cluster.kubectl("delete", "namespace", "monitoring", "ordinary")

    def test_an_outage_is_covered(self, cluster, release):
        first, *others = cluster.nodes
        _, reference = push(cluster)
        first.pull(reference)
        for node in others:
            release.wait_holder(node, reference, first.name)
        release.wait_covered(first, reference)
        cluster.registry.stop()

        cluster.apply(daemon_set("outage", reference))

        release.wait_rolled_out("outage", len(cluster.nodes))
        cluster.kubectl("delete", "daemonset/outage", "--wait=false")

    def test_the_uninstall_leaves_clean_nodes_and_knows_it(self, cluster, release):
        cluster.registry.start()

        release.uninstall()

        assert release.changed_nodes() == []
        release.wait_gone()
        assert cleanup_events(cluster) == ["CleanupComplete"]
        policies = cluster.get("networkpolicies", "-n", NAMESPACE)["items"]
        assert {one["metadata"]["name"] for one in policies} <= {"deny-all"}


def test_without_the_token_service_pulls_work_and_doctor_names_it(cluster):
    values = example(cluster)
    # All of the lab registry's hosts have one address, but its token service has a port of its own.
    values["networkPolicy"]["registryEgress"][0]["ports"] = [{"port": HTTPS_PORT}]
    with installed_with(cluster, values, DENY_ALL) as release:
        first, second, _ = cluster.nodes
        image, reference = push(cluster)
        first.pull(reference)
        release.wait_holder(second, reference, first.name)
        cluster.registry.forget()

        second.pull(reference)

        assert cluster.registry.blob_bytes(image) == 0
        wait_until(
            lambda: "token service" in json.dumps(release.health(first)), what="the token service's finding"
        )
        said = " ".join(release.command(first, "doctor").split())
        assert f"fail at its token service ({TOKEN_HOST}:{TOKEN_PORT}" in said
