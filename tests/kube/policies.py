"""Releases, clients and images for the tests of network policies."""

import json
from contextlib import contextmanager
from ipaddress import ip_network
from itertools import count

from kube.objects import pod
from kube.release import IMAGE, NAME, NAMESPACE, Release
from kubelab.archives import program_image
from kubelab.cluster import holds_yet
from kubelab.node import API_PORT
from kubelab.programs import program
from lab.images import MIB
from lab.node import MIRROR_PORT, PEER_PORT, STATUS_PORT
from lab.process import wait_until

KUBELET_PORT = 10250
VXLAN_PORT = 8472
PYTHON = "/usr/local/bin/python3"
CONNECT = """
import socket, sys
for port in sys.argv[2:]:
    try:
        socket.create_connection((sys.argv[1], port), 3).close()
        print(port)
    except OSError:
        pass
"""
SCRAPE = "import sys, urllib.request; print(urllib.request.urlopen(sys.argv[1]).read().decode())"
DENY_ALL = {
    "apiVersion": "networking.k8s.io/v1",
    "kind": "NetworkPolicy",
    "metadata": {"name": "deny-all", "namespace": NAMESPACE},
    "spec": {"podSelector": {}, "policyTypes": ["Ingress", "Egress"]},
}
seeds = count(860)


def namespace(name):
    return {"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name}}


@contextmanager
def installed_with(cluster, values, *policies):
    cluster.registry.start()
    cluster.apply(namespace(NAMESPACE), *policies)
    # Another file's release may have left the namespace, with the events of its uninstall.
    cluster.delete_events(NAMESPACE)
    release, file = Release(cluster, IMAGE), cluster.directory / "policy.json"
    file.write_text(json.dumps(values))
    try:
        release.install(file=file)
        yield release
    finally:
        cluster.registry.start()
        if release.is_installed:
            release.uninstall()
        cluster.kubectl("delete", "namespace", NAMESPACE)


@contextmanager
def host_policy(cluster, **rules):
    kind = "CiliumClusterwideNetworkPolicy"
    spec = {"nodeSelector": {}, **rules}
    cluster.apply({"apiVersion": "cilium.io/v2", "kind": kind, "metadata": {"name": "hosts"}, "spec": spec})
    try:
        yield
    finally:
        cluster.kubectl("delete", kind, "hosts")


def host_firewall(cluster):
    """A Cilium host firewall that allows only what Kubernetes and its pulls need."""
    ports = [{"ports": [{"port": str(one)} for one in (API_PORT, KUBELET_PORT, VXLAN_PORT)]}]
    services = [
        str(ip_network(one.namespace.address)) for one in (cluster.registry, cluster.dns, cluster.site_dns)
    ]
    ingress = [{"fromEntities": ["all"], "toPorts": ports}]
    egress = [{"toEntities": ["all"], "toPorts": ports}, {"toCIDR": services}]
    return host_policy(cluster, ingress=ingress, egress=egress)


class ClientPod:
    """A pod on the first node, with the label `app: client`. In the host network, it runs as root."""

    def __init__(self, cluster, where, *, has_host_network=False):
        self._cluster, self._where = cluster, f"--namespace={where}"
        described = pod("client", IMAGE, node=cluster.nodes[0].name)
        described["metadata"]["namespace"] = where
        described["metadata"]["labels"] = {"app": "client"}
        if has_host_network:
            described["spec"] |= {"hostNetwork": True, "securityContext": {"runAsUser": 0}}
        described["spec"]["containers"][0]["command"] = [PYTHON, "-c", "import signal; signal.pause()"]
        cluster.apply(namespace(where))
        wait_until(lambda: holds_yet(lambda: cluster.apply(described) is None), what="the default account")
        cluster.kubectl("wait", "--for=condition=Ready", "--timeout=50s", "pod/client", self._where)

    def run(self, code, *arguments):
        return self._cluster.kubectl("exec", self._where, "client", "--", PYTHON, "-c", code, *arguments)

    def open_ports(self, address, ports=(MIRROR_PORT, PEER_PORT, STATUS_PORT)):
        return {*map(int, self.run(CONNECT, address, *map(str, ports)).split())}


def push(cluster, size=MIB):
    """Push an image under a name that no node has."""
    seed = next(seeds)
    image = program_image(program("pause"), layers={seed: size})
    return image, cluster.push(image, f"team/app-{seed}", "v1")


def cleanup_events(cluster):
    about_the_job = f"--field-selector=involvedObject.kind=Job,involvedObject.name={NAME}-cleanup"
    return [one["reason"] for one in cluster.get("events", "-n", NAMESPACE, about_the_job)["items"]]
