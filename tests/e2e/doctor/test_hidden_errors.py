"""`why` has a real containerd show the error that it has hidden. Only the API server is a fake.

The registry's CA is only on the node, so the mirror's own probe cannot tell anything.
"""

import base64
import itertools
import json
from contextlib import ExitStack

import pytest

from fakes.kube_cluster import FakeCluster
from fakes.kube_objects import mirror_pod, workload
from fakes.kubectl_server import serving_kubectl
from lab import images
from lab.kubelet import enable_cri, pull
from lab.platforms import CERTS, default_chart
from lab.registry import HOST
from lab.shipped import ShippedNode
from lab.tokens import LOGIN

IS_STOCK = True
SINCE = "2.0.0"
NODES = 1
SEEDS = itertools.count(18800)

WRONG = ("lab", "mistyped-password")
MAY_NOT_READ_SECRETS = [
    ["pods", "shop"],
    ["events", "shop"],
    ["pods", "spegel-gossip"],
    ["pods/exec", "spegel-gossip"],
]


@pytest.fixture(scope="module")
def node(shared_lab):
    """With a setting for the registry, the mirror cannot redirect, so each release hides the error."""
    shared_lab.registry.start(is_private=True)
    platform = default_chart(files={f"{CERTS}/{HOST}/hosts.toml": '[header]\n  x-team = "shop"\n'})
    with ExitStack() as stack:
        node = ShippedNode(shared_lab, shared_lab.nodes[0], platform)
        stack.callback(node.delete)
        node.image_has_lab_ca = False
        enable_cri([node])
        shared_lab.start_nodes(nodes=[node])
        yield node


class Scene:
    def __init__(self, registry, node, cluster):
        self.registry, self.node, self.cluster = registry, node, cluster
        self.image = images.image(seed := next(SEEDS), [20_000])
        self.name = registry.push(self.image, f"team/app{seed}", "v1")
        self.status_for_logins = None
        self.logins_sent = 0

    def judge_token_request(self, _repository, has_login):
        self.logins_sent += has_login
        return self.status_for_logins if has_login else None

    def fail_pull(self, *logins):
        """Give a pod one secret for each login, and the error of a real pull with the last login."""
        error = pull(self.node, self.name, *logins[-1:]).error
        pod = workload(self.name, state={"waiting": {"reason": "ErrImagePull", "message": error}})
        secrets = [secret(f"login{number}", login) for number, login in enumerate(logins)]
        pod["spec"]["imagePullSecrets"] = [{"name": one["metadata"]["name"]} for one in secrets]
        self.cluster.set(pods=[mirror_pod("n1"), pod], secrets=secrets)
        self.logins_sent = 0
        self.registry.forget()

    def why(self, *flags):
        result = self.cluster.laptop().run("why", "api", "-n", "shop", "--json", *flags)
        assert WRONG[1] not in result.stdout + result.stderr
        assert not [one for one in self.registry.requests() if one.is_blob and one.method == "GET"]
        (image,) = json.loads(result.stdout)["images"]
        return image


def secret(name, login):
    auths = {HOST: dict(zip(("username", "password"), login, strict=True))}
    return {
        "metadata": {"name": name, "namespace": "shop"},
        "type": "kubernetes.io/dockerconfigjson",
        "data": {".dockerconfigjson": base64.b64encode(json.dumps({"auths": auths}).encode()).decode()},
    }


@pytest.fixture
def scene(shared_lab, node, tmp_path):
    shared_lab.registry.start(is_private=True)
    cluster = FakeCluster(tmp_path, node.path("/var/lib/spegel-gossip"), 0)
    scene = Scene(shared_lab.registry, node, cluster)
    shared_lab.registry.tokens.rule = scene.judge_token_request
    with serving_kubectl(tmp_path / "kubectl", cluster.describe):
        yield scene


def test_a_missing_secret_is_named_although_only_the_node_has_the_ca(scene):
    scene.fail_pull()

    found = scene.why()

    assert (found["cause"], found["is_inferred"]) == ("denied", False)
    assert "the pod has no pull secret" in found["reason"]
    assert "pull access denied" in found["registry_error"]


def test_a_token_service_that_fails_for_logins_is_not_blamed_on_the_password(scene):
    scene.status_for_logins = 503
    scene.fail_pull(LOGIN)

    found = scene.why()

    assert (found["cause"], scene.logins_sent) == ("token-service", 1)
    assert "503 Service Unavailable" in found["registry_error"]
    assert "password" not in found["remedy"]


@pytest.mark.matrix
def test_each_wrong_login_is_sent_once(scene):
    scene.fail_pull(("former", "employee"), WRONG, WRONG)

    assert (scene.why()["cause"], scene.logins_sent) == ("login-rejected", 2)


@pytest.mark.matrix
def test_a_registry_that_has_recovered_blames_no_login(scene):
    scene.status_for_logins = 503
    scene.fail_pull(WRONG, LOGIN)
    scene.status_for_logins = None

    found = scene.why()

    assert (found["cause"], found["registry_error"]) == ("hidden", "")
    assert "accepts the same request now" in found["reason"]


@pytest.mark.matrix
def test_a_stopped_registry_is_unreachable(scene):
    scene.registry.stop()
    scene.fail_pull(LOGIN)

    found = scene.why()

    assert (found["cause"], found["is_inferred"]) == ("unreachable", False)


@pytest.mark.matrix
def test_a_private_layer_that_the_registry_lacks_is_found_without_a_download(scene):
    scene.registry.unlink(scene.name.partition("/")[2].removesuffix(":v1"), scene.image.blobs[-1].digest)
    scene.fail_pull(LOGIN)

    found = scene.why()

    assert (found["cause"], found["asked_with"]) == ("hidden-download", "the pull secret login0")
    assert "has lost the layer" in found["reason"]


@pytest.mark.matrix
def test_a_registry_that_cannot_parse_a_layer_as_a_manifest_is_not_blamed(scene):
    layer = scene.registry.blob_path(scene.image.blobs[-1].digest)
    aside = layer.rename(layer.with_name("aside"))
    scene.fail_pull(LOGIN)
    aside.rename(layer)

    found = scene.why()

    assert (found["cause"], "500" in found["registry_error"]) == ("hidden-download", True)


def test_a_refusal_explains_a_layer_although_it_was_requested_as_a_manifest(scene):
    scene.registry.blob_path(scene.image.blobs[-1].digest).unlink()
    scene.fail_pull(LOGIN)
    scene.cluster.set(secrets=[])

    found = scene.why()

    assert "says nothing about the layer" not in found["reason"]
    assert (found["cause"], found["is_inferred"]) == ("denied", False)


@pytest.mark.matrix
@pytest.mark.parametrize(
    ("flags", "rights", "obstacle"),
    [(["--no-ask"], None, "you gave --no-ask"), ([], MAY_NOT_READ_SECRETS, "you may not read")],
)
def test_no_login_is_sent_without_the_users_consent_and_rights(scene, flags, rights, obstacle):
    scene.fail_pull(WRONG)
    scene.cluster.set(rights=rights)

    found = scene.why(*flags)

    assert (found["cause"], found["asked_with"], scene.logins_sent) == ("hidden", "", 0)
    assert obstacle in found["reason"]
