"""What the scripts have built: the container image, the previous release, and the lock files."""

import platform
import re
from pathlib import Path

from lab.absent import not_run
from lab.node import MIRROR_PORT, PEER_PORT, STATUS_PORT
from spegel_gossip.version import __version__

_ROOT = Path(__file__).resolve().parents[3]
_DIST = _ROOT / "dist"
_PREVIOUS = _ROOT / ".tools" / "previous"
_ARCHITECTURES = {"x86_64": "amd64", "aarch64": "arm64"}

PREVIOUS_MIRROR_PORT = 29500
PREVIOUS_PEER_PORT = 29501


def image_archive() -> Path:
    """Return the OCI archive for this CPU architecture. Calls `not_run` if it has not been built."""
    path = _DIST / f"spegel-gossip-{__version__}-{_ARCHITECTURES[platform.machine()]}.tar"
    if not path.exists():
        not_run(f"there is no {path}: scripts/image builds it")
    return path


def previous_release() -> Path:
    """Return the previous release's source tree, with its package in `site`, or call `not_run`."""
    if not (_PREVIOUS / ".commit").exists():
        not_run(f"there is no {_PREVIOUS}: scripts/make previous exports it")
    return _PREVIOUS


def previous_mirror(*, has_own_ports: bool = False) -> dict[str, str]:
    """Return the environment in which a lab node runs the previous release, by default on the lab's ports.

    The status port is always the lab's, because the lab reads a node's readiness there.
    """
    ports = {"STATUS": f"127.0.0.1:{STATUS_PORT}"}
    if not has_own_ports:
        ports |= {"REGISTRY": f"127.0.0.1:{MIRROR_PORT}", "PEER": f"[::]:{PEER_PORT}"}
    listeners = {f"SPEGEL_GOSSIP_{name}_LISTEN": address for name, address in ports.items()}
    return {"PYTHONPATH": str(previous_release() / "site"), **listeners}


def previous_image_archive() -> Path:
    """Return the previous release's OCI archive, or call `not_run`."""
    archives = sorted(previous_release().glob("dist/*.tar"))
    if not archives:
        not_run(f"there is no image in {_PREVIOUS}: scripts/make previous image builds it")
    return archives[0]


def splitting_containerd() -> Path:
    """Return the containerd that is patched to split a `config_path` list, or call `not_run`."""
    path = _ROOT / ".tools/splitting-containerd/containerd"
    if not path.exists():
        not_run(f"there is no {path}: scripts/make splitting-containerd builds it")
    return path


def locked(path: str) -> dict[str, str]:
    """Return the version of each Python package in a lock file of the checkout."""
    return dict(re.findall(r"^(\S+)==(\S+)", (_ROOT / path).read_text(), re.MULTILINE))
