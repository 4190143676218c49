"""The distributions of Kubernetes that the lab runs."""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace

from kubelab.k3s import K3sNode
from kubelab.kubeadm import KubeadmNode, system_images
from kubelab.node import KubeNode
from kubelab.programs import SHIM
from kubelab.runtime import EMBEDDED, STOCK
from lab.images import Artifact


@dataclass(frozen=True, kw_only=True)
class Platform:
    name: str
    """Its target of scripts/make."""

    node: type[KubeNode]
    containerd: str
    """The containerd that it usually comes with."""

    programs: Sequence[str]
    """What it needs besides the programs that every platform needs."""

    images: Callable[[], Iterable[tuple[Artifact, str, str]]] = tuple
    """Returns the images of its own pods, each with its repository and tag."""

    is_ipv6: bool = False
    """Whether every address but the loopback's is IPv6."""


K3S = Platform(name="k3s", node=K3sNode, containerd=EMBEDDED, programs=("k3s", SHIM, "ipset"))
KUBEADM = Platform(
    name="kubeadm", node=KubeadmNode, containerd=STOCK, programs=("kubeadm", "etcd"), images=system_images
)
PLATFORMS = {"k3s": K3S, "kubeadm": KUBEADM, "kubeadm-ipv6": replace(KUBEADM, is_ipv6=True)}
