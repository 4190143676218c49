from collections.abc import AsyncIterator
from contextlib import ExitStack

import pytest
import trio

from integration.net.wire.endpoints import make_keyring
from integration.routing.lookup.nodes import Nodes


@pytest.fixture
async def nodes() -> AsyncIterator[Nodes]:
    with ExitStack() as stack:
        async with trio.open_nursery() as nursery:
            yield Nodes(nursery, stack, make_keyring())
            nursery.cancel_scope.cancel()
