import random

import pytest
import trio

from integration.membership.discovery.name_server import (
    NAME,
    NO_SUCH_NAME,
    REFUSED,
    TRUNCATED,
    NameServer,
    replying,
)
from spegel_gossip.membership.discovery.seeds import DiscoveryError, Seeds
from spegel_gossip.membership.discovery.srv import MAX_TARGETS, QUERY_TIMEOUT, SrvSeeds
from spegel_gossip.swim.address import Address


async def seeds_of(nursery: trio.Nursery, *servers: NameServer) -> SrvSeeds:
    addresses = [await nursery.start(server.run) for server in servers]
    return SrvSeeds(NAME, rng=random.Random(1), servers=addresses)


async def test_each_target_is_a_seed_with_its_own_port(nursery: trio.Nursery) -> None:
    server = NameServer(replying(("10.0.0.1", 21501), ("10.0.0.2", 7)), None)
    seeds = await seeds_of(nursery, server)

    assert await seeds.find() == [Address("10.0.0.1", 21501), Address("10.0.0.2", 7)]
    assert seeds.name == f"--seed-dns {NAME}"


async def test_a_truncated_response_is_retried_over_tcp(nursery: trio.Nursery) -> None:
    many = [(f"10.0.{number}.1", 21501) for number in range(200)]
    server = NameServer(replying(flags=TRUNCATED), replying(*many))
    seeds = await seeds_of(nursery, server)

    first, second = await seeds.find(), await seeds.find()

    # The sample differs each time, so that joining nodes do not all use the same seeds.
    assert len(first) == len(second) == 16
    assert first != second


@pytest.mark.parametrize(
    ("count", "unresolved", "is_listed"),
    [(MAX_TARGETS, [], True), (MAX_TARGETS + 1, [], False), (2, [("x" * 40 + ".invalid", 1)], False)],
)
async def test_a_node_is_not_taken_for_removed_if_only_some_targets_are_resolved(
    nursery, count, unresolved, is_listed
):
    targets = [(f"10.0.{number}.1", 21501) for number in range(count)]
    source = await seeds_of(nursery, NameServer(replying(flags=TRUNCATED), replying(*targets, *unresolved)))
    listings = []

    lookup = await Seeds([source], on_listed=listings.append).look_up()

    assert lookup.is_complete
    assert listings == ([lookup.addresses] if is_listed else [])


async def test_a_failing_name_server_falls_back_to_the_next(
    nursery: trio.Nursery, autojump_clock: trio.testing.MockClock
) -> None:
    servers = [
        NameServer(replying(flags=REFUSED), None),
        NameServer(lambda _: b"lies", None),
        NameServer(replying(("10.0.0.1", 21501)), None),
    ]
    seeds = await seeds_of(nursery, *servers)

    assert await seeds.find() == [Address("10.0.0.1", 21501)]
    assert trio.current_time() < QUERY_TIMEOUT


async def test_nxdomain_does_not_fall_back_to_other_servers(nursery: trio.Nursery) -> None:
    seeds = await seeds_of(nursery, NameServer(replying(flags=NO_SUCH_NAME), None))

    with pytest.raises(DiscoveryError, match="no SRV records"):
        await seeds.find()


async def test_a_stream_that_ends_early_is_a_discovery_error(nursery: trio.Nursery) -> None:
    seeds = await seeds_of(nursery, NameServer(replying(flags=TRUNCATED), None))

    with pytest.raises(DiscoveryError, match=r"DNS query .* failed"):
        await seeds.find()


async def test_targets_that_do_not_resolve_are_a_discovery_error(nursery: trio.Nursery) -> None:
    seeds = await seeds_of(nursery, NameServer(replying(("x" * 40 + ".invalid", 1)), None))

    with pytest.raises(DiscoveryError, match="does not resolve"):
        await seeds.find()
