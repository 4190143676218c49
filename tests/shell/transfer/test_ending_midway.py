"""An answer that a whole copy sends ends in its middle, where a fetch from upstream waits long for a slot."""

from __future__ import annotations

import socket

import pytest
import trio

from fakes.holders import TableRouter
from fakes.memory_store import MemoryPartial, MemoryStore
from shell.transfer.bench import Blob, Consume, ScriptHolder, ServeStore, holding, is_paced
from spegel_gossip.interfaces.content import ContentNotFoundError
from spegel_gossip.interfaces.routing import Peer
from spegel_gossip.net.splice.delivery import Delivery, EndReason
from spegel_gossip.net.splice.pump import Pump
from spegel_gossip.net.wire.client import PeerClient
from spegel_gossip.oci.digest import Digest
from spegel_gossip.routing.lookup.sessions import SwarmSessions
from spegel_gossip.routing.swarm.messages import FetchNeed
from spegel_gossip.transfer.config import TransferConfig
from spegel_gossip.transfer.fetcher import PeerBlobFetcher
from unit.transfer.stand_ins import ScriptedOwner

SIZE = 300_000
RATE = 150_000
"""Bytes a second: slow enough to be waited for, so that the pace is judged."""
LARGE = 16 << 20
LONG = 60.0


class Owner(ScriptedOwner):
    """Names one source, and a lease of this node waits for a slot once an answer has begun."""

    def __init__(self, peer: Peer, *, size: int = SIZE, depth: int | None = None) -> None:
        super().__init__(size, depth=depth)
        self.peer = peer

    async def source(self, digest: Digest, need: FetchNeed) -> Peer | None:
        await trio.lowlevel.checkpoint()
        self.want_slot(since=10.0)
        return self.peer


class Unreadable(MemoryStore):
    """Tells of its ingests, and lets nobody look at them."""

    async def open_partial(self, digest: Digest) -> MemoryPartial:
        await trio.lowlevel.checkpoint()
        raise ContentNotFoundError(digest)


def fetcher_of(
    owner: Owner,
    client: PeerClient,
    digest: Digest,
    memory: MemoryStore | None = None,
    swarm: SwarmSessions | None = None,
) -> PeerBlobFetcher:
    memory = memory or MemoryStore()
    memory.begin_ingest(digest, total=owner.size)
    router = TableRouter()
    router.name_holders([owner.peer], [owner.peer])
    swarm = swarm or SwarmSessions(router, owner, memory)
    return PeerBlobFetcher(swarm, client, TransferConfig(stall_timeout=LONG))


async def test_a_response_yields_once_and_resumes_at_the_same_offset(
    client: PeerClient, script_holder: ScriptHolder, consume: Consume, blob: Blob
) -> None:
    data = blob(SIZE)
    digest = Digest.of(data)
    owner = Owner(script_holder("whole", is_paced(RATE, data)).peer)
    fetcher = fetcher_of(owner, client, digest)
    with trio.fail_after(LONG / 3):
        ended, first = await consume(await fetcher.open(digest))
    assert ended.ending is EndReason.SOURCE_FAILED
    assert "free a download slot" in ended.detail
    assert 0 < len(first) < SIZE
    assert owner.gone == [digest]

    with trio.fail_after(LONG / 3):
        rest, received = await consume(await fetcher.open(digest, start=len(first)))
    assert rest.is_complete
    assert first + received == data


async def test_a_response_yields_when_the_client_is_the_bottleneck(
    client: PeerClient, serve_store: ServeStore, blob: Blob, nursery: trio.Nursery
) -> None:
    data = blob(LARGE)
    digest = Digest.of(data)
    owner = Owner(await serve_store("whole", holding(data)), size=LARGE)
    stream = await fetcher_of(owner, client, digest).open(digest)
    near, far = socket.socketpair()
    deliveries: list[Delivery] = []

    async def send() -> None:
        with trio.socket.from_stdlib_socket(near) as sock:
            deliveries.append(await Pump().send(sock, stream, 0, LARGE))

    with trio.fail_after(LONG / 3), trio.socket.from_stdlib_socket(far) as sock:
        nursery.start_soon(send)
        received = 0
        while part := await sock.recv(LARGE // 100):
            received += len(part)
            await trio.sleep(0.02)
    [delivery] = deliveries
    assert received == delivery.moved
    assert delivery.ending is EndReason.SOURCE_FAILED
    assert 0 < delivery.moved < LARGE


@pytest.mark.parametrize(
    ("depth", "can_yield", "is_read", "is_readable"),
    [
        pytest.param(1, True, False, True, id="a growing copy"),
        pytest.param(None, False, False, True, id="who bears no early end"),
        pytest.param(None, True, True, True, id="what another node reads here"),
        pytest.param(None, True, False, False, id="whose leases may have bytes unseen"),
    ],
)
async def test_other_transfers_continue(
    client: PeerClient,
    script_holder: ScriptHolder,
    consume: Consume,
    blob: Blob,
    depth: int | None,
    can_yield: bool,
    is_read: bool,
    is_readable: bool,
) -> None:
    data = blob(SIZE)
    digest = Digest.of(data)
    owner = Owner(script_holder("source", is_paced(RATE, data)).peer, depth=depth)
    owner.node.slots.can_yield = can_yield
    memory = MemoryStore() if is_readable else Unreadable()
    swarm = SwarmSessions(TableRouter(), owner, memory, is_read=lambda _digest: is_read)
    fetcher = fetcher_of(owner, client, digest, memory, swarm)
    with trio.fail_after(LONG / 3):
        delivery, received = await consume(await fetcher.open(digest))
    assert delivery.is_complete
    assert received == data
    assert owner.node.slots.yields == 0
