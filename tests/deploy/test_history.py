"""Sequences of upgrades, rendered against an API server that has the previous revision's objects."""

import json
import re
from urllib.parse import urlsplit

import pytest

from deploy.rendered import is_hook, named
from integration.membership.discovery import api_server as api

CERTS = "/etc/containerd/certs.d"
DEFAULTS = "hostNetwork=true"
OFF = "spegelGossip.containerdMirrorAdd=false"
LINKED = "spegelGossip.containerdConfigPathLink=true"
MOVED = "spegelGossip.containerdRegistryConfigPath=/etc/cri/hosts:/etc/more"
RAN = {"terminated": {"exitCode": 0}}
NEVER_STARTED = {"waiting": {"reason": "PodInitializing"}}
POLICIES = {
    "NetworkPolicy": "/apis/networking.k8s.io/v1/namespaces/images/networkpolicies",
    "CiliumClusterwideNetworkPolicy": "/apis/cilium.io/v2/ciliumclusterwidenetworkpolicies",
}


def resources(version, name, kind, *, is_namespaced=True):
    entry = {"name": name, "kind": kind, "namespaced": is_namespaced}
    return {"kind": "APIResourceList", "groupVersion": version, "resources": [entry]}


@pytest.fixture
def upgrade(render, tmp_path):
    """Render the next revision, and make it the live one, with its containers in the given state."""
    live = {
        "/api/v1": resources("v1", "pods", "Pod"),
        "/apis/apps/v1": resources("apps/v1", "daemonsets", "DaemonSet"),
        "/apis/networking.k8s.io/v1": resources("networking.k8s.io/v1", "networkpolicies", "NetworkPolicy"),
        "/apis/cilium.io/v2": resources(
            "cilium.io/v2",
            "ciliumclusterwidenetworkpolicies",
            "CiliumClusterwideNetworkPolicy",
            is_namespaced=False,
        ),
        "/api/v1/namespaces/images/pods": {"apiVersion": "v1", "kind": "PodList", "items": []},
    }

    def answer(handler):
        found = live.get(urlsplit(handler.path).path)
        api.body(found or {}, 200 if found else 404)(handler)

    def run(values, state=RAN):
        objects = render(f"--set={values}", "--is-upgrade", "--dry-run=server", f"--kubeconfig={kubeconfig}")
        daemonset = named(objects, "DaemonSet")
        pod = daemonset["spec"]["template"]
        status = {
            f"{kind}Statuses": [
                {"name": one["name"], "state": state} for one in pod["spec"].get(f"{kind}s", [])
            ]
            for kind in ("initContainer", "container")
        }
        pods = [pod | {"status": status}]
        live["/apis/apps/v1/namespaces/images/daemonsets/mirror-spegel-gossip"] = daemonset
        live["/api/v1/namespaces/images/pods"] = {"apiVersion": "v1", "kind": "PodList", "items": pods}
        for one in objects:
            if one["kind"] in POLICIES:
                metadata = one["metadata"] | {"uid": f"uid-of-{one['metadata']['name']}"}
                live[f"{POLICIES[one['kind']]}/{metadata['name']}"] = one | {"metadata": metadata}
        return objects

    with api.running(api.ApiServer()) as server:
        server.lists = [answer]
        kubeconfig = tmp_path / "kubeconfig"
        config = {
            "clusters": [{"name": "test", "cluster": {"server": server.url}}],
            "contexts": [{"name": "test", "context": {"cluster": "test"}}],
            "current-context": "test",
        }
        kubeconfig.write_text(json.dumps(config))
        kubeconfig.chmod(0o600)
        yield run


def undone(objects, name="mirror-spegel-gossip"):
    """Return the node's directories that a DaemonSet's pods mount in order to run `hosts remove`."""
    spec = named(objects, "DaemonSet", name)["spec"]["template"]["spec"]
    paths = {volume["name"]: volume.get("hostPath", {}).get("path") for volume in spec["volumes"]}
    removers = [one for one in spec.get("initContainers", []) if one["args"][:2] == ["hosts", "remove"]]
    return {paths[mount["name"]] for one in removers for mount in one["volumeMounts"]}


@pytest.mark.parametrize(
    ("revisions", "directories"),
    [
        ([DEFAULTS, DEFAULTS], set()),
        ([OFF, OFF], set()),
        ([DEFAULTS, LINKED], set()),
        ([DEFAULTS, OFF, DEFAULTS], set()),
        ([DEFAULTS, OFF, OFF], {CERTS}),
        ([LINKED, DEFAULTS, DEFAULTS], {CERTS, "/etc/containerd"}),
        ([DEFAULTS, MOVED, OFF], {CERTS, "/etc/cri/hosts", "/etc/more"}),
    ],
)
def test_the_pods_and_the_uninstall_undo_what_only_earlier_revisions_use(upgrade, revisions, directories):
    *_, objects = map(upgrade, revisions)

    assert undone(objects) == undone(objects, "mirror-spegel-gossip-cleanup") == directories


def test_a_directory_that_could_not_be_mounted_is_forgotten(upgrade):
    upgrade(DEFAULTS)
    upgrade(MOVED, NEVER_STARTED)

    assert undone(upgrade(OFF)) == {CERTS}


@pytest.mark.parametrize(
    ("kind", "values"),
    [
        ("NetworkPolicy", "hostNetwork=false,networkPolicy.enabled=true"),
        ("CiliumClusterwideNetworkPolicy", "networkPolicy.cilium.enabled=true"),
    ],
)
def test_a_policy_has_the_ports_of_the_running_pods_and_a_rollback_keeps_the_new_one(upgrade, kind, values):
    first, second = "mirror-spegel-gossip", "mirror-spegel-gossip-rollback"
    values += ",cleanup.enabled=false,networkPolicy.metricsFrom[0].ipBlock.cidr=192.0.2.0/24"
    moved = f"{values},service.router.port=21601,service.metrics.port=21602"

    def ports(objects):
        return {
            one["metadata"]["name"]: {*map(int, re.findall(r'"port": "?(\d{5})', json.dumps(one["spec"])))}
            for one in objects
            if one["kind"] == kind
        }

    assert ports(upgrade(values)) == ports(upgrade(values)) == {first: {21501, 21502}}
    objects = upgrade(moved)
    assert ports(objects) == {first: {21501, 21502, 21601, 21602}, second: {21601}}
    assert ports(upgrade(moved)) == {first: {21601, 21602}, second: {21601}}
    policy = named(objects, kind, second)
    assert is_hook(policy)
    assert [one["uid"] for one in policy["metadata"]["ownerReferences"]] == [f"uid-of-{first}"]
