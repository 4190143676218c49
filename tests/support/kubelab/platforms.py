"""The distributions of Kubernetes that the lab runs."""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace

from installer.new_nodes import FLAGS
from kubelab import programs
from kubelab.cilium import CiliumNode
from kubelab.k3s import K3sNode
from kubelab.kubeadm import KubeadmNode, system_images
from kubelab.node import KubeNode
from kubelab.runtime import EMBEDDED, STOCK
from lab.images import Artifact


@dataclass(frozen=True, kw_only=True)
class Platform:
    name: str
    """Its target of scripts/make."""

    version: str
    """Its version of Kubernetes."""

    node: type[KubeNode]
    containerd: str
    """The containerd that it usually comes with."""

    programs: Sequence[str]
    """What it needs besides the programs that every platform needs."""

    images: Callable[[], Iterable[tuple[Artifact, str, str]]] = tuple
    """Returns the images of its own pods, each with its repository and tag."""

    network: str = "bridge"
    """Its network plugin, `bridge` or `cilium`."""

    is_ipv6: bool = False
    """Whether every address but the loopback's is IPv6."""

    def is_at_least(self, release: str) -> bool:
        """Whether its Kubernetes is of this release, such as 1.35, or of a later one."""
        return [*map(int, self.version.split("."))] >= [*map(int, release.split("."))]


K3S = Platform(
    name="k3s",
    version=programs.K3S,
    node=K3sNode,
    containerd=EMBEDDED,
    programs=("k3s", programs.SHIM, "ipset"),
)
KUBEADM = Platform(
    name="kubeadm",
    version=programs.KUBERNETES,
    node=KubeadmNode,
    containerd=STOCK,
    programs=("kubeadm", "etcd"),
    images=system_images,
)
CILIUM = replace(
    KUBEADM, node=CiliumNode, network="cilium", programs=(*KUBEADM.programs, "clang-19", "bpftool")
)
PLATFORMS = {
    "k3s": K3S,
    "kubeadm": KUBEADM,
    "kubeadm-ipv6": replace(KUBEADM, is_ipv6=True),
    "kubeadm-cilium": CILIUM,
}

POLICY_FLAGS = () if KUBEADM.is_at_least("1.36") else tuple(flag.removeprefix("--") for flag in FLAGS.split())
"""What an API server needs for MutatingAdmissionPolicy. The stable API needs nothing."""
