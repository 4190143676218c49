"""A holder that is serving a pull delays background transfers."""

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from fakes.memory_store import MemoryStore
from spegel_gossip.interfaces.transfer import MAX_BACKGROUND_PAUSE
from spegel_gossip.transfer.config import BACKGROUND_CONFIG
from spegel_gossip.transfer.fetcher import PeerBlobFetcher
from spegel_gossip.transfer.peers import Peers
from spegel_gossip.transfer.priority import UploadPriority


@pytest.mark.parametrize("is_pull_endless", [False, True])
async def test_a_background_transfer_waits_for_a_pull_but_not_for_ever(
    is_pull_endless, fetcher, router, client, serve_store, consume, running, mock_clock, monkeypatch
):
    store = MemoryStore()
    large, small = store.add_blob(bytes(32 << 20)), store.add_blob(b"spare")
    router.name_holders([await serve_store("a", store)])
    background = PeerBlobFetcher(Peers(router, client, BACKGROUND_CONFIG))
    copied = trio.Event()
    arrived, admitted, wait_until_idle = trio.Event(), trio.Event(), UploadPriority.wait_until_idle

    async def observed_wait(self):
        arrived.set()
        await wait_until_idle(self)
        admitted.set()

    async def copy():
        assert (await consume(await background.open(small)))[1] == b"spare"
        copied.set()

    # Neither stream is read, so both uploads stay active. Only the pull may delay anything.
    other_spare = await background.open(large)
    pull = await fetcher.open(large)
    monkeypatch.setattr(UploadPriority, "wait_until_idle", observed_wait)
    running.start_soon(copy)
    await arrived.wait()
    await consume(await fetcher.open(small))
    await wait_all_tasks_blocked()
    assert not admitted.is_set()

    if is_pull_endless:
        mock_clock.jump(MAX_BACKGROUND_PAUSE)
    else:
        await pull.aclose(delivered=0)
    await copied.wait()

    for stream in (pull, other_spare):
        await stream.aclose(delivered=0)
