from functools import partial

import pytest

from fakes.virtual_time import install_clock
from unit.resolving.scripted import ScriptedNode


@pytest.fixture
def virtual_time(monkeypatch):
    install_clock(monkeypatch).autojump_threshold = 0  # There are no sockets to wait for.


@pytest.fixture
async def start(nursery, virtual_time):
    return partial(ScriptedNode, nursery)


@pytest.fixture
async def node(start):
    return start()
