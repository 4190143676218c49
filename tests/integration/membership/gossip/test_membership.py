import socket
import time
from dataclasses import replace
from typing import Any

import pytest
import trio
from prometheus_client import REGISTRY
from structlog.testing import capture_logs

from integration.membership.gossip.nodes import FAST, KEYRING, GossipNode, Nodes
from integration.routing.lookup.nodes import until_true
from lab.process import WAIT_TIMEOUT
from lab.rights import IPV6_LOOPBACK
from spegel_gossip.interfaces.routing import Peer
from spegel_gossip.membership.gossip import driver, joining, streams
from spegel_gossip.membership.gossip.streams import PUSH_PULL_PATH
from spegel_gossip.membership.gossip.tcp_watch import PING_PATH
from spegel_gossip.net.wire.credentials import Credentials
from spegel_gossip.net.wire.datagrams import DatagramKind, Envelope
from spegel_gossip.net.wire.keyring import Keyring
from spegel_gossip.net.wire.server import PeerExchange, PeerRequest, PeerServer
from spegel_gossip.net.wire.sockets import open_peer_sockets
from spegel_gossip.swim import exchange_codec
from spegel_gossip.swim.address import Address
from spegel_gossip.swim.engine import Swim
from spegel_gossip.swim.events import (
    ClockDiffers,
    MemberDied,
    MemberJoined,
    MemberLeft,
    NoteReceived,
    UdpBlocked,
)
from spegel_gossip.swim.member import MemberState
from spegel_gossip.swim.messages import BucketHashes
from spegel_gossip.swim.outbox import PushPull
from spegel_gossip.util.findings import Check, Level


async def test_a_node_alone_is_a_cluster(nodes: Nodes) -> None:
    a = await nodes.start("a")

    assert a.live() == {"a"}
    assert not a.gossip.has_reached_seed


async def test_two_nodes_find_each_other_through_a_seed(nodes: Nodes) -> None:
    a = await nodes.start("a")
    b = await nodes.start("b", [a.address])

    await a.until_told(MemberJoined, "b")
    await b.until_told(MemberJoined, "a")

    assert a.live() == b.live() == {"a", "b"}
    assert b.gossip.has_reached_seed


async def test_a_third_node_joins_through_the_second(nodes: Nodes) -> None:
    a = await nodes.start("a")
    b = await nodes.start("b", [a.address])
    c = await nodes.start("c", [b.address])

    for node in (a, b, c):
        await node.until_live("a", "b", "c")


async def test_a_crash_is_seen_by_all(nodes: Nodes) -> None:
    a = await nodes.start("a")
    b = await nodes.start("b", [a.address])
    c = await nodes.start("c", [a.address])
    await b.until_live("a", "b", "c")

    c.crash()

    await a.until_told(MemberDied, "c")
    await b.until_told(MemberDied, "c")
    assert a.state_of("c") is MemberState.DEAD


async def test_a_graceful_leave_is_not_reported_as_a_death(nodes: Nodes) -> None:
    a = await nodes.start("a")
    b = await nodes.start("b", [a.address])
    await a.until_told(MemberJoined, "b")

    await b.gossip.leave()
    b.crash()

    await a.until_told(MemberLeft, "b")
    assert a.told(MemberDied) == []


async def test_a_rejection_warning_clears_once_the_key_is_fixed(nodes: Nodes) -> None:
    a = await nodes.start("a")
    b = await nodes.start("b", [a.address], keyring=Keyring((bytes(32),)))

    def problems() -> list[str]:
        return [
            one.summary for one in a.gossip.findings()
            if one.check is Check.CLUSTER_KEY and one.level is not Level.OK
        ]  # fmt: skip

    await until_true(problems)
    await b.stop()
    await nodes.start("b", [a.address])
    await a.until_told(MemberJoined, "b")

    assert problems() == []


async def test_nodes_without_a_key_find_each_other_too(nodes: Nodes) -> None:
    a = await nodes.start("a", keyring=None)
    b = await nodes.start("b", [a.address], keyring=None)

    await a.until_live("a", "b")
    await b.until_live("a", "b")


@pytest.mark.parametrize("host", ["127.0.0.1", "127.0.0.2", IPV6_LOOPBACK])
async def test_a_node_that_is_its_own_seed_is_alone(nodes: Nodes, host: str) -> None:
    # A headless service lists the node itself, perhaps at an address it does not advertise.
    a = await nodes.start("a", seed_hosts=[host])

    await until_true(lambda: a.joiner.is_only_seed)

    assert a.live() == {"a"}
    assert not a.gossip.has_reached_seed


@pytest.mark.parametrize(
    ("theirs", "word"),
    [({"keyring": Keyring((bytes(32),))}, "key"), ({"keyring": None}, "key"), ({"cluster": "other"}, "name")],
)
async def test_mismatched_nodes_do_not_join_and_both_report_why(
    nodes: Nodes, theirs: dict[str, Any], word: str
) -> None:
    a = await nodes.start("a")
    outsider = await nodes.start("s", [a.address], **theirs)
    b = await nodes.start("b", [a.address])

    await a.until_live("a", "b")

    assert outsider.live() == {"s"}
    assert not outsider.gossip.has_reached_seed
    assert b.live() == {"a", "b"}
    await until_true(outsider.seed_failures)
    [failure] = outsider.seed_failures()
    assert failure.seed == str(a.address)
    assert f"cluster {word}" in failure.reason
    [finding] = [one for one in a.gossip.findings() if one.check is Check.CLUSTER_KEY]
    assert (
        f"s has {'no' if theirs.get('keyring', a) is None else 'another'} cluster {word}" in finding.summary
    )


async def test_two_processes_with_one_name_are_noticed(nodes: Nodes) -> None:
    # The boot numbers must differ, and two nodes could start in the same millisecond.
    first = await nodes.start("a", clock=lambda: 1e9)
    second = await nodes.start("a", [first.address], directory="another machine", clock=lambda: 1e9 + 0.001)

    await first.until(lambda: bool(first.gossip.conflicts))

    assert [conflict.address for conflict in first.gossip.conflicts] == [second.address]
    assert first.gossip.own.record.addresses == (first.address,)


async def test_a_seed_that_comes_later_is_found(nodes: Nodes, unused_port: int) -> None:
    b = await nodes.start("b", [Address("127.0.0.1", unused_port)])
    a = await nodes.start("a", port=unused_port)

    await b.until_live("a", "b")
    await a.until_live("a", "b")


async def test_a_restarted_node_rejoins_with_a_new_boot(nodes: Nodes) -> None:
    a = await nodes.start("a")
    b = await nodes.start("b", [a.address])
    await a.until_told(MemberJoined, "b")
    await b.stop()

    again = await nodes.start("b", [a.address])
    await a.until(lambda: a.told(MemberJoined).count("b") == 2)

    joined = [event.member.record.boot for event in a.events if isinstance(event, MemberJoined)]
    assert joined[-1] == again.gossip.own.record.boot > joined[0]
    await again.until_live("a", "b")


async def test_a_restarted_node_finds_the_others_without_any_seed(
    nodes: Nodes, monkeypatch: pytest.MonkeyPatch, tmp_path
) -> None:
    monkeypatch.setattr(joining, "SAVE_DELAY", 0.0)
    a = await nodes.start("a")
    b = await nodes.start("b", [a.address])
    await b.until_live("a", "b")
    await until_true(lambda: joining.MemberCache(tmp_path / "b").addresses == (a.address,))
    await b.stop()

    again = await nodes.start("b")

    await again.until_live("a", "b")


async def test_a_note_reaches_only_its_member(nodes: Nodes) -> None:
    a = await nodes.start("a")
    b = await nodes.start("b", [a.address])
    c = await nodes.start("c", [a.address])
    for node in (a, b, c):
        await node.until_live("a", "b", "c")

    a.gossip.set_note("b", b"only for b")
    await b.until_told(NoteReceived, "a")

    assert NoteReceived("a", b"only for b") in b.events
    assert c.told(NoteReceived) == []


async def test_tcp_pings_keep_a_member_alive_when_udp_is_blocked(nodes: Nodes) -> None:
    a = await nodes.start("a")
    b = await nodes.start("b", [a.address], is_deaf=True)

    await a.until_told(UdpBlocked, "b")

    assert a.state_of("b") is not MemberState.DEAD
    assert b.state_of("a") is not MemberState.DEAD


async def test_leaving_takes_a_second_at_most(nodes: Nodes, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(driver, "LEAVE_TIMEOUT", 0.05)
    a = await nodes.start("a")
    b = await nodes.start("b", [a.address], config=replace(FAST, gossip_interval=3600.0))
    await b.until_live("a", "b")

    with trio.fail_after(WAIT_TIMEOUT):  # without the leave timeout, the next gossip round takes an hour
        await b.gossip.leave()


async def test_a_malformed_push_pull_is_refused(nodes: Nodes) -> None:
    a = await nodes.start("a")
    b = await nodes.start("b", [a.address])
    await b.until_live("a", "b")
    peer = Peer("a", "", (a.address,))

    assert (await b.client.call(peer, "POST", PUSH_PULL_PATH, body=b"\xc1nonsense")).status == 400
    assert (await b.client.call(peer, "GET", PUSH_PULL_PATH)).status == 405
    assert (await b.client.call(peer, "GET", PING_PATH)).status == 200


NESTED = b"\x91" * 1000 + b"\x00"
"""An array that msgpack decodes, but that is nested too deeply for `repr`."""


@pytest.mark.parametrize("keyring", [None, KEYRING], ids=["plaintext", "sealed"])
async def test_a_deeply_nested_ping_is_dropped_and_the_node_survives(
    nodes: Nodes, keyring: Keyring | None
) -> None:
    a = await nodes.start("a", keyring=keyring)
    envelope = Envelope(Credentials("b", 5, "test", keyring))
    ping = b"\x94\x01" + NESTED + b"\x01\xc4\x00"
    before = dropped("body")

    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
        sock.sendto(envelope.seal(DatagramKind.GOSSIP, ping, target="a"), (a.address.host, a.address.port))
    await until_true(lambda: dropped("body") != before)

    b = await nodes.start("b", [a.address], keyring=keyring)
    await a.until_live("a", "b")
    await b.until_live("a", "b")


def dropped(reason: str) -> float:
    return REGISTRY.get_sample_value("spegel_gossip_wire_datagrams_dropped_total", {"reason": reason}) or 0.0


@pytest.mark.parametrize("answer", [b"\x95" + NESTED, b"\x95\x02" + NESTED], ids=["kind", "name"])
async def test_a_deeply_nested_push_pull_response_fails_only_that_exchange(
    nodes: Nodes, nursery: trio.Nursery, answer: bytes
) -> None:
    sockets = open_peer_sockets("127.0.0.1", 0)
    hostile = PeerServer(sockets.tcp, Credentials("h", 5, "test", KEYRING), clock=time.time)

    async def answer_nested(_request: PeerRequest, exchange: PeerExchange) -> None:
        await exchange.respond(200, body=answer, sealed=True)

    hostile.route(PUSH_PULL_PATH, answer_nested)
    await nursery.start(hostile.run)
    a = await nodes.start("a", [Address("127.0.0.1", sockets.port)])
    await until_one_failed(a)

    await nodes.start("b", [a.address])
    await a.until_live("a", "b")
    sockets.close()


async def test_an_unhandled_exception_fails_only_its_push_pull(
    nodes: Nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(_engine: Swim, _answer: bytes, _exchange: PushPull) -> None:
        raise RecursionError

    a = await nodes.start("a")
    with monkeypatch.context() as patched, capture_logs() as lines:
        patched.setattr(Swim, "push_pull_claims_in_turns", fail)
        b = await nodes.start("b", [a.address])
        await until_one_failed(b)

    await b.until_live("a", "b")
    assert [line["event"] for line in lines if line["log_level"] == "error"] == [
        "unhandled exception in a membership table exchange"
    ]


async def until_one_failed(node: GossipNode) -> None:
    await until_true(lambda: node.gossip.status().counters.push_pulls_failed != 0)


async def test_push_pulls_beyond_the_concurrency_limit_are_queued(
    nodes: Nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    # memberlist#158: 3,000 concurrent push-pulls used 7 GB.
    monkeypatch.setattr(streams, "MAX_SERVED_PUSH_PULLS", 1)
    a = await nodes.start("a")
    b = await nodes.start("b", [a.address])
    await b.until_live("a", "b")
    peer, hashes = Peer("a", "", (a.address,)), exchange_codec.encode_push_pull(BucketHashes((0,) * 16))
    statuses = []

    async def ask() -> None:
        statuses.append((await b.client.call(peer, "POST", PUSH_PULL_PATH, body=hashes)).status)

    async with trio.open_nursery() as nursery:
        for _ in range(20):
            nursery.start_soon(ask)

    assert statuses == [200] * 20


OUTCOMES = ("_acked", "_acked_by_relay", "_acked_by_tcp", "_failed")


async def test_metrics_are_exported_while_gossip_runs(nodes: Nodes, mock_clock: trio.abc.Clock) -> None:
    # The clock is stopped, so no probe times out, and the join is the only push-pull.
    a = await nodes.start("a")
    b = await nodes.start("b", [a.address])
    await a.until_live("a", "b")
    await b.stop()

    assert REGISTRY.get_sample_value("spegel_gossip_members", {"state": "alive"}) == 2
    assert REGISTRY.get_sample_value("spegel_gossip_swim_push_pulls_answered_total") == 1
    for name in (
        *(f"probes{outcome}_total" for outcome in ("", *OUTCOMES)),
        "suspicions_total", "refutations_total", "local_health", "queue_length", "streams",
    ):  # fmt: skip
        assert REGISTRY.get_sample_value(f"spegel_gossip_swim_{name}") is not None, name
    sent = {"kind": "gossip", "direction": "sent"}
    for counted in ("datagrams", "datagram_bytes"):
        assert REGISTRY.get_sample_value(f"spegel_gossip_wire_{counted}_total", sent) is not None
    await a.stop()
    assert REGISTRY.get_sample_value("spegel_gossip_members", {"state": "alive"}) is None


@pytest.mark.parametrize("days", [-2, 2])
async def test_two_days_of_clock_skew_are_compensated_with_a_warning(nodes: Nodes, days: int) -> None:
    before = corrected()
    a = await nodes.start("a")
    b = await nodes.start("b", [a.address], clock=lambda: time.time() + days * 86_400)
    await a.until_live("a", "b")
    await b.until_live("a", "b")
    assert corrected() > before
    assert a.told(MemberDied) == b.told(MemberDied) == []


async def test_acks_track_a_clock_jump_before_any_request_is_refused(nodes: Nodes) -> None:
    jumped = [0.0]
    a = await nodes.start("a")
    b = await nodes.start("b", [a.address], clock=lambda: time.time() + jumped[0])
    await a.until_live("a", "b")
    await b.until_live("a", "b")
    peers = {a: Peer("b", "", (b.address,)), b: Peer("a", "", (a.address,))}
    for days in (-2.0, 0.0, 1000.0, -1.0):
        jumped[0] = days * 86_400
        for node, ahead in ((a, jumped[0]), (b, -jumped[0])):
            await node.until(lambda node=node, ahead=ahead: differs(node, ahead))  # type: ignore[misc]
        for node in peers:  # a ping over TCP that began before the ack is corrected after it
            await until_true(lambda node=node: not node.gossip.status().streams_open)
        before = corrected()
        for node, peer in peers.items():
            assert (await node.client.call(peer, "GET", PING_PATH)).status == 200
        assert corrected() == before
    assert a.told(MemberDied) == b.told(MemberDied) == []


def differs(node: GossipNode, seconds: float) -> bool:
    """Return whether the node's latest clock skew event reported this offset."""
    told = [event.seconds for event in node.events if isinstance(event, ClockDiffers)]
    return bool(told) and abs(told[-1] - seconds) < 1.0


def corrected() -> float:
    return REGISTRY.get_sample_value("spegel_gossip_wire_clocks_corrected_total") or 0.0


async def test_a_node_rejoins_after_its_clock_went_backwards(nodes: Nodes) -> None:
    a = await nodes.start("a")
    b = await nodes.start("b", [a.address])
    await a.until_live("a", "b")
    port, boot = b.address.port, b.gossip.own.record.boot
    await b.stop()
    # The state directory is lost too, so only the other members know of the higher boot number.
    b = await nodes.start("b", [a.address], port=port, directory="anew", clock=lambda: time.time() - 86_400)
    await b.until_live("a", "b")
    await a.until(lambda: (member := a.gossip.get("b")) is not None and member.record.boot > boot)
    assert b.gossip.own.record.boot > boot
