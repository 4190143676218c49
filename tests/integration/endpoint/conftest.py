from collections.abc import AsyncIterator, Awaitable, Callable

import pytest
import trio

from fakes.http_client import HttpClient
from fakes.memory_peers import MemoryFetcher, MemoryRouter
from fakes.memory_store import MemoryStore
from spegel_gossip.endpoint.content import ContentFinder
from spegel_gossip.endpoint.decline import Decliner
from spegel_gossip.endpoint.hooks import PullPreparation
from spegel_gossip.endpoint.mirror import Mirror
from spegel_gossip.endpoint.server import RegistryServer
from spegel_gossip.endpoint.service import RegistryService
from spegel_gossip.interfaces.routing import Repositories
from spegel_gossip.net.clients import Client
from spegel_gossip.net.streaming.pump import Pump
from spegel_gossip.node.listeners import listen
from spegel_gossip.oci.allowed_blobs import AllowedBlobs
from spegel_gossip.oci.filters import ContentFilter
from spegel_gossip.resolving.config import RegistryConfig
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
def allowed() -> AllowedBlobs:
    return AllowedBlobs()


@pytest.fixture
def repositories() -> Repositories | None:
    return None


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
def service(
    store: MemoryStore,
    router: MemoryRouter,
    fetcher: MemoryFetcher,
    filters: ContentFilter,
    config: RegistryConfig,
    allowed: AllowedBlobs,
    repositories: Repositories | None,
) -> RegistryService:
    async def no_next_host(_registry: str, *, by_tag: bool) -> None:
        return None

    content = ContentFinder(
        store=store,
        router=router,
        fetcher=fetcher,
        filters=filters,
        config=config,
        allowed=allowed,
        repositories=repositories,
        resolver=None,
        sticky=None,
        manifest_downloads=None,
        store_client=Client.RUNTIME,
        wall_clock=lambda: NOW,
    )
    return Mirror(
        content,
        default_registry=config.default_registry,
        decliner=Decliner(no_next_host, lambda _: False, store),
        preparation=PullPreparation(),
        interceptors=(),
        ledgers={},
        checks_login=lambda _: False,
        is_paused=lambda: False,
    )


@pytest.fixture
async def port(nursery: trio.Nursery, service: RegistryService, health: Health) -> int:
    listener = listen("--registry-listen", Address("127.0.0.1", 0))
    port = listener.getsockname()[1]
    registry = RegistryServer(listener, service, health=lambda: health, pump=Pump())
    await nursery.start(registry.run)
    return port


@pytest.fixture
async def connect(port: int) -> AsyncIterator[Callable[[], Awaitable[HttpClient]]]:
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
