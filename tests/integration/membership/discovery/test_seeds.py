import math
import socket
from collections.abc import Sequence

import pytest
import trio
from structlog.testing import capture_logs

from spegel_gossip.membership.discovery.seeds import (
    INITIAL_TIMEOUT,
    MAX_QUERIES,
    MAX_TIMEOUT,
    DiscoveryError,
    NamedSeeds,
    SeedLookup,
    Seeds,
)
from spegel_gossip.swim.address import Address

PORT = 21501


class Names(trio.abc.HostnameResolver):
    """A resolver that answers from a table, which a test may change."""

    def __init__(self) -> None:
        self.addresses: dict[str, list[str]] = {}

    async def getaddrinfo(  # type: ignore[override] # only what is used here
        self,
        host: bytes,
        port: int,
        family: int = 0,
        type: int = 0,  # noqa: A002 # the interface's name
        proto: int = 0,
        flags: int = 0,
    ) -> list[tuple[int, int, int, str, tuple[str, int]]]:
        await trio.lowlevel.checkpoint()
        found = self.addresses.get(host.decode())
        if found is None:
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        return [
            (socket.AF_INET6 if ":" in one else socket.AF_INET, type, 0, "", (one, port)) for one in found
        ]

    async def getnameinfo(self, sockaddr: object, flags: int) -> tuple[str, str]:
        raise NotImplementedError


@pytest.fixture
async def names() -> Names:
    names = Names()
    trio.socket.set_custom_hostname_resolver(names)
    return names


class Canned:
    """A source that returns a scripted result."""

    def __init__(self, name: str, addresses: Sequence[Address] | None, *, lists_all_nodes=False) -> None:
        self.name = name
        self.lists_all_nodes = lists_all_nodes
        self.addresses = addresses

    async def find(self) -> Sequence[Address]:
        await trio.lowlevel.checkpoint()
        if self.addresses is None:
            raise DiscoveryError("cannot say")
        return self.addresses


A, B, C = (Address(f"10.0.0.{number}", PORT) for number in (1, 2, 3))


@pytest.mark.parametrize("host", ["10.0.0.1", "fd00::7", "127.0.0.1"])
async def test_an_address_needs_no_resolver(host: str) -> None:
    assert await NamedSeeds("--seed", host, PORT).find() == [Address(host, PORT)]


async def test_a_name_resolves_to_its_unique_ipv4_and_ipv6_addresses(names: Names) -> None:
    names.addresses["node-1"] = ["10.0.0.1", "fd00::1", "10.0.0.1", "::ffff:10.0.0.2"]

    found = await NamedSeeds("--seed", "node-1", PORT).find()

    assert found == [A, Address("fd00::1", PORT), B]


async def test_a_name_is_resolved_again_each_time(names: Names) -> None:
    seeds = NamedSeeds("--seed-dns", "peers.default.svc", PORT)
    names.addresses["peers.default.svc"] = ["10.0.0.1"]
    assert await seeds.find() == [A]

    names.addresses["peers.default.svc"] = ["10.0.0.2", "10.0.0.3"]

    assert await seeds.find() == [B, C]


@pytest.mark.parametrize("host", ["nowhere", "x" * 64 + ".example", "a..b"])
async def test_a_name_that_does_not_resolve_is_a_discovery_error(names: Names, host: str) -> None:
    with pytest.raises(DiscoveryError, match="does not resolve"):
        await NamedSeeds("--seed-dns", host, PORT).find()


async def test_sources_are_merged_in_order_without_duplicates() -> None:
    seeds = Seeds([Canned("one", [B, A]), Canned("two", [A, C])])

    assert await seeds() == (B, A, C)


async def test_no_sources_yield_no_seeds() -> None:
    assert await Seeds([])() == ()


async def test_a_failing_source_does_not_affect_other_sources() -> None:
    seeds = Seeds([Canned("broken", None), Canned("good", [A])])

    assert await seeds() == (A,)
    assert seeds.failures == {"broken": "cannot say"}


@pytest.mark.parametrize(
    ("static", "discovered", "is_complete", "is_listed"),
    [
        ([], [], True, False),
        ([[A]], [], True, False),
        ([[A], None], [], False, False),
        ([[A]], [[A, B]], True, True),
        ([[A]], [None], False, False),
        ([[A]], [[]], False, False),
        ([None], [[A, B]], True, False),
        ([], [None, [A, B]], True, False),
    ],
)
async def test_a_lookup_is_complete_unless_a_failed_source_may_know_further_nodes(
    static, discovered, is_complete, is_listed
):
    sources = [Canned(f"static-{number}", answer) for number, answer in enumerate(static)]
    sources += [Canned(f"all-{number}", one, lists_all_nodes=True) for number, one in enumerate(discovered)]
    listings = []

    lookup = await Seeds(sources, on_listed=listings.append).look_up()

    assert lookup.is_complete == is_complete
    assert listings == ([lookup.addresses] if is_listed else [])


@pytest.mark.parametrize("resolves", [True, False])
async def test_a_static_seed_does_not_hide_a_failure_of_dns(names, resolves):
    if resolves:
        names.addresses["seeds.test"] = [A.host]
    dns = NamedSeeds("--seed-dns", "seeds.test", PORT, lists_all_nodes=True)
    seeds = Seeds([NamedSeeds("--seed", A.host, PORT), dns])

    assert await seeds.look_up() == SeedLookup((A,), is_complete=resolves)


class Slow(Canned):
    """A source that responds after a delay."""

    seconds = 6.0

    async def find(self) -> Sequence[Address]:
        await trio.sleep(self.seconds)
        return await super().find()


async def test_a_slow_source_does_not_block_other_sources_and_gets_a_longer_timeout(
    autojump_clock: trio.testing.MockClock,
) -> None:
    seeds = Seeds([Slow("slow", [B]), Canned("good", [A])])
    started_at = trio.current_time()

    assert await seeds() == (A,)
    assert trio.current_time() - started_at == INITIAL_TIMEOUT
    assert "slow" in seeds.failures
    await seeds()
    assert await seeds() == (B, A)
    assert seeds.failures == {}
    # The source is still slow, so it keeps its longer timeout.
    assert await seeds() == (B, A)


async def test_a_lookup_deadline_keeps_partial_results_and_records_no_failure(
    autojump_clock: trio.testing.MockClock,
) -> None:
    slow = Slow("slow", [B])
    slow.seconds = 1.5
    seeds = Seeds([Canned("good", [A]), slow])
    started_at = trio.current_time()

    assert await seeds(within=1.0) == (A,)
    assert trio.current_time() - started_at == 1.0
    assert seeds.failures == {}

    # The skipped lookup did not increase the timeout.
    slow.seconds = INITIAL_TIMEOUT + 0.1
    assert await seeds() == (A,)


async def test_the_timeout_of_a_hanging_source_is_bounded(autojump_clock: trio.testing.MockClock) -> None:
    hanging = Slow("hanging", [B])
    hanging.seconds = math.inf
    seeds = Seeds([hanging, Canned("good", [A])])
    for _ in range(10):
        await seeds()
    started_at = trio.current_time()

    assert await seeds() == (A,)
    assert trio.current_time() - started_at == MAX_TIMEOUT


async def test_a_failure_is_logged_when_it_begins_and_when_it_ends() -> None:
    source = Canned("flaky", None)
    seeds = Seeds([source])

    with capture_logs() as lines:
        for addresses in (None, None, None, [A], [A], None):
            source.addresses = addresses
            await seeds()

    assert [line["log_level"] for line in lines] == ["warning", "info", "warning"]
    assert seeds.failures == {"flaky": "cannot say"}


class Silent(Names):
    queries = 0

    async def getaddrinfo(self, *_):
        self.queries += 1
        await trio.sleep_forever()


async def test_abandoned_queries_cannot_use_up_the_worker_threads(autojump_clock) -> None:
    trio.socket.set_custom_hostname_resolver(resolver := Silent())
    seeds = Seeds([NamedSeeds("--seed-dns", "seeds.test", PORT), NamedSeeds("--seed", A.host, PORT)])

    for _ in range(3 * MAX_QUERIES):
        assert await seeds() == (A,)

    assert resolver.queries == MAX_QUERIES


async def test_a_lost_query_is_no_failure_once_a_later_one_has_succeeded(autojump_clock) -> None:
    seeds = Seeds([NamedSeeds("--seed-dns", "seeds.test", PORT)], hints=[B])
    trio.socket.set_custom_hostname_resolver(Silent())
    async with trio.open_nursery() as nursery:
        nursery.start_soon(seeds)
        await trio.sleep(INITIAL_TIMEOUT / 2)
        trio.socket.set_custom_hostname_resolver(names := Names())
        names.addresses["seeds.test"] = [A.host]
        assert await seeds() == (A,)

    assert seeds.failures == {}
    assert seeds.known() == [A, B]
