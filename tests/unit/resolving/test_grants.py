"""Which logins may have an image, on the node that pulled it and on other nodes, and what that costs."""

from dataclasses import replace

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from fakes.memory_facts import MemoryFacts
from spegel_gossip.interfaces.content import BlobAdded
from spegel_gossip.interfaces.facts import Fact, FactKey, FactKind
from spegel_gossip.ledger.attempts import MAX_COMMIT_MS
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.reference import Reference
from spegel_gossip.probes.login import NO_LOGIN, UNREADABLE_LOGIN, LoginIdentity
from spegel_gossip.resolving import grants
from spegel_gossip.resolving.grants import FRESH_GRANTS, HASH_BURST, HASH_INTERVAL, Grants
from spegel_gossip.resolving.outages.access import topic_of

IMAGE, OTHER_IMAGE = (Reference("registry.test", "app", None, Digest.of(one)) for one in (b"a", b"b"))
RIGHT, WRONG = LoginIdentity("right"), LoginIdentity("wrong")
STARTED_AT_MS = 1_000


class GrantingNode:
    def __init__(self, nursery):
        self._nursery = nursery
        self.facts = MemoryFacts()
        self.hashed = []
        self.now_ms = STARTED_AT_MS
        self.restart()

    def restart(self):
        self.grants = Grants(self.facts, lambda: self.now_ms)
        self.hashed.clear()
        self._nursery.start_soon(self.grants.run)

    def peer(self):
        return Grants(MemoryFacts(elsewhere=self.facts), lambda: self.now_ms)

    async def hash(self, _function, login):
        self.hashed.append(login.decode())
        await trio.lowlevel.checkpoint()
        return login

    async def pull(self, login, *, takes_ms=1):
        self.grants.requested(IMAGE, login)
        self.now_ms += takes_ms
        self.grants.on_content(BlobAdded(IMAGE.digest, size=1))
        await wait_all_tasks_blocked()

    async def renews(self, login):
        before = dict(self.facts)
        self.grants.used(IMAGE, login)
        await wait_all_tasks_blocked()
        return self.facts != before

    async def flood(self, count):
        """Present new logins, and return how many of them are hashed."""
        before = len(self.hashed)
        for number in range(count):
            await self.grants.has_grant(IMAGE, LoginIdentity(f"flood {before + number}"))
        return len(self.hashed) - before


@pytest.fixture
async def node(nursery, monkeypatch):
    node = GrantingNode(nursery)
    monkeypatch.setattr(grants, "run_in_thread", node.hash)
    return node


async def test_a_grant_holds_on_every_node_for_one_login_and_one_image(node):
    node.grants.requested(OTHER_IMAGE, RIGHT)
    await node.pull(RIGHT)
    with_header = replace(RIGHT, host_key="header")

    for view in (node.grants, node.peer()):
        allowed = [await view.has_grant(IMAGE, one) for one in (RIGHT, with_header, WRONG, NO_LOGIN)]
        assert allowed == [True, True, False, False]
        assert not await view.has_grant(OTHER_IMAGE, RIGHT)
        assert [await view.has_any(one) for one in (IMAGE, OTHER_IMAGE)] == [True, False]


async def test_a_holder_needs_no_other_node_to_honour_a_grant(node, autojump_clock):
    await node.pull(RIGHT)
    node.facts.lookup = lambda _: trio.Event().wait()

    with trio.fail_after(1):
        assert await node.grants.has_grant(IMAGE, RIGHT)
        assert await node.grants.has_any(IMAGE)


@pytest.mark.parametrize(
    ("version", "hashed", "has_any"), [(1, "none", False), (1, "a secret", True), (2, "none", True)]
)
async def test_a_peers_grant_for_no_login_counts_for_nothing_and_hides_no_other(
    node, version, hashed, has_any
):
    topic = topic_of(IMAGE)
    for subject in (topic, f"{topic} at {Digest.of(f'{IMAGE} {hashed}'.encode())}"):
        node.facts.publish(FactKey(FactKind.GRANTED, subject), Fact(version))

    assert await node.peer().has_any(IMAGE) == has_any


@pytest.mark.parametrize(
    ("login", "takes_ms", "is_granted"),
    [
        (RIGHT, MAX_COMMIT_MS - 1, True),
        (RIGHT, MAX_COMMIT_MS, False),
        (NO_LOGIN, 1, False),
        (UNREADABLE_LOGIN, 1, False),
    ],
)
async def test_only_a_known_login_whose_manifest_is_stored_in_time_earns_a_grant(
    node, login, takes_ms, is_granted
):
    await node.pull(login, takes_ms=takes_ms)

    assert await node.grants.has_grant(IMAGE, login) == node.grants.knows_any(IMAGE) == is_granted
    assert bool(node.hashed) == (login == RIGHT)


async def test_a_login_whose_download_has_failed_earns_no_grant_from_the_next_download(node):
    node.grants.requested(IMAGE, WRONG)
    await node.pull(RIGHT)

    assert [await node.grants.has_grant(IMAGE, login) for login in (WRONG, RIGHT)] == [False, True]


async def test_pods_that_start_together_share_one_hash(node):
    async with trio.open_nursery() as pods:
        for _ in range(5):
            pods.start_soon(node.grants.has_grant, IMAGE, RIGHT)
    node.grants.requested(IMAGE, RIGHT)
    node.grants.on_content(BlobAdded(IMAGE.digest, size=1))

    assert node.hashed == ["right"]
    assert node.grants.knows_any(IMAGE)


async def test_hashes_are_limited_to_a_burst_and_a_steady_rate(node, mock_clock):
    for intervals, hashes in [(0, HASH_BURST), (3, 3), (10 * HASH_BURST, HASH_BURST)]:
        mock_clock.jump(intervals * HASH_INTERVAL)
        assert await node.flood(2 * HASH_BURST) == hashes


@pytest.mark.parametrize(
    ("login", "newer", "has_restarted", "flood", "is_renewed", "is_hashed"),
    [
        (RIGHT, FRESH_GRANTS, False, HASH_BURST, True, True),
        (RIGHT, FRESH_GRANTS - 1, False, 0, False, True),
        (RIGHT, FRESH_GRANTS, True, 0, True, True),
        (RIGHT, FRESH_GRANTS - 1, True, 0, False, False),
        (RIGHT, FRESH_GRANTS, True, HASH_BURST // 2, False, False),
        (WRONG, FRESH_GRANTS, True, 0, False, True),
        (NO_LOGIN, FRESH_GRANTS, True, 0, False, False),
    ],
)
async def test_use_renews_only_an_old_grant_and_leaves_half_of_the_hashes_to_pulls(
    node, mock_clock, login, newer, has_restarted, flood, is_renewed, is_hashed
):
    for one in (RIGHT, *(LoginIdentity(f"token {number}") for number in range(newer))):
        await node.pull(one)
    if has_restarted:
        node.restart()
    await node.flood(flood)

    assert (await node.renews(login), login.key in node.hashed) == (is_renewed, is_hashed)


async def test_a_clock_that_goes_back_does_not_age_a_grant(node):
    for one in (RIGHT, *(LoginIdentity(f"token {number}") for number in range(FRESH_GRANTS))):
        await node.pull(one)
    node.now_ms = STARTED_AT_MS // 2

    assert not await node.renews(RIGHT)
