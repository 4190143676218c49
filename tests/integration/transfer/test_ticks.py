"""How often the swarm's driver ticks its engine, on a virtual clock."""

import random
from itertools import pairwise

import pytest
import trio

from fakes.memory_store import MemoryStore
from spegel_gossip.oci.digest import Digest
from spegel_gossip.routing.directory.engine import Directory
from spegel_gossip.swarm.contention import CpuDelay
from spegel_gossip.swarm.messages import REPORT_INTERVAL, TICK_INTERVAL
from spegel_gossip.swarm.node import SwarmNode
from spegel_gossip.transfer.config import TransferConfig
from spegel_gossip.transfer.peers import Peers
from spegel_gossip.transfer.swarm import Swarm


async def test_ticks_slow_down_between_downloads_and_do_not_count_as_lag(autojump_clock, nursery):
    directory = Directory("a", 1, "", max_datagram=1_000, rng=random.Random(1))
    directory.start(trio.current_time())
    engine, store, ticks = SwarmNode(directory, random.Random(1)), MemoryStore(), []

    def record_tick():
        ticks.append(trio.current_time())
        assert not engine.pulls.is_mirror_lagging

    peers = Peers(router=None, client=None, config=TransferConfig())
    swarm = Swarm(engine, store=store, peers=peers, send=lambda *_: None, cpu_delay=record_tick)
    await nursery.start(swarm.run)

    async def gaps_in(seconds):
        ticks.clear()
        await trio.sleep(seconds)
        return [later - earlier for earlier, later in pairwise(ticks)]

    async def begin_download(content):
        store.begin_ingest(digest := Digest.of(content), total=10_000_000)
        (await swarm.begin(digest, start=0)).close(0)
        return digest

    first = await begin_download(b"first")
    assert await gaps_in(0.45) == pytest.approx([TICK_INTERVAL] * 4)

    engine.ingest_ended(first, trio.current_time(), is_done=True)
    await trio.sleep(2)
    assert await gaps_in(6) == pytest.approx([REPORT_INTERVAL] * 11)

    with swarm.uploads.active(first, "b", writer=None):
        await trio.sleep(1)
        assert await gaps_in(6) == pytest.approx([REPORT_INTERVAL] * 11)

    await begin_download(b"second")
    assert await gaps_in(0.45) == pytest.approx([TICK_INTERVAL] * 3)


async def test_busy_cpus_stretch_the_timeouts_of_a_download_outside_the_swarm(autojump_clock, nursery):
    directory = Directory("a", 1, "", max_datagram=1_000, rng=random.Random(1))
    engine = SwarmNode(directory, random.Random(1))
    peers = Peers(router=None, client=None, config=TransferConfig(), contention=engine.contention)
    swarm = Swarm(
        engine,
        store=MemoryStore(),
        peers=peers,
        send=lambda *_: None,
        cpu_delay=lambda: CpuDelay(waiting=trio.current_time() / 2, throttled=0),
    )
    await nursery.start(swarm.run)
    await trio.sleep(1)

    with swarm.measuring_cpu():
        await trio.sleep(1)
        assert peers.stretched(1) == pytest.approx(2)
    await trio.sleep(1)
    assert peers.stretched(1) == 1
