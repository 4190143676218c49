"""`untaint` against a scripted API server and a real mirror. tests/kube runs it on Kubernetes."""

import random
import subprocess
import time

import pytest

from fakes.virtual_time import SleepingTime
from integration.membership.discovery import api_server as api
from lab.node import PROGRAM
from lab.ports import free_ports
from lab.process import Process, wait_until
from spegel_gossip.cli.output import print_line
from spegel_gossip.kube.taint_sidecar import (
    keep_removed,
    remove_with_retries,
    wait_for_mirror,
    wait_for_warm_images,
)
from spegel_gossip.kube.taints import StartupTaint
from spegel_gossip.net.api_server import ApiRequestError
from spegel_gossip.swim.address import Address

OURS = {"key": "ours", "effect": "NoSchedule"}
OTHER = {"key": "gpu", "value": "true", "effect": "NoSchedule"}


@pytest.fixture
def server():
    with api.running(api.ApiServer()) as server:
        yield server


@pytest.fixture
def taints(server):
    return StartupTaint("ours", configure=lambda configuration: setattr(configuration, "host", server.url))


def node(*taints):
    return api.body({"spec": {"taints": taints} if taints else {}})


@pytest.mark.parametrize("present", [[], [OTHER]])
def test_a_node_without_the_taint_is_not_patched(server, taints, present):
    server.lists = [node(*present)]

    assert not taints.remove("node-a")
    assert server.patches == []


def test_removals_and_their_events_share_a_connection_even_after_a_refusal(server, taints, monkeypatch):
    monkeypatch.setattr(api.Handler, "do_POST", api.Handler.do_PATCH, raising=False)
    server.lists = [node(OURS), api.body({}, 422), node(OURS)]

    with taints.pool() as pool:
        with pytest.raises(ApiRequestError):
            taints.remove("node-a", pool=pool)
        assert taints.remove("node-b", pool=pool)
        assert taints.remove("node-c", pool=pool)

    assert (len(server.asked), len(server.clients)) == (8, 1)


def test_a_taint_that_is_added_concurrently_survives(server, taints):
    server.lists = [node(OURS), api.body({}, 422), node(OURS, OTHER), node(OTHER)]

    assert remove_with_retries(taints, "node-a", random.Random(1), print_line)
    assert [[(step["op"], step["value"]) for step in patch] for patch in server.patches] == [
        [("test", [OURS]), ("replace", [])],
        [("test", [OURS, OTHER]), ("replace", [OTHER])],
    ]


@pytest.mark.parametrize(
    ("response", "message"),
    [
        (api.body({}, 403), "get, list, watch and patch Nodes"),
        (api.body({"message": 'webhook "aks-node-validating-webhook.azmk8s.io" denied'}, 400), "init-taints"),
        (api.raw(b"<html>"), "not a Node"),
        (node(1), "not a Node"),
    ],
)
def test_a_bad_response_is_explained(server, taints, response, message):
    server.lists = [response]

    with pytest.raises(ApiRequestError, match=message):
        taints.remove("node-a")


def test_a_taint_that_returns_is_removed_again(server, taints, monkeypatch):
    monkeypatch.setattr("spegel_gossip.kube.taint_sidecar.time", SleepingTime())
    server.watches = [api.changes(("ADDED", api.node("node-a")), ("MODIFIED", api.node("node-a", OURS)))]
    server.lists = [node(OURS), node()]

    keep_removed(taints, "node-a", 0.5, random.Random(1), print_line)

    assert len(server.patches) == 1
    assert server.asked[0][1]["fieldSelector"] == ["metadata.name=node-a"]


def test_a_watch_resumes_at_its_bookmark_and_starts_over_after_an_error(server, taints):
    server.watches = [
        api.changes(("ADDED", api.node("a", OURS)), ("BOOKMARK", {"metadata": {"resourceVersion": "7"}})),
        api.changes(("ERROR", {"message": "too old resource version"})),
        api.changes(("ADDED", api.node("a", OTHER)), ("DELETED", api.node("b", OURS))),
    ]

    assert [change.has_taint for change in taints.watch()] == [True]
    with pytest.raises(ApiRequestError, match="too old"):
        list(taints.watch())
    assert [change.has_taint for change in taints.watch()] == [False, False]
    assert [query.get("resourceVersion") for _, query in server.asked] == [None, ["3"], ["7"], None, ["3"]]


def test_a_watch_begins_with_every_page_of_a_list(server, taints):
    server.node_lists = [
        api.node_list(api.node("a"), more="next"),
        api.node_list(api.node("b", OURS, age=9)),
    ]
    server.watches = [api.changes()]

    assert [(one.name, one.has_taint, one.age) for one in taints.watch()] == [("a", False, 0), ("b", True, 9)]
    assert server.asked[1][1]["continue"] == ["next"]


def test_outside_a_pod_the_command_fails_before_waiting():
    done = subprocess.run([PROGRAM, "untaint"], env={}, capture_output=True, text=True, check=False)

    assert done.returncode == 2
    assert "ServiceAccount token" in done.stderr


def test_the_wait_ends_only_when_the_mirror_has_found_a_peer(tmp_path, request):
    ports = free_ports(6)
    status = Address("127.0.0.1", ports[2])

    def start(name, own_ports, seed_port):
        argv = [str(PROGRAM), "run", "--plaintext", "--store=layout", f"--state-dir={tmp_path / name}"]
        argv += [f"--node-name={name}", f"--seed=127.0.0.1:{seed_port}"]
        listeners = zip(("registry", "peer", "status"), own_ports, strict=True)
        argv += [f"--{listener}-listen=127.0.0.1:{port}" for listener, port in listeners]
        log = tmp_path / f"{name}.log"
        request.addfinalizer(Process(argv, log=log).stop)
        wait_until(lambda: "node started" in log.read_text(), what=f"{name} to start", logs=[log])

    assert not wait_for_mirror(status, time.monotonic() + 0.1)
    start("new", ports[:3], ports[4])
    assert not wait_for_mirror(status, time.monotonic() + 2)
    start("seed", ports[3:], ports[1])
    assert wait_for_mirror(status, time.monotonic() + 60)
    assert wait_for_warm_images(status, time.monotonic() + 60)


def test_the_pages_of_a_list_share_one_connection(server, taints):
    server.node_lists = [api.node_list(api.node(f"n{page}"), more="x" * (page < 9)) for page in range(10)]
    server.watches = [api.changes()]

    assert len(list(taints.watch())) == 10
    assert len(server.clients) == 2
