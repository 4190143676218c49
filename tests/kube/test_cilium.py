"""The chart and the installer under real Cilium. The tests of a class share one release, in their order."""

import json
from contextlib import contextmanager, suppress
from ipaddress import ip_network

import pytest
import yaml

from kube.documents import code_block, command
from kube.objects import daemon_set
from kube.policies import (
    DENY_ALL,
    SCRAPE,
    ClientPod,
    cleanup_events,
    host_firewall,
    host_policy,
    installed_with,
    namespace,
    push,
)
from kube.release import IMAGE, NAME, NAMESPACE, Release
from lab.images import MIB
from lab.node import MIRROR_PORT, PEER_PORT, STATUS_PORT
from lab.process import BASE_PYTHON, CommandError, wait_until
from lab.registry import HOST

pytestmark = pytest.mark.only_on("cilium")

INSTALL = command("README.md", "scripts/install")
NODE_NETWORK = "10.77.0.8/29"
"""The first five nodes, without the registry and the DNS servers."""

COUNT_BYTES = """
import sys, urllib.request
try:
    direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    print(len(direct.open(sys.argv[1], timeout=10).read()))
except OSError:
    print(0)
"""


@contextmanager
def for_the_installer(cluster):
    """Yield the release that a test will install with the installer, and remove it afterwards."""
    release = Release(cluster, IMAGE)
    release.remember_hosts()
    try:
        yield release
    finally:
        cluster.helm("uninstall", NAME, "-n", NAMESPACE, "--ignore-not-found")
        cluster.kubectl("delete", "namespace", NAMESPACE)


def assert_a_herd_takes_one_copy(cluster, release):
    image, reference = push(cluster, 20 * MIB)
    cluster.registry.forget()
    cluster.apply(daemon_set("herd", reference))
    release.wait_rolled_out("herd", len(cluster.nodes))
    cluster.kubectl("delete", "daemonset/herd")
    release.assert_sent_once(image)


def bytes_served(machine, url):
    """Ask from a process on the machine, because Cilium translates addresses only in its node's cgroup."""
    return int(machine.run(BASE_PYTHON, "-c", COUNT_BYTES, url))


class TestANamespaceThatDeniesAllTraffic:
    @pytest.fixture(scope="class")
    @classmethod
    def release(cls, cluster):
        cluster.apply(namespace(NAMESPACE), DENY_ALL)
        with for_the_installer(cluster) as release:
            yield release

    def test_the_default_install_shares_one_copy_without_dns_or_saved_peers(self, cluster, release):
        for node in cluster.nodes:
            node.machine.run("rm", "-rf", "/var/lib/spegel-gossip")
        dns = {"toCIDR": [str(ip_network(cluster.dns.address))], "toPorts": [{"ports": [{"port": "53"}]}]}
        with host_policy(cluster, enableDefaultDeny={"egress": False}, egressDeny=[dns]):
            wait_until(
                lambda: not any(node.reaches(cluster.dns.address, 53) for node in cluster.nodes),
                what="the policy to block the cluster's DNS",
            )

            assert "spegel-gossip is installed" in cluster.shell(INSTALL)

            release.wait_ready(len(cluster.nodes))
            assert_a_herd_takes_one_copy(cluster, release)
        # Without a token, the mirror cannot have used the API server either.
        assert not any(pod["spec"]["automountServiceAccountToken"] for pod in release.pods().values())

    def test_the_uninstall_learns_that_the_nodes_are_clean(self, cluster, release):
        release.uninstall()

        assert release.changed_nodes() == []
        assert cleanup_events(cluster) == ["CleanupComplete"]
        policies = cluster.get("networkpolicies", "-n", NAMESPACE)["items"]
        assert [one["metadata"]["name"] for one in policies] == ["deny-all"]


class TestThePodNetworkWithoutAPolicy:
    @pytest.fixture(scope="class")
    @classmethod
    def release(cls, cluster):
        with for_the_installer(cluster) as release:
            yield release

    def test_the_installer_names_an_unserved_host_port_and_passes_once_it_is_served(self, cluster, release):
        install = f"{INSTALL} --set hostNetwork=false"
        trial_node = cluster.nodes[-1]
        trial_node.restart_agent(replaces_kube_proxy=False)
        try:
            with pytest.raises(CommandError, match=f"hostPort 127.0.0.1:{MIRROR_PORT}"):
                cluster.shell(install)
            _, bypassing_image = push(cluster)
            trial_node.pull(bypassing_image)
        finally:
            trial_node.restart_agent(replaces_kube_proxy=True)

        assert "spegel-gossip is installed" in cluster.shell(install)

    def test_nodes_share_one_copy(self, cluster, release):
        release.wait_ready(len(cluster.nodes))

        assert_a_herd_takes_one_copy(cluster, release)

    def test_only_its_own_node_reads_from_a_mirror_and_any_pod_scrapes_it(self, cluster, release):
        holder, without_image, other_node = cluster.nodes
        image, reference = push(cluster)
        holder.pull(reference)
        layer = image.blobs[-1]
        release.wait_holder(without_image, layer.digest, holder.name)
        repository = reference.removeprefix(f"{HOST}/").removesuffix(":v1")
        pod = ClientPod(cluster, "ordinary")

        def layer_at(address):
            return f"http://{address}:{MIRROR_PORT}/v2/{repository}/blobs/{layer.digest}?ns={HOST}"

        for node in (holder, without_image):
            mirror = release.pods()[node.name]["status"]["podIP"]
            assert bytes_served(node.machine, layer_at("127.0.0.1")) == layer.size
            # Cilium does forward the port, so it is the mirror that refuses.
            cluster.workstation.connect(node.address, MIRROR_PORT).close()
            cluster.workstation.run("ip", "route", "replace", mirror, "via", node.address)
            for address in (node.address, mirror):
                assert bytes_served(cluster.workstation, layer_at(address)) == 0
                assert bytes_served(other_node.machine, layer_at(address)) == 0
                assert int(pod.run(COUNT_BYTES, layer_at(address))) == 0
            assert "spegel_gossip_" in pod.run(SCRAPE, f"http://{mirror}:{STATUS_PORT}/metrics")
        cluster.kubectl("delete", "namespace", "ordinary")


class TestTheHostFirewall:
    @pytest.fixture(scope="class")
    @classmethod
    def values(cls):
        example = code_block("docs/tasks/network.md", "nodeCIDRs", language="yaml")
        return yaml.safe_load(example.replace("10.0.0.0/16", NODE_NETWORK))

    @pytest.fixture(scope="class")
    @classmethod
    def release(cls, cluster, values):
        with host_firewall(cluster), installed_with(cluster, values) as release:
            yield release

    def test_nodes_share_one_copy_and_an_outside_machine_reaches_no_port(self, cluster, release):
        assert_a_herd_takes_one_copy(cluster, release)

        for port in (PEER_PORT, STATUS_PORT):
            with pytest.raises(TimeoutError):
                cluster.workstation.connect(cluster.server.address, port, timeout=2).close()

    def test_metrics_from_admits_what_a_network_policy_would(self, cluster, release, values):
        pods = {where: ClientPod(cluster, where) for where in ("monitoring", "ordinary", NAMESPACE)}
        by_label = {"matchLabels": {"app": "client"}}
        others = {"key": "kubernetes.io/metadata.name", "operator": "NotIn", "values": ["monitoring"]}
        cases = [
            (values["networkPolicy"]["metricsFrom"][0], {"monitoring"}),
            ({"namespaceSelector": {}}, {*pods}),
            ({"podSelector": by_label}, {NAMESPACE}),
            (
                {"podSelector": by_label, "namespaceSelector": {"matchExpressions": [others]}},
                {"ordinary", NAMESPACE},
            ),
            ({"ipBlock": {"cidr": str(ip_network(cluster.workstation.address))}}, {"outside"}),
        ]
        address = cluster.nodes[1].address

        def admitted():
            found = {where for where, pod in pods.items() if pod.open_ports(address, [STATUS_PORT])}
            with suppress(TimeoutError), cluster.workstation.connect(address, STATUS_PORT, timeout=2):
                found.add("outside")
            return found

        for peer, expected in cases:
            change = f"--set-json=networkPolicy.metricsFrom={json.dumps([peer])}"
            cluster.helm("upgrade", *release.chart(), "--reuse-values", change)

            wait_until(lambda only=expected: admitted() == only, what=f"{peer} to admit only {expected}")
        cluster.kubectl("delete", "namespace", "monitoring", "ordinary")

    def test_a_new_node_pulls_from_peers_before_its_agent_runs(self, cluster, release):
        image, reference = push(cluster)
        cluster.server.pull(reference)
        (new,) = cluster.prepare_nodes()
        try:
            new.begin_start()
            new.finish_start()
            release.wait_ready(len(cluster.nodes))
            release.wait_holder(new, reference, cluster.server.name)
            cluster.registry.forget()

            new.pull(reference)

            assert cluster.registry.blob_bytes(image) == 0
            assert new.name not in cluster.kubectl("get", "ciliumnodes", "--output=name")

            without_networks = "--set-json=networkPolicy.cilium.nodeCIDRs=[]"
            cluster.helm("upgrade", *release.chart(), "--reuse-values", without_networks)
            wait_until(lambda: not new.reaches(cluster.server.address, PEER_PORT), what="its peer to drop it")
        finally:
            cluster.remove_node(new)
            cluster.kubectl("delete", "pods", "-A", "--force", f"--field-selector=spec.nodeName={new.name}")
