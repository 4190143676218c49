from collections.abc import Awaitable, Callable, Sequence

import pytest
import trio
import trio.testing
from prometheus_client import REGISTRY

from fakes.blob_sources import Ending
from fakes.holders import RawAnswer, ScriptedHolder, TableRouter
from fakes.memory_store import MemoryStore
from shell.transfer.bench import Consume, ScriptHolder, ServeStore, holding
from spegel_gossip.errors import SpegelGossipError
from spegel_gossip.interfaces.content import ContentStore
from spegel_gossip.interfaces.routing import AllHoldersFailedError, FetchLeasedError, Peer
from spegel_gossip.interfaces.transfer import BlobStream, SlotYieldedError
from spegel_gossip.net.splice.delivery import Delivery, EndReason
from spegel_gossip.net.wire.client import PeerClient
from spegel_gossip.oci.digest import Digest
from spegel_gossip.routing.lookup.sessions import SwarmSessions, finishes_first
from spegel_gossip.routing.swarm.messages import FetchNeed
from spegel_gossip.routing.swarm.slots import HOLD_TIMEOUT, MAX_EMPTY_RESPONSES
from spegel_gossip.swim.names import name_hash
from spegel_gossip.transfer.config import TransferConfig
from spegel_gossip.transfer.fetcher import PeerBlobFetcher
from spegel_gossip.transfer.stream import PeerBlobStream
from unit.transfer.stand_ins import ScriptedOwner

SIZE = 300_000
LONG = 60.0
"""Seconds that no test waits for."""


class Owners(ScriptedOwner):
    """Names one source after the other, and keeps whoever asks once more waiting."""

    def __init__(self, peers: Sequence[Peer] = (), *, depth: int | None = None) -> None:
        super().__init__(SIZE, depth=depth)
        self._peers = list(peers)

    async def source(self, digest: Digest, need: FetchNeed) -> Peer | None:
        if not self._peers:
            await trio.sleep_forever()
        await trio.lowlevel.checkpoint()
        return self._peers.pop(0)


def in_line() -> Owners:
    """Owners in a test in which a lease of this node waits for a slot."""
    owners = Owners()
    owners.want_slot()
    return owners


def received_now() -> float:
    return REGISTRY.get_sample_value("spegel_gossip_transfer_in_flight", {"direction": "received"}) or 0.0


def fetcher_of(
    owners: Owners,
    client: PeerClient,
    digest: Digest,
    *,
    search_timeout: float = LONG,
) -> PeerBlobFetcher:
    """A fetcher whose containerd has an ingest open for a blob."""
    store: ContentStore = (memory := MemoryStore())
    memory.begin_ingest(digest, total=SIZE)
    config = TransferConfig(search_timeout=search_timeout, stall_timeout=LONG)
    return PeerBlobFetcher(SwarmSessions(TableRouter(), owners, store), client, config)


async def test_a_slot_is_yielded_when_a_local_lease_awaits_its_first_byte(client: PeerClient) -> None:
    digest = Digest.of(b"waiting")
    fetcher = fetcher_of(in_line(), client, digest, search_timeout=HOLD_TIMEOUT * 5)
    for _ in range(MAX_EMPTY_RESPONSES):
        with trio.fail_after(LONG / 3), pytest.raises(SlotYieldedError) as yielded:
            await fetcher.open(digest)
        assert (yielded.value.digest, yielded.value.size) == (digest, SIZE)

    # One more, and containerd would give the blob up.
    with (
        trio.fail_after(LONG / 3),
        pytest.raises(AllHoldersFailedError, match="no peer started sending within"),
    ):
        await fetcher.open(digest)


async def test_a_waiting_lease_causes_one_immediate_yield(client: PeerClient) -> None:
    digest = Digest.of(b"waiting")
    owners = in_line()
    fetcher = fetcher_of(owners, client, digest, search_timeout=HOLD_TIMEOUT * 5)
    with trio.fail_after(LONG / 3), pytest.raises(SlotYieldedError):
        await fetcher.open(digest)
    assert [need.is_lease_only for need in owners.needs] == [True]

    with trio.fail_after(LONG / 3), pytest.raises(SlotYieldedError):
        await fetcher.open(digest)
    assert [need.is_lease_only for need in owners.needs] == [True, False], "then it waits as long as it may"


async def test_a_waiting_lease_does_not_prevent_another_lease(client: PeerClient) -> None:
    digest = Digest.of(b"waiting")
    owners = in_line()
    owners.leases = True
    fetcher = fetcher_of(owners, client, digest)
    with trio.fail_after(LONG / 3), pytest.raises(FetchLeasedError):
        await fetcher.open(digest)
    assert [need.is_lease_only for need in owners.needs] == [True]


async def test_a_client_that_does_not_retry_gets_no_empty_response(client: PeerClient) -> None:
    digest = Digest.of(b"waiting")
    owners = in_line()
    memory = MemoryStore()
    memory.begin_ingest(digest, total=SIZE)
    config = TransferConfig(search_timeout=HOLD_TIMEOUT * 3, stall_timeout=LONG)
    owners.node.slots.can_yield = False
    fetcher = PeerBlobFetcher(SwarmSessions(TableRouter(), owners, memory), client, config)
    with trio.fail_after(LONG / 3), pytest.raises(AllHoldersFailedError):
        await fetcher.open(digest)
    assert len(owners.needs) == 1
    assert owners.node.slots.yields == 0


async def test_owners_hear_of_a_request_that_ends_before_its_blob(
    client: PeerClient, serve_store: ServeStore, consume: Consume
) -> None:
    digest = Digest.of(bytes(SIZE))
    whole = await serve_store("whole", holding(bytes(SIZE)))
    owners = Owners([whole, whole])
    fetcher = fetcher_of(owners, client, digest)
    await consume(await fetcher.open(digest))
    assert owners.gone == []

    stream = await fetcher.open(digest)
    await stream.aclose(delivered=SIZE - 1)
    assert owners.gone == [digest]

    async with trio.open_nursery() as nursery:
        nursery.start_soon(fetcher.open, digest)
        await trio.testing.wait_all_tasks_blocked()
        nursery.cancel_scope.cancel()
    assert owners.gone == [digest, digest]


async def test_of_three_requests_that_wait_together_two_give_their_slots_back(client: PeerClient) -> None:
    digest = Digest.of(b"waiting")
    fetcher = fetcher_of(in_line(), client, digest, search_timeout=HOLD_TIMEOUT * 5)
    outcomes = []

    async def ask(start: int) -> None:
        try:
            await fetcher.open(digest, start=start)
        except SpegelGossipError as exc:
            outcomes.append(type(exc))

    with trio.fail_after(LONG / 3):
        async with trio.open_nursery() as nursery:
            for start in (0, SIZE // 3, SIZE // 2):
                nursery.start_soon(ask, start)

    assert outcomes == [SlotYieldedError, SlotYieldedError, AllHoldersFailedError]


async def test_a_started_response_wins_a_tie_with_a_slot_yield() -> None:
    first_byte = trio.Event()

    async def wait() -> None:
        first_byte.set()

    assert await finishes_first(first_byte.wait, wait)
    assert not await finishes_first(trio.sleep_forever, trio.lowlevel.checkpoint)


async def test_an_answer_whose_client_leaves_as_it_begins_is_closed(
    client: PeerClient, serve_store: ServeStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    digest = Digest.of(bytes(SIZE))
    owners = Owners([await serve_store("whole", holding(bytes(SIZE)))])
    leaving, fetch_first_byte = trio.CancelScope(), PeerBlobStream.fetch_first_byte

    async def begin_and_leave(stream: PeerBlobStream) -> None:
        await fetch_first_byte(stream)
        leaving.cancel()

    monkeypatch.setattr(PeerBlobStream, "fetch_first_byte", begin_and_leave)
    fetcher = fetcher_of(owners, client, digest)
    in_flight = received_now()

    with leaving:
        await fetcher.open(digest)

    assert leaving.cancelled_caught
    assert received_now() == in_flight


class OnceThenNobody(Owners):
    async def source(self, digest: Digest, need: FetchNeed) -> Peer | None:
        return await super().source(digest, need) if self._peers else None


async def test_a_request_whose_client_left_at_once_keeps_no_later_one_from_ending(
    client: PeerClient, script_holder: ScriptHolder, consume: Consume
) -> None:
    digest = Digest.of(b"cut")
    head = {"Content-Length": str(SIZE - 1_000), "Content-Range": f"bytes 1000-{SIZE - 1}/{SIZE}"}
    holder = script_holder("short", lambda _head: RawAnswer(206, head, bytes(500), Ending.CLOSE))
    fetcher = fetcher_of(OnceThenNobody([holder.peer]), client, digest)
    with trio.CancelScope() as left:
        left.cancel()
        await fetcher.open(digest)

    # It ends when no stream of the blob is open that began before it.
    stream = await fetcher.open(digest, start=1_000)
    with trio.fail_after(LONG / 6):
        delivery, received = await consume(stream)

    assert len(received) == 500
    assert delivery.ending is EndReason.SOURCE_FAILED


async def test_a_request_is_held_where_no_lease_here_waits(client: PeerClient) -> None:
    digest = Digest.of(b"waiting")
    fetcher = fetcher_of(Owners(), client, digest)

    with trio.move_on_after(HOLD_TIMEOUT * 2) as held:
        await fetcher.open(digest)

    assert held.cancelled_caught


async def test_unresponsive_owners_cause_two_empty_responses_and_then_a_failure(
    client: PeerClient,
) -> None:
    digest = Digest.of(b"waiting")
    fetcher = fetcher_of(Owners(), client, digest, search_timeout=0.1)
    for _ in range(MAX_EMPTY_RESPONSES):
        with pytest.raises(SlotYieldedError):
            await fetcher.open(digest)

    with pytest.raises(AllHoldersFailedError, match="no peer started sending within"):
        await fetcher.open(digest)


async def test_the_owner_is_asked_to_replace_a_stalled_partial_source(
    client: PeerClient,
    script_holder: Callable[..., ScriptedHolder],
    serve_store: Callable[..., Awaitable[Peer]],
    consume: Callable[[BlobStream], Awaitable[tuple[Delivery, bytes]]],
    blob: Callable[[int], bytes],
) -> None:
    data = blob(SIZE)
    digest = Digest.of(data)
    head = {"Content-Length": str(SIZE)}
    silent = script_holder("silent", lambda _head: RawAnswer(200, head, data[:1_000], Ending.STALL))
    whole = MemoryStore()
    whole.add_blob(data)
    owners = Owners([silent.peer, await serve_store("whole", whole)], depth=0)
    stream = await fetcher_of(owners, client, digest).open(digest)

    with trio.fail_after(LONG / 3):
        delivery, received = await consume(stream)

    assert delivery.is_complete
    assert received == data
    told = [(need.stalled, need.offset) for need in owners.needs]
    assert told == [((), 0), ((name_hash("silent"),), 1_000)]
