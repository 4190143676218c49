"""The image build behind scripts/image. It needs no privileges, and runs none of the image's programs."""

from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]

PYTHON_VERSION = "3.15"
PYTHON = f"python{PYTHON_VERSION}"
PREFIX = "usr/local"
STDLIB = f"{PREFIX}/lib/{PYTHON}"

GLIBC_MINOR = 36
"""Debian 12 has glibc 2.36."""

MACHINES = {"amd64": "x86_64", "arm64": "aarch64"}
"""The architectures as OCI and Debian name them, and as wheels do."""


class BuildError(Exception):
    """The build cannot continue. The message says what to do."""


def step(text: str) -> None:
    print(f"==> {text}", flush=True)  # noqa: T201
