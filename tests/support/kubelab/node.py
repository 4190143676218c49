"""A node: a machine with a containerd and a kubelet. Each platform has a subclass."""

import json
from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from kubelab.machine import BIN, Machine
from kubelab.programs import cni_directory, program
from kubelab.runtime import Runtime
from lab.cgroups import Cgroup
from lab.network import Namespace
from lab.process import WAIT_TIMEOUT, CommandError, wait_until

API_PORT = 6443
PULL_TIMEOUT = 120.0
CNI_PLUGINS = Path("/opt/cni/bin")
DISK = Path("/var/lib")
_DISK_FILE = Path("/var/log/disk")

_KUBELET = ("cgroups-per-qos=false", "enforce-node-allocatable=", "fail-cgroupv1=false", "fail-swap-on=false")
_ON_SHARED_DISK = ("eviction-hard=memory.available<0%", "image-gc-high-threshold=100")
"""Disables eviction and image garbage collection, which would react to what the other nodes store."""


@dataclass(frozen=True, kw_only=True)
class NodeSettings:
    """How one node differs from the others. Flags are written as `name=value`."""

    role: str = "agent"
    """`server` or `agent`."""

    labels: Sequence[str] = ()
    taints: Sequence[str] = ()
    """Each as `key=value:Effect`."""

    kubelet_flags: Sequence[str] = ()
    api_server_flags: Sequence[str] = ()
    images: Mapping[str, Path] = field(default_factory=dict)
    """Archives to import at the first start, by name."""

    config: Mapping[str, object] = field(default_factory=dict)
    """Settings in the platform's own format, which replace the lab's."""

    disk_size: int = 0
    """The bytes of an ext4 file system for /var/lib. With one, the kubelet has its default thresholds."""

    @property
    def all_kubelet_flags(self) -> list[str]:
        return [*_KUBELET, *(() if self.disk_size else _ON_SHARED_DISK), *self.kubelet_flags]


class KubeNode(ABC):
    """A Kubernetes node on a simulated machine, whose disk survives a power cut."""

    archives: Path
    """The directory of the images that are imported when the node starts."""

    kubelet_drop_ins: Path
    """The directory of further configuration files for the kubelet."""

    def __init__(
        self,
        name: str,
        number: int,
        namespace: Namespace,
        directory: Path,
        cgroup: Cgroup,
        runtime: Runtime,
    ) -> None:
        self.name = name
        self.namespace = namespace
        self.pods = f"fd42:{number}::/64" if namespace.is_ipv6 else f"10.42.{number}.0/24"
        self.machine = Machine(name, namespace, directory, cgroup)
        self.runtime = runtime
        self._cgroup = cgroup
        self._settings = NodeSettings()

    @property
    def address(self) -> str:
        """The node's InternalIP."""
        return self.namespace.address

    @property
    def api_endpoint(self) -> str:
        """The host and port of this server's API."""
        return f"{self.namespace.host}:{API_PORT}"

    def prepare(
        self, settings: NodeSettings, *, joins: KubeNode | None, dns: str | None, files: Mapping[Path, str]
    ) -> None:
        """Create the node's disk and configuration without starting anything.

        Args:
            settings: this node's own settings
            joins: a running server, unless this is the first node
            dns: the address of the pods' resolver
            files: the content of further files, by path
        """
        self._settings = settings
        programs = {name: program(name) for name in ("runc", "pause")} | self.runtime.programs
        binds = {BIN / name: path for name, path in (programs | self._programs()).items()}
        self.machine.prepare(binds | self._network_binds(), writable=self._writable)
        texts = {
            **self._configuration(joins, dns),
            **self._network_files(),
            Path("/etc/hosts"): f"127.0.0.1 localhost\n{self.address} {self.name}\n",
            **files,
            **self.runtime.files,
        }
        for path, text in texts.items():
            self.machine.write(path, text)
        for name, archive in settings.images.items():
            self.machine.copy(archive, self.archives / f"{name}.tar")

    def _network_binds(self) -> dict[Path, Path]:
        """Return the network plugin's files on the host, by their path on the node."""
        return {CNI_PLUGINS: cni_directory()}

    def _network_files(self) -> dict[Path, str]:
        return {Path("/etc/cni/net.d/10-lab.conflist"): _cni_config(self.pods)}

    def begin_network(self, server: KubeNode) -> None:  # noqa: B027 - the bridge has no daemon
        """Start the network plugin's daemons, after `finish_start`."""

    def wait_network(self) -> None:  # noqa: B027 - the bridge has no daemon
        """Wait until those daemons are ready."""

    _writable: Sequence[str] = ()
    """The top-level directories to which the platform writes, besides /etc, /opt and /var."""

    @abstractmethod
    def _programs(self) -> dict[str, Path]:
        """Return the platform's programs, by name."""

    @abstractmethod
    def _configuration(self, joins: KubeNode | None, dns: str | None) -> dict[Path, str]:
        """Return the content of the platform's configuration files, by path."""

    @abstractmethod
    def _begin_kubernetes(self) -> None:
        """Start the platform's services, without waiting."""

    @abstractmethod
    def start_kubernetes(self) -> None:
        """Undo `stop_kubernetes`, and wait until images can be pulled."""

    @abstractmethod
    def stop_kubernetes(self) -> None:
        """Stop the kubelet, the platform's own containerd and a server's API. Pods keep running."""

    @abstractmethod
    def kubeconfig(self) -> str:
        """Return this server's admin kubeconfig, for use from outside the node."""

    @abstractmethod
    def pull(self, reference: str) -> None:
        """Pull an image as the kubelet does, without starting a pod. Raises `CommandError` if that fails."""

    @abstractmethod
    def remove_image(self, reference: str) -> None:
        """Remove an image and its unshared layers, as the kubelet does."""

    def begin_start(self) -> None:
        """Start booting the machine, without waiting."""
        self.machine.begin_boot()

    def finish_start(self) -> None:
        """Start Kubernetes, and do not wait for it."""
        self.machine.wait_booted()
        if self._settings.disk_size:
            self._mount_disk()
        if not self.runtime.is_embedded:
            self._start_containerd()
        self._begin_kubernetes()

    def _mount_disk(self) -> None:
        if not self.machine.path(_DISK_FILE).exists():
            size = f"{self._settings.disk_size // 1024}k"
            self.machine.run("mkfs.ext4", "-q", "-b", "4096", str(_DISK_FILE), size)
        self.machine.run("mount", "-o", "loop", str(_DISK_FILE), str(DISK))

    def _start_containerd(self) -> None:
        self.machine.start("containerd", *self.runtime.argv)
        self._wait_containerd("containerd")
        # Import the images, as k3s does for its embedded containerd.
        for archive in sorted(self.machine.path(self.archives).glob("*.tar")):
            self.import_archive(self.archives / archive.name)

    def import_archive(self, path: Path) -> None:
        """Import the images of an archive that is on the node."""
        ways = ["--local"] if "--local" in self.ctr("images", "import", "--help") else []
        self.ctr("images", "import", *ways, str(path), timeout=PULL_TIMEOUT)

    def _wait_containerd(self, started_by: str) -> None:
        wait_until(
            self._is_containerd_answering,
            what=f"containerd of {self.name}",
            logs=self.machine.logs,
            still_possible=lambda: self.machine.is_up(started_by),
        )

    def _is_containerd_answering(self) -> bool:
        try:
            return "Server:" in self.ctr("version")
        except CommandError:
            return False

    def ctr(self, *arguments: str, timeout: float = WAIT_TIMEOUT) -> str:
        """Run ctr on the namespace k8s.io."""
        address = f"--address={self.runtime.socket}"
        return self.machine.run("ctr", address, "-n", "k8s.io", *arguments, timeout=timeout)

    def reaches(self, address: str, port: int) -> bool:
        """Whether this node can open a TCP connection to the address and port."""
        try:
            self.namespace.connect(address, port, timeout=2.0).close()
        except OSError:
            return False
        return True

    def hosts_files(self) -> dict[str, bytes]:
        """Return the content of every file in the hosts directory, by relative path."""
        top = self.machine.path(self.runtime.hosts)
        return {
            str(one.relative_to(top)): one.read_bytes() for one in sorted(top.rglob("*")) if one.is_file()
        }


def _cni_config(pods: str) -> str:
    """Return the CNI configuration for a bridge with the subnet `pods` and hostPort support."""
    everywhere = "::/0" if ":" in pods else "0.0.0.0/0"
    ipam = {"type": "host-local", "ranges": [[{"subnet": pods}]], "routes": [{"dst": everywhere}]}
    bridge = {"type": "bridge", "bridge": "cni0", "isGateway": True, "ipMasq": False, "hairpinMode": True}
    plugins = [{**bridge, "ipam": ipam}, {"type": "portmap", "capabilities": {"portMappings": True}}]
    return json.dumps({"cniVersion": "1.0.0", "name": "lab", "plugins": plugins})
