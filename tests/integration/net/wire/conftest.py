from collections.abc import AsyncIterator
from contextlib import ExitStack

import pytest
import trio

from integration.net.wire.endpoints import Endpoints, make_keyring
from lab.ports import free_port
from spegel_gossip.net.wire.keyring import Keyring


@pytest.fixture
async def endpoints(virtual_time) -> AsyncIterator[Endpoints]:
    with ExitStack() as stack:
        async with trio.open_nursery() as nursery:
            yield Endpoints(nursery, stack)
            nursery.cancel_scope.cancel()


@pytest.fixture(params=["sealed", "plaintext"])
def keyring(request: pytest.FixtureRequest) -> Keyring | None:
    return make_keyring() if request.param == "sealed" else None


@pytest.fixture
def unused_port() -> int:
    """Return a port that has no listener."""
    return free_port()
