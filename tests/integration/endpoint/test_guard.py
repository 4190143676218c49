"""Whom the guard serves, and when it makes a test pull. Addresses on the loopback stand for the clients."""

import math
import socket
from ipaddress import ip_address, ip_network

import pytest
import trio
import trio.testing

from fakes.callers import NODE_SERVICE
from lab.rights import IPV6_LOOPBACK
from spegel_gossip.admission.callers import Caller, PodNetwork
from spegel_gossip.config import NodeConfig
from spegel_gossip.diagnostics.host_port import PEER_SOURCE_TTL, HostPortCheck
from spegel_gossip.endpoint.guard import SOURCE_TEST_INTERVAL, CallerGuard
from spegel_gossip.interfaces.pulling import PullFailedError, PullProblem
from spegel_gossip.net import routes
from spegel_gossip.net.callers import ip_of
from spegel_gossip.net.http.server import HttpServer
from spegel_gossip.swim.address import Address

MIRROR = Address("127.0.0.1", 21500)
POD, NODE, LISTED, STRANGER = "127.0.0.1", "127.0.0.2", "127.0.1.7", "127.0.0.3"
SECOND_ADDRESS = "127.0.0.4"
"""An address of the node that the pod is not told."""

USER, WITH_KEY = "127.0.2.1", "127.0.2.2"
PROCESSES = {POD: 0, USER: 1000}
"""The clients in the mirror's own network namespace."""


class GuardedPod:
    """A guarded server. It plays the kernel, and a containerd that connects from `containerd_address`."""

    own = NODE_SERVICE

    def __init__(self, *, node=NODE, has_containerd=True):
        self.containerd_address = SECOND_ADDRESS
        self.pull_error = ""
        self.pulls = 0
        self.is_paused = False
        self.port = 0
        self.guard = CallerGuard(
            MIRROR,
            self,
            pod_network=PodNetwork(
                node_addresses=frozenset([ip_address(node)]),
                other_clients=[ip_network("fd00::/8"), ip_network("127.0.1.0/24")],
            ),
            puller=self if has_containerd else None,
            is_paused=lambda: self.is_paused,
            is_current_key=lambda _: False,
        )

    async def start(self, nursery, host=POD):
        family = socket.AF_INET6 if ":" in host else socket.AF_INET
        listener = socket.create_server((host, 0), family=family, dualstack_ipv6=":" in host)
        self.port = listener.getsockname()[1]
        await nursery.start(HttpServer(listener, lambda one: one.respond(200), admits=self.guard.admits).run)
        return self

    async def pull(self, image):
        self.pulls += 1
        await trio.testing.wait_all_tasks_blocked()
        if self.pull_error:
            raise PullFailedError(PullProblem.UNSUPPORTED, self.pull_error)
        if self.containerd_address:
            await self.serves(self.containerd_address, f"/v2/{image.repository}/manifests/{image.tag}")

    def identify(self, exchange):
        address = ip_of(exchange.peer)
        uid = PROCESSES.get(str(address))
        return Caller(address=address, is_local=uid is not None, uid=uid, has_key=str(address) == WITH_KEY)

    async def ask(self, source, path="/v2/", *, host=MIRROR, method="GET", agent="containerd/v2.4.3"):
        async with await trio.open_tcp_stream(POD, self.port, local_address=source) as stream:
            await stream.send_all(
                f"{method} {path} HTTP/1.1\r\nHost: {host}\r\nUser-Agent: {agent}\r\n\r\n".encode()
            )
            return (await stream.receive_some()).decode()

    async def serves(self, source, path="/v2/", **options):
        return (await self.ask(source, path, **options)).startswith("HTTP/1.1 200")

    def check(self, listener="10.42.0.2"):
        listen = Address(listener, 21500)
        config = NodeConfig(node_name="own", plaintext=True, registry_listen=listen, mirror_address=MIRROR)
        return HostPortCheck(config, self.guard, on_recovered=lambda _: None)


async def failures_of(check):
    await check.refresh()
    return list(check.findings())


@pytest.fixture
async def pod(nursery):
    return await GuardedPod().start(nursery)


@pytest.mark.parametrize("has_containerd", [True, False])
@pytest.mark.parametrize("host", [POD, f"::ffff:{POD}"], ids=["IPv4", "dual stack"])
async def test_the_node_the_pod_and_listed_clients_are_served_without_cri(nursery, host, has_containerd):
    pod = await GuardedPod(has_containerd=has_containerd).start(nursery, host)
    pod.pull_error = "CRI is not loaded"

    served = [one for one in (STRANGER, POD, NODE, LISTED) if await pod.serves(one)]

    assert served == [POD, NODE, LISTED]


@pytest.mark.parametrize("host", [IPV6_LOOPBACK])
async def test_an_ipv6_client_is_recognized_by_its_own_address(nursery, host):
    pod = await GuardedPod(node=host).start(nursery, host)

    assert await pod.guard.is_masqueraded(Address(host, pod.port))


@pytest.mark.parametrize("path", ["/v2/", "/livez"])
async def test_another_machine_gets_no_response(pod, path):
    assert await pod.ask(STRANGER, path) == ""


async def test_a_refused_client_on_the_node_still_gets_the_probes(pod):
    served = [one for one in ("/v2/", "/livez", "/readyz", "/token") if await pod.serves(USER, one)]

    assert served == ["/livez", "/readyz"]


@pytest.mark.parametrize(
    ("method", "agent", "status", "has_reason"),
    [
        ("GET", "curl/8", 403, True),
        ("HEAD", "curl/8", 403, True),
        ("GET", "containerd/v2.4.3", 403, True),
        ("HEAD", "containerd/v2.4.3", 307, True),
        ("HEAD", "containerd/v1.6.20", 404, False),
    ],
)
async def test_a_refusal_says_why_unless_that_would_hide_the_registrys_error(
    pod, method, agent, status, has_reason
):
    response = await pod.ask(USER, "/v2/app/manifests/v1", method=method, agent=agent)

    assert (int(response.split()[1]), "a user other than root" in response) == (status, has_reason)


async def test_a_client_with_the_key_is_served_from_any_address_without_a_test_pull(pod):
    assert await pod.serves(WITH_KEY)
    assert (pod.pulls, math.isfinite(pod.guard.reached_at)) == (0, True)


@pytest.mark.parametrize("source", [POD, USER])
async def test_a_local_client_causes_no_test_pull(pod, source):
    await pod.ask(source)

    assert pod.pulls == 0


async def test_requests_that_arrive_together_all_wait_for_one_test_pull(pod):
    served = []

    async def request(source):
        if await pod.serves(source):
            served.append(source)

    async with trio.open_nursery() as clients:
        for source in [STRANGER, SECOND_ADDRESS] * 6:
            clients.start_soon(request, source)

    assert (served, pod.pulls) == ([SECOND_ADDRESS] * 6, 1)


async def test_a_strangers_requests_cause_one_test_pull_in_each_interval(pod, mock_clock):
    for interval in (1, 2):
        for guess in range(5):
            assert not await pod.serves(STRANGER, f"/v2/spegel-gossip/manifests/test-{guess:032x}")
        assert pod.pulls == interval
        mock_clock.jump(SOURCE_TEST_INTERVAL)


@pytest.mark.parametrize(
    ("source", "host", "pulls", "is_reached"),
    [
        (NODE, MIRROR, 0, True),
        (NODE, "pod", 0, False),
        (STRANGER, MIRROR, 1, False),
        (STRANGER, "pod", 0, False),
    ],
)
async def test_only_a_request_for_the_mirrors_address_counts_as_containerds(
    pod, source, host, pulls, is_reached
):
    pod.containerd_address = None

    await pod.serves(source, host=host)

    assert (pod.pulls, math.isfinite(pod.guard.reached_at)) == (pulls, is_reached)


async def test_a_paused_mirror_makes_no_test_pull_and_finds_containerd_as_soon_as_it_resumes(pod):
    pod.is_paused = True
    await pod.guard.find_containerd()
    assert not await pod.serves(SECOND_ADDRESS)
    assert pod.pulls == 0

    pod.is_paused = False

    assert await pod.serves(SECOND_ADDRESS)


async def test_an_address_that_containerd_has_left_is_refused(pod):
    assert await pod.serves(SECOND_ADDRESS)

    pod.containerd_address = NODE
    await pod.guard.find_containerd()

    assert not await pod.serves(SECOND_ADDRESS)


@pytest.mark.parametrize(("node", "is_masqueraded"), [(POD, True), (NODE, False)])
async def test_the_pods_own_request_is_masqueraded_if_it_arrives_from_the_node(nursery, node, is_masqueraded):
    pod = await GuardedPod(node=node).start(nursery)

    assert await pod.guard.is_masqueraded(Address(POD, pod.port)) == is_masqueraded


async def test_a_port_that_leads_to_another_server_is_not_masqueraded(nursery, pod):
    other = await GuardedPod().start(nursery)

    assert not await pod.guard.is_masqueraded(Address(POD, other.port))


@pytest.mark.parametrize("source", [NODE, SECOND_ADDRESS])
async def test_doctor_fails_while_peers_arrive_from_an_address_of_the_node(pod, mock_clock, source):
    check = pod.check()
    peers = [
        ("own", source),
        ("routed", STRANGER),
        ("hidden", source),
        ("mended", source),
        ("mended", LISTED),
    ]
    for name, host in peers:
        check.record_peer(name, Address(host, 40000))

    (failure,) = await failures_of(check)
    assert "requests from hidden arrive" in failure.summary

    mock_clock.jump(PEER_SOURCE_TTL)
    assert await failures_of(check) == []


@pytest.mark.parametrize(
    ("listener", "is_ipv6_only"), [("fd42::2", True), ("::", False), ("10.42.0.2", False)]
)
async def test_doctor_says_why_containerd_cannot_connect(pod, listener, is_ipv6_only):
    pod.pull_error = f"dial tcp {MIRROR}: connect: connection refused"

    (failure,) = await failures_of(pod.check(listener))

    assert ("IPv6" in failure.summary) == is_ipv6_only
    assert ("portmap" in failure.remedy) != is_ipv6_only


def test_only_the_gateways_of_default_routes_stand_for_the_node(monkeypatch):
    ipv4 = [
        "Iface Destination Gateway Flags RefCnt Use Metric Mask MTU Window IRTT",
        "eth0 00000000 0101FEA9 0003 0 0 0 00000000 0 0 0",
        "net1 0000A8C0 0100580A 0003 0 0 0 0000FFFF 0 0 0",  # a router on a second network
        "tun0 00000000 00000000 0001 0 0 9 00000000 0 0 0",
    ]
    anywhere = "0" * 32
    ipv6 = [
        f"{anywhere} 00 {anywhere} 00 fd42{1:028x} 00000400 00000001 00000000 00000003 eth0",
        f"fd77{0:028x} 40 {anywhere} 00 fd88{1:028x} 00000400 00000001 00000000 00000003 net1",
        f"{anywhere} 00 {anywhere} 00 {anywhere} ffffffff 00000001 00000000 00200200 lo",
    ]
    monkeypatch.setattr(routes, "read_route_tables", lambda: ("\n".join(ipv4), "\n".join(ipv6)))

    assert routes.default_gateways() == [ip_address("169.254.1.1"), ip_address("fd42::1")]
