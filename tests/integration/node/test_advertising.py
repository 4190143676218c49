import math
from collections.abc import Sequence

import pytest
import trio
import trio.testing
from structlog.testing import capture_logs

from spegel_gossip.config import NodeConfig
from spegel_gossip.errors import ConfigError
from spegel_gossip.membership.discovery.seeds import DiscoveryError, NamedSeeds, Seeds
from spegel_gossip.node.advertising import INITIAL_SEED_TIMEOUT, AddressSelector
from spegel_gossip.swim.address import Address
from spegel_gossip.util.findings import Check

PORT = 21501
SEED = Address("10.0.0.1", PORT)
LATER = Address("192.168.0.1", PORT)


class NameServer:
    """A seed source that responds after a delay."""

    name = "--seed-dns peers"
    lists_all_nodes = True

    def __init__(self, *addresses: Address, seconds: float) -> None:
        self.addresses = addresses
        self.seconds = seconds

    async def find(self) -> Sequence[Address]:
        await trio.sleep(self.seconds)
        return self.addresses


class ApiServer(NameServer):
    """A seed source that is unreachable at first."""

    name = "--kubernetes-service peers"
    is_away = True

    async def find(self) -> Sequence[Address]:
        if self.is_away:
            raise DiscoveryError("10.96.0.1:443 refuses connections")
        return await super().find()


class MultihomedNode:
    """A node with one address in each network, and a default route unless its network is down."""

    def __init__(self, *sources: NamedSeeds | NameServer, given: str | None = None) -> None:
        self.is_down = False
        self.members: list[Address] = []
        self.told: list[list[str]] = []
        self._advertising = AddressSelector(
            NodeConfig(plaintext=True, advertise_address=given),
            PORT,
            Seeds(sources),
            members=lambda: self.members,
            on_change=lambda addresses: self.told.append([one.host for one in addresses]),
            source_towards=self._source_towards,
        )

    async def start(self) -> list[str]:
        return [one.host for one in await self._advertising.start()]

    async def find_seeds(self) -> Sequence[Address]:
        return await self._advertising.find_seeds()

    def troubles(self) -> list[Check]:
        return [one.check for one in self._advertising.findings()]

    def _source_towards(self, destination: str) -> str | None:
        if self.is_down or ":" in destination:
            return None
        network = destination.rpartition(".")[0]
        return f"{network}.5" if network in {"10.0.0", "192.168.0"} else "203.0.113.5"


async def test_slow_dns_does_not_hide_static_seeds(
    autojump_clock: trio.testing.MockClock,
) -> None:
    node = MultihomedNode(NamedSeeds("--seed", SEED.host, PORT), NameServer(LATER, seconds=math.inf))
    started_at = trio.current_time()

    assert await node.start() == ["10.0.0.5"]
    assert trio.current_time() - started_at == INITIAL_SEED_TIMEOUT


async def test_an_address_chosen_without_seeds_is_corrected_once_they_are_found(
    autojump_clock: trio.testing.MockClock,
) -> None:
    node = MultihomedNode(NameServer(LATER, seconds=1.5))
    assert await node.start() == ["203.0.113.5"]

    assert await node.find_seeds() == (LATER,)
    assert await node.find_seeds() == (LATER,)

    assert node.told == [["192.168.0.5"]]


async def test_a_first_node_derives_its_address_from_joining_members(
    autojump_clock: trio.testing.MockClock,
) -> None:
    node = MultihomedNode()
    assert await node.start() == ["203.0.113.5"]
    node.members = [SEED, LATER]
    for _ in range(3):
        await node.find_seeds()
    node.members = [LATER, SEED]
    await node.find_seeds()

    assert node.told == [["10.0.0.5"]]


async def test_a_brief_network_outage_does_not_change_the_address(
    autojump_clock: trio.testing.MockClock,
) -> None:
    node = MultihomedNode(NameServer(SEED, seconds=0.0))
    assert await node.start() == ["10.0.0.5"]
    node.is_down = True
    with capture_logs() as lines:
        for _ in range(3):
            assert await node.find_seeds() == (SEED,)
    assert [line["log_level"] for line in lines] == ["warning"]
    node.is_down = False

    await node.find_seeds()

    assert node.told == []


async def test_a_configured_address_is_kept(autojump_clock: trio.testing.MockClock) -> None:
    node = MultihomedNode(NameServer(SEED, seconds=0.0), given="198.51.100.1")
    assert await node.start() == ["198.51.100.1"]
    await node.find_seeds()
    assert node.told == []
    with pytest.raises(ConfigError, match="on loopback"):
        await MultihomedNode(NameServer(SEED, seconds=0.0), given="127.0.0.1").start()


async def test_an_unreachable_api_server_is_reported_until_it_responds(
    autojump_clock: trio.testing.MockClock,
) -> None:
    api_server = ApiServer(SEED, seconds=0.0)
    node = MultihomedNode(NamedSeeds("--seed", SEED.host, PORT), api_server)
    await node.start()
    assert node.troubles() == [Check.API_SERVER]

    api_server.is_away = False
    await node.find_seeds()

    assert node.troubles() == []
