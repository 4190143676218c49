import trio
from trio.testing import MockClock

from spegel_gossip.oci.digest import Digest
from spegel_gossip.stores.containerd.follower import WorkQueue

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
