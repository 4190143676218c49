from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable

import pytest
import trio

from fakes.http_client import HttpClient
from fakes.memory_peers import MemoryFetcher, MemoryRouter
from fakes.memory_store import MemoryStore
from spegel_gossip.endpoint.rules import RegistryConfig
from spegel_gossip.endpoint.server import RegistryServer
from spegel_gossip.endpoint.tag_lists import TagsOf
from spegel_gossip.net.splice.pump import Pump
from spegel_gossip.node.listeners import listen
from spegel_gossip.oci.filters import ContentFilter
from spegel_gossip.oci.reach import Reach
from spegel_gossip.swim.address import Address
from spegel_gossip.util.health import Health

NOW = 1_700_000_000.0


@pytest.fixture
def filters() -> ContentFilter:
    return ContentFilter()


@pytest.fixture
def config() -> RegistryConfig:
    return RegistryConfig()


@pytest.fixture
def reach() -> Reach:
    return Reach()


@pytest.fixture
def health() -> Health:
    return Health(is_ready=True)


@pytest.fixture
def store() -> MemoryStore:
    return MemoryStore()


@pytest.fixture
def router() -> MemoryRouter:
    return MemoryRouter()


@pytest.fixture
async def fetcher(nursery: trio.Nursery) -> MemoryFetcher:
    return MemoryFetcher(nursery)


@pytest.fixture
def tags_of() -> TagsOf | None:
    return None


@pytest.fixture
async def connect(
    nursery: trio.Nursery,
    store: MemoryStore,
    router: MemoryRouter,
    fetcher: MemoryFetcher,
    health: Health,
    filters: ContentFilter,
    config: RegistryConfig,
    reach: Reach,
    tags_of: TagsOf | None,
) -> AsyncIterator[Callable[[], Awaitable[HttpClient]]]:
    listener = listen("--registry-listen", Address("127.0.0.1", 0))
    port = listener.getsockname()[1]
    registry = RegistryServer(
        listener,
        store=store,
        router=router,
        fetcher=fetcher,
        health=lambda: health,
        filters=filters,
        config=config,
        pump=Pump(),
        reach=reach,
        tags_of=tags_of,
        wall_clock=lambda: NOW,
    )
    await nursery.start(registry.run)
    clients: list[HttpClient] = []

    async def connect() -> HttpClient:
        clients.append(await HttpClient.connect(port))
        return clients[-1]

    yield connect
    for client in clients:
        await client.aclose()


@pytest.fixture
async def client(connect: Callable[[], Awaitable[HttpClient]]) -> HttpClient:
    return await connect()
