"""What the scripts have built: the container image, the previous release, and the lock files."""

import platform
import re
from pathlib import Path

from lab.absent import not_run
from spegel_gossip.version import __version__

_ROOT = Path(__file__).resolve().parents[3]
_DIST = _ROOT / "dist"
_PREVIOUS = _ROOT / ".tools" / "previous"
_ARCHITECTURES = {"x86_64": "amd64", "aarch64": "arm64"}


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


def previous_mirror() -> dict[str, str]:
    """Return the environment in which a lab node runs the previous release."""
    return {"PYTHONPATH": str(previous_release() / "site")}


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
