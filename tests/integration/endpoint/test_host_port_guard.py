"""Which source addresses a mirror in a pod serves. Addresses on the loopback stand for the other machines."""

import socket
from ipaddress import ip_address, ip_network

import pytest
import trio

from spegel_gossip.endpoint.host_port import HostPortGuard
from spegel_gossip.interfaces.pulling import PullFailedError, PullProblem
from spegel_gossip.net.http.server import HttpServer
from spegel_gossip.swim.address import Address

MIRROR = Address("127.0.0.1", 29500)
POD, NODE, LISTED, STRANGER = "127.0.0.1", "127.0.0.2", "127.0.1.7", "127.0.0.3"


class PullerWithoutCri:
    pulls = 0

    async def pull(self, _image):
        self.pulls += 1
        raise PullFailedError(PullProblem.UNSUPPORTED, "CRI is not loaded")


async def serve(nursery, puller, *, host=POD, is_paused=False):
    """Start a guarded server, and return its port."""
    guard = HostPortGuard(
        MIRROR,
        node_addresses=[ip_address(NODE)],
        other_clients=[ip_network("fd00::/8"), ip_network("127.0.1.0/24")],
        puller=puller,
        is_paused=lambda: is_paused,
    )

    async def respond(exchange):
        await exchange.respond(200)

    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    listener = socket.create_server((host, 0), family=family, dualstack_ipv6=":" in host)
    await nursery.start(HttpServer(listener, respond, admits=guard.admits).run)
    return listener.getsockname()[1]


async def is_served(port, source, path="/v2/"):
    async with await trio.open_tcp_stream(POD, port, local_address=source) as stream:
        await stream.send_all(f"GET {path} HTTP/1.1\r\nHost: {MIRROR}\r\n\r\n".encode())
        return await stream.receive_some() != b""


@pytest.mark.parametrize("host", [POD, f"::ffff:{POD}"], ids=["IPv4", "dual stack"])
async def test_the_node_the_pod_and_listed_clients_are_served_without_cri(nursery, host):
    port = await serve(nursery, PullerWithoutCri(), host=host)

    served = [one for one in (POD, NODE, LISTED, STRANGER) if await is_served(port, one)]

    assert served == [POD, NODE, LISTED]


@pytest.mark.parametrize(("is_paused", "pulls"), [(False, 1), (True, 0)])
async def test_a_strangers_requests_cause_at_most_one_test_pull(nursery, is_paused, pulls):
    puller = PullerWithoutCri()
    port = await serve(nursery, puller, is_paused=is_paused)

    for guess in range(5):
        assert not await is_served(port, STRANGER, f"/v2/spegel-gossip/manifests/test-{guess:032x}")

    assert puller.pulls == pulls
