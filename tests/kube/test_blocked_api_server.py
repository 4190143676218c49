"""The mirror without access to the API server, blocked by a NetworkPolicy or by the node's firewall."""

import json
import shutil
from collections.abc import Iterator
from dataclasses import dataclass
from functools import partial
from ipaddress import ip_network
from pathlib import Path

import pytest

from kube.objects import daemon_set
from kube.release import IMAGE, NAMESPACE, Release
from kubelab.archives import program_image
from kubelab.cluster import KubeCluster
from kubelab.node import KubeNode
from kubelab.programs import program
from lab.images import MIB
from lab.node import MIRROR_PORT
from lab.process import wait_until

CONNECT = """
import os, socket
try:
    socket.create_connection((os.environ["KUBERNETES_SERVICE_HOST"], 443), 3)
    print("reached")
except OSError:
    print("cut off")
"""

_PEERS = [{"podSelector": {}}]


def policy(registry_address):
    """Without the rule for the registry, probes are blocked, and an outage has no cover."""
    egress = [
        {"to": _PEERS},
        {"to": [{"ipBlock": {"cidr": str(ip_network(registry_address))}}]},
        {"ports": [{"port": 53, "protocol": one} for one in ("UDP", "TCP")]},
    ]
    return {
        "apiVersion": "networking.k8s.io/v1",
        "kind": "NetworkPolicy",
        "metadata": {"name": "no-api-server", "namespace": NAMESPACE},
        "spec": {
            "podSelector": {},
            "policyTypes": ["Ingress", "Egress"],
            "ingress": [{"from": _PEERS}],
            "egress": egress,
        },
    }


def change_firewall(node: KubeNode, *arguments: str) -> None:
    node.namespace.run(node.namespace.iptables, "-t", "raw", *arguments)


@dataclass(frozen=True)
class Case:
    """The pods' network mode, and whether they use the API server for discovery."""

    is_on_host: bool
    asks_api_server: bool


CASES = [
    # Cilium translates a Service's address before the node's firewall sees it.
    pytest.param(
        Case(is_on_host=True, asks_api_server=True), id="node's network", marks=pytest.mark.only_on("bridge")
    ),
    # In the lab, only k3s and Cilium enforce a NetworkPolicy.
    pytest.param(
        Case(is_on_host=False, asks_api_server=False),
        id="pods' network",
        marks=pytest.mark.only_on("k3s", "cilium"),
    ),
]


@pytest.fixture(params=CASES)
def case(request: pytest.FixtureRequest) -> Case:
    return request.param


@pytest.fixture
def blocked(cluster: KubeCluster, case: Case) -> Iterator[Release]:
    """A release whose pods can reach DNS, the registry and each other, but not the API server."""
    release = Release(cluster, IMAGE)
    cluster.registry.start()
    cluster.apply(
        {"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": NAMESPACE}},
        policy(cluster.registry.namespace.address),
    )
    # NetworkPolicies do not apply to host-network pods, so the node's firewall drops their traffic.
    service = cluster.get("service", "kubernetes")["spec"]["clusterIP"]
    for node in cluster.nodes if case.is_on_host else []:
        change_firewall(node, "-I", "OUTPUT", "-d", service, "-j", "DROP")
    discovery = "kubernetes" if case.asks_api_server else "dns"
    release.install(f"hostNetwork={json.dumps(case.is_on_host)}", f"discovery.kind={discovery}")
    yield release
    for node in cluster.nodes if case.is_on_host else []:
        change_firewall(node, "-F", "OUTPUT")
    cluster.registry.start()
    release.uninstall()
    release.wait_gone()
    cluster.kubectl("delete", "namespace", NAMESPACE)


def is_cut_off(release: Release, node: KubeNode) -> bool:
    """Whether the node's pod cannot reach the API server. A policy applies shortly after a pod starts."""
    return release.execute(node, "python3", "-c", CONNECT).strip() == "cut off"


def names_api_server(release: Release, node: KubeNode) -> bool:
    """Whether `status` reports a problem with the API server. The node is ready either way."""
    status = json.loads(release.command(node, "status", "--json"))
    assert (status["ready"], status["reasons"]) == (True, [])
    return any(one["check"] == "api-server" and one["level"] != "ok" for one in status["findings"])


def test_a_release_without_the_api_server_pulls_restarts_and_is_upgraded(
    cluster: KubeCluster, blocked: Release, case: Case
) -> None:
    release = blocked
    first, *others = cluster.nodes
    for node in cluster.nodes:
        wait_until(
            partial(is_cut_off, release, node),
            what=f"our pod on {node.name} to be cut off from the API server",
        )
    # Only nodes that use the API server for discovery report the problem.
    wait_until(
        lambda: names_api_server(release, first) == case.asks_api_server,
        what="status to say what it cannot reach",
    )
    # A node that removes the image while a container remains keeps the snapshots, and never downloads those
    # layers again. Under another file name, the program's layer is not shared with other tests' images.
    own_program = Path(shutil.copy(program("pause"), cluster.directory / "blocked"))
    reference = cluster.push(program_image(own_program, layers={30: 4 * MIB}), "team/blocked", "v1")
    first.pull(reference)
    for node in others:
        release.wait_holder(node, reference, first.name)
    release.wait_covered(first, reference)
    cluster.registry.stop()

    cluster.apply(daemon_set("blocked", reference))

    release.wait_rolled_out("blocked", len(cluster.nodes))
    for node in others:
        # The mirror port is not reachable from other machines.
        assert not first.reaches(node.address, MIRROR_PORT)
    cluster.kubectl("delete", "daemonset/blocked", "--wait=false")

    release.begin_upgrade("podAnnotations.upgraded=yes")
    release.wait_upgraded()
    release.wait_ready(len(cluster.nodes))
    release.wait_holder(others[0], reference, first.name)
    others[0].remove_image(reference)
    others[0].pull(reference)
    assert release.restarts() == 0

    if case.is_on_host:
        wait_until(lambda: names_api_server(release, first), what="the new pod to miss the API server")
        change_firewall(first, "-F", "OUTPUT")
        wait_until(lambda: not names_api_server(release, first), what="the finding to end", timeout=120)
