import random
from collections.abc import Sequence
from types import SimpleNamespace

import pytest
import trio
from trio.testing import MockClock

from fakes.memory_store import MemoryStore
from spegel_gossip.diagnostics.checks import PUBLISH_TIMEOUT, SEED_TIMEOUT, Readiness
from spegel_gossip.errors import Explanation
from spegel_gossip.interfaces.content import Availability
from spegel_gossip.membership.gossip.joining import SeedFailure
from spegel_gossip.node.first_join import FirstJoin
from spegel_gossip.ring.ring import Ring
from spegel_gossip.routing.directory.engine import Directory
from spegel_gossip.util.findings import Check, Level

FAILURES = [
    SeedFailure("10.0.0.2:21501", "it has another cluster key", "give both the same"),
    SeedFailure("--seed node-9", "node-9 does not resolve", "correct it"),
]
AWAY = Availability(is_connected=False, is_readable=True, problem=Explanation("containerd is away: start it"))
UNREADABLE = Availability(
    is_connected=False, is_readable=False, problem=Explanation("nothing can be read: mount it")
)


def readiness(
    store: MemoryStore | None = None,
    *,
    has_seeds: bool = False,
    former_peers: Sequence[str] = (),
    company: list[bool] | None = None,
) -> Readiness:
    known = company if company is not None else [False]
    return Readiness(
        store=store or MemoryStore(), needs_seed=lambda: has_seeds, has_peers=lambda: known[-1],
        former_peers=former_peers, seed_failures=lambda: FAILURES, startup_warnings=[],
    )  # fmt: skip


async def test_a_node_is_not_ready_until_its_listeners_are_open() -> None:
    assert not readiness().check().is_ready


async def test_alone_without_seeds_is_ready_at_once() -> None:
    node = readiness()
    node.listening(trio.current_time())
    assert node.check().is_ready
    assert node.check().reasons == ()


async def test_a_starting_node_is_ready_once_its_images_are_published_or_after_a_minute(
    autojump_clock: MockClock,
) -> None:
    prompt, stuck = readiness(), readiness()
    prompt.listening(trio.current_time(), is_publishing=iter([True, False, True]).__next__)
    stuck.listening(trio.current_time(), is_publishing=lambda: True)

    assert [prompt.check().is_ready for _ in range(3)] == [False, True, True]
    assert not stuck.check().is_ready
    await trio.sleep(PUBLISH_TIMEOUT)
    assert stuck.check().is_ready


async def test_an_unresponsive_seed_delays_readiness_by_one_second(
    autojump_clock: MockClock,
) -> None:
    node = readiness(has_seeds=True)
    node.listening(trio.current_time())
    assert not node.check().is_ready
    await trio.sleep(SEED_TIMEOUT)
    assert node.check().is_ready
    [reason] = node.check().reasons
    assert "no seed reached" in reason
    assert "10.0.0.2:21501: it has another cluster key" in reason
    [finding] = node.findings()
    assert (finding.check, finding.level) == (Check.SEEDS, Level.FAIL)
    assert finding.remedy == "give both the same; correct it"


async def test_an_isolated_restarted_node_lists_its_former_peers(autojump_clock: MockClock) -> None:
    company = [False]
    node = readiness(former_peers=["10.0.0.2:21501"], company=company)
    node.listening(trio.current_time())
    await trio.sleep(SEED_TIMEOUT)

    [finding] = node.findings()
    # The former peers may have been removed permanently.
    assert (finding.check, finding.level) == (Check.SEEDS, Level.WARN)
    assert "10.0.0.2:21501" in finding.summary
    assert "no action is needed" in finding.remedy
    [reason] = node.check().reasons
    assert reason.startswith(finding.summary)

    company.append(True)
    assert node.check().reasons == ()
    assert [finding.level for finding in node.findings()] == [Level.OK]


async def test_a_seed_that_was_reached_makes_the_node_ready() -> None:
    company = [False]
    node = readiness(has_seeds=True, company=company)
    node.listening(trio.current_time())
    company.append(True)
    assert node.check().is_ready
    assert node.check().reasons == ()


@pytest.mark.parametrize(("availability", "is_ready"), [(AWAY, True), (UNREADABLE, False)])
async def test_a_disconnected_store_blocks_readiness_only_if_unreadable(
    availability: Availability, is_ready: bool
) -> None:
    store = MemoryStore()
    store.set_availability(availability)
    node = readiness(store)
    node.listening(trio.current_time())
    assert node.check().is_ready is is_ready
    assert node.check().reasons == (availability.reason,)


async def test_a_stopping_node_is_not_ready() -> None:
    node = readiness()
    node.listening(trio.current_time())
    node.stopping()
    assert not node.check().is_ready


async def test_a_joining_node_is_ready_once_its_ring_has_the_members_that_it_found(
    autojump_clock: MockClock, nursery: trio.Nursery
) -> None:
    directory = Directory("own", 1, "", max_datagram=1_000, rng=random.Random(1))
    directory.start(0.0)
    found = trio.Event()
    gossip = SimpleNamespace(live_count=1, awaits_members=True, wait_for_peer=found.wait)
    join, node = FirstJoin(gossip, directory), readiness()  # type: ignore[arg-type]
    nursery.start_soon(join.run)
    node.listening(trio.current_time(), is_joining=join.is_pending)

    async def is_ready_after(joined: range, *, changes_ring: bool) -> bool:
        for number in joined:
            directory.member_alive(f"n{number}", 1, "", 0.0)
            gossip.live_count += 1
            found.set()
        if changes_ring:
            directory.change_ring(Ring.of(directory.members), 0.0)
        await trio.sleep(1)
        return node.check().is_ready

    assert await is_ready_after(range(0), changes_ring=False), "alone"
    assert not await is_ready_after(range(5), changes_ring=True), "more members are under way"
    gossip.awaits_members = False
    assert not await is_ready_after(range(5, 10), changes_ring=False)
    assert await is_ready_after(range(0), changes_ring=True)
    assert await is_ready_after(range(10, 15), changes_ring=False), "later members do not count"
