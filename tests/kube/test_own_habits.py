"""The installer, for an operator with preferences, a slow login and edits by hand. The tests run in order."""

import json
import re
import sys

import pytest

from installer.cluster import CONNECT_TIMEOUT
from kube.documents import command
from kube.release import IMAGE, NAME, NAMESPACE, Release
from lab.process import CommandError

INSTALL = command("README.md", "scripts/install")

KUBERC = {
    "apiVersion": "kubectl.config.k8s.io/v1beta1",
    "kind": "Preference",
    "defaults": [
        {"command": "delete", "options": [{"name": "interactive", "default": "true"}]},
        {"command": "get", "options": [{"name": "output", "default": "wide"}]},
        {"command": "create", "options": [{"name": "dry-run", "default": "server"}]},
    ],
}

LOGIN = f"""
import json, pathlib, sys, time
cache = pathlib.Path(sys.argv[1])
if not cache.exists():
    print("Open this page to log in", file=sys.stderr)
    time.sleep({CONNECT_TIMEOUT + 1})
    cache.touch()
print(sys.argv[2])
"""


@pytest.fixture(scope="module")
def release(cluster):
    release = Release(cluster, IMAGE)
    cluster.registry.start()
    yield release
    cluster.helm("uninstall", NAME, "-n", NAMESPACE, "--ignore-not-found")
    release.wait_gone()


def with_slow_login(cluster, directory):
    """Return a kubeconfig whose user logs in with a program that takes long the first time."""
    config = json.loads(cluster.kubectl("config", "view", "--raw", "--output=json"))
    cluster.kubectl("create", "serviceaccount", "slow")
    binding = ("--clusterrole=cluster-admin", "--serviceaccount=default:slow")
    cluster.kubectl("create", "clusterrolebinding", "slow", *binding)
    api = {"apiVersion": "client.authentication.k8s.io/v1"}
    token = cluster.kubectl("create", "token", "slow").strip()
    credential = json.dumps(api | {"kind": "ExecCredential", "status": {"token": token}})
    arguments = ["-I", "-S", "-c", LOGIN, str(directory / "cache"), credential]
    program = {"command": sys.executable, "args": arguments, "interactiveMode": "Never"}
    config["users"][0]["user"] = {"exec": api | program}
    (directory / "config").write_text(json.dumps(config))
    return directory / "config"


@pytest.mark.before_kubernetes("1.36")
def test_an_api_server_without_the_policies_stops_the_install_before_any_change(cluster, release):
    with pytest.raises(CommandError, match=r"(?s)nothing was changed.*--feature-gates=.*for each new node"):
        cluster.shell(f"{INSTALL} --namespace=untouched --set startupTaint.addToNewNodes=true")
    with pytest.raises(CommandError, match="--feature-gates="):
        cluster.helm("install", *release.chart("startupTaint.addToNewNodes=true"))

    assert "untouched" not in cluster.kubectl("get", "namespaces")
    assert cluster.get("daemonsets", "-n", NAMESPACE)["items"] == []


def test_preferences_and_a_slow_login_do_not_change_the_install(cluster, release, tmp_path):
    (tmp_path / "kuberc").write_text(json.dumps(KUBERC))
    environment = (
        f"KUBERC={tmp_path}/kuberc KUBECONFIG={with_slow_login(cluster, tmp_path)} "
        "HELM_KUBEAPISERVER=https://127.0.0.1:1 HELM_NAMESPACE=other HELM_DEBUG=true"
    )

    output = cluster.shell(f"{environment} {INSTALL} 2>&1")

    assert "Open this page to log in" in output
    assert "3 of 3 members checked" in output
    assert "A new node may get its first images from the registry" in output
    assert "-test" not in cluster.kubectl("get", "pods", "-n", NAMESPACE)


@pytest.mark.only_on("kubeadm")
def test_helm_4_names_each_edit_and_the_user_keeps_one_and_drops_another(cluster, release):
    edits = ("--limits=memory=512Mi", "--requests=cpu=1")
    cluster.kubectl("set", "resources", "-n", NAMESPACE, f"daemonset/{NAME}", *edits)
    with pytest.raises(CommandError, match=r"kubectl-set changed \S+memory of DaemonSet") as refusal:
        cluster.shell(INSTALL)
    keep = re.search(r"to keep it, add (--set \S+cpu\S+)", refusal.value.output)[1]

    cluster.shell(
        f"{INSTALL} {keep} --force-conflicts --set updateStrategy.rollingUpdate.maxUnavailable=100%"
    )

    for pod in release.pods().values():
        resources = pod["spec"]["containers"][0]["resources"]
        assert (resources["requests"]["cpu"], resources["limits"]["memory"]) == ("1", "384Mi")
