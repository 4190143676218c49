"""Private images with real kubelets: a prefetch with a Secret, and the policy `login` in an outage."""

import json

import pytest

from kube.objects import pod
from kube.workstation import Workstation
from kubelab.archives import program_image
from kubelab.programs import program
from lab.images import MIB
from lab.process import wait_until
from lab.registry import HOST, PASSWORD, USER

VALUES = ("spegelGossip.resolvePolicies={/guarded/=login}",)

ADMIN = "--context=admin"
RIGHT = {"username": USER, "password": PASSWORD}
WRONG = {"username": USER, "password": "a-wrong-password"}
SECRETS = {
    "right": ("dockerconfigjson", {"auths": {HOST: RIGHT}}),
    "wrong": ("dockerconfigjson", {"auths": {HOST: WRONG}}),
    "second-match": ("dockercfg", {f"https://{HOST}/v2/te": WRONG, "*.lab": RIGHT}),
    "other-port": ("dockerconfigjson", {"auths": {f"{HOST}:443": RIGHT}}),
}


@pytest.fixture(scope="module")
def laptop(cluster, installed):
    """The plugin, for a cluster in which the namespaces `shop` and `blog` both have all the `SECRETS`."""
    for namespace in ("shop", "blog"):
        cluster.apply({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": namespace}})
        for name, (kind, config) in SECRETS.items():
            fields = {"type": f"kubernetes.io/{kind}", "stringData": {f".{kind}": json.dumps(config)}}
            metadata = {"name": name, "namespace": namespace}
            cluster.apply({"apiVersion": "v1", "kind": "Secret", "metadata": metadata, **fields})
    yield Workstation(cluster, cluster.directory / "pipeline").laptop("kubectl", "spegel-gossip")
    cluster.kubectl("delete", "namespace", "shop", "blog", "--wait=false")


class Pods:
    def __init__(self, cluster):
        self._cluster = cluster
        self.started = []

    def start(self, image, node, secret=None, *, namespace="blog", policy="IfNotPresent"):
        created = pod(f"private-{len(self.started)}", image, node=node.name)
        created["metadata"]["namespace"] = namespace
        created["spec"]["containers"][0]["imagePullPolicy"] = policy
        created["spec"]["imagePullSecrets"] = [{"name": secret}] if secret else []
        self._cluster.apply(created)
        self.started.append((created["metadata"]["name"], f"--namespace={namespace}"))
        return self.started[-1]

    def state(self, one):
        statuses = self._cluster.get("pod", *one)["status"].get("containerStatuses", [{}])
        state = statuses[0].get("state", {})
        is_refused = state.get("waiting", {}).get("reason") in {"ErrImagePull", "ImagePullBackOff"}
        return "running" if "running" in state else "refused" if is_refused else ""

    def wait_running(self, *pods):
        wait_until(lambda: all(self.state(one) == "running" for one in pods), what=f"{pods} to run")

    def assert_refused(self, *pods):
        wait_until(lambda: all(map(self.state, pods)), what=f"the pulls of {pods} to end")
        assert [self.state(one) for one in pods] == ["refused"] * len(pods)
        self.delete(*pods)

    def delete(self, *pods):
        for one in pods:
            self._cluster.kubectl("delete", "pod", *one, "--ignore-not-found")


@pytest.fixture
def pods(cluster, release, laptop):
    pods = Pods(cluster)
    yield pods
    pods.delete(*pods.started)


def push(cluster, repository, seed):
    reference = cluster.push(program_image(program("pause"), layers={seed: 2 * MIB}), repository, "v1")
    cluster.registry.start(is_private=True)
    cluster.registry.forget()
    return reference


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
