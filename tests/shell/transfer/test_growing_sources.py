from collections.abc import Awaitable, Callable

import pytest
import trio

from fakes.holders import TableRouter
from fakes.memory_store import MemoryStore
from spegel_gossip.interfaces.content import ContentStore
from spegel_gossip.interfaces.routing import Peer
from spegel_gossip.interfaces.transfer import BlobStream
from spegel_gossip.net.splice.delivery import Delivery
from spegel_gossip.net.wire.client import PeerClient
from spegel_gossip.oci.digest import Digest
from spegel_gossip.routing.lookup.sessions import SwarmSessions
from spegel_gossip.routing.swarm.messages import FetchNeed
from spegel_gossip.swim.names import name_hash
from spegel_gossip.transfer.config import TransferConfig
from spegel_gossip.transfer.fetcher import PeerBlobFetcher
from spegel_gossip.transfer.holder import BUSY_HEADER, TAIL_HEADER, TailRequest
from unit.transfer.stand_ins import ScriptedOwner

Consume = Callable[[BlobStream], Awaitable[tuple[Delivery, bytes]]]
SIZE = 3_000_000
LONG = 60.0
PART = 1_000_000
WAIT_TIMEOUT = 5.0
FAR = 32
"""From the registry: who reads there waits for 10.5 s without a byte."""
LIMIT = 30.0


class Owner(ScriptedOwner):
    """Names the same growing source until that failed."""

    def __init__(self, *peers: Peer, depth: int = 10, stall_timeout: float | None = None) -> None:
        super().__init__(SIZE, depth=depth)
        self.stall_timeout = stall_timeout
        self.members = {peer.name: peer for peer in peers}
        self.named = list(peers[:1])
        self.asked = trio.Event()

    async def source(self, digest: Digest, need: FetchNeed) -> Peer | None:
        self.asked.set()
        await trio.lowlevel.checkpoint()
        left = [peer for peer in self.named if name_hash(peer.name) not in need.failed]
        return min(left, key=lambda peer: name_hash(peer.name) in need.stalled, default=None)


class OneAfterTheOther(Owner):
    """Names another source each time that it is asked."""

    async def source(self, digest: Digest, need: FetchNeed) -> Peer | None:
        self.named = [list(self.members.values())[len(self.needs) - 1]]
        return await super().source(digest, need)


def fetcher_of(owner: Owner, client: PeerClient, digest: Digest) -> PeerBlobFetcher:
    store: ContentStore = (memory := MemoryStore())
    memory.begin_ingest(digest, total=SIZE)
    config = TransferConfig(stall_timeout=WAIT_TIMEOUT)
    return PeerBlobFetcher(SwarmSessions(TableRouter(), owner, store), client, config)


async def until(holds: Callable[[], bool]) -> None:
    """Wait for what happens elsewhere; the caller bounds it."""
    while not holds():
        await trio.lowlevel.checkpoint()


async def received_beside(
    write: Callable[[], Awaitable[None]], fetcher: PeerBlobFetcher, digest: Digest, consume: Consume
) -> bytes:
    """Return what comes of a blob while something is written beside it, which ends with it."""
    async with trio.open_nursery() as nursery:
        nursery.start_soon(write)
        _, received = await consume(await fetcher.open(digest))
        nursery.cancel_scope.cancel()
    return received


@pytest.mark.parametrize("starts", [(0, PART), (0, PART, 2 * PART), (2 * PART, 0)])
async def test_several_ranges_of_a_blob_are_read_from_a_copy_that_grows_into_them(
    client: PeerClient,
    serve_store: Callable[..., Awaitable[Peer]],
    consume: Consume,
    blob: Callable[[int], bytes],
    starts: tuple[int, ...],
) -> None:
    data = blob(SIZE)
    store = MemoryStore()
    ingest = store.begin_ingest(Digest.of(data), total=SIZE)
    parent = await serve_store("parent", store, lambda _digest: (0, 1))
    fetcher = fetcher_of(Owner(parent), client, ingest.digest)
    got: dict[int, bytes] = {}

    async def read(start: int) -> None:
        stream = await fetcher.open(ingest.digest, start=start)
        _, got[start] = await consume(stream)

    with trio.fail_after(LIMIT):
        async with trio.open_nursery() as nursery:
            for start in starts:
                nursery.start_soon(read, start)
            for offset in range(0, SIZE, PART // 4):
                await trio.sleep(0.02)
                ingest.write(data[offset : offset + PART // 4])
            ingest.commit()

    assert got == {start: data[start:] for start in starts}


async def test_a_copy_that_lost_its_source_is_abandoned_before_the_first_byte(
    client: PeerClient,
    serve_store: Callable[..., Awaitable[Peer]],
    consume: Consume,
    blob: Callable[[int], bytes],
) -> None:
    data = blob(SIZE)
    waiting, whole = MemoryStore(), MemoryStore()
    digest = waiting.begin_ingest(Digest.of(data), total=SIZE).digest
    whole.begin_ingest(digest, total=SIZE).write(data)
    idle: list[Digest] = []
    parent = await serve_store(
        "parent", waiting, lambda _digest: (0, 1), is_abandoned=lambda digest, _offset: digest in idle
    )
    other = await serve_store("other", whole, lambda _digest: (0, 1))
    owner = Owner(parent, other, depth=FAR)
    fetcher = fetcher_of(owner, client, digest)
    got = []

    async def read() -> None:
        _, received = await consume(await fetcher.open(digest))
        got.append(received)

    with trio.fail_after(LIMIT / 2):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(read)
            await owner.asked.wait()
            await trio.sleep(0.2)
            assert len(owner.needs) == 1, "its first byte is waited for"
            owner.named.append(other)
            idle.append(digest)

    assert got == [data]
    assert (owner.needs[1].stalled, owner.needs[1].failed) == ((name_hash("parent"),), ()), (
        "it may be fed again soon"
    )


@pytest.mark.parametrize("ends_first", [False, True])
async def test_a_copy_whose_pull_has_ended_is_read_to_where_it_stands_and_left(
    client: PeerClient,
    serve_store: Callable[..., Awaitable[Peer]],
    consume: Consume,
    blob: Callable[[int], bytes],
    ends_first: bool,
) -> None:
    data = blob(SIZE)
    ended, whole = MemoryStore(), MemoryStore()
    ingest = ended.begin_ingest(Digest.of(data), total=SIZE)
    ingest.write(data[:PART])
    digest = ingest.digest
    whole.begin_ingest(digest, total=SIZE).write(data)
    pulls: list[Digest] = [] if ends_first else [digest]
    parent = await serve_store(
        "parent", ended, lambda _digest: (0, 1), is_abandoned=lambda digest, _offset: digest not in pulls
    )
    other = await serve_store("other", whole, lambda _digest: (0, 1))
    owner = OneAfterTheOther(parent, other, depth=FAR)
    got = []

    async def read() -> None:
        _, received = await consume(await fetcher_of(owner, client, digest).open(digest))
        got.append(received)

    with trio.fail_after(LIMIT / 2):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(read)
            await owner.asked.wait()
            if ends_first:
                await until(lambda: len(owner.needs) > 1)
            else:
                await trio.sleep(0.2)
                assert len(owner.needs) == 1, "its next byte is waited for until the end"
            pulls.clear()
    assert got == [data]
    assert [need.offset for need in owner.needs] == [0, PART]


async def test_a_copy_that_goes_on_from_its_own_bytes_is_sent_whoever_sends_it(
    client: PeerClient,
    serve_store: Callable[..., Awaitable[Peer]],
    consume: Consume,
    blob: Callable[[int], bytes],
) -> None:
    data = blob(SIZE)
    store = MemoryStore()
    ingest = store.begin_ingest(Digest.of(data), total=SIZE)
    ingest.write(data[:PART])
    parent = await serve_store(
        "parent", store, lambda _digest: (0, 1), is_abandoned=lambda _digest, offset: not offset
    )
    fetcher = fetcher_of(Owner(parent), client, ingest.digest)
    with trio.fail_after(LIMIT):
        stream = await fetcher.open(ingest.digest)
        ingest.write(data[PART:])
        _, received = await consume(stream)
    assert received == data


async def test_a_busy_parent_is_asked_again_and_is_not_at_fault(
    client: PeerClient,
    serve_store: Callable[..., Awaitable[Peer]],
    consume: Consume,
    blob: Callable[[int], bytes],
) -> None:
    data = blob(SIZE)
    digest = Digest.of(data)
    stores = [MemoryStore(), MemoryStore()]
    ingests = [store.begin_ingest(digest, total=SIZE) for store in stores]
    for ingest in ingests:
        ingest.write(data[:PART])
    full = await serve_store("full", stores[0], lambda _digest: (0, 1), max_partial_uploads=1)
    child = await serve_store("asker", stores[1], lambda _digest: (0, 2))
    tail = {TAIL_HEADER: TailRequest(0, 9).header()}
    first = await client.open(full, "GET", f"/blobs/{digest}", headers=tail)
    assert first.status == 200
    second = await client.open(full, "GET", f"/blobs/{digest}", headers=tail)
    assert second.status == 503
    assert BUSY_HEADER.lower() in second.headers
    await second.aclose(drained=True)

    owner = Owner(full, child)
    stream_opened = trio.Event()

    async def finish() -> None:
        await stream_opened.wait()
        for ingest in ingests:
            ingest.write(data[PART:])
            ingest.commit()

    async def leave_once_busy(held: trio.CancelScope) -> None:
        await until(lambda: len(owner.needs) > 1)
        await trio.sleep(0.2)
        held.cancel()

    fetcher = fetcher_of(owner, client, digest)
    with trio.fail_after(LIMIT):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(finish)
            with trio.CancelScope() as held:
                nursery.start_soon(leave_once_busy, held)
                await fetcher.open(digest)
            assert held.cancelled_caught
            assert not any(need.failed for need in owner.needs)
            # Room again, and the very same source is named again.
            first.close(drained=False)
            stream = await fetcher.open(digest)
            stream_opened.set()
            _, received = await consume(stream)
    assert received == data


async def test_a_trickling_partial_source_is_replaced_at_the_current_offset(
    client: PeerClient,
    serve_store: Callable[..., Awaitable[Peer]],
    consume: Consume,
    blob: Callable[[int], bytes],
) -> None:
    data = blob(SIZE)
    digest = Digest.of(data)
    fast, other = MemoryStore(), MemoryStore()
    growing = fast.begin_ingest(digest, total=SIZE)
    other.begin_ingest(digest, total=SIZE).write(data)
    peers = [await serve_store("fast", fast, lambda _digest: (0, 1))]
    peers.append(await serve_store("other", other, lambda _digest: (0, 1)))
    owner = Owner(*peers, stall_timeout=1.0)

    async def write() -> None:
        for offset in range(0, 2 * PART, PART // 10):
            await trio.sleep(0.06)
            growing.write(data[offset : offset + PART // 10])
        owner.named = peers[1:]
        for offset in range(2 * PART, SIZE):
            await trio.sleep(0.05)
            growing.write(data[offset : offset + 1])

    with trio.fail_after(LIMIT):
        received = await received_beside(write, fetcher_of(owner, client, digest), digest, consume)

    assert received == data
    # The owner is to weigh it: a source that has nothing more to send is not at fault.
    assert [name for need in owner.needs for name in need.stalled] == [name_hash("fast")]
    assert not owner.needs[-1].failed
    assert owner.needs[-1].offset >= 2 * PART


@pytest.mark.slow
async def test_a_source_that_drips_is_left_though_the_fast_one_before_it_was_never_waited_for(
    client: PeerClient,
    serve_store: Callable[..., Awaitable[Peer]],
    consume: Consume,
    blob: Callable[[int], bytes],
) -> None:
    data = blob(SIZE)
    digest = Digest.of(data)
    silent, dripping, other = MemoryStore(), MemoryStore(), MemoryStore()
    silent.begin_ingest(digest, total=SIZE).write(data[: 2 * PART])
    drop = dripping.begin_ingest(digest, total=SIZE)
    drop.write(data[: 2 * PART])
    other.begin_ingest(digest, total=SIZE).write(data)
    stores = {"silent": silent, "dripping": dripping, "other": other}
    peers = [await serve_store(name, store, lambda _digest: (0, 1)) for name, store in stores.items()]
    owner = OneAfterTheOther(*peers, stall_timeout=1.0)

    async def drip() -> None:
        for offset in range(2 * PART, SIZE):
            await trio.sleep(0.05)
            drop.write(data[offset : offset + 1])

    with trio.fail_after(LONG):
        received = await received_beside(drip, fetcher_of(owner, client, digest), digest, consume)

    assert received == data
    told = [one for need in owner.needs for one in need.stalled]
    assert told == [name_hash("silent"), name_hash("dripping")]
