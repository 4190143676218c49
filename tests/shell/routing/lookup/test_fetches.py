from __future__ import annotations

import pytest
import trio

from shell.held_loop import hold_the_loop
from shell.routing.lookup.nodes import Node, Nodes, until_true
from spegel_gossip.interfaces.content import (
    BlobAdded,
    PartialChanged,
    PartialInterrupted,
    PartialRemoved,
    PartialStatus,
)
from spegel_gossip.interfaces.keys import pack_key
from spegel_gossip.interfaces.routing import FetchLeasedError, Holders, NoHolderError
from spegel_gossip.interfaces.transfer import SlotYieldedError
from spegel_gossip.oci.digest import Digest
from spegel_gossip.routing.directory.messages import Outgoing
from spegel_gossip.routing.interface import FetchRouter
from spegel_gossip.routing.swarm import owner as rules
from spegel_gossip.routing.swarm.codec import encode_fetch
from spegel_gossip.routing.swarm.messages import FetchNeed, FetchRequest
from spegel_gossip.routing.swarm.request import SwarmRequest

BLOB = Digest.of(b"a blob that everybody wants")
MIB = 1 << 20
LONG = 600.0


async def cluster(nodes: Nodes, *names: str) -> list[Node]:
    made = [await nodes.make(name) for name in names]
    for number, node in enumerate(made):
        node.meets(*made[number + 1 :])
    await until_true(lambda: all(len(node.lookup.owners(BLOB)) == min(3, len(made)) for node in made))
    return made


def first_owner(made: list[Node]) -> Node:
    return next(node for node in made if node.name == made[0].lookup.owners(BLOB)[0])


def request(blob: Digest = BLOB, *, total: int = 100 * MIB, is_lease_only: bool = False) -> SwarmRequest:
    made = SwarmRequest(blob, total=total)
    made.is_lease_only = is_lease_only
    return made


async def find(node: Node, wanted: SwarmRequest | None = None) -> Holders | None:
    """Return whom to read from, or None where this node is to fetch it."""
    try:
        with trio.fail_after(10.0):
            return await node.lookup.fetches.find(wanted or request())
    except FetchLeasedError:
        return None


class Turns(trio.abc.Instrument):
    """Counts the turns of everything but the test."""

    def __init__(self, test: trio.lowlevel.Task) -> None:
        self._test = test
        self.taken = 0

    def before_task_step(self, task: trio.lowlevel.Task) -> None:
        self.taken += task is not self._test


def port(node: Node) -> FetchRouter:
    return node.lookup.fetches


async def test_one_node_fetches_and_the_others_read_its_growing_copy(nodes: Nodes) -> None:
    made = await cluster(nodes, "a", "b", "c", "d")
    found = [await find(node) for node in made]
    assert found[0] is None
    for one in found[1:]:
        assert one is not None
        assert len(one.holders) == 1


async def test_a_node_alone_is_sent_upstream_at_once(nodes: Nodes) -> None:
    [alone] = await cluster(nodes, "a")
    started_at = trio.current_time()
    assert await find(alone) is None
    assert trio.current_time() - started_at < 1.0
    [lease] = port(alone).node.downloads.leases()
    assert lease.has_no_bytes


async def test_ingest_progress_does_not_wake_the_driver_before_a_report_is_due(nodes: Nodes) -> None:
    [alone] = await cluster(nodes, "a")
    assert await find(alone) is None
    turns = Turns(trio.lowlevel.current_task())
    trio.lowlevel.add_instrument(turns)
    for step in range(1, 201):
        await alone.lookup.on_content(PartialChanged(BLOB, PartialStatus(step, 100 * MIB)))
        await trio.lowlevel.checkpoint()
    trio.lowlevel.remove_instrument(turns)
    # The first byte is news; after it there are two reports a second, and a look at the leases every 0.25 s.
    assert 0 < turns.taken < 100
    assert alone.lookup.fetches.node.downloads.position_of(BLOB) == (200, 0)


async def test_a_waiting_node_is_assigned_the_first_complete_copy(nodes: Nodes) -> None:
    first, second, third = await cluster(nodes, "a", "b", "c")
    assert await find(first) is None
    answers: list[Holders | None] = []

    async def wait_for_it() -> None:
        # Without a total nobody can be told to read a growing copy.
        answers.append(await find(second, request(total=0)))

    async with trio.open_nursery() as nursery:
        nursery.start_soon(wait_for_it)
        await trio.sleep(0.3)
        assert not answers
        await first.lookup.on_content(BlobAdded(BLOB, 1_000))
    [found] = answers
    assert found is not None
    assert found.holders[0].name == "a"
    assert third.lookup.fetches.node.downloads.next_report_at() is None


async def test_the_owner_is_notified_when_a_request_stops_waiting(
    nodes: Nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(rules, "SILENCE_TIMEOUT", LONG)
    made = await cluster(nodes, "a", "b", "c")
    assert await find(made[0]) is None

    def waiting() -> int:
        return sum(node.lookup.fetches.node.owner.waiting() for node in made)

    async with trio.open_nursery() as nursery:
        # Without a total nobody can be told to read a growing copy.
        nursery.start_soon(find, made[1], request(total=0))
        await until_true(lambda: waiting() == 1)
        nursery.cancel_scope.cancel()
    assert waiting() == 1

    port(made[1]).request_aborted(BLOB)
    await until_true(lambda: waiting() == 0)


async def test_a_node_that_cannot_reach_the_only_source_over_tcp_also_fetches(nodes: Nodes) -> None:
    first, second, _ = await cluster(nodes, "a", "b", "c")
    assert await find(first) is None
    second.lookup.report_unreachable("a")
    assert await find(second) is None


async def test_an_owner_that_died_unnoticed_is_passed_over(nodes: Nodes) -> None:
    made = await cluster(nodes, "a", "b", "c", "d")
    owner = first_owner(made)
    asker = next(node for node in made if node is not owner)
    owner.datagrams.is_blocked = True
    assert await find(asker) is None


async def test_local_event_loop_lag_does_not_time_out_an_owner(nodes: Nodes) -> None:
    made = await cluster(nodes, "a", "b", "c")
    owner = first_owner(made)
    asker = next(node for node in made if node is not owner)
    owner.datagrams.is_blocked = True
    async with trio.open_nursery() as nursery:
        nursery.start_soon(find, asker)
        await until_true(lambda: owner.lookup.fetches.node.owner.counts["granted"] == 1)
        # As long as an owner may be silent; nothing went out in vain but once.
        hold_the_loop(0.7)
        owner.datagrams.is_blocked = False
    assert sum(node.lookup.fetches.node.owner.counts["granted"] for node in made) == 1


async def test_the_second_owner_knows_who_fetches_when_the_first_is_gone(nodes: Nodes) -> None:
    made = await cluster(nodes, "a", "b", "c", "d")
    by_name = {node.name: node for node in made}
    owners = made[0].lookup.owners(BLOB)
    fetching, asker = (node for node in made if node.name not in owners[:2])
    assert await find(fetching) is None
    await fetching.lookup.on_content(PartialChanged(BLOB, PartialStatus(MIB, 100 * MIB)))
    second = by_name[owners[1]].lookup.fetches.node
    await until_true(lambda: bool(second.owner.views(trio.current_time())))
    for node in made:
        if node.name != owners[0]:
            node.buries(by_name[owners[0]])
    found = await find(asker)
    assert found is not None
    assert found.holders[0].name == fetching.name


async def test_a_yielding_request_takes_a_lease_or_leaves_no_state(nodes: Nodes) -> None:
    made = await cluster(nodes, "a", "b", "c", "d")
    owner = first_owner(made)
    first, second = [node for node in made if node is not owner][:2]
    assert await find(first, request(is_lease_only=True)) is None
    assert [one.digest for one in first.lookup.fetches.node.downloads.leases()] == [BLOB]

    with pytest.raises(SlotYieldedError):
        await find(second, request(is_lease_only=True))
    assert second.lookup.fetches.node.downloads.next_report_at() is None, (
        "nothing arrives that is to be told of"
    )
    assert owner.lookup.fetches.node.owner.waiting() == 0
    assert second.lookup.fetches.node.verdicts == {"wait": 1}
    assert await find(second) is not None


async def test_an_owner_that_was_silent_is_asked_first_again_as_soon_as_it_is_heard(nodes: Nodes) -> None:
    made = await cluster(nodes, "a", "b", "c", "d")
    owner = first_owner(made)
    asker = next(node for node in made if node is not owner)
    blobs = [Digest.of(bytes([number])) for number in range(255)]
    owner.datagrams.is_blocked = True
    assert await find(asker) is None
    granted = owner.lookup.fetches.node.owner.counts
    assert granted["granted"] == 1, "its word of it was lost, and another owner decided"

    owner.datagrams.is_blocked = False
    ask = FetchRequest(1, pack_key(BLOB), 0, FetchNeed(0, MIB))
    again = Outgoing(owner.name, 1, encode_fetch(ask), by_stream=False)
    asker.lookup.fetches._transport.send(again, trio.current_time())
    # Its answer comes while the first of these are asked for.
    for blob in (blob for blob in blobs if asker.lookup.owners(blob)[0] == owner.name):
        with pytest.raises(FetchLeasedError):
            await port(asker).find(request(blob))
    assert granted["granted"] > 2


async def test_an_owner_manages_leases_without_pulling_itself(nodes: Nodes) -> None:
    made = await cluster(nodes, "a", "b", "c", "d")
    owner = first_owner(made)
    fetching, asker = [node for node in made if node is not owner][:2]
    assert await find(fetching) is None
    fetching.scope.cancel()
    leases = owner.lookup.fetches.node.owner
    await until_true(lambda: leases.counts["lost_silent"] == 1)
    assert await find(asker) is None


@pytest.mark.parametrize("news", [PartialRemoved(BLOB), PartialInterrupted(BLOB)])
async def test_an_abandoned_copy_is_not_assigned_as_a_source(
    nodes: Nodes, news: PartialRemoved | PartialInterrupted
) -> None:
    first, second = await cluster(nodes, "a", "b")
    assert await find(first) is None
    await first.lookup.on_content(news)
    assert first.lookup.fetches.node.downloads.is_abandoned(BLOB, 1)
    parts = [node.lookup.fetches.node for node in (first, second)]
    await until_true(lambda: not any(part.owner.views(trio.current_time()) for part in parts))
    assert await find(second) is None


async def test_a_survey_shows_who_fetches_who_reads_from_whom_and_how_far_they_are(nodes: Nodes) -> None:
    made = await cluster(nodes, "a", "b", "c", "d")
    by_name = {node.name: node for node in made}
    owners = made[0].lookup.owners(BLOB)
    fetching, reading = (node for node in made if node.name not in owners[:2])
    assert await find(fetching) is None
    await fetching.lookup.on_content(PartialChanged(BLOB, PartialStatus(2 * MIB, 100 * MIB)))
    second = by_name[owners[1]].lookup.fetches.node
    await until_true(lambda: bool(second.owner.views(trio.current_time())))
    found = await find(reading)
    assert found is not None
    await reading.lookup.on_content(PartialChanged(BLOB, PartialStatus(MIB, 100 * MIB)))

    view = await fetching.lookup.survey(BLOB)
    with trio.fail_after(10.0):
        # Each of their reports comes within half a second, and to each owner on its own.
        while [one.offset for one in view.arrivals] != [2 * MIB, MIB]:
            view = await fetching.lookup.survey(BLOB)
    first, then = view.arrivals
    assert (view.name_of(first.holder), view.name_of(then.holder)) == (fetching.name, reading.name)
    assert first.lease_age_ms is not None
    assert (then.lease_age_ms, view.name_of(then.parent)) == (None, fetching.name)
    assert [(one.name, one.is_complete) for one in view.holders] == [
        (name, False) for name in sorted((fetching.name, reading.name))
    ]


@pytest.mark.parametrize("wanted", [request(), SwarmRequest(BLOB, offset=5)])
async def test_nobody_to_ask_is_no_error_of_another_kind(nodes: Nodes, wanted: SwarmRequest) -> None:
    [alone] = await cluster(nodes, "a")
    with pytest.raises(NoHolderError):
        await port(alone).find(wanted)
