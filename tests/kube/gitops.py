"""What the tests under Flux and Argo CD share: the filled-in examples, and the checks after an uninstall."""

import json
from pathlib import Path

import pytest
import yaml

from kube.documents import code_block, command
from kube.release import IMAGE, NAME, NAMESPACE, Release
from kubelab.cluster import ROOT, holds_yet
from kubelab.platforms import POLICY_FLAGS
from lab.process import wait_until
from lab.registry import HOST

CLUSTER = {"nodes": 2, "api_server_flags": POLICY_FLAGS}
MARKS = [pytest.mark.matrix, pytest.mark.only_on("kubeadm"), pytest.mark.timeout(1200)]
RECONCILE_TIMEOUT = 400.0


def example(name):
    """Return the objects of a file in deploy/gitops by kind, with the lab's image."""
    text = (ROOT / "deploy/gitops" / name).read_text().replace("registry.example.com", HOST)
    return {one["kind"]: one for one in yaml.safe_load_all(text.replace("TAG", IMAGE.rpartition(":")[2]))}


def recipe_values(cluster):
    values = yaml.safe_load(code_block("docs/install/helm.md", "seedHints", language="yaml"))
    values["discovery"]["seedHints"] = [cluster.server.address]
    return values


class Managed:
    """The release, and the HelmRelease or Application through which a controller manages it."""

    def __init__(self, cluster, kind, namespace, log):
        self._cluster, self._log = cluster, log
        self._owner = (kind, NAME, f"--namespace={namespace}")
        self.release = Release(cluster, IMAGE)
        self.release.remember_hosts()
        cluster.kubectl("delete", "namespace", NAMESPACE, "--ignore-not-found")

    def status(self):
        return self._cluster.get(*self._owner).get("status", {})

    def patch(self, **fields):
        self._cluster.kubectl("patch", *self._owner, "--type=merge", "--patch", json.dumps(fields))

    def wait(self, condition, what):
        wait_until(lambda: holds_yet(condition), what=what, timeout=RECONCILE_TIMEOUT, logs=[self._log])

    def assert_corrects_drift(self):
        service = ("service", NAME, f"--namespace={NAMESPACE}")
        self._cluster.kubectl("delete", *service)
        self.wait(lambda: self._cluster.get(*service), "the deleted Service to return")

    def delete(self):
        """Uninstall, and return the event that the manual's command shows."""
        self._cluster.kubectl("delete", *self._owner, "--ignore-not-found", "--wait=false")
        self.wait(
            lambda: not self._cluster.kubectl("get", *self._owner, "--ignore-not-found"), "the uninstall"
        )
        return self._cluster.shell(command("docs/tasks/uninstall.md", "kubectl events"))

    def linked_nodes(self):
        """The nodes with the `config_path` link, which only the cleanup removes."""
        return [
            one.name
            for one in self._cluster.nodes
            if one.machine.path(Path(f"{one.runtime.hosts}:")).exists()
        ]

    def assert_clean(self):
        self.release.wait_gone()
        assert (self.release.changed_nodes(), self.linked_nodes()) == ([], [])

    def assert_uninstalls_without(self, node):
        """Uninstall while a node is down, and then clean that node as the event says."""
        node.machine.power_off()
        try:
            self._cluster.wait_node(node, is_ready=False)
            event = self.delete()
        finally:
            self._cluster.start_nodes([node])
        assert f"may still name the mirror: {node.name}\n" in event
        self.release.wait_gone()
        assert self.linked_nodes() == [node.name]
        self._cluster.shell(event.partition("this command:\n")[2].splitlines()[0])
        self.assert_clean()
