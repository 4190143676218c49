"""A mirror in a pod's network serves its own node and no other machine, however the port is forwarded."""

import http.client
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from itertools import count

import pytest

from lab import images, kubelet
from lab.containerd import BOTH
from lab.network import Namespace
from lab.node import MIRROR_PORT, STATUS_PORT
from lab.process import run, wait_until
from lab.registry import HOST

CONTAINERD_VERSIONS = BOTH
IS_STOCK = True
NODES = 2

POD = "10.42.0.2"
GATEWAY = "10.42.0.1"
POD_V6 = "fd42::2"
GATEWAY_V6 = "fd42::1"
SECOND_ADDRESS = "10.88.0.1"
LOOPBACK = f"127.0.0.1:{MIRROR_PORT}"
FORWARD = f"-p tcp --dport {MIRROR_PORT} -j DNAT --to-destination {POD}"
seeds = count(2950)


class MirrorPod:
    """A network namespace behind a node, whose network plugin ignores a hostPort's `hostIP`."""

    def __init__(self, lab):
        self.node, self.neighbour = lab.nodes
        self.namespace = Namespace(lab.network, "pod", POD)
        self._lab = lab

    def connect(self):
        self.on_node(f"ip link add pod type veth peer name eth0 netns {self.namespace.name}")
        self.on_node(f"ip address add {GATEWAY}/24 dev pod")
        self.on_node(f"ip address add {SECOND_ADDRESS}/32 dev pod")
        self.on_node("ip link set pod up")
        self.on_node("sysctl -qw net.ipv4.ip_forward=1 net.ipv4.conf.pod.route_localnet=1")
        self.on_node("iptables -t nat -A POSTROUTING -o eth0 -j MASQUERADE")
        self.on_node(f"iptables -t nat -A PREROUTING {FORWARD}")
        for command in (
            "link set lo up",
            "link set eth0 up",
            f"address add {POD}/24 dev eth0",
            f"route add default via {GATEWAY}",
        ):
            self.namespace.run("ip", *command.split())

    def add_ipv6(self):
        self.on_node(f"ip address add {GATEWAY_V6}/64 dev pod nodad")
        self.namespace.run("ip", "address", "add", f"{POD_V6}/64", "dev", "eth0", "nodad")
        self.namespace.run("ip", "route", "add", "default", "via", GATEWAY_V6)

    def on_node(self, command):
        self.node.namespace.run(*command.split())

    def serve_host_port(self, source=GATEWAY):
        self.on_node(f"iptables -t nat -A OUTPUT {FORWARD}")
        self.on_node(f"iptables -t nat -A POSTROUTING -o pod -s 127.0.0.1 -j SNAT --to-source {source}")

    def start(self, *flags):
        """Start the mirror with the chart's settings for the pod network."""
        self.node.wrapper = ("nsenter", f"--net=/run/netns/{self.namespace.name}")
        self.node.start(
            f"--advertise-address={POD}",
            f"--registry-listen={POD}:{MIRROR_PORT}",
            f"--mirror-address={LOOPBACK}",
            *flags,
            environment={"SPEGEL_GOSSIP_HOST_ADDRESS": self.node.address},
        )
        wait_until(self._is_ready, what="the mirror to be ready", logs=[self.node.log])

    def _is_ready(self):
        return read(self.namespace, "127.0.0.1", "/readyz", port=STATUS_PORT) is not None

    def pull_layer(self):
        """Have the node pull a new image. Return its layer's path at the mirror, and the layer's size."""
        image = images.image(seed := next(seeds), [100_000])
        assert kubelet.pull(self.node, self._lab.registry.push(image, f"team/app{seed}", "v1")).error == ""
        layer = image.blobs[-1]
        self.node.wait_holders(layer.digest, self.node.name)
        return f"/v2/team/app{seed}/blobs/{layer.digest}?ns={HOST}", layer.size

    def failures(self):
        return [one for one in self.node.admin("/findings")["findings"] if one["level"] == "fail"]

    def wait_failure(self, words):
        wait_until(lambda: any(words in one["summary"] for one in self.failures()), what=repr(words))


def read(client, address, path, *, port=MIRROR_PORT):
    """Return the size of what a client gets if it poses as containerd, or None if it gets no content."""
    try:
        with closing(client.http(address, port)) as connection:
            connection.request("GET", path, headers={"Host": LOOPBACK})
            response = connection.getresponse()
            return len(response.read()) if response.status == 200 else None
    except OSError, http.client.HTTPException:
        return None


@pytest.fixture
def pod(lab):
    pod = MirrorPod(lab)
    run("ip", "netns", "add", pod.namespace.name)
    try:
        pod.connect()
        yield pod
        pod.on_node("ip link delete pod")
        pod.on_node("iptables -t nat -F")
    finally:
        run("ip", "netns", "delete", pod.namespace.name)


@pytest.fixture
def outsider(lab):
    return lab.registry.namespace


@pytest.mark.parametrize("source", [GATEWAY, SECOND_ADDRESS], ids=["its gateway", "an unknown address"])
def test_only_the_node_is_served_when_it_reaches_the_pod_from(pod, outsider, source):
    pod.serve_host_port(source)
    pod.start()
    path, size = pod.pull_layer()

    wait_until(lambda: read(pod.node.namespace, "127.0.0.1", path) == size, what="the node to be served")

    assert read(outsider, pod.node.address, path) is None
    assert pod.failures() == []
    assert read(outsider, pod.node.address, path) is None


@pytest.mark.matrix
def test_requests_that_arrive_together_from_an_unknown_address_of_the_node_are_all_served(pod):
    pod.start()
    pod.wait_failure("nothing serves its hostPort")
    path, size = pod.pull_layer()
    pod.serve_host_port(SECOND_ADDRESS)

    with ThreadPoolExecutor(6) as pool:
        sizes = list(pool.map(lambda _: read(pod.node.namespace, "127.0.0.1", path), range(6)))

    assert sizes == [size] * 6


@pytest.mark.matrix
def test_a_listed_client_is_served(pod, outsider):
    pod.serve_host_port()
    pod.start(f"--registry-client={outsider.address}")
    path, size = pod.pull_layer()

    assert read(outsider, pod.node.address, path) == size


def test_doctor_fails_while_the_network_makes_other_machines_look_like_the_node(pod):
    pod.serve_host_port()
    pod.on_node("iptables -t nat -A POSTROUTING -o pod -j MASQUERADE")
    pod.start()

    pod.wait_failure(f"clients of {pod.node.address}:{MIRROR_PORT} can read images")

    pod.on_node(f"iptables -t nat -D PREROUTING {FORWARD}")
    assert pod.failures() == []


def test_doctor_fails_once_the_node_masquerades_what_it_routes_to_the_pod(pod):
    neighbour = pod.neighbour
    pod.on_node("iptables -t nat -F")
    pod.on_node(f"iptables -t nat -A POSTROUTING -o eth0 ! -d {neighbour.address} -j MASQUERADE")
    neighbour.namespace.run("ip", "route", "replace", POD, "via", pod.node.address)
    neighbour.namespace.run("iptables", "-A", "INPUT", "-s", POD, "-j", "ACCEPT")
    pod.serve_host_port()
    pod.start()
    neighbour.start(seeds=[POD])
    pod.node.wait_members(pod.node.name, neighbour.name)
    path, size = pod.pull_layer()
    assert (read(neighbour.namespace, POD, path), pod.failures()) == (None, [])

    pod.on_node("iptables -t nat -A POSTROUTING -o pod -j MASQUERADE")
    neighbour.restart()  # The rule applies only to new connections.

    assert read(neighbour.namespace, POD, path) == size
    pod.wait_failure("this node masquerades them")


@pytest.mark.matrix
def test_doctor_names_a_listener_on_ipv6_alone_and_its_remedy_works(pod, outsider):
    pod.add_ipv6()
    pod.serve_host_port()
    ipv6_first = (
        f"--advertise-address={POD_V6}",
        f"--registry-listen=[{POD_V6}]:{MIRROR_PORT}",
        f"--host-address={GATEWAY_V6}",
    )
    pod.start(*ipv6_first)
    pod.wait_failure("listens only on its pod's IPv6 address")
    (failure,) = pod.failures()
    (flag,) = (word for word in failure["remedy"].split() if word.startswith("--"))

    pod.node.stop()
    pod.start(*ipv6_first, flag)
    path, size = pod.pull_layer()

    assert read(pod.node.namespace, "127.0.0.1", path) == size
    assert read(outsider, pod.node.address, path) is None
    assert pod.failures() == []
    pod.node.cli("doctor", "--pull")


@pytest.mark.parametrize(
    "flags", [(), pytest.param((f"--mirror-registry=https://{HOST}",), marks=pytest.mark.matrix)]
)
def test_doctor_names_a_host_port_that_nothing_serves_and_passes_once_it_is_served(pod, flags):
    pod.start(*flags)
    pod.wait_failure(f"nothing serves its hostPort {LOOPBACK}")
    pod.pull_layer()

    (failure,) = pod.failures()
    assert "hostNetwork" in failure["remedy"]
    assert "config_path" not in failure["remedy"]

    pod.serve_host_port()
    wait_until(lambda: pod.failures() == [], what="doctor to pass without another pull")
