"""Sets up and tears down a test cluster: its registry, DNS server and nodes."""

import json
import os
import shutil
import subprocess
import tempfile
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from types import TracebackType
from typing import Any, Self

from kubelab.archives import program_image
from kubelab.dns import ClusterDns, SiteDns
from kubelab.node import KubeNode, NodeSettings
from kubelab.platforms import K3S, Platform
from kubelab.programs import ProgramMissingError, cni_directory, program
from kubelab.runtime import PAUSE_IMAGE, runtime
from lab.cgroups import Cgroup, is_version_2
from lab.cluster import missing_for_lab
from lab.images import Artifact
from lab.network import Namespace, Network
from lab.process import WAIT_TIMEOUT, CommandError, run, wait_until
from lab.registry import HOST
from lab.stock_registry import SYSTEM_CAS, StockRegistry
from lab.tokens import BASIC

ROOT = Path(__file__).resolve().parents[3]
READY_TIMEOUT = 120.0
HELM_TIMEOUT = 180.0
_KUBECTL_INTERVAL = 0.5
_SIZE = "12g"
_REGISTRY, _DNS, _SITE_DNS, _FIRST_NODE = 2, 3, 4, 11
_PROGRAMS = ("kubectl", "helm", "coredns", "pause", "runc", "iptables")
_CPU_WEIGHTS = {"server": 4, "agent": 1}
"""How many processes a node counts as, when it competes for the CPU."""


def missing_for_cluster(containerd: str, platform: Platform = K3S) -> str | None:
    """Why a cluster cannot run on this machine, with the remedy; None when it can."""
    if reason := missing_for_lab():
        return reason
    try:
        for name in (*platform.programs, *_PROGRAMS):
            program(name, platform.name)
        runtime(containerd, platform.name)
        cni_directory()
        if platform.network == "cilium":
            program("cilium-agent", "cilium")
    except ProgramMissingError as error:
        return str(error)
    return None


def holds_yet(condition: Callable[[], bool]) -> bool:
    """Evaluate a condition, treating a kubectl failure as False because a busy API server can time out.

    It pauses before it returns False, so that a polling loop does not spend a whole CPU on kubectl.
    """
    with suppress(CommandError, subprocess.TimeoutExpired):
        if condition():
            return True
    time.sleep(_KUBECTL_INTERVAL)  # noqa: TID251 - the lab has no event loop
    return False


def _weigh(cgroup: Cgroup, processes: int) -> None:
    """Give a cgroup the CPU time of this many processes on a busy machine, instead of that of one."""
    file, unit = ("cpu.weight", 100) if is_version_2() else ("cpu.shares", 1024)
    (cgroup.path("cpu") / file).write_text(str(processes * unit))


class KubeCluster:
    """A context manager for a cluster of ready nodes named `n1`, `n2` and so on.

    The first node is a server, and the others are agents by default. The nodes reach the registry as
    `registry.lab` and as Docker Hub, and have no configuration for it.
    """

    def __init__(self, *, nodes: int, containerd: str, platform: Platform = K3S, **servers: Any) -> None:
        """Configure a cluster without starting it.

        Args:
            nodes: the initial number of nodes
            containerd: a name that `kubelab.runtime.runtime` takes
            platform: the distribution of Kubernetes
            servers: fields of `NodeSettings` for the servers
        """
        self.nodes: list[KubeNode] = []
        self.platform = platform
        self.runtime = runtime(containerd, platform.name)
        self._count = nodes
        self._server_options = servers
        self._servers: list[KubeNode] = []
        self._added = 0
        self._stack = ExitStack()

    def __enter__(self) -> Self:
        with ExitStack() as stack:
            self.network = stack.enter_context(Network(is_ipv6=self.platform.is_ipv6))
            self.directory = self._scratch(stack)
            # Kills any process that is still running after the rest of the teardown.
            stack.callback(Cgroup(self.network.prefix).delete)
            self.registry = StockRegistry(self._namespace("reg", _REGISTRY), self.directory)
            stack.callback(self.registry.close)
            self.registry.start()
            # Under another file name, the program's layer is not shared with the tests' images.
            sandbox = Path(shutil.copy(program("pause"), self.directory / "sandbox"))
            self.push(program_image(sandbox), *PAUSE_IMAGE.removeprefix("docker.io/").split(":"))
            for image in self.platform.images():
                self.push(*image)
            coredns = self.program("coredns")
            self.site_dns = SiteDns(coredns, self._namespace("site", _SITE_DNS), self.directory)
            stack.callback(self.site_dns.stop)
            self.site_dns.start(self.registry.hosts_file)
            self.dns = ClusterDns(coredns, self._namespace("dns", _DNS), self.directory, self.site_dns)
            stack.callback(self.dns.stop)
            self._log_in()
            stack.callback(self._delete_nodes)
            self.add_nodes(1, role="server")
            self.dns.start(self.server.kubeconfig())
            if self._count > 1:
                self.add_nodes(self._count - 1)
            self._stack = stack.pop_all()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._stack.__exit__(kind, error, trace)

    @property
    def server(self) -> KubeNode:
        """A running server node."""
        return next(one for one in self._servers if one.machine.is_running)

    @property
    def workstation(self) -> Namespace:
        """Where the administrator's commands run. It is not a node."""
        return self.dns.namespace

    @property
    def values_file(self) -> str:
        """The file in deploy/platforms that fits the nodes' containerd."""
        return "k3s.yaml" if self.runtime.is_embedded else "kubeadm.yaml"

    def program(self, name: str) -> Path:
        """Return the path of a program, in the build that this cluster's platform uses."""
        return program(name, self.platform.name)

    def add_nodes(self, count: int = 1, **options: Any) -> list[KubeNode]:
        """Add nodes and wait until they are ready. It takes the options of `prepare_nodes`."""
        new = self.prepare_nodes(count, **options)
        self.start_nodes(new)
        return new

    def prepare_nodes(self, count: int = 1, *, containerd: str = "", **options: Any) -> list[KubeNode]:
        """Add nodes that are still powered off, by default with the cluster's containerd.

        The other options are the fields of `NodeSettings`.
        """
        their_runtime = runtime(containerd, self.platform.name) if containerd else self.runtime
        settings = NodeSettings(**options)
        if settings.role == "server":
            settings = NodeSettings(**self._server_options | options)
        files = {
            Path("/etc/resolv.conf"): f"nameserver {self.site_dns.address}\n",
            SYSTEM_CAS: self.registry.authority.read_text(),
        }
        new = []
        for _ in range(count):
            self._added += 1
            name = f"n{self._added}"
            directory = self.directory / name
            directory.mkdir()
            cgroup = Cgroup(f"{self.network.prefix}/{name}")
            namespace = self._namespace(name, _FIRST_NODE + self._added - 1)
            node = self.platform.node(name, self._added, namespace, directory, cgroup, their_runtime)
            joins = self.server if self._servers else None
            node.prepare(settings, joins=joins, dns=self.dns.address, files=files)
            new.append(node)
        self.nodes += new
        if settings.role == "server":
            self._servers += new
        if self.platform.network == "bridge":
            self._route_pods()
        return new

    def start_nodes(self, nodes: Sequence[KubeNode]) -> None:
        """Boot nodes and wait until they are ready."""
        for node in nodes:
            node.begin_start()
        self._share_cpu()
        for node in nodes:
            node.finish_start()
        for node in nodes:
            node.begin_network(self.server)
        for node in nodes:
            node.wait_network()
            self.wait_node(node, is_ready=True)

    def _share_cpu(self) -> None:
        # With the CPU time of one process for the whole cluster, the API server fails its liveness probe.
        roles = {node.name: "server" if node in self._servers else "agent" for node in self.nodes}
        for name, role in roles.items():
            _weigh(Cgroup(f"{self.network.prefix}/{name}"), _CPU_WEIGHTS[role])
        _weigh(Cgroup(self.network.prefix), sum(_CPU_WEIGHTS[role] for role in roles.values()))

    def remove_node(self, node: KubeNode) -> None:
        """Power a node off permanently and delete its Node object."""
        node.machine.power_off()
        # If the node was the leader, the other servers must first elect a new one.
        wait_until(
            lambda: holds_yet(lambda: bool(self.kubectl("delete", "node", node.name, "--wait=false"))),
            what=f"node {node.name} to be deleted",
            timeout=READY_TIMEOUT,
        )
        self.nodes.remove(node)
        node.machine.delete()

    def wait_node(self, node: KubeNode, *, is_ready: bool, timeout: float = READY_TIMEOUT) -> None:
        """Wait until the node's Ready condition matches `is_ready`."""
        wait_until(
            lambda: holds_yet(lambda: self._is_ready(node) == is_ready),
            what=f"node {node.name} to be {'ready' if is_ready else 'not ready'}",
            timeout=timeout,
            logs=node.machine.logs,
        )

    def _is_ready(self, node: KubeNode) -> bool:
        conditions = self.get("node", node.name)["status"].get("conditions", [])
        return any(one["type"] == "Ready" and one["status"] == "True" for one in conditions)

    def push(self, artifact: Artifact, repository: str, tag: str) -> str:
        """Push an image; returns the reference by which the nodes pull it."""
        return self.registry.push(artifact, repository, tag)

    def kubectl(self, *arguments: str, stdin: str | None = None) -> str:
        """Run kubectl as the cluster's administrator."""
        return self._client("kubectl", *arguments, stdin=stdin)

    def delete_events(self, namespace: str) -> None:
        # `delete --all` sends requests for each event, which can take minutes late in a run.
        self.kubectl("delete", "--raw", f"/api/v1/namespaces/{namespace}/events")

    def helm(self, *arguments: str) -> str:
        """Run helm as the cluster's administrator, once an API server answers: it may be restarting."""
        printed: list[str] = []

        def has_run() -> bool:
            try:
                printed.append(self._client("helm", *arguments, timeout=HELM_TIMEOUT))
            except CommandError as error:
                # helm checks the connection before it changes anything.
                if "cluster unreachable" in str(error):
                    return False
                raise
            return True

        wait_until(has_run, what="helm to reach the API server", timeout=READY_TIMEOUT)
        return printed[0]

    def shell(self, script: str) -> str:
        """Run shell commands in the checkout, as the cluster's administrator."""
        return run(*self.shell_argv(script), timeout=2 * HELM_TIMEOUT)

    def shell_argv(self, script: str) -> list[str]:
        return self._as_administrator("sh", "-ec", script)

    def _client(
        self, name: str, *arguments: str, stdin: str | None = None, timeout: float = WAIT_TIMEOUT
    ) -> str:
        return run(*self._as_administrator(name, *arguments), timeout=timeout, input_text=stdin)

    def _as_administrator(self, *argv: str) -> list[str]:
        kubeconfig = self.directory / "admin.conf"
        try:
            text = self.server.kubeconfig()
        except FileNotFoundError:
            raise CommandError(argv, 1, "no server has written its kubeconfig yet") from None
        # Another command may be reading the file.
        if not kubeconfig.exists() or kubeconfig.read_text() != text:
            kubeconfig.write_text(text)
        # Keep the tools' caches out of the user's home directory.
        environment = (f"HOME={self.directory}", f"KUBECONFIG={kubeconfig}")
        path = f"PATH={self.program('helm').parent}:{self.program('kubectl').parent}:{os.environ['PATH']}"
        return self.workstation.argv("env", f"--chdir={ROOT}", *environment, path, *argv)

    def get(self, *arguments: str) -> Any:
        """Run `kubectl get` and return the parsed object or list."""
        return json.loads(self.kubectl("get", *arguments, "-o", "json"))

    def apply(self, *objects: Mapping[str, Any]) -> None:
        """Apply objects."""
        self.kubectl(
            "apply", "-f", "-", stdin=json.dumps({"apiVersion": "v1", "kind": "List", "items": objects})
        )

    def describe(self) -> str:
        """Return the cluster's state and the tail of every log, for failure reports."""
        try:
            said = self.kubectl("get", "pods,nodes,events", "-A", "-o", "wide")
        except CommandError as error:
            said = str(error)
        return "\n".join([said, *(node.machine.describe() for node in self.nodes)])

    def _namespace(self, name: str, host: int) -> Namespace:
        namespace = self.network.add(name, host, open_ports=[])
        # Kubernetes uses many ports, so accept everything that a test does not block explicitly.
        namespace.run(namespace.iptables, "-P", "INPUT", "ACCEPT")
        # k3s saves and restores the whole filter table, which can bring back a rule that was just removed.
        namespace.drop_table = "mangle"
        if not namespace.is_ipv6:
            namespace.run("sysctl", "-qw", "net.ipv6.conf.all.disable_ipv6=1")
        return namespace

    def _log_in(self) -> None:
        """Store the registry's credentials on the workstation, as `docker login` does."""
        self.registry.introduce_to(self.workstation)
        config = self.directory / ".docker" / "config.json"
        config.parent.mkdir()
        config.write_text(json.dumps({"auths": {HOST: {"auth": BASIC.removeprefix("Basic ")}}}))

    def _route_pods(self) -> None:
        everybody = [one.namespace for one in (self.dns, self.site_dns, self.registry, *self.nodes)]
        for namespace in everybody:
            for node in self.nodes:
                if node.namespace is not namespace:
                    run("ip", "-n", namespace.name, "route", "replace", node.pods, "via", node.address)

    def _delete_nodes(self) -> None:
        for node in self.nodes:
            node.machine.power_off()
        for node in self.nodes:
            node.machine.delete()

    def _scratch(self, stack: ExitStack) -> Path:
        # Use tmpfs, because the datastore and all containerds would otherwise compete for the disk.
        path = Path(tempfile.mkdtemp(prefix=f"{self.network.prefix}-"))
        stack.callback(shutil.rmtree, path, ignore_errors=True)
        path.chmod(0o755)
        run("mount", "-t", "tmpfs", "-o", f"size={_SIZE},mode=755", self.network.prefix, str(path))
        stack.callback(_unmount, path)
        return path


def _unmount(path: Path) -> None:
    # Unmount lazily, because an exiting process may still be using the mount.
    if os.path.ismount(path):
        run("umount", "-l", str(path))
