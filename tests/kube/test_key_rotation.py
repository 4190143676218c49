"""The manual's replacement of the cluster key, followed by an upgrade, a rollback or an uninstall."""

import json
import shlex
from itertools import count

import pytest

from kube.documents import code_block, command
from kube.release import IMAGE, NAME, NAMESPACE, ROLLED_OUT_TIMEOUT, Release
from kubelab.archives import read_archive
from kubelab.programs import program
from lab.built import previous_image_archive, previous_release
from lab.process import wait_until
from lab.registry import HOST

pytestmark = [pytest.mark.matrix, pytest.mark.timeout(1200)]

CLUSTER = {"nodes": 2}

KEYS, UPGRADE, INSTALL = "docs/tasks/keys.md", "docs/tasks/upgrade.md", "docs/install/helm.md"
WHERE = ("-n", NAMESPACE)
ALL_AT_ONCE = "updateStrategy.rollingUpdate.maxUnavailable=100%"
_touches = count()


@pytest.fixture
def release(cluster):
    """A release that is not installed yet."""
    cluster.registry.start()
    yield Release(cluster, IMAGE)
    cluster.helm("uninstall", NAME, *WHERE, "--ignore-not-found", "--no-hooks")
    cluster.kubectl("delete", "namespace", NAMESPACE, "--ignore-not-found")


@pytest.fixture(params=["Helm 3", "the platform's Helm"])
def helm(cluster, request):
    path = program("helm") if request.param == "Helm 3" else cluster.program("helm")
    return lambda *arguments: cluster.shell(shlex.join([str(path), *arguments]))


def mounted_keys(cluster, release):
    read = code_block("docs/tasks/new-nodes.md", "/etc/spegel-gossip/key")
    pods = [pod["metadata"]["name"] for pod in release.pods().values()]
    return [cluster.shell(read.replace(f"daemonset/{NAME}", pod)).split() for pod in pods]


def key_secrets(cluster):
    return {
        one["metadata"]["name"] for one in cluster.get("secrets", *WHERE)["items"] if one["type"] == "Opaque"
    }


def rotate(cluster, release):
    """Follow the manual, check that the mirrors stay together at each step, and return the new key."""
    nodes, functions = len(cluster.nodes), code_block(KEYS, "set_keys()")
    old, new = cluster.shell(f'{functions}\necho "$old" "$new"').split()
    assert mounted_keys(cluster, release) == [[old]] * nodes

    def listed():
        rows = [row.split() for row in cluster.shell(f"{functions}\nlist_keys").splitlines()]
        is_same_everywhere = all(int(pods) == nodes for pods, _, _ in rows)
        return {use: key for _, key, use in rows if use != "USE"} if is_same_everywhere else {}

    def step(block, condition):
        cluster.shell(f"{functions}\nold={old} new={new}\n{code_block(KEYS, block)}")
        # The kubelet updates a changed pod's volumes at once, and otherwise within two minutes.
        cluster.kubectl("annotate", "pods", "--all", "--overwrite", f"touched={next(_touches)}", *WHERE)
        wait_until(lambda: condition(listed()), what="the keys", timeout=2 * ROLLED_OUT_TIMEOUT)
        assert [release.alive(node) for node in cluster.nodes] == [nodes] * nodes

    step('set_keys "$old" "$new"', lambda keys: "decrypts" in keys)
    fingerprint = listed()["decrypts"]
    step('set_keys "$new" "$old"', lambda keys: keys.get("encrypts") == fingerprint)
    step('set_keys "$new"\n', lambda keys: keys == {"encrypts": fingerprint})
    assert release.restarts() == 0
    return new


def assert_new_pods_use(key, cluster, release):
    """Replace the pods, because a running pod would get a former key only after a delay."""
    release.wait_upgraded()
    cluster.kubectl("delete", "pods", "--all", *WHERE)
    release.wait_ready(len(cluster.nodes))
    assert mounted_keys(cluster, release) == [[key]] * len(cluster.nodes)


def test_a_rollback_keeps_the_new_key_and_the_uninstall_can_delete_it(cluster, release, helm):
    values = (ALL_AT_ONCE, "cleanup.removeKey=true")
    helm("install", *release.chart(*values), "--create-namespace")
    release.wait_ready(len(cluster.nodes))
    key = rotate(cluster, release)
    notes = helm("upgrade", *release.chart(*values, "spegelGossip.logLevel=debug"))
    assert f"use the cluster key in the Secret {NAME}-key-rotated" in notes

    helm("rollback", NAME, "1", *WHERE)

    assert_new_pods_use(key, cluster, release)
    assert key_secrets(cluster) == {f"{NAME}-key", f"{NAME}-key-rotated"}
    helm("uninstall", NAME, *WHERE)
    assert key_secrets(cluster) == set()


def test_a_rollback_keeps_the_new_key_although_the_old_revision_names_another_secret(cluster, release, helm):
    helm("install", *release.chart(ALL_AT_ONCE, "cluster.key.secretKey=first"), "--create-namespace")
    generated = cluster.get("secret", f"{NAME}-key", *WHERE)["data"]["first"]
    own = {"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "own"}, "data": {"second": generated}}
    cluster.kubectl("create", *WHERE, "-f", "-", stdin=json.dumps(own))
    helm(
        "upgrade", *release.chart(ALL_AT_ONCE, "cluster.key.existingSecret=own,cluster.key.secretKey=second")
    )
    release.wait_ready(len(cluster.nodes))
    key = rotate(cluster, release)

    helm("rollback", NAME, "1", *WHERE)

    assert_new_pods_use(key, cluster, release)


def test_the_plain_manifests_keep_a_key_that_was_replaced_twice(cluster, release):
    manifest = code_block(INSTALL, "deploy/manifests/spegel-gossip.yaml")
    apply = manifest.replace("spegel-gossip.yaml", cluster.values_file).replace("REGISTRY", HOST)
    cluster.shell(code_block(INSTALL, "create secret"))
    cluster.shell(apply.replace("TAG", "dev"))
    release.wait_ready(len(cluster.nodes))
    rotate(cluster, release)
    key = rotate(cluster, release)

    cluster.shell(apply.replace("TAG", "dev"))

    assert_new_pods_use(key, cluster, release)


def test_the_installer_keeps_the_new_key_also_after_an_uninstall(cluster, release):
    install = command("README.md", "scripts/install")
    cluster.shell(install)
    first = cluster.helm("status", NAME, *WHERE, "--output=json")
    key = rotate(cluster, release)

    cluster.shell(f"{install} --set spegelGossip.logLevel=debug")
    cluster.shell(code_block(UPGRADE, "helm rollback").replace("REVISION", str(json.loads(first)["version"])))
    assert_new_pods_use(key, cluster, release)

    cluster.shell(code_block("docs/tasks/uninstall.md", "helm uninstall"))
    cluster.shell(install)
    assert mounted_keys(cluster, release) == [[key]] * len(cluster.nodes)


def test_a_rollback_to_the_previous_release_keeps_the_new_key(cluster, release, helm):
    cluster.push(read_archive(previous_image_archive()), NAME, "previous")
    name, _, *options = release.chart(ALL_AT_ONCE, "image.tag=previous")
    helm("install", name, str(previous_release() / "deploy/chart"), *options, "--create-namespace")
    helm("upgrade", *release.chart(ALL_AT_ONCE))
    release.wait_ready(len(cluster.nodes))
    key = rotate(cluster, release)

    helm("rollback", NAME, "1", *WHERE)

    assert_new_pods_use(key, cluster, release)
    assert {pod["spec"]["containers"][0]["image"] for pod in release.pods().values()} == {
        f"{HOST}/{NAME}:previous"
    }
