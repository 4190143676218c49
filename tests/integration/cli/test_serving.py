import os
import signal
import socket
import subprocess
import sys
import tarfile
import time
from pathlib import Path

import pytest
import trio

from integration.stores.layout_bench import put, put_image
from lab import images
from lab.ports import free_port
from spegel_gossip.cli import serve
from spegel_gossip.cli.serve import ServedLayout
from spegel_gossip.oci.reference import TagName
from spegel_gossip.stores.layout.writer import LayoutWriter

PROGRAM = [sys.executable, "-c", "from spegel_gossip.cli.main import main; main()"]


async def test_a_second_ctrl_c_does_not_wait_for_a_client_that_reads_slowly(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(serve, "DRAIN_TIMEOUT", 3_600.0)
    writer = LayoutWriter(tmp_path / "images", time.time)
    await writer.create()
    # The blob is larger than the kernel's socket buffers.
    digest = await put(writer, bytes(32 * 1024 * 1024))
    listener = socket.create_server(("127.0.0.1", 0))
    address = listener.getsockname()
    ended = trio.Event()

    async def serve_until_ended() -> None:
        await serve._run(ServedLayout(tmp_path / "images"), listener)
        ended.set()

    with trio.fail_after(60):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(serve_until_ended)
            client = await trio.open_tcp_stream(*address)
            async with client:
                client.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 65_536)
                await client.send_all(f"GET /v2/app/blobs/{digest} HTTP/1.1\r\nHost: app\r\n\r\n".encode())
                assert (await client.receive_some(12)) == b"HTTP/1.1 200"

                # Two identical signals sent at the same moment would be merged into one.
                signal.raise_signal(signal.SIGINT)
                signal.raise_signal(signal.SIGTERM)
                await ended.wait()


async def fill(layout: Path) -> None:
    writer = LayoutWriter(layout, time.time)
    await writer.create()
    await put_image(writer, images.image(1), TagName("registry.test", "app", "v1"))


def test_sighup_removes_the_unpacked_archive(tmp_path: Path) -> None:
    trio.run(fill, tmp_path / "images")
    with tarfile.open(tmp_path / "images.tar", "w") as archive:
        archive.add(tmp_path / "images", ".")
    unpacked = tmp_path / "tmp"
    unpacked.mkdir()

    command = [*PROGRAM, "serve", str(tmp_path / "images.tar"), "--listen", f"127.0.0.1:{free_port()}"]
    environment = os.environ | {"TMPDIR": str(unpacked)}
    with subprocess.Popen(command, stderr=subprocess.PIPE, text=True, env=environment) as server:
        assert server.stderr is not None
        while "watching image layout" not in server.stderr.readline():
            assert server.poll() is None
        assert len(list(unpacked.iterdir())) == 1
        server.send_signal(signal.SIGHUP)

    assert list(unpacked.iterdir()) == []
    assert server.returncode == 0
