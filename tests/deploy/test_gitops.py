"""The chart under `kubectl apply`, Flux and Argo CD. tests/kube runs it under each."""

import json
import shlex

import kubernetes_validate
import pytest
import yaml

from deploy.rendered import CHART, NODES, ROOT, config_of, is_hook, named

CLEANUP = "mirror-spegel-gossip-cleanup"


def jobs(objects):
    return {one["metadata"]["name"]: one["spec"] for one in objects if one["kind"] == "Job"}


def cleanup_pod(objects):
    return named(objects, "DaemonSet", CLEANUP)["spec"]["template"]["spec"]


def awaited(objects):
    """Return the DaemonSet that a cleanup pod waits for, if the kubelet starts it beside these objects."""
    variables = {one["name"]: one for one in cleanup_pod(objects)["containers"][0]["env"]}
    variable = variables.get("SPEGEL_GOSSIP_CLEANUP_AFTER", {})
    if "valueFrom" not in variable:
        return variable.get("value")
    source = variable["valueFrom"]["configMapKeyRef"]
    maps = {one["metadata"]["name"]: one["data"] for one in objects if one["kind"] == "ConfigMap"}
    return None if source["optional"] and source["name"] not in maps else maps[source["name"]][source["key"]]


@pytest.mark.parametrize(
    ("plain", "create", "account"),
    [(True, "true", CLEANUP), (True, "false", "mine"), (False, "true", CLEANUP), (False, "false", "default")],
)
def test_an_applied_cleanup_awaits_the_daemonset_and_has_only_the_rights_that_it_needs(
    render, plain, create, account
):
    objects = render(f"--set=serviceAccount.create={create},serviceAccount.name=mine", plain=plain)

    assert awaited(objects) == "images/mirror-spegel-gossip"
    daemonset, pods, events, job = named(objects, "Role", CLEANUP)["rules"]
    assert (daemonset["resourceNames"], daemonset["verbs"]) == (["mirror-spegel-gossip", CLEANUP], ["get"])
    assert (pods["resources"], pods["verbs"]) == (["pods"], ["list"])
    assert (events["resources"], events["verbs"]) == (["events"], ["create", "list"])
    assert set(job["resourceNames"]) < set(jobs(objects))
    (subject,) = named(objects, "RoleBinding", CLEANUP)["subjects"]
    assert subject["name"] == cleanup_pod(objects)["serviceAccountName"] == account
    for resource in objects:
        kubernetes_validate.validate(resource, "1.34.0", strict=True)


def test_a_real_hook_and_a_cleanup_while_installed_need_no_api_server(render):
    while_installed = render("--set=cleanup.whileInstalled=true", plain=True)

    assert awaited(list(filter(is_hook, render()))) is None
    assert awaited(while_installed) is None
    assert cleanup_pod(while_installed)["automountServiceAccountToken"] is False


@pytest.mark.parametrize("name", ["mirror", "m" * 50])
def test_a_plain_render_never_changes_an_immutable_object(render, name):
    first, same, changed = (
        render(f"--set=fullnameOverride={name},image.tag={tag}", plain=True) for tag in ("v1", "v1", "v2")
    )

    assert first == same
    assert len(jobs(first) | jobs(changed)) == 4
    assert max(map(len, jobs(first))) <= 63 - len("-0")
    assert "Pod" not in {one["kind"] for one in first}


def test_argo_cd_need_not_wait_for_a_cleanup_pod_on_every_node(render):
    assert named(render(), "DaemonSet", CLEANUP)["spec"]["updateStrategy"] == {"type": "OnDelete"}


def test_no_hook_has_the_annotation_on_which_flux_panics(render):
    assert "hook-output-log-policy" not in str(render())


def example(name):
    objects = yaml.safe_load_all((ROOT / "deploy" / "gitops" / name).read_text())
    return {one["kind"]: one.get("spec") for one in objects}


def test_the_examples_render_the_chart(render, tmp_path):
    flux, argo = example("flux.yaml"), example("argocd.yaml")["Application"]["source"]
    release = flux["HelmRelease"]
    assert flux["GitRepository"]["ref"]["commit"] == argo["targetRevision"]
    assert ROOT / release["chart"]["spec"]["chart"] == ROOT / argo["path"] == CHART

    for files, values in (
        ([ROOT / path for path in release["chart"]["spec"]["valuesFiles"]], release["values"]),
        ([CHART / path for path in argo["helm"]["valueFiles"]], argo["helm"]["valuesObject"]),
    ):
        (tmp_path / "values.yaml").write_text(json.dumps(values))
        objects = render(*(f"--values={file}" for file in [*files, tmp_path / "values.yaml"]))

        assert config_of(objects, NODES[0]).write_hosts
        assert "registry.example.com/spegel-gossip:TAG" in str(objects)


def test_only_a_cleanup_while_installed_keeps_a_pause(render):
    def keeps(*options):
        return "--keep-declarations" in cleanup_pod(render(*options, plain=True))["containers"][0]["args"]

    assert (keeps(), keeps("--set=cleanup.whileInstalled=true")) == (False, True)


def test_the_command_for_a_node_that_was_down_needs_no_escaping(render):
    values = "--set=imagePullSecrets[0].name=pull,hostNetwork=false,cleanup.removeState=true"
    objects = render(values, "--values=deploy/platforms/kubeadm.yaml")
    (wait,) = (one for one in objects if one["metadata"]["name"].startswith(f"{CLEANUP}-wait"))
    command = wait["spec"]["template"]["spec"]["containers"][0]["env"][-1]["value"]

    job = yaml.safe_load(shlex.split(command.replace("<node>", "n3"))[1])

    assert not set(command) & set('"\\\n')
    kubernetes_validate.validate(job, "1.34.0", strict=True)
    pod, hook = job["spec"]["template"]["spec"], cleanup_pod(objects)
    assert pod["nodeName"] == "n3"
    assert (pod["volumes"], pod["imagePullSecrets"]) == (hook["volumes"], hook["imagePullSecrets"])
    assert pod["containers"][0]["volumeMounts"] == hook["containers"][0]["volumeMounts"]
    assert "--remove-state" in pod["containers"][0]["args"]
