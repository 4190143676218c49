from collections.abc import AsyncIterator
from contextlib import ExitStack
from pathlib import Path

import pytest
import trio

from integration.membership.gossip.nodes import Nodes
from lab.ports import free_port


@pytest.fixture
async def nodes(tmp_path: Path, virtual_time) -> AsyncIterator[Nodes]:
    with ExitStack() as stack:
        async with trio.open_nursery() as nursery:
            yield Nodes(nursery, stack, tmp_path)
            nursery.cancel_scope.cancel()


@pytest.fixture
def unused_port() -> int:
    """Return a port that has no listener."""
    return free_port()
