"""After SIGTERM, a node finishes active transfers and accepts no new ones. Needs no containerd or root."""

import hashlib
import http.client
import json
import random
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path

import pytest

from lab.ports import free_ports
from lab.process import Process, wait_until

PROGRAM = [sys.executable, "-c", "from spegel_gossip.cli.main import main; main()"]
HOST = "127.0.0.1"
SIZE = 64 << 20
"""A blob size that far exceeds all the socket buffers on the path."""


class Node:
    """A node that serves its own image layout, in plaintext mode."""

    def __init__(
        self, name: str, directory: Path, stack: ExitStack, *seeds: "Node", hosts_dir: Path | None = None
    ) -> None:
        self.name = name
        self.registry, self.peers, self.status = free_ports(3)
        self.layout = directory / f"{name}-layout"
        self.log = directory / f"{name}.log"
        flags = [
            f"--node-name={name}",
            f"--advertise-address={HOST}",
            f"--registry-listen={HOST}:{self.registry}",
            f"--peer-listen={HOST}:{self.peers}",
            f"--status-listen={HOST}:{self.status}",
            f"--state-dir={directory / f'{name}-state'}",
            "--store=layout",
            f"--layout-root={self.layout}",
            "--plaintext",
            *(["--write-hosts", f"--hosts-dir={hosts_dir}"] if hosts_dir else ["--no-write-hosts"]),
            *(f"--seed={HOST}:{seed.peers}" for seed in seeds),
        ]
        (directory / f"{name}-state").mkdir()
        self.process = Process([*PROGRAM, "run", *flags], log=self.log)
        stack.callback(self.process.kill)

    def status_of(self, port: int, path: str) -> tuple[int, bytes]:
        """Return the response's status and body. The status is 0 if the server does not respond."""
        with closing(http.client.HTTPConnection(HOST, port)) as connection:
            try:
                connection.request("GET", path)
                answer = connection.getresponse()
                return answer.status, answer.read()
            except OSError:
                return 0, b""

    def wait_ready(self) -> None:
        wait_until(
            lambda: self.status_of(self.registry, "/readyz")[0] == 200,
            what=f"{self.name} to be ready",
            logs=[self.log],
            still_possible=self.process.is_running,
        )


@pytest.fixture
def stack() -> Iterator[ExitStack]:
    with ExitStack() as stack:
        yield stack


def make_layout(root: Path, blob: bytes) -> str:
    digest = hashlib.sha256(blob).hexdigest()
    folder = root / "blobs" / "sha256"
    folder.mkdir(parents=True)
    (folder / digest).write_bytes(blob)
    (folder / digest).chmod(0o444)
    (root / "oci-layout").write_text(json.dumps({"imageLayoutVersion": "1.0.0"}))
    (root / "index.json").write_text(json.dumps({"schemaVersion": 2, "manifests": []}))
    return f"sha256:{digest}"


def refuses(port: int) -> bool:
    try:
        socket.create_connection((HOST, port)).close()
    except ConnectionRefusedError:
        return True
    except ConnectionResetError:
        pass  # the connection was closed just as it was accepted
    return False


@pytest.mark.parametrize("hops", [1, 2])
def test_a_stopping_node_finishes_active_transfers_and_accepts_no_new_ones(
    hops: int, stack: ExitStack, tmp_path: Path
) -> None:
    blob = random.Random(8).randbytes(SIZE)
    digest = make_layout(tmp_path / "holder-layout", blob)
    holder = Node("holder", tmp_path, stack)
    holder.wait_ready()
    mirror = holder
    if hops == 2:
        make_layout(tmp_path / "mirror-layout", b"something else")
        mirror = Node("mirror", tmp_path, stack, holder)
        mirror.wait_ready()
        wait_until(
            lambda: b'"holder"' in mirror.status_of(mirror.status, f"/api/holders.json?key={digest}")[1],
            what="the holder to be known",
            logs=[holder.log, mirror.log],
        )
    connection = stack.enter_context(closing(http.client.HTTPConnection(HOST, mirror.registry)))
    connection.request("GET", f"/v2/team/app/blobs/{digest}")
    answer = connection.getresponse()
    received = answer.read(1 << 20)

    holder.process.signal(signal.SIGTERM)
    for port in (holder.registry, holder.peers):
        wait_until(partial(refuses, port), what="no new connection", logs=[holder.log])
    is_running = holder.process.is_running()
    received += answer.read()

    assert is_running  # the node waits for the client to read the rest
    assert (len(received), received == blob) == (SIZE, True)
    wait_until(lambda: not holder.process.is_running(), what="its end", logs=[holder.log])
    assert holder.process.wait() == 0


def test_a_draining_node_does_not_restore_removed_hosts_entries(stack: ExitStack, tmp_path: Path) -> None:
    blob = random.Random(9).randbytes(SIZE)
    digest = make_layout(tmp_path / "node-layout", blob)
    certs = tmp_path / "certs.d"
    certs.mkdir()
    node = Node("node", tmp_path, stack, hosts_dir=certs)
    node.wait_ready()
    ours = certs / "_default" / "hosts.toml"
    assert ours.is_file()
    connection = stack.enter_context(closing(http.client.HTTPConnection(HOST, node.registry)))
    connection.request("GET", f"/v2/team/app/blobs/{digest}")
    answer = connection.getresponse()
    received = answer.read(1 << 20)

    node.process.signal(signal.SIGTERM)
    wait_until(partial(refuses, node.registry), what="no new connection", logs=[node.log])
    removal = [
        *PROGRAM,
        "hosts",
        "remove",
        f"--hosts-dir={certs}",
        f"--registry-listen={HOST}:{node.registry}",
    ]
    subprocess.run(removal, check=True)
    with pytest.raises(TimeoutError):
        wait_until(ours.exists, what="our lines to come back", timeout=3)

    assert node.process.is_running()
    assert received + answer.read() == blob
    wait_until(lambda: not node.process.is_running(), what="its end", logs=[node.log])
    assert not ours.exists()
