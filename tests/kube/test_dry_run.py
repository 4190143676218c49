"""`scripts/install --dry-run` reports what a real API server would refuse, and changes nothing."""

import json
import os
import re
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
    flags = ["--enable-admission-plugins=AlwaysPullImages"]
    with ControlPlane(tmp_path_factory.mktemp("control"), flags=flags, images={}) as started:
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
        limits = {"limits": [{"type": "Container", "default": {"cpu": "500m"}}]}
        for name in ("default", "existing"):
            body = {"metadata": {"name": "team"}, "spec": limits}
            started.request("POST", f"/api/v1/namespaces/{name}/limitranges", body)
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


@pytest.mark.parametrize("namespace", ["existing", "running"])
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
        ("--set=podLabels.team=a b", "is invalid"),
        ("--set=serviceMonitor.enabled=true", "ServiceMonitor"),
    ],
)
def test_a_restricted_namespace_an_invalid_field_or_a_missing_kind_is_reported(server, option, cause):
    done = dry_run(server, option)

    assert done.returncode == 1
    assert cause in done.stderr


def test_a_refusal_in_the_stand_in_namespace_is_shown_and_is_no_error(server):
    with pod_policy(server, "request.namespace != 'default'"):
        done = dry_run(server, "--namespace=missing")

    assert done.returncode == 0, done.stderr
    assert re.search(f"not checked: the pods of DaemonSet {NAME}.*against the rules", done.stdout)


def test_a_policy_against_pods_without_a_controller_only_stops_helm_test(server):
    with pod_policy(server, "has(object.metadata.ownerReferences)"):
        done = dry_run(server, "--namespace=existing")

    assert done.returncode == 0, done.stderr
    assert "`helm test` cannot run" in done.stderr


@pytest.mark.parametrize(
    ("namespace", "readable"),
    [("running", "*"), ("missing", "*"), ("existing", "nodes,secrets"), ("restricted", "pods")],
)
def test_a_read_only_account_learns_what_was_not_checked(server, namespace, readable):
    name = f"reader-{namespace}"
    rule = {"apiGroups": ["*"], "resources": readable.split(","), "verbs": ["get", "list"]}
    role = {"metadata": {"name": name}, "rules": [rule]}
    server.request("POST", "/apis/rbac.authorization.k8s.io/v1/clusterroles", role)
    server.kubectl("create", "serviceaccount", name)
    server.kubectl(
        "create", "clusterrolebinding", name, f"--clusterrole={name}", f"--serviceaccount=default:{name}"
    )
    token = server.kubectl("create", "token", name).strip()
    server.kubectl("config", "set-credentials", name, f"--token={token}")
    server.kubectl("config", "set-context", name, "--cluster=lab", f"--user={name}")

    done = dry_run(server, f"--context={name}", f"--namespace={namespace}", "--set=resources.limits.cpu=0.2")

    assert done.returncode == 0, done.stderr
    assert re.search(f"not checked: DaemonSet {NAME}.*lacks the rights", done.stdout)
    assert "CPU limit of 0.2" in done.stderr
    assert "0 of 0 nodes" not in done.stdout


@pytest.mark.parametrize(
    ("namespace", "value", "sources"),
    [
        ("existing", "resources=null", ["a LimitRange in namespace existing"]),
        ("missing", "resources=null", []),
        ("running", "resources.limits.cpu=0.2", ["the chart value resources.limits.cpu"]),
    ],
)
def test_the_installs_warnings_are_printed(server, namespace, value, sources):
    done = dry_run(server, f"--namespace={namespace}", f"--set={value}")

    assert done.returncode == 0, done.stderr
    assert re.findall("CPU limit.*: (.*) sets the limit", done.stderr) == sources
    assert "AlwaysPullImages" in done.stderr
    assert r"\n" not in done.stderr


@pytest.mark.parametrize(
    "text",
    [
        "image: {repository: old.test/mirror, tag: old}\nnamespaceOverride: restricted\n",
        "daemonsetAnnotations:\nnodeSelector:\n",
    ],
    ids=["saved", "empty"],
)
def test_saved_values_and_empty_sections_pass(server, tmp_path, text):
    (tmp_path / "values.yaml").write_text(text)

    done = dry_run(server, "--namespace=running", f"--values={tmp_path}/values.yaml")

    assert done.returncode == 0, done.stderr
