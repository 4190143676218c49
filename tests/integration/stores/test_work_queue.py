import trio
from trio.testing import MockClock

from spegel_gossip.oci.digest import Digest
from spegel_gossip.stores.containerd.watcher import WorkQueue

DIGEST = Digest.of(b"")


async def test_taking_lookups_leaves_a_due_reconciliation_queued(
    autojump_clock: MockClock,
) -> None:
    queue = WorkQueue()
    queue.add_blob(DIGEST)
    queue.add_image("app")
    queue.reconcile(after=0.0)
    await trio.sleep(1.0)

    assert queue.take() == {DIGEST: 0, "app": 0}
    assert queue.is_reconcile_due()


async def test_a_wait_follows_the_earliest_lookup_that_is_still_queued(autojump_clock):
    queue = WorkQueue()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(queue.wait, 10.0)
        await trio.sleep(1.0)
        queue.reconcile(after=2.0)
        queue.add_blob(DIGEST)
        queue.discard(DIGEST)

    assert trio.current_time() == 3.0
    assert queue.take() == {}
