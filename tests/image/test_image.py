"""Checks the contents of the image that scripts/image built. tests/kube runs the image."""

import io
import json
import re
import stat
import tarfile
import tomllib
from pathlib import Path
from typing import Any

import pytest

from kubelab.archives import read_archive
from lab.built import image_archive
from lab.images import Artifact
from lab.process import run
from spegel_gossip.version import __version__

MAX_COMPRESSED_BYTES = 60_000_000
ROOT = Path(__file__).resolve().parents[2]


@pytest.fixture(scope="module")
def image() -> Artifact:
    return read_archive(image_archive())


@pytest.fixture(scope="module")
def files(image: Artifact) -> dict[str, int]:
    """The mode of every file, by path."""
    _, *layers = image.blobs
    found = {}
    for layer in layers:
        with tarfile.open(fileobj=io.BytesIO(layer.head)) as archive:
            found |= {entry.name: entry.mode for entry in archive if entry.isfile()}
    return found


def test_the_image_is_small_and_runs_unprivileged(image: Artifact) -> None:
    config: dict[str, Any] = json.loads(image.blobs[0].head)

    assert image_archive().stat().st_size < MAX_COMPRESSED_BYTES
    assert config["config"]["User"] == "65532:65532"


def test_the_image_has_no_shell_and_no_setuid_files(files: dict[str, int]) -> None:
    folders = ("bin/", "sbin/", "usr/bin/", "usr/sbin/", "usr/local/bin/")
    programs = {path for path, mode in files.items() if mode & stat.S_IXUSR and path.startswith(folders)}

    assert programs == {"usr/bin/python3.11", "usr/local/bin/spegel-gossip"}
    rights = stat.S_ISUID | stat.S_ISGID | stat.S_IWOTH
    assert not [path for path, mode in files.items() if mode & rights]


def test_the_sbom_lists_the_installed_packages() -> None:
    document = json.loads(run("sh", str(ROOT / "scripts" / "sbom"), str(image_archive())))

    assert document["bomFormat"] == "CycloneDX"
    listed = {entry["name"]: entry for entry in document["components"]}
    assert listed["spegel-gossip"]["version"] == __version__
    assert listed["spegel-gossip"]["licenses"] == [{"expression": "Apache-2.0"}]
    assert listed["trio"]["purl"].startswith("pkg:pypi/trio@")
    assert listed["libc6"]["purl"].startswith("pkg:deb/debian/libc6@")
    assert "aiohttp" not in listed
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    names = {name.lower().replace("_", "-") for name in listed}
    assert {re.split(r"[\[>=]", requirement)[0] for requirement in project["dependencies"]} <= names
    references = [entry["bom-ref"] for entry in document["components"]]
    assert len(references) == len(set(references))
