"""`helm template | kubectl apply`, which creates the uninstall hooks beside the mirror."""

import pytest

from kube.documents import command
from kube.release import IMAGE, NAME, NAMESPACE, ROLLED_OUT_TIMEOUT, STATE_DIR, Release
from kubelab.cluster import holds_yet
from lab.process import wait_until

pytestmark = pytest.mark.matrix

OWN_FILE = "facts.json.0.tmp"
"""What an interrupted write leaves behind. A mirror would write its other files again after a deletion."""

FOREIGN_FILE = "notes.txt"
WHERE = ("-n", NAMESPACE)


def wait_logged(cluster, text):
    def has_logged():
        logs = cluster.kubectl("logs", *WHERE, "--selector=app.kubernetes.io/component=node", "--tail=-1")
        return logs.count(text) == len(cluster.nodes)

    wait_until(
        lambda: holds_yet(has_logged), what=f"every cleanup to say {text!r}", timeout=ROLLED_OUT_TIMEOUT
    )


@pytest.mark.parametrize("options", [(), ("--validate", "--skip-tests")], ids=["offline", "validated"])
def test_the_cleanup_changes_nothing_until_the_daemonset_is_deleted(cluster, request, options):
    release, names = Release(cluster, IMAGE), [node.name for node in cluster.nodes]
    release.remember_hosts()
    cluster.kubectl("delete", "namespace", NAMESPACE, "--ignore-not-found")
    cluster.kubectl("create", "namespace", NAMESPACE)
    request.addfinalizer(lambda: cluster.kubectl("delete", "namespace", NAMESPACE))
    cluster.shell(command("docs/install/helm.md", "create secret generic spegel-gossip-key"))
    state_dirs = [node.machine.path(STATE_DIR) for node in cluster.nodes]
    for state_dir in state_dirs:
        state_dir.mkdir(exist_ok=True)
        (state_dir / OWN_FILE).touch()
        (state_dir / FOREIGN_FILE).touch()
        request.addfinalizer((state_dir / FOREIGN_FILE).unlink)

    # Render first, because --validate refuses objects that exist and do not belong to a Helm release.
    values = "--set=cleanup.removeState=true,updateStrategy.rollingUpdate.maxUnavailable=100%"
    first, changed = (
        release.render(f"{values},resources.requests.memory={size}Mi", *options) for size in (96, 100)
    )

    def apply(rendered):
        cluster.kubectl("apply", "-f", "-", stdin=rendered)
        release.wait_ready(len(names))

    apply(first)
    wait_logged(cluster, f"DaemonSet {NAMESPACE}/{NAME} exists: delete it")
    apply(first)
    # This changes every Job, and leaves each node without a mirror for a moment.
    apply(changed)

    assert release.changed_nodes() == names
    assert all((state_dir / OWN_FILE).exists() for state_dir in state_dirs)

    cluster.kubectl("delete", "daemonset", NAME, *WHERE)
    wait_logged(cluster, "cleanup is done")

    assert release.changed_nodes() == []
    for state_dir in state_dirs:
        assert [file.name for file in state_dir.iterdir()] == [FOREIGN_FILE]
