"""A live member that is unreachable over TCP is detected before a pull depends on it."""

import random
import socket
import ssl
import time
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial

import pytest
import trio
from trio.testing import MockClock

from integration.membership.gossip.nodes import KEYRING, GossipNode, Nodes
from spegel_gossip.interfaces.routing import Peer
from spegel_gossip.membership.gossip import tcp_watch
from spegel_gossip.membership.gossip.tcp_watch import PADDING, TcpFailure, TcpFault, TcpWatch, probe_tcp
from spegel_gossip.net.wire.client import PeerClient
from spegel_gossip.net.wire.credentials import Credentials
from spegel_gossip.net.wire.keyring import Keyring
from spegel_gossip.net.wire.tls import derive_identity
from spegel_gossip.swim.address import Address

ADDRESS = Address("10.0.0.1", 21501)


def blocked(name: str, fault: TcpFault = TcpFault.NO_CONNECTION) -> TcpFailure:
    return TcpFailure(name, ADDRESS, fault, "timed out")


@dataclass
class Cluster:
    """One node's view of which members are alive, and which have a closed TCP port."""

    alive: dict[str, None] = field(default_factory=dict)
    faults: dict[str, TcpFault] = field(default_factory=dict)
    tried: list[tuple[str, float]] = field(default_factory=list)
    told: list[tuple[str, str]] = field(default_factory=list)

    def watch(self) -> TcpWatch:
        return TcpWatch(
            self.answer,
            rng=random.Random(1),
            peer_of=lambda name: Peer(name, "", (ADDRESS,)) if name in self.alive else None,
            on_blocked=lambda failure: self.told.append((failure.member, failure.fault.name)),
            on_recovered=lambda failure: self.told.append((failure.member, "open")),
        )

    async def answer(self, peer: Peer) -> TcpFailure | None:
        self.tried.append((peer.name, trio.current_time()))
        fault = self.faults.get(peer.name)
        if fault is None:
            return None
        await trio.sleep(1.5)
        return blocked(peer.name, fault)

    def join(self, watch: TcpWatch, *names: str) -> None:
        self.alive |= dict.fromkeys(names)
        for name in names:
            watch.joined(name)


async def test_a_blocked_port_and_its_recovery_are_each_reported_once(
    nursery: trio.Nursery, autojump_clock: MockClock
) -> None:
    cluster = Cluster(faults={"b": TcpFault.NO_CONNECTION})
    watch = cluster.watch()
    nursery.start_soon(watch.run)
    cluster.join(watch, "a", "b")
    await trio.sleep(15.0)
    assert cluster.told == [("b", "NO_CONNECTION")]
    assert watch.failure("a") is None
    assert watch.failure("b") == blocked("b")

    await trio.sleep(600.0)
    cluster.faults.clear()
    await trio.sleep(15.0)
    assert cluster.told == [("b", "NO_CONNECTION"), ("b", "open")]
    assert watch.failure("b") is None


async def test_a_blocked_member_is_not_flooded_with_probes(
    nursery: trio.Nursery, autojump_clock: MockClock
) -> None:
    cluster = Cluster(faults={"b": TcpFault.NO_RESPONSE})
    watch = cluster.watch()
    nursery.start_soon(watch.run)
    cluster.join(watch, "b")
    await trio.sleep(60.0)
    cluster.tried.clear()
    await trio.sleep(600.0)
    assert len(cluster.tried) <= 600.0 / tcp_watch.BLOCKED_INTERVAL


async def test_an_on_demand_check_finds_a_port_that_just_closed(autojump_clock: MockClock) -> None:
    cluster = Cluster(alive={"a": None, "b": None}, faults={"b": TcpFault.NO_CONNECTION})
    watch = cluster.watch()

    await watch.probe_now(["a", "b", "gone"])

    assert (watch.failure("a"), watch.failure("b")) == (None, blocked("b"))
    cluster.faults.clear()
    await watch.probe_now(["a", "b"])
    assert watch.failure("b") is None


async def test_a_port_that_closes_later_is_found_without_a_request(
    nursery: trio.Nursery, autojump_clock: MockClock
) -> None:
    cluster = Cluster()
    watch = cluster.watch()
    nursery.start_soon(watch.run)
    cluster.join(watch, "a", "b", "c")
    await trio.sleep(100.0)
    cluster.faults["c"] = TcpFault.LARGE_PACKETS_LOST
    await trio.sleep(5 * tcp_watch.IDLE_INTERVAL)
    assert cluster.told == [("c", "LARGE_PACKETS_LOST")]


async def test_a_failed_request_triggers_an_immediate_probe(
    nursery: trio.Nursery, autojump_clock: MockClock
) -> None:
    cluster = Cluster()
    watch = cluster.watch()
    nursery.start_soon(watch.run)
    cluster.join(watch, *(f"n{number}" for number in range(500)))
    await trio.sleep(60.0)
    cluster.faults["n77"] = TcpFault.NO_RESPONSE
    watch.request_failed("n77")
    await trio.sleep(15.0)
    assert cluster.told == [("n77", "NO_RESPONSE")]


def test_a_restart_clears_recorded_failures() -> None:
    cluster = Cluster()
    watch = cluster.watch()
    cluster.join(watch, "a")
    watch.request_failed("a")
    assert watch.fails("a")
    watch.joined("a")
    assert not watch.fails("a")


async def test_a_member_that_is_down_is_not_reported_as_blocked(
    nursery: trio.Nursery, autojump_clock: MockClock
) -> None:
    cluster = Cluster()
    watch = cluster.watch()
    nursery.start_soon(watch.run)
    cluster.join(watch, "a")
    await trio.sleep(60.0)
    cluster.faults["a"] = TcpFault.NO_CONNECTION
    watch.request_failed("a")
    await trio.sleep(3.0)
    del cluster.alive["a"]  # suspected by now
    await trio.sleep(60.0)
    assert cluster.told == []


@pytest.mark.parametrize("size", [2, 7, 1000])
async def test_an_idle_node_probes_rarely_in_a_cluster_of_any_size(nursery, autojump_clock, size):
    cluster = Cluster()
    watch = cluster.watch()
    nursery.start_soon(watch.run)
    cluster.join(watch, *(f"n{number}" for number in range(size)))
    await trio.sleep(60.0)
    assert len(cluster.tried) == min(size, tcp_watch.MAX_SAMPLE)

    cluster.tried.clear()
    await trio.sleep(3600.0)
    assert 4 <= len(cluster.tried) <= 12


async def test_probes_of_many_failing_members_are_rate_limited(nursery, autojump_clock):
    names = [f"n{number}" for number in range(1000)]
    cluster = Cluster(faults=dict.fromkeys(names, TcpFault.NO_CONNECTION))
    watch = cluster.watch()
    nursery.start_soon(watch.run)
    cluster.join(watch, *names)
    for name in names:
        watch.request_failed(name)
    await trio.sleep(2600.0)

    assert {name for name, _ in cluster.tried} == set(names)
    assert max(Counter(int(at / 10) for _, at in cluster.tried).values()) <= 10


# Probes over real sockets.


@pytest.fixture
async def pair(nodes: Nodes) -> tuple[GossipNode, GossipNode]:
    return await nodes.start("a"), await nodes.start("b")


Way = Callable[[trio.SocketStream, Address], Awaitable[None]]


async def through(nursery: trio.Nursery, way: Way, to: GossipNode) -> Peer:
    """Return a peer that reaches `to` through a faulty proxy."""
    listeners = await trio.open_tcp_listeners(0, host="127.0.0.1")
    nursery.start_soon(trio.serve_listeners, lambda stream: way(stream, to.address), listeners)
    return Peer(to.name, "", (Address("127.0.0.1", listeners[0].socket.getsockname()[1]),))


async def carrying(stream: trio.SocketStream, to: Address, *, at_most: int) -> None:
    """Forward `at_most` bytes in each direction and drop the rest, to simulate an MTU problem."""

    async def carry(source: trio.SocketStream, sink: trio.SocketStream) -> None:
        left = at_most
        while data := await source.receive_some():
            left -= len(data)
            if left < 0:
                await trio.sleep_forever()
            await sink.send_all(data)

    async with await trio.open_tcp_stream(to.host, to.port) as far, trio.open_nursery() as both:
        both.start_soon(carry, stream, far)
        await carry(far, stream)
        both.cancel_scope.cancel()


async def test_a_probe_succeeds_on_a_healthy_path(
    pair: tuple[GossipNode, GossipNode], nursery: trio.Nursery
) -> None:
    a, b = pair
    assert await probe_tcp(a.client, Peer("b", "", (b.address,))) is None
    answer = await a.client.call(Peer("b", "", (b.address,)), "GET", f"/gossip/ping?bytes={PADDING}")
    assert len(answer.body) == PADDING

    way = await through(nursery, lambda stream, to: carrying(stream, to, at_most=1 << 20), b)
    assert await probe_tcp(a.client, way) is None


async def test_a_probe_identifies_each_kind_of_fault(
    pair: tuple[GossipNode, GossipNode],
    nursery: trio.Nursery,
    unused_port: int,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(tcp_watch, "PROBE_TIMEOUT", 0.5)
    a, b = pair

    async def small_only(stream: trio.SocketStream, to: Address) -> None:
        await carrying(stream, to, at_most=1400)

    refused = Peer("b", "", (Address("127.0.0.1", unused_port),))
    ways = {
        TcpFault.NO_CONNECTION: [refused],
        TcpFault.NO_RESPONSE: [await through(nursery, dropping, b), await through(nursery, resetting, b)],
        TcpFault.LARGE_PACKETS_LOST: [await through(nursery, small_only, b)],
        TcpFault.WRONG_SERVER: [Peer("b", "", (a.address,))],
    }
    for fault, peers in ways.items():
        for peer in peers:
            failure = await probe_tcp(a.client, peer)
            assert failure is not None
            assert (failure.member, failure.fault, failure.address) == ("b", fault, peer.addresses[0])
            assert " b" in failure.remedy()


async def without_tls(stream: trio.SocketStream, to: Address, *, instead: Way) -> None:
    """Forward a connection in clear, and hand one that begins with a handshake to `instead`."""
    if await stream.socket.recv(1, socket.MSG_PEEK) == b"\x16":
        await instead(stream, to)
    else:
        await carrying(stream, to, at_most=1 << 20)


async def dropping(stream: trio.SocketStream, _to: Address) -> None:
    await trio.sleep_forever()


async def resetting(stream: trio.SocketStream, _to: Address) -> None:
    await stream.aclose()


async def expecting_http(stream: trio.SocketStream, _to: Address) -> None:
    await stream.receive_some()
    await stream.send_all(b"HTTP/1.1 400 Bad Request\r\nContent-Length: 0\r\n\r\n")


async def inspecting(stream: trio.SocketStream, _to: Address) -> None:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    derive_identity(bytes(32), "proxy").load_into(context)
    with suppress(trio.BrokenResourceError):
        await trio.SSLStream(stream, context, server_side=True).do_handshake()


@pytest.mark.parametrize("instead", [dropping, resetting, expecting_http, inspecting])
async def test_a_probe_fails_on_a_path_that_blocks_only_tls(
    instead: Way, pair: tuple[GossipNode, GossipNode], nursery: trio.Nursery, monkeypatch: pytest.MonkeyPatch
) -> None:
    if instead is dropping:
        monkeypatch.setattr(tcp_watch, "PROBE_TIMEOUT", 1.0)
    a, b = pair

    failure = await probe_tcp(a.client, await through(nursery, partial(without_tls, instead=instead), b))

    assert failure is not None
    assert failure.fault is TcpFault.TLS_BLOCKED
    assert failure.remedy().startswith(f"allow TLS on TCP port {failure.address.port} from this node to b")
    assert "cluster key" not in failure.reason


@pytest.mark.parametrize(
    ("keyring", "accepts_plaintext"), [(None, False), (KEYRING, True)], ids=["no-key", "key-and-plaintext"]
)
async def test_a_probe_needs_no_tls_where_pulls_use_none(
    keyring: Keyring | None, accepts_plaintext: bool, nodes: Nodes, nursery: trio.Nursery
) -> None:
    b = await nodes.start("b", keyring=keyring, accepts_plaintext=accepts_plaintext)
    credentials = Credentials("a", 1, "test", keyring, accepts_plaintext)
    client = PeerClient(credentials, clock=time.time)

    assert await probe_tcp(client, await through(nursery, partial(without_tls, instead=resetting), b)) is None


async def test_a_probe_does_not_blame_the_network_for_another_key(nodes: Nodes) -> None:
    a, b = await nodes.start("a"), await nodes.start("b", keyring=Keyring((bytes(32),)))

    failure = await probe_tcp(a.client, Peer("b", "", (b.address,)))

    assert failure is not None
    assert (failure.fault, failure.reason) == (TcpFault.WRONG_SERVER, "the peer has another cluster key")
