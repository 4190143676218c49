"""A node: a machine that runs k3s, as a server or as an agent."""

import json
from collections.abc import Mapping
from pathlib import Path

from kubelab.machine import BIN, Machine
from kubelab.programs import cni_directory, program
from kubelab.runtime import Runtime
from lab.cgroups import Cgroup
from lab.network import Namespace
from lab.process import WAIT_TIMEOUT, CommandError, wait_until

API_PORT = 6443
_PULL_TIMEOUT = 120.0
_CONFIG = Path("/etc/rancher/k3s/config.yaml")
_KUBECONFIG = Path("/etc/rancher/k3s/k3s.yaml")
_IMAGES = Path("/var/lib/rancher/k3s/agent/images")

# The nodes share the host's memory and disk, so disable eviction and image garbage collection.
_KUBELET = (
    *("cgroups-per-qos=false", "enforce-node-allocatable=", "fail-cgroupv1=false", "fail-swap-on=false"),
    *("eviction-hard=memory.available<0%", "image-gc-high-threshold=100"),
)


class KubeNode:
    """A Kubernetes node on a simulated machine, whose disk survives a power cut."""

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
        self.pods = f"10.42.{number}.0/24"
        self.machine = Machine(name, namespace, directory, cgroup)
        self.runtime = runtime
        self._role = "agent"

    @property
    def address(self) -> str:
        """The node's InternalIP."""
        return self.namespace.address

    def prepare(
        self,
        *,
        role: str,
        config: Mapping[str, object],
        files: Mapping[Path, str],
        images: Mapping[str, Path],
    ) -> None:
        """Create the node's disk and configuration without starting anything.

        Args:
            role: `server` or `agent`
            config: extra k3s settings for this node
            files: the content of further files, by path
            images: archives to import at the first start, by name
        """
        self._role = role
        names = ("k3s", "runc", "pause")
        binds = {BIN / name: program(name) for name in names}
        binds |= {BIN / "crictl": program("k3s"), Path("/opt/cni/bin"): cni_directory()}
        binds |= {BIN / name: path for name, path in self.runtime.programs.items()}
        self.machine.prepare(binds)
        everybody: dict[str, object] = {
            "node-name": self.name,
            "node-ip": self.address,
            "token": "lab",
            "kubelet-arg": _KUBELET,
        }
        if not self.runtime.is_embedded:
            everybody["container-runtime-endpoint"] = f"unix://{self.runtime.socket}"
        texts = {
            _CONFIG: json.dumps({**everybody, **config}, indent=1),
            Path("/etc/cni/net.d/10-lab.conflist"): _cni_config(self.pods),
            Path("/etc/hosts"): f"127.0.0.1 localhost\n{self.address} {self.name}\n",
            **files,
            **self.runtime.files,
        }
        for path, text in texts.items():
            self.machine.write(path, text)
        for name, archive in images.items():
            self.machine.copy(archive, _IMAGES / f"{name}.tar")

    def begin_start(self) -> None:
        """Start booting the machine, without waiting."""
        self.machine.begin_boot()

    def finish_start(self) -> None:
        """Start k3s, and do not wait for it."""
        self.machine.wait_booted()
        if not self.runtime.is_embedded:
            self._start_containerd()
        self._begin_k3s()

    def _begin_k3s(self) -> None:
        self.machine.start("k3s", "k3s", self._role)

    def start_k3s(self) -> None:
        """Start k3s again after `stop_k3s`, and wait until images can be pulled."""
        self._begin_k3s()
        self._wait_containerd("k3s")

    def stop_k3s(self) -> None:
        """Stop k3s as its service does. Pods keep running, but the embedded containerd exits."""
        self.machine.stop("k3s")

    def _start_containerd(self) -> None:
        self.machine.start("containerd", *self.runtime.argv)
        self._wait_containerd("containerd")
        # Import the images, as k3s does for its embedded containerd.
        for archive in sorted(self.machine.path(_IMAGES).glob("*.tar")):
            ways = ["--local"] if "--local" in self.ctr("images", "import", "--help") else []
            self.ctr("images", "import", *ways, str(_IMAGES / archive.name), timeout=_PULL_TIMEOUT)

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

    def kubeconfig(self) -> str:
        """Return this server's admin kubeconfig, for use from outside the node."""
        text = self.machine.path(_KUBECONFIG).read_text()
        return text.replace("127.0.0.1", self.address)

    def ctr(self, *arguments: str, timeout: float = WAIT_TIMEOUT) -> str:
        """Run ctr on the namespace k8s.io."""
        address = f"--address={self.runtime.socket}"
        return self.machine.run("ctr", address, "-n", "k8s.io", *arguments, timeout=timeout)

    def pull(self, reference: str, *, timeout: float = _PULL_TIMEOUT) -> None:
        """Pull an image as the kubelet does, without starting a pod."""
        self._crictl("pull", reference, timeout=timeout)

    def remove_image(self, reference: str) -> None:
        """Remove an image and its unshared layers, as the kubelet does."""
        self._crictl("rmi", reference)

    def _crictl(self, *arguments: str, timeout: float = WAIT_TIMEOUT) -> None:
        endpoint = f"--runtime-endpoint=unix://{self.runtime.socket}"
        self.machine.run("crictl", endpoint, f"--timeout={timeout:g}s", *arguments, timeout=timeout)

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
    ipam = {"type": "host-local", "ranges": [[{"subnet": pods}]], "routes": [{"dst": "0.0.0.0/0"}]}
    bridge = {"type": "bridge", "bridge": "cni0", "isGateway": True, "ipMasq": False, "hairpinMode": True}
    plugins = [{**bridge, "ipam": ipam}, {"type": "portmap", "capabilities": {"portMappings": True}}]
    return json.dumps({"cniVersion": "1.0.0", "name": "lab", "plugins": plugins})
