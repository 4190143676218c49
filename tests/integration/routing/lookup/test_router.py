from collections.abc import Awaitable, Callable

import pytest
import trio
import trio.testing

from fakes.virtual_time import settle
from integration.routing.lookup.nodes import LookupNode, Nodes, until_true
from lab.process import WAIT_TIMEOUT
from spegel_gossip.interfaces.content import BlobAdded, BlobRemoved, TagChanged, TagRemoved
from spegel_gossip.interfaces.routing import (
    Holders,
    NoHolderError,
    OwnersUnreachableError,
    Router,
    TagHolders,
)
from spegel_gossip.oci.descriptor import Descriptor
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.reference import TagName
from spegel_gossip.routing.directory.hedged_lookup import query_order
from spegel_gossip.routing.lookup.transport import MAX_STREAMS
from spegel_gossip.swim.address import Address
from spegel_gossip.swim.events import MemberJoined
from spegel_gossip.swim.member import Member, MemberRecord, MemberState

pytestmark = pytest.mark.usefixtures("virtual_time")

BLOBS = [Digest.of(str(number).encode()) for number in range(100)]
BLOB = BLOBS[0]
TAG = TagName("docker.io", "library/nginx", "1.27")


async def until[T](ask: Callable[[], Awaitable[T]]) -> T:
    """Ask until somebody has it: advertisements are on their way."""
    with trio.fail_after(WAIT_TIMEOUT):
        while True:
            try:
                return await ask()
            except NoHolderError:
                await trio.sleep(0.02)
    raise AssertionError


async def until_nobody(ask: Callable[[], Awaitable[object]]) -> None:
    with trio.fail_after(WAIT_TIMEOUT):
        while True:
            try:
                await ask()
            except NoHolderError:
                return
            await trio.sleep(0.02)


async def until_told(*nodes: LookupNode) -> None:
    """Wait until everybody has told everybody everything: then pings carry notes."""
    with trio.fail_after(WAIT_TIMEOUT):
        while True:
            if all(node.notes.get(other.name) for node in nodes for other in nodes if other is not node):
                return
            await trio.sleep(0.02)


async def until_advertised(node: LookupNode, owners: tuple[LookupNode, ...], key: Digest | TagName) -> None:
    """Wait until all owners name a node as a holder."""
    with trio.fail_after(WAIT_TIMEOUT):
        while True:
            poll = await owners[0].lookup.poll_owners(key)
            naming = [one for one in poll.answers.values() if node.name in poll.names(one.holders)]
            if len(naming) == len(poll.owners):
                return
            await trio.sleep(0.02)


def finding(node: LookupNode, digest: Digest) -> Callable[[], Awaitable[Holders]]:
    return lambda: node.lookup.lookup(digest)


def finding_tag(node: LookupNode) -> Callable[[], Awaitable[TagHolders]]:
    return lambda: node.lookup.lookup_tag(TAG)


def names(found: Holders | TagHolders) -> list[str]:
    return sorted(peer.name for peer in found.holders)


async def add(node: LookupNode, *digests: Digest, size: int = 7) -> None:
    for digest in digests:
        await node.lookup.on_content(BlobAdded(digest, size))


async def tag(node: LookupNode, digest: Digest) -> None:
    target = Descriptor(digest, 500, "application/vnd.oci.image.manifest.v1+json")
    await node.lookup.on_content(TagChanged(TAG, target, updated_at=0.0))


async def test_a_single_node_reports_a_miss_without_sending_a_packet(nodes: Nodes) -> None:
    alone = await nodes.make("alone")
    router: Router = alone.lookup
    await add(alone, BLOBS[1])
    with pytest.raises(NoHolderError):
        await router.lookup(BLOB)
    with pytest.raises(NoHolderError):  # it holds this one, and needs nobody to tell it
        await router.lookup(BLOBS[1])
    assert alone.datagrams.sent == 0


async def test_peers_find_an_advertised_blob(nodes: Nodes) -> None:
    a, b, c = await nodes.three()
    await add(a, BLOB, size=1234)
    for asker in (b, c):
        found = await until(finding(asker, BLOB))
        assert (names(found), found.size) == (["a"], 1234)
        assert found.holders[0].addresses == a.record.addresses


async def test_content_stored_before_peers_joined_is_found(nodes: Nodes) -> None:
    first = await nodes.make("first")
    await add(first, *BLOBS)
    second = await nodes.make("second")
    first.meets(second)
    for digest in BLOBS[:5]:
        assert names(await until(finding(second, digest))) == ["first"]


async def test_removed_content_is_no_longer_found(nodes: Nodes) -> None:
    a, b, _ = await nodes.three()
    await add(a, BLOB)
    await until(finding(b, BLOB))
    await a.lookup.on_content(BlobRemoved(BLOB))
    await until_nobody(finding(b, BLOB))


async def test_a_dead_holder_is_dropped_immediately(nodes: Nodes) -> None:
    a, b, c = await nodes.three()
    await add(a, BLOB)
    for node in (b, c):
        await until(finding(node, BLOB))
    b.buries(a)
    c.buries(a)
    for node in (b, c):
        with pytest.raises(NoHolderError):
            await node.lookup.lookup(BLOB)


async def test_a_restarted_holder_is_not_listed_until_it_advertises_again(nodes: Nodes) -> None:
    a, b, c = await nodes.three()
    await add(a, BLOB)
    await until(finding(b, BLOB))
    a.scope.cancel()
    again = await nodes.make("a", boot=2)
    again.meets(b, c)
    await until_nobody(finding(b, BLOB))
    await add(again, BLOB)
    found = await until(finding(b, BLOB))
    assert found.holders[0].addresses == again.record.addresses


async def test_many_advertisements_are_batched_into_few_requests(nodes: Nodes) -> None:
    a, b, c = await nodes.three()
    await until_told(a, b, c)
    sent = a.datagrams.sent
    await add(a, *BLOBS)
    await until_true(lambda: all(node.lookup.counts().records["complete"] == len(BLOBS) for node in (b, c)))
    # Of two hundred news; how many share a message depends on how busy the machine is.
    assert a.datagrams.sent - sent < len(BLOBS) / 2
    for digest in BLOBS:
        await until(finding(b, digest))


async def test_queued_requests_do_not_each_start_a_task(nodes: Nodes) -> None:
    a = await nodes.make("a")
    listeners = await trio.open_tcp_listeners(0, host="127.0.0.1")
    mute = MemberRecord("mute", 1, (Address("127.0.0.1", listeners[0].socket.getsockname()[1]),))
    asked = 0

    async def say_nothing(stream: trio.SocketStream) -> None:
        nonlocal asked
        asked += 1
        await trio.sleep_forever()

    async with trio.open_nursery() as nursery:
        await nursery.start(trio.serve_listeners, say_nothing, listeners)
        a.udp_blocked[mute.name] = None
        a.lookup.on_membership(MemberJoined(Member(mute, MemberState.ALIVE, 1)))
        await until_true(lambda: len(a.lookup.ring.zones) == 2)
        before = trio.lowlevel.current_statistics().tasks_living

        for number in range(50 * MAX_STREAMS):
            a.lookup.send_swarm_message(mute.name, b"%d" % number)
        await until_true(lambda: asked == MAX_STREAMS)
        await settle()

        assert asked == MAX_STREAMS
        # One here and one at the other end.
        assert trio.lowlevel.current_statistics().tasks_living <= before + 2 * MAX_STREAMS
        nursery.cancel_scope.cancel()


async def test_with_udp_blocked_everything_still_works_over_tcp(nodes: Nodes) -> None:
    a, b, c = [await nodes.make(name) for name in ("a", "b", "c")]
    for node in (a, b, c):
        node.datagrams.is_blocked = True
    a.meets(b, c)
    b.meets(c)
    await add(a, BLOB)
    for asker in (b, c):
        assert names(await until(finding(asker, BLOB))) == ["a"]


async def test_a_tcp_only_member_is_contacted_over_tcp_immediately(nodes: Nodes) -> None:
    everybody = await nodes.three()
    await until_told(*everybody)
    a, b, c = everybody
    sent = {node.name: node.datagrams.sent for node in everybody}
    for node in everybody:
        node.udp_blocked.update(dict.fromkeys(other.name for other in everybody))
    await add(a, BLOB)
    for asker in (b, c):
        assert names(await until(finding(asker, BLOB))) == ["a"]
    assert sent == {node.name: node.datagrams.sent for node in everybody}


async def test_unreachable_owners_are_not_reported_as_a_miss(nodes: Nodes) -> None:
    everybody = [await nodes.make(f"node-{number}") for number in range(5)]
    for at, node in enumerate(everybody):
        node.meets(*everybody[at + 1 :])
    await until_told(*everybody)
    asker = everybody[0]
    digest = next(digest for digest in BLOBS if asker.name not in asker.owners(digest))
    for node in everybody[1:]:
        node.scope.cancel()
    with pytest.raises(OwnersUnreachableError):
        await asker.lookup.lookup(digest)


async def test_a_hedge_finds_it_when_the_first_owner_is_silent(nodes: Nodes) -> None:
    everybody = [await nodes.make(f"node-{number}") for number in range(5)]
    for at, node in enumerate(everybody):
        node.meets(*everybody[at + 1 :])
    await until_told(*everybody)
    asker = everybody[0]
    digest = next(digest for digest in BLOBS if asker.name not in asker.owners(digest))
    first = query_order(asker.owners(digest), asker.name)[0]
    holder = next(node for node in everybody[1:] if node.name not in (first, asker.name))
    await add(holder, digest)
    await until(finding(asker, digest))
    next(node for node in everybody if node.name == first).scope.cancel()
    with trio.fail_after(WAIT_TIMEOUT):
        assert names(await asker.lookup.lookup(digest)) == [holder.name]


async def test_a_holder_that_could_not_be_connected_is_skipped_until_it_delivers(nodes: Nodes) -> None:
    a, b, c = await nodes.three()
    await add(a, BLOB)
    await add(b, BLOB)
    for node in (a, b):
        await until_advertised(node, (c,), BLOB)
    c.lookup.report_holder("a", is_reachable=False)
    assert names(await c.lookup.lookup(BLOB)) == ["b"]
    c.lookup.report_holder("b", is_reachable=False)
    with pytest.raises(NoHolderError):
        await c.lookup.lookup(BLOB)
    c.lookup.report_holder("a", is_reachable=True)
    assert names(await c.lookup.lookup(BLOB)) == ["a"]


async def test_holders_of_the_same_zone_come_first(nodes: Nodes) -> None:
    near, far, asker = [
        await nodes.make(name, zone=zone) for name, zone in (("near", "z1"), ("far", "z2"), ("asker", "z1"))
    ]
    near.meets(far, asker)
    far.meets(asker)
    for node in (near, far):
        await add(node, BLOB)
        await until_advertised(node, (asker,), BLOB)
    found = await until(finding(asker, BLOB))
    assert [peer.name for peer in found.holders] == ["near", "far"]


async def test_a_tag_resolves_to_its_most_recently_confirmed_digest(nodes: Nodes) -> None:
    a, b, c = await nodes.three()
    await tag(a, BLOBS[1])  # imported: nobody knows when upstream said so
    await tag(b, BLOBS[2])
    b.confirm(TAG, BLOBS[2])
    await until_advertised(b, (c,), TAG)
    found = await until(finding_tag(c))
    assert (found.digest, names(found)) == (BLOBS[2], ["b"])
    assert found.observed_at > 0


async def test_the_only_holder_of_a_tag_learns_that_it_is_the_newest(nodes: Nodes) -> None:
    a, _, c = await nodes.three()
    await add(a, BLOB)
    await tag(a, BLOB)
    await until_advertised(a, (c,), TAG)
    found = await until(finding_tag(a))
    assert (found.digest, found.holders) == (BLOB, ())


async def test_a_filtered_tag_is_not_advertised(nodes: Nodes) -> None:
    a, b, c = await nodes.three()
    a.hidden_tags[TAG] = None
    await tag(a, BLOB)
    await until_told(a, b, c)
    with pytest.raises(NoHolderError):
        await b.lookup.lookup_tag(TAG)


async def test_a_removed_tag_is_withdrawn(nodes: Nodes) -> None:
    a, b, _ = await nodes.three()
    await tag(a, BLOB)
    await until(finding_tag(b))
    await a.lookup.on_content(TagRemoved(TAG))
    await until_nobody(finding_tag(b))


async def test_at_rest_only_a_note_that_disagrees_causes_a_packet(nodes: Nodes) -> None:
    everybody = await nodes.three()
    for node in everybody:
        await add(node, *BLOBS[:10])
    await until_told(*everybody)
    sent = {node.name: node.datagrams.sent for node in everybody}
    for node in everybody:
        for other in everybody:
            if other is not node:
                node.pings(other)
    assert [node.lookup.counts().resyncs for node in everybody] == [0, 0, 0]

    # A wrong checksum causes a packet, which follows any that the correct notes have caused.
    for node, other in zip(everybody, [*everybody[1:], everybody[0]], strict=True):
        node.datagrams.is_blocked = True
        note = other.notes[node.name]
        other.notes[node.name] = note[:-1] + bytes([note[-1] ^ 1])
        other.pings(node)
    await until_true(lambda: all(node.datagrams.sent > sent[node.name] for node in everybody))

    assert [node.datagrams.sent - sent[node.name] for node in everybody] == [1, 1, 1]


async def test_ring_shares_are_the_same_everywhere_and_add_up(nodes: Nodes) -> None:
    everybody = await nodes.three()
    await until_told(*everybody)
    shares = [node.lookup.ring.shares() for node in everybody]
    assert shares[0] == shares[1] == shares[2]
    assert sorted(shares[0]) == ["a", "b", "c"]
    assert sum(shares[0].values()) == pytest.approx(1.0)
    assert len({node.lookup.ring.epoch for node in everybody}) == 1


async def test_a_poll_shows_what_each_owner_says(nodes: Nodes) -> None:
    a, b, c = await nodes.three()
    await add(a, BLOB, size=9)
    await until_advertised(a, (b, c), BLOB)
    poll = await b.lookup.poll_owners(BLOB)
    assert poll.owners == tuple(poll.answers) == b.owners(BLOB)
    assert all(answer.has_same_view for answer in poll.answers.values())
    assert (poll.holders, poll.size) == (["a"], 9)


async def test_a_holder_is_found_just_after_all_owners_died(
    nodes: Nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("spegel_gossip.routing.lookup.queries.FALLBACK_TIMEOUT", WAIT_TIMEOUT / 2)
    everybody = [await nodes.make(f"node-{number}") for number in range(6)]
    for at, node in enumerate(everybody):
        node.meets(*everybody[at + 1 :])
    await until_told(*everybody)
    asker = everybody[0]
    digest = next(digest for digest in BLOBS if asker.name not in asker.owners(digest))
    owners = asker.owners(digest)
    holder = next(node for node in everybody[1:] if node.name not in owners)
    await add(holder, digest)
    await tag(holder, digest)
    for node in everybody:
        if node.name in owners:
            node.scope.cancel()
    assert names(await asker.lookup.lookup(digest)) == [holder.name]
