import os
import socket

import pytest
import trio
from trio.testing import MockClock

from integration.stores.copies.node import MOMENT, Node
from simulation.clock import _run_thread


@pytest.fixture
def simulated_threads(monkeypatch):
    """Run on virtual time, with worker threads as coroutines, which the model of containerd can block."""
    # pytest-trio would pass the clock on only if it were the test's own argument.
    monkeypatch.setattr(trio._core._run, "SystemClock", lambda: MockClock(autojump_threshold=0))
    monkeypatch.setattr(trio.to_thread, "run_sync", _run_thread)
    monkeypatch.setattr(trio.from_thread, "check_cancelled", lambda: None)


@pytest.fixture
async def node(simulated_threads, nursery, tmp_path, monkeypatch):
    node = Node(tmp_path, nursery)
    node.disk.install(monkeypatch)
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(str(node.config.address))
        listener.listen()
        os.utime(node.config.address, (0, 0))  # containerd has been running for a long time.
        nursery.start_soon(node.store.run, node.on_content)
        await trio.sleep(MOMENT)
        yield node
