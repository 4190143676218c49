import random
import socket
from collections import Counter

import pytest

from fakes.virtual_time import SleepingTime
from lab.ports import free_port
from spegel_gossip.cli.main import run_cli
from spegel_gossip.cli.output import print_line
from spegel_gossip.kube import cleanup_wait
from spegel_gossip.kube.cleanup_pods import CleanupPod


@pytest.fixture(autouse=True)
def _virtual_rounds(monkeypatch):
    monkeypatch.setattr(cleanup_wait, "time", SleepingTime())


def test_truncated_dns_responses_add_up_to_the_whole_cluster():
    rng, nodes, attempts = random.Random(1), [f"node-{number}" for number in range(5000)], Counter()

    def is_cleaned(node):
        attempts[node] += 1
        return attempts[node] == 2

    assert cleanup_wait.wait_for_nodes(lambda: rng.sample(nodes, 4090), is_cleaned, 60, print_line) == set(
        nodes
    )
    assert set(attempts.values()) == {2}


def test_a_node_that_leaves_the_cluster_is_not_waited_for():
    responses = iter([["a", "removed"]])

    assert cleanup_wait.wait_for_nodes(lambda: next(responses, ["a"]), "a".__eq__, 60, print_line) == {"a"}


def test_an_empty_response_is_not_success():
    with pytest.raises(cleanup_wait.NotCleanedError, match="does not resolve"):
        cleanup_wait.wait_for_nodes(list, bool, 0.2, print_line)


@pytest.mark.parametrize(("options", "status"), [([], 1), (["--lenient"], 0)])
def test_a_timeout_suggests_a_remedy(capsys, options, status):
    nodes = f"--nodes=127.0.0.1:{free_port()}"

    assert run_cli(["cleanup", "wait", nodes, "--timeout=1", *options]) == status
    assert "hosts remove" in capsys.readouterr().err


@pytest.mark.parametrize("nodes", ["nodes.svc", "nodes.svc:"])
def test_a_name_without_a_port_is_a_config_error(nodes: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert run_cli(["cleanup", "wait", "--nodes", nodes]) == 2
    assert "--nodes" in capsys.readouterr().err


def test_a_node_that_finishes_late_is_waited_for(monkeypatch, capsys):
    with socket.socket() as node:
        node.bind(("127.0.0.1", 0))
        monkeypatch.setattr(cleanup_wait, "time", SleepingTime(on_sleep=node.listen))

        assert run_cli(["cleanup", "wait", f"--nodes=127.0.0.1:{node.getsockname()[1]}", "--timeout=30"]) == 0

    assert "1 node is cleaned" in capsys.readouterr().out


def pod(node, address=None, *, is_started=True):
    return CleanupPod(node, frozenset([address] if address else []), is_started)


def test_a_node_that_is_down_is_named_at_once_with_its_command(capsys, monkeypatch):
    pods = [pod("up", "127.0.0.1"), pod("down", is_started=False)]
    monkeypatch.setattr(cleanup_wait, "list_cleanup_pods", lambda *_: pods)

    with socket.create_server(("127.0.0.1", 0)) as listener:
        nodes = f"--nodes=127.0.0.1:{listener.getsockname()[1]}"
        options = ["--timeout=1h", "--lenient", "--pods=images/a=b", "--remedy=clean <node> now"]
        assert run_cli(["cleanup", "wait", nodes, *options]) == 0

    lines = capsys.readouterr().err.splitlines()
    assert lines[0].endswith("may still name the mirror: down")
    assert lines[-2] == "  clean down now"


def test_a_running_node_whose_cleanup_fails_is_not_said_to_be_down(capsys, monkeypatch):
    monkeypatch.setattr(cleanup_wait, "list_cleanup_pods", lambda *_: [pod("n1", "127.0.0.1")])
    options = ["--timeout=1", "--lenient", "--pods=images/a=b", "--remedy=clean <node> now"]

    assert run_cli(["cleanup", "wait", f"--nodes=127.0.0.1:{free_port()}", *options]) == 0

    assert "\nClean n1 with this command:\n  clean n1 now\n" in capsys.readouterr().err


def test_a_node_that_is_still_pulling_the_image_is_waited_for():
    addresses = ["a"]

    def list_pods():
        listed = [pod("quick", "a"), pod("slow", "b" if "b" in addresses else None)]
        addresses.append("b")
        return listed

    assert cleanup_wait.wait_for_nodes(lambda: addresses, bool, 60, print_line, list_pods=list_pods) == {
        "a",
        "b",
    }


def test_without_the_api_server_the_result_is_called_uncertain(capsys, monkeypatch):
    monkeypatch.delenv("KUBERNETES_SERVICE_HOST", raising=False)

    with socket.create_server(("127.0.0.1", 0)) as listener:
        nodes = f"--nodes=127.0.0.1:{listener.getsockname()[1]}"
        assert run_cli(["cleanup", "wait", nodes, "--pods=images/a=b", "--event-for=images/cleanup"]) == 0

    printed = capsys.readouterr().err
    assert "cannot tell whether a node is down" in printed
    assert "only in this log" in printed
