import pytest
import trio
from trio.testing import MockClock

from fakes.disk_node import DiskNode


@pytest.fixture
def clock(monkeypatch):
    clock = MockClock(autojump_threshold=0)
    # pytest-trio would pass the clock on only if it were the test's own argument.
    monkeypatch.setattr(trio._core._run, "SystemClock", lambda: clock)
    return clock


@pytest.fixture
async def node(clock, nursery, monkeypatch):
    node = DiskNode(nursery, monkeypatch)
    await node.start()
    return node
