from collections.abc import AsyncIterator
from contextlib import ExitStack

import pytest
import trio

from integration.replication.prefetch.nodes import Nodes


@pytest.fixture
async def nodes(virtual_time) -> AsyncIterator[Nodes]:
    with ExitStack() as stack:
        async with trio.open_nursery() as nursery:
            yield Nodes(nursery, stack)
            nursery.cancel_scope.cancel()
