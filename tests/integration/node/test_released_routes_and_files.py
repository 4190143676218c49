"""A node serves the routes and reads the files of earlier releases (docs/reference/compatibility.md)."""

import http.client
import json
import re
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

import pytest

from lab import images
from lab.node import PROGRAM
from lab.ports import free_ports
from lab.process import Process, run, wait_until
from spegel_gossip.interfaces.routing import Peer
from spegel_gossip.net.wire.client import PeerClient
from spegel_gossip.net.wire.credentials import Credentials
from spegel_gossip.swim.address import Address

TESTS = Path(__file__).parents[2]
RELEASED = json.loads((TESTS / "golden" / "released-0.1.0.json").read_text())
IMAGE = images.image(52)
DIGESTS = {"manifest": IMAGE.root.digest, "blob": IMAGE.blobs[0].digest}


class Running:
    """A node with an image in its layout, and a state directory written by an earlier release."""

    def __init__(self, state: Path) -> None:
        self.state = state
        self.registry, self.peer, self.status = free_ports(3)
        # Use the mirror's own port as the registry, so that a miss contacts no other host.
        self.image = f"127.0.0.1:{self.registry}/team/app:v1"
        self._write_layout(state / "layout")
        for name, content in RELEASED["state"].items():
            text = json.dumps(content).replace("{image}", self.image)
            (state / name).write_text(text.replace("{manifest}", IMAGE.root.digest))
        self.log = state / "node.log"
        options = ["--plaintext", "--store", "layout", "--state-dir", str(state), "--node-name", "a"]
        for name in ("registry", "peer", "status"):
            options += [f"--{name}-listen", f"127.0.0.1:{getattr(self, name)}"]
        self.process = Process([str(PROGRAM), "run", *options], log=self.log)

    def _write_layout(self, root: Path) -> None:
        for blob in (*IMAGE.manifests, *IMAGE.blobs):
            path = root / "blobs" / blob.digest.replace(":", "/")
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(b"".join(blob.chunks()))
        entry = IMAGE.root.descriptor(annotations={"org.opencontainers.image.ref.name": self.image})
        (root / "index.json").write_text(json.dumps({"schemaVersion": 2, "manifests": [entry]}))
        (root / "oci-layout").write_text('{"imageLayoutVersion": "1.0.0"}')

    def is_ready(self) -> bool:
        """Whether the node responds and has verified its image, which it must do before serving it."""
        try:
            return self.ask(self.status, "/readyz") == 200 and self.json("status.json")["store"]["tags"] == 1
        except ConnectionRefusedError:
            return False

    def ask(self, port: int, path: str) -> int:
        with self.asked(port, path) as response:
            return response.status

    def json(self, name: str) -> dict:
        with self.asked(self.status, f"/api/{name}") as response:
            return json.load(response)

    @contextmanager
    def asked(self, port: int, path: str) -> Iterator[http.client.HTTPResponse]:
        with closing(http.client.HTTPConnection("127.0.0.1", port, timeout=30)) as connection:
            connection.request("GET", path.format(image=self.image, **DIGESTS))
            yield connection.getresponse()


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    node = Running(tmp_path_factory.mktemp("state"))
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
    assert node.ask(node.status, path) == 200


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
