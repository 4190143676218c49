"""`scripts/install --dry-run` reports what a real API server would refuse, and changes nothing."""

import json
import os
import subprocess
from contextlib import contextmanager

import pytest

from deploy.node_objects import member
from kube.release import CHART, NAME
from kubelab.cluster import ROOT
from kubelab.control_plane import ControlPlane
from kubelab.programs import program
from lab.process import wait_until

pytestmark = [pytest.mark.only_on("kubeadm"), pytest.mark.matrix]

NO_HOST_PATH = "!has(object.spec.volumes) || object.spec.volumes.all(v, !has(v.hostPath))"
HAS_TEAM = "has(object.metadata.labels) && 'team' in object.metadata.labels"


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    with ControlPlane(tmp_path_factory.mktemp("control"), flags=[], images={}) as started:
        node = member(1)
        del node["metadata"]["creationTimestamp"]
        node["status"]["addresses"][0]["address"] = "127.0.0.1"
        started.request("POST", "/api/v1/nodes", node)
        for name in ("existing", "restricted", "running"):
            started.kubectl("create", "namespace", name)
        started.kubectl("label", "namespace", "restricted", "pod-security.kubernetes.io/enforce=restricted")
        started.helm("install", NAME, str(CHART), "--namespace=running")
        for name in ("default", "existing", "restricted", "running"):
            path = f"/api/v1/namespaces/{name}/serviceaccounts?fieldSelector=metadata.name=default"
            wait_until(lambda path=path: started.request("GET", path)["items"], what="the default account")
        yield started


def dry_run(server, *options, helm="kubeadm"):
    def objects():
        kinds = "namespaces,daemonsets,pods,jobs,secrets,services,serviceaccounts,clusterroles"
        return server.kubectl("get", kinds, "-A", "-o=jsonpath={.items[*].metadata.resourceVersion}")

    path = f"{program('helm', helm).parent}:{program('kubectl', 'kubeadm').parent}:{os.environ['PATH']}"
    own = {"PATH": path, "KUBECONFIG": str(server.kubeconfig), "KUBECACHEDIR": f"{server.directory}/cache"}
    argv = [ROOT / "scripts/install", "registry.test/mirror", "--dry-run", "--platform=kubeadm", *options]
    before = objects()
    done = subprocess.run(argv, env=os.environ | own, capture_output=True, text=True, check=False)
    assert objects() == before
    assert ("would push" in done.stdout) == (done.returncode == 0)
    return done


@contextmanager
def pod_policy(server, expression):
    common = {"apiVersion": "admissionregistration.k8s.io/v1", "metadata": {"name": "company"}}
    rule = {"apiGroups": [""], "apiVersions": ["v1"], "operations": ["CREATE"], "resources": ["pods"]}
    policy = {
        "matchConstraints": {"resourceRules": [rule]},
        "validations": [{"expression": expression, "message": "against the rules"}],
    }
    binding = {"policyName": "company", "validationActions": ["Deny"]}
    items = [
        {**common, "kind": "ValidatingAdmissionPolicy", "spec": policy},
        {**common, "kind": "ValidatingAdmissionPolicyBinding", "spec": binding},
    ]
    documents = json.dumps({"apiVersion": "v1", "kind": "List", "items": items})

    def is_enforced():
        spec = {
            "containers": [{"name": "a", "image": "a"}],
            "volumes": [{"name": "a", "hostPath": {"path": "/"}}],
        }
        pod = {"metadata": {"name": "a"}, "spec": spec}
        try:
            server.request("POST", "/api/v1/namespaces/default/pods?dryRun=All", pod)
        except OSError:
            return True
        return False

    server.kubectl("create", "--filename=-", stdin=documents)
    try:
        wait_until(is_enforced, what="the policy to apply")
        yield
    finally:
        server.kubectl("delete", "--filename=-", stdin=documents)
        wait_until(lambda: not is_enforced(), what="the policy to end")


@pytest.mark.parametrize("helm", ["kubeadm", "k3s"], ids=["Helm 4", "Helm 3"])
@pytest.mark.parametrize("namespace", ["missing", "running"])
def test_an_admissible_release_passes_and_a_missing_namespace_is_named(server, namespace, helm):
    done = dry_run(server, f"--namespace={namespace}", "--set=service.router.port=29600", helm=helm)

    assert done.returncode == 0, done.stderr
    assert ("because it does not exist" in done.stdout) == (namespace == "missing")


@pytest.mark.parametrize("namespace", ["missing", "existing", "running"])
def test_a_policy_against_host_paths_is_reported(server, namespace):
    with pod_policy(server, NO_HOST_PATH):
        done = dry_run(server, f"--namespace={namespace}")

    assert done.returncode == 1
    assert f"the pods of DaemonSet {NAME}" in done.stderr
    assert "against the rules" in done.stderr


def test_values_that_satisfy_a_policy_pass(server):
    with pod_policy(server, HAS_TEAM):
        done = dry_run(server, "--namespace=existing", "--set=commonLabels.team=shop")

    assert done.returncode == 0, done.stderr


@pytest.mark.parametrize(
    ("option", "cause"),
    [
        ("--namespace=restricted", "violates PodSecurity"),
        ("--set=serviceMonitor.enabled=true", "ServiceMonitor"),
    ],
)
def test_a_restricted_namespace_or_a_missing_kind_is_reported(server, option, cause):
    done = dry_run(server, option)

    assert done.returncode == 1
    assert cause in done.stderr
