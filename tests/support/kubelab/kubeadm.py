"""A node that `kubeadm init` or `kubeadm join` sets up, and the images of upstream Kubernetes.

The control plane and kube-proxy are kubeadm's own pods. Their images wrap the programs in .tools/.
"""

import re
from collections.abc import Iterator, Sequence
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import yaml

from kubelab.archives import files_image, libraries
from kubelab.node import API_PORT, KubeNode
from kubelab.programs import CONTROL_PLANE, KUBERNETES, program
from lab import kubelet
from lab.images import Artifact
from lab.process import CommandError
from lab.registry import HOST

_REPOSITORY = "kubernetes"
_API = "kubeadm.k8s.io/v1beta4"
_TOKEN = "lablab.0123456789abcdef"  # noqa: S105 - of a cluster that only the lab can reach
_CONFIG = Path("/etc/kubeadm.yaml")
_FILES = Path("/etc/kubernetes")
_KUBELET_CONFIG = Path("/var/lib/kubelet/config.yaml")
_KUBELET_FLAGS = Path("/var/lib/kubelet/kubeadm-flags.env")
_DROP_INS = _FILES / "kubelet.conf.d"
_ETCD = "http://127.0.0.1:2379"

_KUBELET_UNIT = f"""
trap 'kill $kubelet; wait; exit' TERM
while :; do
    if [ -s {_KUBELET_CONFIG} ] && [ -s {_KUBELET_FLAGS} ]; then
        . {_KUBELET_FLAGS}
        kubelet --config={_KUBELET_CONFIG} --config-dir={_DROP_INS} $KUBELET_KUBEADM_ARGS \\
            --kubeconfig={_FILES}/kubelet.conf --bootstrap-kubeconfig={_FILES}/bootstrap-kubelet.conf &
        kubelet=$!
        wait
    fi
    sleep 0.5
done
"""
"""Does what the kubelet's systemd unit does: starts it once kubeadm has configured it, and restarts it."""


class KubeadmNode(KubeNode):
    archives = Path("/var/lib/images")
    kubelet_drop_ins = _DROP_INS
    _writable = ("usr",)  # kubeadm's pods create the directories that they mount

    def _programs(self) -> dict[str, Path]:
        return {name: program(name, "kubeadm") for name in ("kubeadm", "kubelet", "etcd")}

    def _configuration(self, joins: KubeNode | None, dns: str | None) -> dict[Path, str]:
        if self._settings.config or (self._settings.role == "server") != (joins is None):
            raise ValueError("a kubeadm cluster has one server, and takes no settings of k3s")
        if joins is None:
            documents = self._first_documents(dns)
        else:
            token = {
                "apiServerEndpoint": joins.api_endpoint,
                "token": _TOKEN,
                "unsafeSkipCAVerification": True,
            }
            documents = [self._own_document("JoinConfiguration") | {"discovery": {"bootstrapToken": token}}]
        # The kubelet does not start without the directory.
        return {_CONFIG: yaml.safe_dump_all(documents), _DROP_INS / "empty": ""}

    def _own_document(self, kind: str) -> dict[str, Any]:
        settings = self._settings
        labels = [f"node-labels={','.join(settings.labels)}"] if settings.labels else []
        taints = (re.split("[=:]", one) for one in settings.taints)
        registration = {
            "name": self.name,
            "criSocket": f"unix://{self.runtime.socket}",
            # An empty list also lets the server run the tests' pods.
            "taints": [{"key": key, "value": value, "effect": effect} for key, value, effect in taints],
            "kubeletExtraArgs": _arguments([f"node-ip={self.address}", *labels, *settings.all_kubelet_flags]),
        }
        # The preflight checks ask for systemd and for the host's kernel settings.
        return {
            "apiVersion": _API,
            "kind": kind,
            "nodeRegistration": registration,
            "skipPhases": ["preflight"],
        }

    def _first_documents(self, dns: str | None) -> list[dict[str, Any]]:
        first = self._own_document("InitConfiguration")
        first["skipPhases"].append("addon/coredns")
        first["bootstrapTokens"] = [{"token": _TOKEN}]
        first["localAPIEndpoint"] = {"advertiseAddress": self.address, "bindPort": API_PORT}
        # On a busy machine, a leader would lose its lease and exit.
        alone = {"extraArgs": _arguments(["leader-elect=false"])}
        cluster = {
            "apiVersion": _API,
            "kind": "ClusterConfiguration",
            "kubernetesVersion": f"v{KUBERNETES}",
            "imageRepository": f"{HOST}/{_REPOSITORY}",
            "etcd": {"external": {"endpoints": [_ETCD]}},
            "networking": {"serviceSubnet": "fd43::/112" if self.namespace.is_ipv6 else "10.43.0.0/16"},
            "apiServer": {"extraArgs": _arguments(self._settings.api_server_flags)},
            "controllerManager": alone,
            "scheduler": alone,
        }
        kubelets = {
            "apiVersion": "kubelet.config.k8s.io/v1beta1",
            "kind": "KubeletConfiguration",
            "cgroupDriver": "cgroupfs",
            "clusterDNS": [dns],
            "resolvConf": "/etc/resolv.conf",
        }
        proxies = {
            "apiVersion": "kubeproxy.config.k8s.io/v1alpha1",
            "kind": "KubeProxyConfiguration",
            # These limits would change for the whole host.
            "conntrack": {"maxPerCore": 0, "min": 0},
        }
        return [first, cluster, kubelets, proxies]

    def _begin_kubernetes(self) -> None:
        is_server = self._settings.role == "server"
        if is_server:
            urls = (f"--listen-client-urls={_ETCD}", f"--advertise-client-urls={_ETCD}")
            self.machine.start("etcd", "etcd", "--data-dir=/var/lib/lab-etcd", *urls)
        if not self.machine.path(_KUBELET_CONFIG).exists():
            self.machine.start("kubeadm", "kubeadm", "init" if is_server else "join", f"--config={_CONFIG}")
        self.start_kubelet()

    def start_kubelet(self) -> None:
        self.machine.start("kubelet", "sh", "-c", _KUBELET_UNIT)

    def start_kubernetes(self) -> None:
        self._start_containerd()
        self._begin_kubernetes()

    def stop_kubernetes(self) -> None:
        self.machine.stop("kubelet")
        self.machine.stop("containerd")
        if self._settings.role == "server":
            # It is a pod, and this machine's only process of that name.
            self.machine.run("pkill", "-KILL", "--exact", "kube-apiserver")
            self.machine.stop("etcd")

    def kubeconfig(self) -> str:
        return self.machine.path(_FILES / "admin.conf").read_text()

    def pull(self, reference: str) -> None:
        if error := kubelet.pull(self._as_lab_node(), reference).error:
            raise CommandError(["PullImage", reference], 1, error)

    def remove_image(self, reference: str) -> None:
        kubelet.remove(self._as_lab_node(), reference)

    def _as_lab_node(self) -> SimpleNamespace:
        # conda-forge has no crictl, so the test itself calls CRI.
        return SimpleNamespace(containerd=SimpleNamespace(socket=self.machine.path(self.runtime.socket)))


def _arguments(flags: Sequence[str]) -> list[dict[str, str]]:
    return [{"name": name, "value": value} for name, _, value in (one.partition("=") for one in flags)]


def system_images() -> Iterator[tuple[Artifact, str, str]]:
    """Yield the images of kubeadm's pods, each with its repository and tag."""
    for name in (*CONTROL_PLANE, "kube-proxy"):
        files = {Path("/usr/local/bin", name): program(name, "kubeadm")}
        # The programs are static, but name the dynamic loader all the same.
        files |= _iptables() if name == "kube-proxy" else libraries(program("true"))
        yield files_image(files), f"{_REPOSITORY}/{name}", f"v{KUBERNETES}"


def _iptables() -> dict[Path, Path]:
    """Return the files of the host's iptables, by their path in an image."""
    multi = program("iptables")
    names = (f"{family}{verb}" for family in ("iptables", "ip6tables") for verb in ("", "-save", "-restore"))
    extensions = [*Path("/usr/lib").glob("*/xtables/*.so")]
    programs = {Path("/usr/sbin", name): multi for name in names}
    return programs | {one: one for one in extensions} | libraries(multi, *extensions)
