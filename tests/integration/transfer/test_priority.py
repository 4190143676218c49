"""A holder that is serving a pull delays background transfers."""

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from fakes.memory_store import MemoryStore
from spegel_gossip.interfaces.transfer import MAX_BACKGROUND_PAUSE
from spegel_gossip.transfer.config import BACKGROUND_CONFIG
from spegel_gossip.transfer.fetcher import PeerBlobFetcher
from spegel_gossip.transfer.peers import Peers


@pytest.mark.parametrize("is_pull_endless", [False, True])
async def test_a_background_transfer_waits_for_a_pull_but_not_for_ever(
    is_pull_endless, fetcher, router, client, serve_store, consume, running, mock_clock
):
    store = MemoryStore()
    large, small = store.add_blob(bytes(32 << 20)), store.add_blob(b"spare")
    router.name_holders([await serve_store("a", store)])
    background = PeerBlobFetcher(Peers(router, client, BACKGROUND_CONFIG))
    copied = trio.Event()

    async def copy():
        assert (await consume(await background.open(small)))[1] == b"spare"
        copied.set()

    # Neither stream is read, so both uploads stay active. Only the pull may delay anything.
    other_spare = await background.open(large)
    pull = await fetcher.open(large)
    running.start_soon(copy)
    await consume(await fetcher.open(small))
    await wait_all_tasks_blocked(0.2)
    assert not copied.is_set()

    if is_pull_endless:
        mock_clock.jump(MAX_BACKGROUND_PAUSE)
    else:
        await pull.aclose(delivered=0)
    await copied.wait()

    for stream in (pull, other_spare):
        await stream.aclose(delivered=0)
