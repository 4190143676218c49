"""deploy/gitops/argocd.yaml under Argo CD's application controller and repo server."""

import pytest

from kube import gitops
from kube.documents import code_block
from kubelab.cluster import ROOT
from kubelab.gitops import commit_copy, merged, running_argo_cd

CLUSTER = gitops.CLUSTER
pytestmark = gitops.MARKS


@pytest.fixture(scope="module")
def controller_log(cluster):
    with running_argo_cd(cluster) as log:
        yield log


@pytest.fixture
def argo(cluster, controller_log, tmp_path):
    """The example, installed as the manual says."""
    managed = gitops.Managed(cluster, "application", "argocd", controller_log)
    source = {
        "repoURL": tmp_path.as_uri(),
        "targetRevision": commit_copy(ROOT / "deploy", tmp_path),
        "helm": {"valuesObject": gitops.recipe_values(cluster)},
    }
    cluster.shell(code_block("docs/install/helm.md", "create secret"))
    cluster.apply(merged(gitops.example("argocd.yaml")["Application"], {"spec": {"source": source}}))
    wait_synced(managed, "DaemonSet")
    managed.release.wait_ready(2)
    assert managed.linked_nodes() == ["n1", "n2"]
    yield managed
    managed.delete()


def wait_synced(argo, kind):
    def is_synced():
        status = argo.status()
        has_kind = kind in {one["kind"] for one in status.get("resources", [])}
        return has_kind and (status["sync"]["status"], status["health"]["status"]) == ("Synced", "Healthy")

    argo.wait(is_synced, f"the Application to be synced and healthy, with a {kind}")


def test_the_example_stays_in_sync_with_the_admission_policies_and_is_deleted_cleanly(argo):
    values = {"startupTaint": {"addToNewNodes": True}, "namespace": {"create": True}}
    argo.patch(spec={"source": {"helm": {"valuesObject": values}}})
    wait_synced(argo, "MutatingAdmissionPolicy")
    argo.assert_corrects_drift()
    wait_synced(argo, "ValidatingAdmissionPolicy")

    assert "2 nodes are cleaned" in argo.delete()
    argo.assert_clean()


def test_the_example_is_deleted_while_a_node_is_down(cluster, argo):
    argo.assert_uninstalls_without(cluster.nodes[-1])
