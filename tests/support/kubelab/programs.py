"""Locates the cluster's executables, which scripts/make puts into .tools/ or Debian provides."""

import os
import shutil
from pathlib import Path

from lab.containerd import NEWEST, TOOLS

K3S = "1.35.1"
_PACKAGED_KUBERNETES = "1.34.3"
KUBERNETES = os.environ.get("KUBERNETES_VERSION", _PACKAGED_KUBERNETES)
"""The version that kubeadm sets up. `scripts/test kubeadm VERSION` chooses another than conda-forge's."""

COREDNS = "1.12.3"
HELM = "3.18.5"
SPEGEL = "0.8.3"
HELM_CONTROLLER = "1.6.1"
ARGO_CD = "3.4.3"
CILIUM = "1.20.6"
SHIM = "containerd-shim-runc-v2"
CONTROL_PLANE = ("kube-apiserver", "kube-controller-manager", "kube-scheduler")

_UPSTREAM = ("kubeadm", "kubelet", "kubectl", "kube-proxy", *CONTROL_PLANE)
_PLATFORMS_OWN = {
    "k3s": {**dict.fromkeys(("k3s", "kubectl", SHIM), f"k3s-{K3S}"), "coredns": f"lab-coredns-{COREDNS}"},
    "kubeadm": {
        **dict.fromkeys(_UPSTREAM, f"kubernetes-{KUBERNETES}/bin"),
        **dict.fromkeys(("helm", "coredns"), f"kubernetes-{_PACKAGED_KUBERNETES}/bin"),
        SHIM: f"shim-{NEWEST}",
    },
    "cilium": dict.fromkeys(
        ("cilium-agent", "cilium-operator-generic", "cilium-cni", "bpf"), f"cilium-{CILIUM}"
    ),
    "flux": {"helm-controller": f"flux-helm-controller-{HELM_CONTROLLER}"},
    "argocd": dict.fromkeys(("argocd", "redis-server"), f"argocd-{ARGO_CD}/bin"),
}
"""For each platform, the directories in .tools/ of the programs that its target of scripts/make provides."""

_TARGETS = {"helm": f"helm3-{HELM}", "pause": "pause", "spegel": f"spegel-{SPEGEL}", "cosign": "cosign/bin"}
"""The directories of the programs that have a target of their own."""

_DEBIAN = {"ctr": "containerd", "etcd": "etcd-server"}
_CNI_DIRECTORIES = (Path("/opt/cni/bin"), Path("/usr/lib/cni"))


class ProgramMissingError(RuntimeError):
    """A program is not on this machine; the message says how to get it."""


def program(name: str, platform: str = "k3s") -> Path:
    """Return the path of a program, in the build that a platform uses.

    Raises:
        ProgramMissingError: the program is not installed.
    """
    for target, directories in ((platform, _PLATFORMS_OWN[platform]), (name, _TARGETS)):
        if name in directories:
            path = TOOLS / directories[name] / name
            if path.exists():
                return path
            raise ProgramMissingError(f"{name} is not in .tools/: scripts/make {target} provides it")
    found = shutil.which(name)
    if found is None:
        raise ProgramMissingError(f"{name} is not installed: apt-get install {_DEBIAN.get(name, name)}")
    return Path(found).resolve()


def cni_directory() -> Path:
    """Return the directory of the CNI plugins.

    Raises:
        ProgramMissingError: the plugins are not installed.
    """
    for directory in _CNI_DIRECTORIES:
        if (directory / "bridge").exists():
            return directory
    raise ProgramMissingError("no CNI plugins: apt-get install containernetworking-plugins")
