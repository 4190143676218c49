"""The members that remove overdue startup taints, against a scripted API server."""

import threading
from contextlib import ExitStack
from functools import partial

import pytest
import trio
from prometheus_client import REGISTRY

from fakes.reporting_members import ReportingMember, ReportingMembers
from integration.membership.discovery import api_server as api
from spegel_gossip.kube import taint_watcher
from spegel_gossip.kube.taint_watcher import (
    MAX_UNREACHABLE,
    TURN_DURATION,
    WATCHERS,
    TaintWatcher,
    WatcherRanking,
)
from spegel_gossip.kube.taints import StartupTaint
from spegel_gossip.net.api_server import ApiRequestError
from spegel_gossip.net.wire.response import WireError
from spegel_gossip.swim.address import Address
from spegel_gossip.swim.member import MemberState
from spegel_gossip.util.findings import Level

OURS = {"key": "ours", "effect": "NoSchedule"}
TIMEOUT = 600


@pytest.fixture
def server():
    with api.running(api.ApiServer()) as server:
        yield server


@pytest.fixture
def watcher(server, monkeypatch):
    monkeypatch.setattr(taint_watcher, "SWEEP_INTERVAL", 0.01)
    connect = partial(StartupTaint, configure=lambda client: setattr(client, "host", server.url))
    return TaintWatcher("ours", TIMEOUT, connect=connect)


def existing(*nodes):
    return api.changes(*(("ADDED", node) for node in nodes), then=api.hang)


def finding(watcher):
    (only,) = watcher.findings()
    return only


async def until(condition):
    with trio.fail_after(20):
        while not condition():  # noqa: ASYNC110 - the server runs in threads
            await trio.sleep(0.01)


async def test_only_a_node_older_than_the_timeout_loses_the_taint(server, watcher, nursery):
    overdue = api.node("overdue", OURS, age=TIMEOUT)
    server.watches = [existing(api.node("warming", OURS, age=300), api.node("old", age=9000), overdue)]
    server.lists = [api.body(overdue)]

    nursery.start_soon(watcher.watch)
    await until(lambda: server.patches)

    assert {path for path, _ in server.asked} == {"/api/v1/nodes", "/api/v1/nodes/overdue"}
    assert finding(watcher).level is Level.OK
    assert "warming" in finding(watcher).summary


async def test_a_node_whose_taint_cannot_be_removed_is_named_until_it_can(server, watcher, nursery):
    stuck = api.node("stuck", OURS, age=TIMEOUT)
    server.watches, server.lists = [existing(stuck)], [api.body({}, 403)]
    metric = partial(
        REGISTRY.get_sample_value, "spegel_gossip_startup_taint_stuck", {"tainted_node": "stuck"}
    )

    nursery.start_soon(watcher.watch)
    await until(metric)

    assert (finding(watcher).level, finding(watcher).about) == (Level.FAIL, ("stuck",))
    assert "`kubectl taint node stuck ours-`; the API server returned 403" in finding(watcher).remedy

    server.lists = [api.body(stuck)]
    await until(lambda: not metric())

    assert finding(watcher).level is Level.OK


async def test_a_stuck_taint_that_an_operator_removes_is_no_longer_named(server, watcher, nursery):
    is_removed = threading.Event()
    server.watches = [
        api.changes(("ADDED", api.node("stuck", OURS, age=TIMEOUT)), then=lambda _: is_removed.wait(30)),
        api.changes(("MODIFIED", api.node("stuck", age=TIMEOUT)), then=api.hang),
    ]
    server.lists = [api.body({}, 403)]
    nursery.start_soon(watcher.watch)
    await until(lambda: finding(watcher).level is Level.FAIL)

    is_removed.set()

    await until(lambda: finding(watcher).level is Level.OK)


@pytest.mark.parametrize("response", [api.body({}, 403), api.raw(b"<html>\n")])
async def test_a_failing_watch_warns_until_it_recovers(server, watcher, nursery, response):
    server.watches = [response]

    nursery.start_soon(watcher.watch)
    await until(lambda: finding(watcher).level is Level.WARN)
    server.watches = [existing(api.node("new", OURS))]
    await until(lambda: finding(watcher).level is Level.OK)

    assert "is on new" in finding(watcher).summary


async def test_the_nodes_are_counted_by_reading_one(server, watcher):
    first_page = {"metadata": {"continue": "more", "remainingItemCount": 499}, "items": [api.node("a")]}
    server.node_lists = [api.body(first_page), api.node_list(api.node("a"))]

    assert [await watcher.count_nodes() for _ in range(2)] == [500, 1]
    assert server.asked == [("/api/v1/nodes", {"limit": ["1"]})] * 2


async def no_api():
    raise ApiRequestError("timed out")


async def test_three_of_the_members_with_the_setting_watch_and_others_replace_them():
    with ExitStack() as stack:
        async with trio.open_nursery() as nursery:
            cluster = ReportingMembers(nursery, stack)
            members = {f"node-{number}": await cluster.add(f"node-{number}") for number in range(16)}

            def details():
                return [member.detail() for member in members.values()]

            rankings = {
                one.name: WatcherRanking(
                    one.name, details, one.client, one.server, listed=list, count_nodes=no_api
                )
                for one in cluster.members[::2]
            }
            counts = []
            for _ in range(3):
                watchers = [name for name, ranking in rankings.items() if await ranking.is_watcher()]
                counts.append(len(watchers))
                for name in watchers:
                    members[name].state = MemberState.DEAD
                    del rankings[name]
            nursery.cancel_scope.cancel()

    assert counts == [WATCHERS, WATCHERS, 2]


NODES = [ReportingMember(f"n{n}", Address(f"10.0.{n // 250}.{n % 250}", 21501)) for n in range(500)]
ADDRESSES = [node.address for node in NODES]


class ClosedPort:
    def route(self, _path, _handler):
        pass

    async def call(self, peer, *_request, **_options):
        raise WireError(peer.name, "timed out")


def ranking_of(node, members, listed, count_nodes=no_api):
    port = ClosedPort()
    return WatcherRanking(
        node.name, lambda: members, port, port, listed=lambda: listed, count_nodes=count_nodes
    )


ONE_HOST = [ReportingMember(f"n{n}", Address("10.0.0.1", 30_000 + n)) for n in range(20)]


@pytest.mark.parametrize(
    ("nodes", "seeds", "watchers"),
    [(NODES, 500, WATCHERS), (NODES, 6, WATCHERS), (NODES, 1, 1), (NODES, 0, 0), (ONE_HOST, 20, WATCHERS)],
    ids=["DNS", "static seeds", "one seed", "no DNS and no API", "one host"],
)
async def test_few_listed_mirrors_watch_if_none_has_peers(nodes, seeds, watchers):
    listed = [one.address for one in nodes[:seeds]]

    assert sum([await ranking_of(one, [one.detail()], listed).is_watcher() for one in nodes]) == watchers


@pytest.mark.parametrize("listed", [[Address("192.0.2.1", 21501)], []], ids=["the seed is gone", "no DNS"])
async def test_mirrors_that_are_not_listed_take_turns(listed, autojump_clock):
    counts, turns = [], []

    async def count_nodes():
        counts.append(len(NODES))
        return len(NODES)

    rankings = {one.name: ranking_of(one, [one.detail()], listed, count_nodes) for one in NODES}
    for _ in range(40):
        turns.append({name for name, ranking in rankings.items() if await ranking.is_watcher()})
        await trio.sleep(TURN_DURATION / 2)

    assert turns[::2] == turns[1::2]
    assert len(counts) == 20 * len(NODES)
    assert sum(map(len, turns)) / len(turns) == pytest.approx(WATCHERS, abs=1)
    assert max(map(len, turns)) <= 3 * WATCHERS
    assert len(set().union(*turns)) > 10 * WATCHERS


async def test_a_lone_mirror_that_is_not_listed_keeps_watching_as_nodes_arrive(autojump_clock):
    counts = [500, 500, 1]

    async def count_nodes():
        return counts.pop()

    ranking = ranking_of(NODES[0], [NODES[0].detail()], [], count_nodes)
    while counts:
        assert await ranking.is_watcher()
        await trio.sleep(TURN_DURATION)


async def test_few_members_watch_if_only_udp_is_open():
    members = [node.detail() for node in NODES[:50]]

    watching = [await ranking_of(node, members, ADDRESSES).is_watcher() for node in NODES[:50]]

    assert sum(watching) == WATCHERS + MAX_UNREACHABLE


async def test_the_first_mirror_keeps_watching_while_nodes_arrive_that_never_join():
    listed, rankings = [], []
    for node in NODES:
        listed.append(node.address)
        rankings.append(ranking_of(node, [node.detail()], listed))
        await rankings[-1].is_watcher()

    watching = [await ranking.is_watcher() for ranking in rankings]

    assert watching[0]
    assert sum(watching) < 30
