"""The swarm's driver over real sockets. Its decisions are tested in tests/engines."""

from collections import Counter
from dataclasses import replace
from functools import partial

import pytest
import trio
import trio.testing

from integration.routing.lookup.nodes import until_true
from integration.transfer.swarms import PATIENT, hold, join
from spegel_gossip.interfaces.keys import RepositoryBlob, pack_key
from spegel_gossip.interfaces.routing import FetchLeasedError
from spegel_gossip.interfaces.transfer import SlotYieldedError
from spegel_gossip.oci.digest import Digest
from spegel_gossip.swarm.pieces import END, FRAME, NONE, Offer, Run, Want, pack_frame, piece_size
from spegel_gossip.transfer.download import HolderStream

MIB = 1 << 20
SIZE = 3 * MIB + 5


async def pull_all(members, data, **options):
    results = []

    async def pull(member):
        results.append(await member.pull(data, **options))

    async with trio.open_nursery() as nursery:
        for member in members:
            nursery.start_soon(pull, member)
    assert [result == data for result in results] == [True] * len(members)


@pytest.fixture
def in_pieces(monkeypatch):
    """Deal every holder, as to a reader in a herd."""
    monkeypatch.setattr("spegel_gossip.swarm.owner.Owner._own_copy", lambda *_: [])


def progress(member, data):
    status = member.store.partials().get(Digest.of(data))
    return 0 if status is None else status.offset


async def assert_at_rest(members):
    def is_at_rest(swarm):
        return not (swarm.engine.fetches or swarm.engine.supplies or swarm.uploads.by_blob)

    await until_true(lambda: all(is_at_rest(member.swarm) for member in members))


@pytest.mark.parametrize("size", [1_000, 70_000, SIZE])
async def test_a_herd_gets_one_copy_from_the_registry(nodes, running, blob, size):
    members = await join(nodes, running, "a", "b", "c", "d")

    await pull_all(members, blob(size))

    assert sum(member.from_registry for member in members) == size
    await assert_at_rest(members)


async def test_a_lone_reader_streams_from_a_complete_copy(nodes, running, blob):
    members = a, b = await join(nodes, running, "a", "b")
    await hold(members, [a], blob(SIZE))
    b.store.begin_ingest(Digest.of(blob(SIZE)), total=SIZE)

    download = await b.fetcher.open(Digest.of(blob(SIZE)))

    assert isinstance(await download.next_segment(0), HolderStream)
    await download.aclose(delivered=0)


async def test_a_resumed_download_reads_pieces_from_its_offset(nodes, running, blob, consume, in_pieces):
    members = a, b, c = await join(nodes, running, "a", "b", "c")
    await hold(members, [a, b], blob(SIZE))
    c.store.begin_ingest(Digest.of(blob(SIZE)), total=SIZE).write(blob(SIZE)[:100_001])

    download = await c.fetcher.open(Digest.of(blob(SIZE)), start=100_001)

    assert (download.source, (await consume(download))[1] == blob(SIZE)[100_001:]) == ("peer", True)


async def test_containerd_gets_a_slow_piece_as_it_arrives(nodes, running, blob, monkeypatch, in_pieces):
    is_open, turns = trio.Event(), Counter()

    async def take(throttle, _count):
        turns[throttle] += 1
        if turns[throttle] > 1:
            await is_open.wait()

    monkeypatch.setattr("spegel_gossip.net.streaming.delivery.Throttle.take", take)
    members = a, b, c = await join(nodes, running, "a", "b", "c", upload_rate=64 << 10)
    await hold(members, [a, b], data := blob(SIZE))

    async with trio.open_nursery() as nursery:
        nursery.start_soon(pull_all, [c], data)
        await until_true(lambda: progress(c, data))
        assert progress(c, data) < piece_size(SIZE)
        is_open.set()

    assert c.from_registry == 0


async def test_a_reader_asks_for_the_next_run_before_the_current_run_has_arrived(
    nodes, running, blob, monkeypatch
):
    is_open, taken = trio.Event(), []

    async def take(_throttle, count):
        taken.append(count)
        if sum(taken) >= 2 * piece_size(SIZE):  # the first run passes
            await is_open.wait()

    def has_two_runs():
        fetch = second.swarm.engine.fetches.get(Digest.of(data))
        link = fetch and fetch.window and fetch.window.links.get("a")
        return bool(link and link.arriving.length and link.taking.length)

    monkeypatch.setattr("spegel_gossip.net.streaming.delivery.Throttle.take", take)
    # No timeout makes the source look slow, or wakes the reader.
    monkeypatch.setattr("spegel_gossip.swarm.window.RUN_SECONDS", 600)
    monkeypatch.setattr("spegel_gossip.transfer.links.BATCH_TIMEOUT", 600)
    first, second = await join(nodes, running, "a", "b", upload_rate=MIB)
    data = blob(SIZE)
    running.start_soon(partial(first.pull, data, pause_at=MIB, resume=is_open))
    await until_true(lambda: progress(first, data) == MIB)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(pull_all, [second], data)
        await until_true(has_two_runs)
        is_open.set()

    assert second.from_registry == 0


@pytest.mark.parametrize("limits", [{"max_uploads": 1}, {"max_partial_uploads": 1}])
async def test_a_reader_that_is_refused_as_busy_tries_again(nodes, running, blob, limits):
    members = await join(nodes, running, "a", "b", "c", config=replace(PATIENT, **limits))

    await pull_all(members, blob(SIZE))

    assert sum(member.from_registry for member in members) == SIZE


async def test_pieces_pass_through_the_upload_limit(nodes, running, blob, monkeypatch):
    taken = []

    async def take(_throttle, count):
        taken.append(count)

    monkeypatch.setattr("spegel_gossip.net.streaming.delivery.Throttle.take", take)
    members = await join(nodes, running, "a", "b", "c", upload_rate=MIB)

    await pull_all(members, blob(SIZE))

    assert sum(taken) >= 2 * SIZE


async def test_the_readers_resume_from_the_registry_when_the_lease_holder_dies(nodes, running, blob):
    first, *others = await join(nodes, running, "a", "b", "c")
    data = blob(SIZE)
    running.start_soon(partial(first.pull, data, pause_at=MIB, resume=trio.Event()))
    await until_true(lambda: progress(first, data) == MIB)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(pull_all, others, data)
        await until_true(lambda: all(progress(member, data) == MIB for member in others))
        first.kill()

    assert sum(member.from_registry for member in others) == SIZE - MIB


async def test_a_request_ends_when_its_pull_is_cancelled(nodes, running, blob):
    first, second = await join(nodes, running, "a", "b")
    data = blob(SIZE)
    running.start_soon(partial(first.pull, data, pause_at=MIB, resume=trio.Event()))
    await until_true(lambda: progress(first, data) == MIB)
    ingest = second.store.begin_ingest(Digest.of(data), total=SIZE)
    download, offset = await second.fetcher.open(Digest.of(data)), 0
    while offset < MIB:
        offset += sum(map(len, await download.next_segment(offset)))

    ingest.abort()

    with pytest.raises(SlotYieldedError):
        await download.next_segment(offset)
    await download.aclose(delivered=offset)
    assert second.swarm.engine.leases() == []


async def test_a_lease_ends_when_another_repositorys_pull_takes_the_download_over(nodes, running, blob):
    """The store does not report the first pull's failure if the second pull follows at once."""
    members = first, second = await join(nodes, running, "a", "b")
    digest = Digest.of(blob(SIZE))
    tenants, private = (RepositoryBlob(f"r.test/{name}", digest) for name in ("tenant", "payments"))
    for member in members:
        member.store.begin_ingest(digest, total=SIZE)
    for key in (tenants, private):
        with pytest.raises(FetchLeasedError):
            await first.fetcher.open(key)

    def leased():
        rollouts = [one for member in members for one in member.swarm.engine.owner.rollouts.values()]
        return {one.key for one in rollouts if one.downloading()}

    await until_true(lambda: leased() == {pack_key(private)})

    assert [member.swarm.engine.owner.counts["lost_silent"] for member in members] == [0, 0]
    with pytest.raises(FetchLeasedError):
        await second.fetcher.open(tenants)


async def test_a_corrupt_copy_costs_the_cluster_one_pull(nodes, running, blob, in_pieces):
    members = good, bad, first, second = await join(nodes, running, "good", "bad", "first", "second")
    data = blob(SIZE)
    await hold(members, [good, bad], data)
    bad.store.corrupt(Digest.of(data))
    assert await first.pull(data) != data
    await until_true(lambda: not bad.node.lookup.directory.has_advertised(pack_key(Digest.of(data))))

    await pull_all([second], data)
    await pull_all([first], data)

    assert (first.from_registry, second.from_registry) == (0, 0)
    assert first.swarm.peers.suspects.names() == {"bad"}


async def relay_uncommitted(relay, readers, data):
    """Let a lease holder pass on a spoiled download, which it neither commits nor discards yet."""
    ingest = relay.store.begin_ingest(Digest.of(data), total=len(data))
    with pytest.raises(FetchLeasedError):
        await relay.fetcher.open(Digest.of(data))
    ingest.write(data[::-1])
    for reader in readers:
        assert await reader.pull(data) == data[::-1]
    return ingest


def blamed_by(member):
    return member.swarm.peers.suspects.names()


async def test_a_spoiled_download_from_the_registry_costs_one_more_copy_and_no_blame(nodes, running, blob):
    members = relay, *readers = await join(nodes, running, "a", "b", "c")
    data = blob(SIZE)
    ingest = await relay_uncommitted(relay, readers, data)
    relay.fetcher.reject(Digest.of(data))
    ingest.abort()
    await until_true(lambda: not any(map(blamed_by, members)))

    for member in members:
        await pull_all([member], data)

    assert sum(member.from_registry for member in members) == SIZE
    assert not any(map(blamed_by, members))


async def test_a_node_that_stores_the_corrupt_blob_that_it_relayed_is_named(nodes, running, blob):
    relay, reader = await join(nodes, running, "relay", "reader")
    data = blob(SIZE)
    ingest = await relay_uncommitted(relay, [reader], data)
    await until_true(lambda: not blamed_by(reader))
    ingest.abort()
    await hold([relay, reader], [relay], data)
    relay.store.corrupt(Digest.of(data))

    await pull_all([reader], data)

    assert blamed_by(reader) == {"relay"}


async def test_a_copy_of_another_size_is_not_a_source(nodes, running, blob, in_pieces):
    members = good, short, reader = await join(nodes, running, "good", "short", "reader")
    await hold(members, [good, short], blob(SIZE))
    short.store.corrupt(Digest.of(blob(SIZE)), size=SIZE - 1)

    await pull_all([reader], blob(SIZE))

    assert reader.from_registry == 0


async def test_a_node_with_a_queued_lease_does_not_wait_for_a_manifest(nodes, running):
    a, b = await join(nodes, running, "a", "b")
    first, second = Digest.of(b"first"), Digest.of(b"second")

    for member, digest in ((a, first), (b, second), (a, second), (b, first)):
        member.store.begin_ingest(digest, total=5)
        with pytest.raises(FetchLeasedError):
            await member.fetcher.fetch_manifest(digest)


@pytest.mark.parametrize(
    ("frame", "answer"),
    [(pack_frame(Want(END, 0)), pack_frame(Offer(END, NONE, 0))), (pack_frame(Want(Run(48, 2), 0)), b"")],
    ids=["end", "a piece outside the blob"],
)
async def test_a_source_ends_a_link(nodes, running, blob, frame, answer):
    members = a, b = await join(nodes, running, "a", "b")
    await hold(members, [a], blob(SIZE))
    path = f"/pieces/{Digest.of(blob(SIZE))}?size={SIZE}"
    response = await b.node.client.open(b.node.lookup.peer("a"), "GET", path)

    await response.channel.send_all(frame)

    assert await response.channel.recv(FRAME.size) == answer
    response.close(drained=False)
    await assert_at_rest(members)
