from spegel_gossip.ledger.resolutions import MAX_UNFINISHED_PULLS, DeferredPull, Resolutions
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.reference import Reference

SLOW, MISTYPED = Reference.parse("registry.test/app:stable"), Reference.parse("registry.test/app:stabel")
DIGEST = Digest.of(b"old")


def test_failing_pods_do_not_displace_a_slow_pull():
    pulls, slow = Resolutions(), DeferredPull(SLOW, 0)
    pulls.deferred(slow)
    pulls.manifest_requested(SLOW, DIGEST, 1)
    for at_ms in range(2 * MAX_UNFINISHED_PULLS):
        pulls.deferred(DeferredPull(MISTYPED, at_ms))

    assert pulls.finish(SLOW, DIGEST, 60_000) is slow
