"""After SIGTERM, a node finishes active transfers and accepts no new ones. Needs no containerd or root."""

import http.client
import json
import random
import signal
import socket
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path

import pytest

from lab import images
from lab.layout_node import HOST, LayoutNode
from lab.node import PROGRAM
from lab.page import read_page
from lab.process import wait_until

SIZE = 64 << 20
"""A blob size that far exceeds all the socket buffers on the path."""


def start(node: LayoutNode, stack: ExitStack, *flags: str, seed: LayoutNode | None = None) -> None:
    node.start(*flags, seed=seed)
    stack.callback(node.stop)
    wait_until(
        lambda: node.get(node.registry, "/readyz")[0] == 200,
        what=f"{node.name} to be ready",
        logs=[node.log],
        still_possible=node.process.is_running,
    )


@pytest.fixture
def stack() -> Iterator[ExitStack]:
    with ExitStack() as stack:
        yield stack


def make_layout(root: Path, blob: bytes) -> str:
    """Store an image of `team/app` with this layer, and return the layer's digest."""
    layer = images.Blob.of(images.LAYER, blob)
    image = images.image_of([(layer, layer.digest)], "app", "amd64")
    folder = root / "blobs" / "sha256"
    folder.mkdir(parents=True)
    for one in (*image.blobs, image.root):
        (path := folder / one.digest.partition(":")[2]).write_bytes(one.head)
        path.chmod(0o444)
    entry = image.root.descriptor(annotations={"io.containerd.image.name": "docker.io/team/app:v1"})
    (root / "oci-layout").write_text(json.dumps({"imageLayoutVersion": "1.0.0"}))
    (root / "index.json").write_text(json.dumps({"schemaVersion": 2, "manifests": [entry]}))
    return layer.digest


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
    holder = LayoutNode(tmp_path, "holder")
    digest = make_layout(holder.layout, blob)
    start(holder, stack, "--no-write-hosts")
    mirror = holder
    if hops == 2:
        mirror = LayoutNode(tmp_path, "mirror")
        make_layout(mirror.layout, b"something else")
        start(mirror, stack, "--no-write-hosts", seed=holder)
        wait_until(
            lambda: b'"holder"' in read_page(mirror.state, f"/api/holders.json?key=team/app@{digest}")[1],
            what="the holder to be known",
            logs=[holder.log, mirror.log],
        )
    connection = stack.enter_context(closing(http.client.HTTPConnection(HOST, mirror.registry)))
    connection.request("GET", f"/v2/team/app/blobs/{digest}")
    answer = connection.getresponse()
    received = answer.read(1 << 20)

    holder.process.signal(signal.SIGTERM)
    for port in (holder.registry, holder.peer):
        wait_until(partial(refuses, port), what="no new connection", logs=[holder.log])
    is_running = holder.process.is_running()
    received += answer.read()

    assert is_running  # the node waits for the client to read the rest
    assert (len(received), received == blob) == (SIZE, True)
    wait_until(lambda: not holder.process.is_running(), what="its end", logs=[holder.log])
    assert holder.process.wait() == 0


def test_a_draining_node_does_not_restore_removed_hosts_entries(stack: ExitStack, tmp_path: Path) -> None:
    blob = random.Random(9).randbytes(SIZE)
    node = LayoutNode(tmp_path, "node")
    digest = make_layout(node.layout, blob)
    certs = tmp_path / "certs.d"
    certs.mkdir()
    start(node, stack, "--write-hosts", f"--hosts-dir={certs}")
    ours = certs / "_default" / "hosts.toml"
    assert ours.is_file()
    connection = stack.enter_context(closing(http.client.HTTPConnection(HOST, node.registry)))
    connection.request("GET", f"/v2/team/app/blobs/{digest}")
    answer = connection.getresponse()
    received = answer.read(1 << 20)

    node.process.signal(signal.SIGTERM)
    wait_until(partial(refuses, node.registry), what="no new connection", logs=[node.log])
    removal = [
        PROGRAM,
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
