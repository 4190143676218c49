from collections.abc import Sequence

import pytest
import trio
import trio.testing

from fakes.holders import TableRouter
from fakes.memory_store import MemoryStore
from spegel_gossip.interfaces.routing import (
    AllHoldersFailedError,
    NoHolderError,
    OwnersUnreachableError,
    Peer,
    Purpose,
)
from spegel_gossip.oci.digest import Digest
from spegel_gossip.routing.interface import Assignment, BlobQuery
from spegel_gossip.routing.lookup.sessions import HolderSession, SwarmSession, SwarmSessions
from spegel_gossip.routing.swarm.messages import FetchNeed
from spegel_gossip.routing.swarm.request import Fault, SwarmRequest
from spegel_gossip.swim.names import name_hash
from spegel_gossip.transfer.config import TransferConfig
from spegel_gossip.transfer.holder import HolderFailedError, Reason
from spegel_gossip.transfer.sources import Candidate, Sources
from unit.transfer.stand_ins import ScriptedOwner

DIGEST = Digest.of(b"blob")
A, B, C, D = (Peer(name, "", ()) for name in "abcd")


def make(
    router: TableRouter,
    *,
    limit: int = 5,
    first_byte_timeout: float = 1.5,
    banned: Sequence[str] = (),
    swarm: tuple[SwarmSessions, SwarmRequest] | None = None,
    active_at: dict[str, float] | None = None,
) -> Sources:
    query = BlobQuery(
        digest=DIGEST,
        purpose=Purpose.FETCH,
        is_banned=banned.__contains__,
        max_holders=limit,
    )
    session = HolderSession(router, query) if swarm is None else SwarmSession(router, query, *swarm)
    config = TransferConfig(first_byte_timeout=first_byte_timeout)
    return Sources(session, query, config=config, active_at={} if active_at is None else active_at)


class Owner(ScriptedOwner):
    """Names one source to each asker: the first that did not fail it."""

    async def source(self, digest: Digest, need: FetchNeed) -> Peer | None:
        await trio.lowlevel.checkpoint()
        return next(peer for peer in (A, B) if name_hash(peer.name) not in need.failed)


def lookup_by(owner: Owner, store: MemoryStore | None = None, *, total: int = 10):
    return SwarmSessions(TableRouter(), owner, store or MemoryStore()), SwarmRequest(DIGEST, total=total)


async def name_of(holder: Candidate) -> str:
    return holder.peer.name


async def first(sources: Sources) -> str:
    """Return the holder that is asked first, which gives what is wanted."""
    _, name = await sources.first(name_of)
    return name


async def drain(sources: Sources, reason: Reason = Reason.BUSY) -> list[str]:
    """Return all who are asked where each of them fails."""
    names: list[str] = []

    async def fail(holder: Candidate) -> None:
        names.append(holder.peer.name)
        raise HolderFailedError(reason, "whatever")

    with pytest.raises(AllHoldersFailedError):
        await sources.first(fail)
    return names


async def test_holders_come_in_the_routers_order() -> None:
    router = TableRouter()
    router.name_holders([B, A, C])

    assert await drain(make(router)) == ["b", "a", "c"]


async def test_a_holder_named_twice_is_tried_once() -> None:
    router = TableRouter()
    router.name_holders([A, A, B], [B, C, A], [C])

    assert await drain(make(router)) == ["a", "b", "c"]


async def test_the_limit_counts_over_all_lookups() -> None:
    router = TableRouter()
    router.name_holders([A], [B], [C])

    assert await drain(make(router, limit=2)) == ["a", "b"]
    assert len(router.lookups) == 2


async def test_unreachable_owners_on_the_first_lookup_are_not_a_holder_failure() -> None:
    router = TableRouter()
    router.is_reachable = False
    with pytest.raises(OwnersUnreachableError):
        await first(make(router))

    router.is_reachable = True
    with pytest.raises(NoHolderError):
        await first(make(router))


async def test_unreachable_owners_on_a_later_lookup_report_the_failed_holders() -> None:
    router = TableRouter()
    router.name_holders([A])

    async def fail(holder: Candidate) -> None:
        router.is_reachable = False
        raise HolderFailedError(Reason.BUSY, "the peer is at its limit of concurrent uploads")

    with pytest.raises(AllHoldersFailedError) as caught:
        await make(router).first(fail)

    assert caught.value.attempts == ("a: the peer is at its limit of concurrent uploads",)


@pytest.mark.parametrize("reason", list(Reason))
async def test_misses_and_timeouts_are_reported_to_the_router(reason: Reason) -> None:
    router = TableRouter()
    router.name_holders([A])

    await drain(make(router), reason)

    assert router.misses == ([(DIGEST, "a")] if reason is Reason.MISS else [])
    assert router.unreachable == (["a"] if reason in {Reason.UNREACHABLE, Reason.STALLED} else [])


async def test_holders_that_are_silent_leave_less_time_to_those_after_them(
    autojump_clock: trio.testing.MockClock,
) -> None:
    router = TableRouter()
    router.name_holders([A, B, C], [D])
    sources = make(router, first_byte_timeout=1.6)
    timeouts = []

    async def be_silent(holder: Candidate) -> None:
        timeouts.append(holder.first_byte_timeout)
        if len(timeouts) < 3:
            await trio.sleep(timeouts[-1])
            raise HolderFailedError(Reason.UNREACHABLE, "no answer")

    await sources.first(be_silent)
    await sources.first(be_silent)
    assert timeouts == pytest.approx([1.6, 0.8, 0.4, 1.6])


async def test_a_banned_holder_is_not_asked_and_the_answer_says_why() -> None:
    router = TableRouter()
    router.name_holders([A, B])
    sources = make(router, banned=["a"])

    assert await drain(sources) == ["b"]
    assert sources.attempts[0].startswith("a: banned")
    assert router.unreachable == []


async def test_an_owner_that_names_a_banned_holder_is_asked_for_another(
    autojump_clock: trio.testing.MockClock,
) -> None:
    sources = make(TableRouter(), banned=["a"], swarm=lookup_by(Owner(10)))
    assert await first(sources) == "b"


@pytest.mark.parametrize(
    ("depth", "reason", "failed", "stalled"),
    [
        (1, Reason.MISS, (), ("a",)),
        (1, Reason.SLOW, (), ("a",)),
        (1, Reason.UNREACHABLE, ("a",), ()),
        (1, Reason.BUSY, (), ()),
        (None, Reason.MISS, ("a",), ()),
        (None, Reason.STALLED, (), ("a",)),
    ],
)
async def test_the_owner_learns_why_a_source_was_abandoned(
    depth: int | None,
    reason: Reason,
    failed: tuple[str, ...],
    stalled: tuple[str, ...],
    autojump_clock: trio.testing.MockClock,
) -> None:
    owner = Owner(10, depth=depth)
    sources = make(TableRouter(), swarm=lookup_by(owner))
    asked = []

    async def fail_once(holder: Candidate) -> None:
        asked.append(holder)
        if len(asked) == 1:
            raise HolderFailedError(reason, "whatever")

    await sources.first(fail_once)

    told = (owner.needs[1].failed, owner.needs[1].stalled)
    assert told == (tuple(map(name_hash, failed)), tuple(map(name_hash, stalled)))


async def test_an_owner_is_asked_for_another_source_than_one_that_is_avoided(
    autojump_clock: trio.testing.MockClock,
) -> None:
    sources = make(TableRouter(), swarm=lookup_by(Owner(10)))
    assert await first(sources) == "a"

    sources.session.failed(Assignment(A), Fault.USELESS)
    assert await first(sources) == "b"

    sources.session.clear_failure(A)
    assert await first(sources) == "a"


async def test_a_size_that_containerd_wrote_a_moment_after_the_ingest_is_known_to_the_owner(
    autojump_clock: trio.testing.MockClock,
) -> None:
    store = MemoryStore()
    owner = Owner(10)
    lookup = lookup_by(owner, store, total=0)

    store.begin_ingest(DIGEST, total=10)
    await first(make(TableRouter(), swarm=lookup))

    assert owner.needs[-1].total == 10


async def test_every_owner_is_asked_when_all_listed_holders_are_banned() -> None:
    router = TableRouter()
    router.name_holders([A], [A, B])
    sources = make(router, banned=["a"])

    assert await drain(sources) == ["b"]
    assert [purpose for _, purpose in router.lookups] == [Purpose.FETCH, Purpose.SEARCH, Purpose.SEARCH]


async def test_banned_holders_do_not_count_toward_the_limit() -> None:
    router = TableRouter()
    router.name_holders([A, B, C, D])

    assert await drain(make(router, limit=2, banned=["a", "b"])) == ["c", "d"]


async def test_a_holder_that_gave_one_piece_is_asked_first_for_the_next() -> None:
    router = TableRouter()
    router.name_holders([A, B])
    sources = make(router, limit=2)
    assert await first(sources) == "a"

    sources.session.requeue(A)

    assert await drain(sources, Reason.MISS) == ["a", "b"]


@pytest.mark.parametrize("reason", [Reason.BUSY, Reason.UNREACHABLE, Reason.STALLED])
async def test_a_holder_that_serves_other_requests_is_retried_after_the_rest(reason, autojump_clock):
    router, active_at, asked = TableRouter(), {}, []
    router.name_holders([A, B])

    async def ask(holder):
        asked.append(holder.peer.name)
        if len(asked) < 3:
            await trio.sleep(holder.first_byte_timeout)
            active_at["a"] = trio.current_time()
            raise HolderFailedError(reason, "timed out")

    await make(router, active_at=active_at).first(ask)

    assert asked == ["a", "b", "a"]
    assert "a" not in router.unreachable
