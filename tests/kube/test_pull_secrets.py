"""Private images with real kubelets: a prefetch with a Secret, and the policy `login` in an outage.

From Kubernetes 1.35, the kubelet also checks a pod's secret for an image that its node already has.
"""

import pytest

from kube.private_images import WRONG, Pods, pull_secrets, push
from kube.workstation import Workstation
from lab.process import wait_until

VALUES = (
    "spegelGossip.resolvePolicies={/guarded/=login}",
    "spegelGossip.warm={/warm$}",
    "spegelGossip.minFreeSpace=1MiB",
)

ADMIN = "--context=admin"
with_the_kubelets_check = pytest.mark.from_kubernetes("1.35")


@pytest.fixture(scope="module")
def laptop(cluster, installed):
    """The plugin, for a cluster that has the pull secrets."""
    with pull_secrets(cluster):
        yield Workstation(cluster, cluster.directory / "pipeline").laptop("kubectl", "spegel-gossip")


@pytest.fixture
def pods(cluster, release, laptop):
    pods = Pods(cluster)
    yield pods
    pods.delete(*pods.started)


def test_a_prefetched_image_starts_at_once_but_only_with_a_secret(cluster, laptop, pods):
    image = push(cluster, "team/prefetched", 840)
    for flags, said in (
        (["--secret=shop/right"], "you may not get secrets in namespace shop"),
        (["--secret=shop/none", ADMIN], "the Secret shop/none does not exist"),
        (["--secret=shop/other-port", ADMIN], "the Secret shop/other-port has no entry"),
        (["--secret=shop/wrong", ADMIN], "with the Secret shop/wrong: check its login"),
    ):
        result = laptop.run("prefetch", image, *flags)
        assert (result.code, result.stderr.count(said)) == (1, 1), result.stderr
        assert WRONG["password"] not in result.stdout + result.stderr

    result = laptop.run("prefetch", image, "--secret=shop/second-match", "--node=n2", ADMIN)

    assert (result.code, "3 of 3 nodes have it" in result.stdout) == (0, True), result.stderr
    assert "will unpack" not in result.stderr
    assert {one.client for one in cluster.registry.requests() if one.is_blob} == {cluster.nodes[1].address}
    cluster.registry.forget()
    secrets = zip(cluster.nodes, ("other-port", None, "wrong"), strict=True)
    pods.assert_refused(*(pods.start(image, node, secret) for node, secret in secrets))
    pods.wait_running(*(pods.start(image, node, "second-match") for node in cluster.nodes))
    assert cluster.registry.blob_bytes() == 0


def test_in_an_outage_only_the_secret_that_has_had_an_image_gets_it(cluster, release, laptop, pods):
    first, second, third = cluster.nodes
    pulled, prefetched = push(cluster, "guarded/pulled", 841), push(cluster, "guarded/prefetched", 842)
    pods.wait_running(pods.start(pulled, first, "right", namespace="shop"))
    assert laptop.run("prefetch", prefetched, "--secret=shop/right", "--node=n1", ADMIN).code == 0
    release.wait_holder(second, pulled, first.name)

    cluster.registry.stop()

    pods.wait_running(*(pods.start(image, second, "right") for image in (pulled, prefetched)))
    # The second node has just covered the outage, so it has no other reason to refuse.
    places = (second, "Always"), (third, "IfNotPresent")
    pods.assert_refused(
        *(
            pods.start(image, node, secret, policy=policy)
            for image in (pulled, prefetched)
            for node, policy in places
            for secret in (None, "wrong")
        )
    )


def assert_needs_the_secret(pods, image, node):
    """Assert that pods without the secret are refused, both before and after the node has run the image."""
    pods.assert_refused(*(pods.start(image, node, secret) for secret in (None, "wrong")))
    pods.wait_running(pods.start(image, node, "right", namespace="shop"))
    pods.assert_refused(*(pods.start(image, node, secret) for secret in (None, "wrong")))


def copies(node):
    """Return the names of the images that the mirror has stored on a node."""
    return [one for one in node.ctr("images", "list", "--quiet").split() if one.startswith("spare.invalid/")]


@with_the_kubelets_check
def test_the_kubelet_checks_the_secret_of_an_image_that_came_from_a_peer(cluster, release, pods):
    first, second, _ = cluster.nodes
    image = push(cluster, "team/private-at-a-peer", 843)
    pods.wait_running(pods.start(image, first, "right", namespace="shop"))
    release.wait_holder(second, image, first.name)
    cluster.registry.forget()

    assert_needs_the_secret(pods, image, second)

    assert cluster.registry.blob_bytes() == 0


@with_the_kubelets_check
def test_the_kubelet_checks_the_secret_of_a_warm_image(cluster, pods):
    first, second, _ = cluster.nodes
    image = push(cluster, "team/warm", 844)
    pods.wait_running(pods.start(image, first, "right", namespace="shop"))
    wait_until(lambda: any("team/warm" in one for one in copies(second)), what="the image to be warm")
    cluster.registry.forget()

    assert_needs_the_secret(pods, image, second)

    assert cluster.registry.blob_bytes() == 0


@with_the_kubelets_check
def test_the_kubelet_checks_the_secret_of_a_prefetched_image(cluster, laptop, pods):
    image = push(cluster, "team/checked", 845)
    assert laptop.run("prefetch", image, "--secret=shop/right", ADMIN).code == 0
    cluster.registry.forget()

    for node in cluster.nodes:
        assert_needs_the_secret(pods, image, node)

    assert cluster.registry.blob_bytes() == 0


@with_the_kubelets_check
def test_the_kubelet_checks_the_secret_of_an_image_that_came_under_login_in_an_outage(cluster, release, pods):
    first, second, _ = cluster.nodes
    image = push(cluster, "guarded/checked", 846)
    pods.wait_running(pods.start(image, first, "right", namespace="shop"))
    release.wait_holder(second, image, first.name)

    cluster.registry.stop()

    assert_needs_the_secret(pods, image, second)
