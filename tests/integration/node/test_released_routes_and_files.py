"""A node serves the routes and reads the files of earlier releases (docs/reference/compatibility.md)."""

import json
import re
import time
from contextlib import closing

import pytest

from integration.node.released_state import DIGESTS, RELEASED, TESTS, UpgradedNode
from lab.node import PROGRAM
from lab.process import run, wait_until
from spegel_gossip.interfaces.routing import Peer
from spegel_gossip.net.wire.client import PeerClient
from spegel_gossip.net.wire.credentials import Credentials
from spegel_gossip.swim.address import Address


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    node = UpgradedNode(tmp_path_factory.mktemp("state"))
    try:
        wait_until(
            node.is_ready,
            what="the node to be ready",
            timeout=60,
            logs=[node.log],
            still_possible=node.process.is_running,
        )
        yield node
    finally:
        node.process.kill()


@pytest.mark.parametrize("path", RELEASED["routes"]["registry"])
def test_released_registry_routes_exist(node, path):
    assert node.ask(node.registry, f"{path}?ns=127.0.0.1:{node.registry}") == 200


@pytest.mark.parametrize("path", RELEASED["routes"]["status"])
def test_released_status_routes_exist(node, path):
    assert node.page(path)[0] == 200
    assert node.ask(node.status, path) == (200 if path in {"/livez", "/metrics", "/readyz"} else 403)


@pytest.mark.parametrize("path", RELEASED["routes"]["peer"])
async def test_released_peer_routes_exist(node, path):
    client = PeerClient(Credentials("b", 1, "spegel-gossip", None), clock=time.time)
    to = Peer("a", "", (Address("127.0.0.1", node.peer),))
    with closing(client):
        answer = await client.open(to, "GET", path.format(**DIGESTS))
        answer.close(drained=False)
    assert answer.status != 404


def test_released_and_documented_metrics_are_exported(node):
    with node.asked(node.status, "/metrics") as response:
        told = set(re.findall(r"^# TYPE (\w+)", response.read().decode(), re.MULTILINE))
    documents = "".join(page.read_text() for page in (TESTS.parent / "docs").rglob("*.md"))
    assert sorted(set(RELEASED["exposed"]) - told) == []
    assert set(re.findall(r"\bspegel_gossip_[a-z_]+", documents)) - told == set()


def test_the_boot_number_continues_from_released_state(node):
    """The boot number rises regardless of the clock, because peers would ignore a lower one."""
    remembered = json.loads((node.state / "members.json").read_text())
    assert remembered["boot"] == RELEASED["state"]["members.json"]["boot"] + 1


def test_released_tag_state_is_loaded(node):
    [[_, _, at]] = RELEASED["state"]["tags.json"]["observed"]
    assert node.json("explain.json?image={image}")["tag"]["observed_at"] == at


def test_released_hosts_toml_lines_are_removed(tmp_path):
    for folder, text in RELEASED["hosts"]["written"].items():
        (tmp_path / folder).mkdir()
        (tmp_path / folder / "hosts.toml").write_text(text)
    run(str(PROGRAM), "hosts", "remove", "--hosts-dir", str(tmp_path))
    left = {one.parent.name: one.read_text() for one in tmp_path.rglob("hosts.toml")}
    assert left == RELEASED["hosts"]["before"]


def test_json_output_keeps_its_released_keys(node, tmp_path):
    layout, hosts = str(tmp_path / "images"), tmp_path / "hosts"
    (hosts / "_default").mkdir(parents=True)
    asked = {
        "pull": [node.image, "--layout", layout, "--mirror", f"http://127.0.0.1:{node.registry}"],
        "gc": [layout],
        "hosts show": ["--hosts-dir", str(hosts)],
    }
    gone = {}
    for command, arguments in asked.items():
        printed = json.loads(run(str(PROGRAM), *command.split(), *arguments, "--json"))
        gone[command] = sorted(set(RELEASED["printed"][command]) - keys_of(printed))
    assert gone == {"pull": [], "gc": [], "hosts show": []}


def keys_of(document: object) -> set[str]:
    """The keys of a document and of the objects in its lists."""
    if isinstance(document, list):
        return set().union(*map(keys_of, document))
    if isinstance(document, dict):
        return set(document).union(*(keys_of(one) for one in document.values() if isinstance(one, list)))
    return set()
