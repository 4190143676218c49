"""Installs, upgrades, inspects and uninstalls the Helm release in a test cluster."""

import base64
import http.client
import json
import os
import socket
from collections.abc import Mapping
from contextlib import closing
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

from kube.objects import is_rolled_out
from kubelab.cluster import KubeCluster, holds_yet
from kubelab.node import KubeNode
from lab.cover import cover_in
from lab.images import Artifact
from lab.once import assert_sent_once
from lab.process import WAIT_TIMEOUT, CommandError, wait_until
from lab.registry import HOST
from spegel_gossip.probes.sample import SAMPLE_BYTES

NAME = "spegel-gossip"
NAMESPACE = "spegel-gossip"
IMAGE = f"{HOST}/spegel-gossip:dev"
_DEPLOY = Path(__file__).resolve().parents[2] / "deploy"
CHART = _DEPLOY / "chart"
ROLLED_OUT_TIMEOUT = 120.0
STATE_DIR = Path("/var/lib/spegel-gossip")
ADMIN_SOCKET = STATE_DIR / "admin.sock"
_LABEL = f"app.kubernetes.io/name={NAME}"


class Release:
    """The mirror's DaemonSet and its related objects."""

    def __init__(self, cluster: KubeCluster, image: str) -> None:
        self._cluster = cluster
        self._image = image
        self._values: tuple[str, ...] = ()
        self._hosts_before: dict[str, bytes] = {}
        self.is_installed = False

    def install(self, *values: str, file: Path | None = None) -> None:
        """Install the chart with these values (`name=value`), and wait until it is ready everywhere."""
        if not self._hosts_before:
            self.remember_hosts()
        self._values = values
        files = [f"--values={file}"] if file else []
        self._cluster.helm("install", *self.chart(), *files, "--create-namespace")
        self.is_installed = True
        self.wait_ready(len(self._cluster.nodes))

    def remember_hosts(self) -> None:
        """Snapshot the hosts.toml files as the state that an uninstall must restore."""
        # All nodes start with the same files, including nodes added later.
        self._hosts_before = self._cluster.nodes[0].hosts_files()

    def begin_upgrade(self, *values: str, image: str | None = None, file: Path | None = None) -> None:
        """Install the chart again with further values or another image, and do not wait."""
        self._image = image or self._image
        self._values += values
        self._cluster.helm("upgrade", *self.chart(), *([f"--values={file}"] if file else []))

    def is_upgraded(self) -> bool:
        """Whether all pods are of the newest revision, and ready."""
        return holds_yet(lambda: self._is_rolled_out(NAME, len(self._cluster.nodes), NAMESPACE))

    def wait_upgraded(self) -> None:
        """Wait until all pods are of the newest revision, and ready."""
        wait_until(self.is_upgraded, what="the upgrade to be rolled out", timeout=ROLLED_OUT_TIMEOUT)

    def uninstall(self) -> None:
        """Run `helm uninstall`, which waits for the cleanup hook."""
        self._cluster.helm("uninstall", NAME, "-n", NAMESPACE)
        self.is_installed = False

    def render(self, *options: str) -> str:
        """Return the output of a plain `helm template`."""
        key = f"--set=cluster.key.existingSecret={NAME}-key"
        return self._cluster.helm("template", *self.chart(), key, *options)

    def leave_without_helm(self) -> None:
        """Uninstall with kubectl alone, following docs/tasks/uninstall.md."""
        cleanup = self.render("--show-only=templates/cleanup.yaml")
        everything = self.render("--no-hooks")
        where = ("-n", NAMESPACE)
        self._cluster.kubectl("delete", "daemonset", NAME, *where)
        self._cluster.kubectl("apply", "-f", "-", stdin=cleanup)
        self._cluster.kubectl("wait", "--for=condition=complete", "--timeout=80s", "jobs", "--all", *where)
        self._cluster.kubectl(
            "delete", "--ignore-not-found", "-f", "-", stdin=f"{cleanup}\n---\n{everything}"
        )
        self._cluster.kubectl("delete", "namespace", NAMESPACE)
        self.is_installed = False

    def wait_gone(self) -> None:
        """Wait until all of the release's objects are gone, including the hook's pods."""
        wait_until(
            lambda: holds_yet(lambda: self._left() == []),
            what="nothing to be left of the release",
        )

    def _left(self) -> list[str]:
        found = self._cluster.get("all", "-n", NAMESPACE)["items"]
        # Kubernetes keeps the pod of a node that was removed for a minute more.
        here = {node.name for node in self._cluster.nodes}
        return [
            one["metadata"]["name"]
            for one in found
            if one["kind"] != "Pod" or one["spec"].get("nodeName") in {None, *here}
        ]

    def changed_nodes(self) -> list[str]:
        """The nodes whose hosts.toml files differ from the snapshot."""
        nodes = self._cluster.nodes
        return [node.name for node in nodes if node.hosts_files() != self._hosts_before]

    def chart(self, *values: str) -> list[str]:
        """Return Helm's arguments for the release, beginning with its name and the chart."""
        repository, _, tag = self._image.rpartition(":")
        chosen = (f"image.repository={repository}", f"image.tag={tag}", *self._values, *values)
        files = f"--values={_DEPLOY}/platforms/{self._cluster.values_file}"
        return [NAME, str(CHART), "-n", NAMESPACE, files, *(f"--set={one}" for one in chosen)]

    def wait_ready(self, count: int) -> None:
        """Wait until the mirror is ready on `count` nodes that have all discovered each other."""
        self.wait_rolled_out(NAME, count, namespace=NAMESPACE)
        for node in self._cluster.nodes:
            self.wait_members(node, count)

    def wait_rolled_out(self, name: str, count: int, *, namespace: str = "default") -> None:
        """Wait until a DaemonSet is ready on `count` nodes."""
        try:
            wait_until(
                lambda: holds_yet(lambda: self._is_rolled_out(name, count, namespace)),
                what=f"DaemonSet {name} to be ready on {count} nodes",
                timeout=ROLLED_OUT_TIMEOUT,
            )
        except TimeoutError as error:
            error.add_note(self.describe())
            raise

    def _is_rolled_out(self, name: str, count: int, namespace: str) -> bool:
        return is_rolled_out(self._cluster.get("daemonset", name, "-n", namespace), count)

    def wait_members(self, node: KubeNode, count: int) -> None:
        """Wait until a node sees `count` live members."""
        wait_until(
            lambda: self.alive(node) == count,
            what=f"{node.name} to count {count} members alive",
        )

    def wait_running(self, name: str) -> None:
        """Wait until a pod runs."""
        try:
            wait_until(
                lambda: holds_yet(lambda: self._cluster.get("pod", name)["status"].get("phase") == "Running"),
                what=f"pod {name} to run",
                timeout=ROLLED_OUT_TIMEOUT,
            )
        except TimeoutError as error:
            error.add_note(self._cluster.kubectl("describe", "pod", name) + self.describe())
            raise

    def wait_holder(self, node: KubeNode, reference: str, holder: str) -> None:
        """Wait until `node` finds `holder` for an image, whichever ring owner it queries."""

        path = f"/holders?{urlencode({'key': reference})}"

        def is_found() -> bool:
            named = self._admin(node, path).get("named_by", {})
            return bool(named) and all(holder in one for one in named.values())

        try:
            wait_until(is_found, what=f"{node.name} to find {holder} as a holder of {reference}")
        except TimeoutError as error:
            error.add_note(f"the owners' answers: {self._admin(node, path)}")
            for one in self._cluster.nodes:
                explained = self._admin(one, f"/explain?{urlencode({'image': reference})}")
                error.add_note(f"{one.name}: {explained}")
            raise

    def wait_covered(self, node: KubeNode, reference: str) -> None:
        """Wait until `node` would serve an image in an outage, which takes a survey after its first pull."""
        wait_until(
            lambda: cover_in(self._admin(node, f"/explain?{urlencode({'image': reference})}")),
            what=f"{node.name} to have cover for {reference}",
        )

    def _admin(self, node: KubeNode, path: str) -> dict[str, Any]:
        # Use the admin socket, which works with both pod and host networking.
        connection = http.client.HTTPConnection("localhost")
        connection.sock = link = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        link.settimeout(WAIT_TIMEOUT)
        with closing(connection):
            try:
                link.connect(str(node.machine.path(ADMIN_SOCKET)))
                connection.request("GET", path)
                document: dict[str, Any] = json.loads(connection.getresponse().read())
            except OSError, http.client.HTTPException:
                return {}
        return document

    def key(self) -> str:
        """The content of the cluster's key file."""
        secret = self._cluster.get("secret", f"{NAME}-key", "-n", NAMESPACE)
        return base64.b64decode(secret["data"]["key"]).decode()

    def signal(self, node: KubeNode, number: int) -> None:
        """Send a signal to the mirror's process on a node."""
        with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as link:
            link.connect(str(node.machine.path(ADMIN_SOCKET)))
            os.kill(link.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED), number)

    def leases(self) -> list[dict[str, Any]]:
        """The fetch leases that each node reports having granted."""
        return [self._admin(node, "/leases") for node in self._cluster.nodes]

    def assert_sent_once(self, image: Artifact) -> None:
        """Assert that the registry sent one copy of an image's last layer, which must be over 16 MiB.

        A first herd may fetch smaller layers again, to measure the registry. Each node that reads from a
        peer may also time a sample of this layer.
        """
        layer = image.blobs[-1]
        downloads = [
            one
            for one in self._cluster.registry.requests()
            if one.is_blob and one.status < 300 and one.path.endswith(layer.digest)
        ]
        sampled = sum(one.size for one in downloads if one.is_probe)
        pulled = sum(one.size for one in downloads if not one.is_probe)
        assert sampled < SAMPLE_BYTES * len(self._cluster.nodes)
        assert pulled >= layer.size
        assert_sent_once(Artifact((), (layer,)), pulled, self.leases())

    def health(self, node: KubeNode) -> dict[str, Any]:
        """The result of `doctor --cluster` on a node."""
        return self._admin(node, "/cluster/findings")

    def status(self, node: KubeNode) -> dict[str, Any]:
        """The result of `status` on a node, which is empty while its mirror does not answer."""
        return self._admin(node, "/status")

    def alive(self, node: KubeNode) -> int:
        """How many members a node counts as alive; 0 while it does not answer."""
        members = self._admin(node, "/members").get("members", [])
        return sum(one["state"] == "alive" for one in members)

    def pods(self) -> Mapping[str, Any]:
        """The mirror's pods, by node name. A new pod has no node until it is scheduled."""
        found = self._cluster.get("pods", "-n", NAMESPACE, "-l", _LABEL)["items"]
        return {one["spec"]["nodeName"]: one for one in found if "nodeName" in one["spec"]}

    def restarts(self) -> int:
        """The total restart count of the mirror's containers."""
        statuses = [one["status"].get("containerStatuses", []) for one in self.pods().values()]
        return sum(one["restartCount"] for each in statuses for one in each)

    def command(self, node: KubeNode, *arguments: str) -> str:
        """Run `spegel-gossip ARGUMENTS` in a node's pod, as an operator does; returns what it printed."""
        return self.execute(node, NAME, *arguments)

    def execute(self, node: KubeNode, *argv: str) -> str:
        """Run a program of our image in a node's pod; returns what it printed."""
        pod = self.pods()[node.name]["metadata"]["name"]
        return self._cluster.kubectl("exec", "-n", NAMESPACE, pod, "-c", "mirror", "--", *argv)

    def describe(self) -> str:
        """Return the status and logs of the mirror's pods, for failure reports."""
        where = ("-n", NAMESPACE, "-l", _LABEL)
        said = []
        for question in (("describe", "pods"), ("logs", "--all-containers", "--tail=40", "--prefix")):
            try:
                said.append(self._cluster.kubectl(*question, *where))
            except CommandError as error:  # a container that has not started has no log
                said.append(str(error))
        return "\n".join(said)
