"""Builds the guest's disk: the Debian of scripts/make guest, the installed mirror, and the test programs."""

import shutil
from collections.abc import Mapping
from pathlib import Path

from lab.containerd import TOOLS
from lab.process import run

DEBIAN = TOOLS / "guest/root"
CHECKOUT = Path("/srv/spegel-gossip")
"""Where the guest has its copy of this repository."""

PYTHON_PREFIX = Path("/opt/python")

ROOT = Path(__file__).resolve().parents[2]
_SOURCES = (
    "pyproject.toml",
    "hatch_build.py",
    "README.md",
    "LICENSE",
    "spegel_gossip",
    "plugin",
    "deploy",
    "scripts",
    "tests",
)
_BUILD_TIMEOUT = 1800


def kernel() -> Path:
    (path,) = DEBIAN.glob("boot/vmlinuz-*")
    return path


def build(directory: Path, files: Mapping[Path, Path]) -> Path:
    """Write a disk image with these further files or directories of the host, by their path in the guest."""
    upper = directory / "upper"
    sources = {CHECKOUT / name: ROOT / name for name in _SOURCES}
    for target, source in (sources | {PYTHON_PREFIX: TOOLS / "guest/python"} | dict(files)).items():
        copy = upper / target.relative_to("/")
        copy.parent.mkdir(parents=True, exist_ok=True)
        run("cp", "-a", str(source), str(copy))
    script = (Path(__file__).with_name("disk.sh"), DEBIAN, directory, CHECKOUT)
    run("unshare", "--mount", "sh", *map(str, script), timeout=_BUILD_TIMEOUT)
    shutil.rmtree(upper)
    return directory / "disk.img"
