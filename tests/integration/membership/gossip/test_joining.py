"""When a node looks up its seeds and joins through them, with real SWIM engines on a virtual clock."""

import random
from itertools import pairwise

import pytest
import trio

from spegel_gossip.membership.discovery.seeds import Seeds
from spegel_gossip.membership.gossip.joining import (
    ISOLATED_INTERVAL,
    MAX_CLUSTER_LOOKUP_RATE,
    NEW_NODE_PERIOD,
    SEEDS_INTERVAL,
    URGENT_INTERVAL,
    Joiner,
    MemberCache,
)
from spegel_gossip.net.wire.client import CONNECT_TIMEOUT
from spegel_gossip.swim.address import Address
from spegel_gossip.swim.config import SwimConfig
from spegel_gossip.swim.engine import Swim
from spegel_gossip.swim.exchanges import at_once
from spegel_gossip.swim.member import MemberRecord

OWN, SEED, *GONE = (Address(f"10.0.0.{number}", 21501) for number in range(1, 53))
ROUND_TRIP = 0.01
HOUR = 3600.0


def engine(address):
    made = Swim(MemberRecord(address.host, 1, (address,)), SwimConfig(), random.Random(1))
    made.start(trio.current_time())
    return made


class JoiningNode:
    """A joining node and its DNS. Only `SEED` responds, and connections to other addresses time out."""

    name = "--seed-dns"
    lists_all_nodes = True

    def __init__(self, state_dir, nursery):
        self.cache = MemberCache(state_dir)
        self.listed = [OWN, SEED]
        self.drops_queries = False
        self.is_seed_up = True
        self.further_members = 0
        self.looked_at = []
        self.tried = set()
        self._exchanges = set()
        self._engine = engine(OWN)
        self._nursery = nursery

    def start(self, *, hints=(), discovers_all_nodes=True):
        seeds = Seeds([self], hints=hints)
        self.joiner = Joiner(
            self,
            self.cache,
            random.Random(1),
            find_seeds=seeds,
            known_seeds=seeds.known,
            discovers_all_nodes=discovers_all_nodes,
        )
        self._nursery.start_soon(self.joiner.run)

    async def find(self):
        self.looked_at.append(trio.current_time())
        await trio.sleep(HOUR if self.drops_queries else ROUND_TRIP)
        return self.listed

    @property
    def live_count(self):
        return self._engine.n + self.further_members

    def is_own(self, address):
        return address == OWN

    @property
    def is_exchanging(self):
        return bool(self._exchanges)

    def report_isolation(self, seeds):
        pass

    def join(self, seeds, *, is_urgent):
        self._engine.join(seeds, trio.current_time(), is_urgent=is_urgent)
        self._open_streams()

    def _open_streams(self):
        for exchange in self._engine.streams_to_open():
            self._exchanges.add(exchange)
            self._nursery.start_soon(self._push_pull, exchange)

    async def _push_pull(self, exchange):
        (address,) = exchange.addresses
        self.tried.add(address)
        await trio.sleep(ROUND_TRIP if address == SEED else CONNECT_TIMEOUT)
        own, now = self._engine, trio.current_time()
        if address == SEED and self.is_seed_up:
            answer = at_once(engine(SEED).answer_push_pull_in_turns(own.push_pull_hashes(now), OWN.host), now)
            at_once(own.push_pull_claims_in_turns(answer, exchange), now)
            own.push_pull_done(exchange, now)
        else:
            own.push_pull_failed(exchange, now)
        self._exchanges.remove(exchange)
        self._open_streams()

    def gaps(self):
        return [later - earlier for earlier, later in pairwise(self.looked_at)]


@pytest.fixture
async def node(tmp_path, nursery):
    return JoiningNode(tmp_path, nursery)


@pytest.mark.parametrize("delay", [0.1, 5.3, 17.0, 61.7])
@pytest.mark.parametrize("late", ["seed", "dns"])
async def test_a_new_node_joins_within_a_second_although_its_hints_are_gone(
    autojump_clock, node, late, delay
):
    node.is_seed_up, node.drops_queries = late != "seed", late == "dns"
    node.start(hints=GONE[:6])
    await trio.sleep(delay)
    assert node.live_count == 1

    node.is_seed_up, node.drops_queries = True, False
    await trio.sleep(1)

    assert node.live_count == 2


async def test_the_last_surviving_hint_is_enough_without_dns(autojump_clock, node):
    node.drops_queries = True
    node.start(hints=[*GONE[:5], SEED])
    await trio.sleep(1)

    assert node.live_count == 2


@pytest.mark.parametrize(("age", "wait"), [(10, 0), (5 * NEW_NODE_PERIOD, 3 * ROUND_TRIP)])
async def test_a_pull_triggers_a_join_and_a_new_node_awaits_it(autojump_clock, node, age, wait):
    node.is_seed_up = False
    node.start(discovers_all_nodes=False)
    await trio.sleep(age)
    node.is_seed_up = True

    await node.joiner.before_pull()
    await trio.sleep(wait)

    assert node.live_count == 2


@pytest.mark.parametrize(
    ("listed", "age", "delay"),
    [([OWN], 1, 0), ([OWN, SEED], 1, 0), (GONE[:1], 1, URGENT_INTERVAL), (GONE[:1], NEW_NODE_PERIOD + 1, 0)],
    ids=["a cluster of one", "joined", "cut off", "cut off for long"],
)
async def test_only_a_new_node_that_expects_peers_delays_a_pull(autojump_clock, node, listed, age, delay):
    node.listed = listed
    node.start(hints=GONE[:6])
    await trio.sleep(age)

    await node.joiner.before_pull()

    assert trio.current_time() == pytest.approx(age + delay)


@pytest.mark.parametrize("members", [1, 3, 12])
async def test_members_share_one_lookup_a_second_and_contact_a_newcomer(autojump_clock, node, members):
    node.listed, node.further_members = [OWN], members - 1
    node.start()
    await trio.sleep(NEW_NODE_PERIOD + 1)
    node.looked_at.clear()
    await trio.sleep(120)
    assert len(node.looked_at) * members == pytest.approx(120, rel=0.2)

    node.listed = [OWN, SEED]
    await trio.sleep(1.5 * members)

    assert node.live_count == members + 1


async def test_lookups_continue_with_jitter_after_joining_but_ignore_hints_and_the_cache(
    autojump_clock, node
):
    node.further_members = 1
    node.cache.save_addresses(GONE)
    node.start(hints=GONE, discovers_all_nodes=False)
    await trio.sleep(HOUR)

    gaps = node.gaps()
    assert SEEDS_INTERVAL[0] <= min(gaps) < max(gaps) <= SEEDS_INTERVAL[1]
    assert len(set(gaps)) > HOUR / SEEDS_INTERVAL[1]
    assert node.tried == {SEED}


async def test_an_isolated_node_tries_every_cached_member_and_then_slows_down(autojump_clock, node):
    node.drops_queries = True
    node.cache.save_addresses(GONE)
    node.start()
    await trio.sleep(2 * NEW_NODE_PERIOD)

    assert node.tried == set(GONE)
    assert node.gaps()[-1] == pytest.approx(ISOLATED_INTERVAL, rel=0.25)


@pytest.mark.parametrize(("nodes", "members"), [(200, 1), (2_000, 2_000)], ids=["closed port", "joined"])
async def test_a_large_cluster_shares_a_bounded_rate_of_lookups(autojump_clock, node, nodes, members):
    node.listed = [Address(f"10.1.{number // 250}.{number % 250}", 21501) for number in range(nodes)]
    node.further_members = members - 1
    node.start()
    await trio.sleep(3 * NEW_NODE_PERIOD)

    assert MAX_CLUSTER_LOOKUP_RATE / 2 < nodes / min(node.gaps()) <= MAX_CLUSTER_LOOKUP_RATE
