"""Sequences of upgrades, rendered against an API server that has the previous revision's objects."""

import json
from urllib.parse import urlsplit

import pytest

from deploy.rendered import named
from integration.membership.discovery import api_server as api

CERTS = "/etc/containerd/certs.d"
DEFAULTS = "hostNetwork=true"
OFF = "spegelGossip.containerdMirrorAdd=false"
LINKED = "spegelGossip.containerdConfigPathLink=true"
MOVED = "spegelGossip.containerdRegistryConfigPath=/etc/cri/hosts:/etc/more"
RAN = {"terminated": {"exitCode": 0}}
NEVER_STARTED = {"waiting": {"reason": "PodInitializing"}}


def resources(version, name, kind):
    entry = {"name": name, "kind": kind, "namespaced": True}
    return {"kind": "APIResourceList", "groupVersion": version, "resources": [entry]}


@pytest.fixture
def upgrade(render, tmp_path):
    """Render the next revision, and make it the live one, with its containers in the given state."""
    live = {
        "/api/v1": resources("v1", "pods", "Pod"),
        "/apis/apps/v1": resources("apps/v1", "daemonsets", "DaemonSet"),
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
