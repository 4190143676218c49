"""Locates the cluster's executables, which scripts/make k3s builds into .tools/ or Debian provides."""

import shutil
from pathlib import Path

from lab.containerd import TOOLS

K3S = "1.35.1"
COREDNS = "1.12.3"
HELM = "3.18.4"
SPEGEL = "0.8.1"

_BUILT = {
    "k3s": f"k3s-{K3S}",
    "kubectl": f"k3s-{K3S}",
    "containerd-shim-runc-v2": f"k3s-{K3S}",
    "coredns": f"lab-coredns-{COREDNS}",
    "helm": f"helm-{HELM}",
    "pause": "pause",
    "spegel": f"spegel-{SPEGEL}",
}
_DEBIAN = {"ctr": "containerd"}
_CNI_DIRECTORIES = (Path("/opt/cni/bin"), Path("/usr/lib/cni"))


class ProgramMissingError(RuntimeError):
    """A program is not on this machine; the message says how to get it."""


def program(name: str) -> Path:
    """Return the path of a program.

    Raises:
        ProgramMissingError: the program is not installed.
    """
    if name in _BUILT:
        path = TOOLS / _BUILT[name] / name
        if path.exists():
            return path
        target = name if name in {"helm", "spegel"} else "k3s"
        raise ProgramMissingError(f"{name} is not in .tools/: scripts/make {target} builds it")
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
