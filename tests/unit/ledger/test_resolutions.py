from spegel_gossip.ledger.resolutions import MAX_UNFINISHED_PULLS, ClusterPull, DeferredPull, Resolutions
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.reference import Reference

SLOW, MISTYPED = Reference.parse("registry.test/app:stable"), Reference.parse("registry.test/app:stabel")
OTHER = Reference.parse("registry.test/app:next")
DIGEST, INDEX, CHILD = Digest.of(b"old"), Digest.of(b"index"), Digest.of(b"child")


def test_failing_pods_do_not_displace_a_slow_pull():
    pulls, slow = Resolutions(), DeferredPull(SLOW, 0)
    pulls.deferred(slow)
    pulls.manifest_requested(SLOW, DIGEST, 1)
    for at_ms in range(2 * MAX_UNFINISHED_PULLS):
        pulls.deferred(DeferredPull(MISTYPED, at_ms))

    assert pulls.finish(SLOW, DIGEST, 60_000) is slow


def pull_beside_a_failed_one():
    pulls = Resolutions()
    pulls.deferred(DeferredPull(SLOW, 0))
    pulls.deferred(DeferredPull(OTHER, 1_000))
    pulls.manifest_requested(OTHER, INDEX, 1_001)
    pulls.manifest_requested(OTHER, CHILD, 1_002)
    return pulls


def test_a_failed_pull_does_not_take_the_manifests_of_another_tag_for_its_own():
    pulls = pull_beside_a_failed_one()
    pulls.finish(OTHER, INDEX, 2_000, children={CHILD})

    assert (bool(pulls.failed_attempt(SLOW, 20_000)), pulls.is_under_way(SLOW, 20_000)) == (True, False)


def test_a_pull_stays_under_way_when_another_tag_finishes():
    pulls = pull_beside_a_failed_one()
    pulls.manifest_requested(SLOW, DIGEST, 1_003)
    pulls.finish(OTHER, INDEX, 2_000, children={CHILD})

    assert (bool(pulls.failed_attempt(SLOW, 20_000)), pulls.is_under_way(SLOW, 20_000)) == (False, True)


def test_two_tags_of_one_image_both_finish():
    pulls = pull_beside_a_failed_one()
    pulls.finish(OTHER, INDEX, 60_000, children={CHILD})

    assert pulls.finish(SLOW, INDEX, 60_000, children={CHILD}).name == SLOW


def test_a_full_node_can_pull_different_tags_of_one_repository_at_once():
    pulls, names = Resolutions(), [Reference.parse(f"registry.test/app:{job}") for job in range(250)]
    roots = {name: Digest.of(str(name).encode()) for name in names}
    for name in names:
        pulls.deferred(DeferredPull(name, 0))
    for name, root in roots.items():
        pulls.manifest_requested(name, root, 1)
        pulls.manifest_requested(name, Digest.of(str(root).encode()), 1)

    assert [pulls.finish(name, root, 600_000).name for name, root in roots.items()] == names


def test_each_failed_pod_has_one_retry_also_after_the_cluster_has_served_another():
    pulls, retries = Resolutions(), []
    for at_ms in range(2):
        pulls.deferred(DeferredPull(SLOW, at_ms))

    for _ in range(3):
        retries.append(bool(pulls.take_failed_attempt(SLOW, 20_000)))
        pulls.resolved_by_cluster(SLOW, ClusterPull(20_000, False, {DIGEST}))

    assert retries == [True, True, False]


def test_a_pull_is_not_the_retry_of_one_with_another_login():
    pulls = Resolutions()
    pulls.deferred(DeferredPull(SLOW, 0, login="wrong"))

    assert [bool(pulls.failed_attempt(SLOW, 20_000, login)) for login in ("right", "wrong")] == [False, True]
