"""Checks the contents of the image that scripts/image built. tests/kube runs the image."""

import io
import json
import stat
import subprocess
import tarfile
import tempfile
import tomllib
from collections.abc import Iterator
from typing import Any

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from image.programs import IMPORT_EVERYTHING, LIST_MISSING_FEATURES, PYTHON, READ_FROM_THE_PAGE_CACHE, ROOT
from kubectl_spegel_gossip import session
from kubelab.archives import read_archive
from lab.built import image_archive, locked
from lab.images import Artifact
from lab.process import run
from spegel_gossip.version import __version__

MAX_COMPRESSED_BYTES = 45_000_000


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


@pytest.fixture(scope="module")
def root(image: Artifact) -> Iterator[str]:
    """The unpacked image. It is not in /tmp, because a tmpfs refuses reads that must not wait."""
    with tempfile.TemporaryDirectory(dir="/var/tmp") as directory:
        for layer in image.blobs[1:]:
            subprocess.run(["tar", "-xzC", directory], input=layer.head, check=True)
        yield directory


def test_the_image_is_small_and_runs_unprivileged(image: Artifact) -> None:
    config: dict[str, Any] = json.loads(image.blobs[0].head)

    assert image_archive().stat().st_size < MAX_COMPRESSED_BYTES
    assert config["config"]["User"] == "65532:65532"


def test_the_image_has_no_shell_and_no_setuid_files(files: dict[str, int]) -> None:
    folders = ("bin/", "sbin/", "usr/bin/", "usr/sbin/", "usr/local/bin/")
    programs = {path for path, mode in files.items() if mode & stat.S_IXUSR and path.startswith(folders)}

    assert programs == {"usr/local/bin/python3.15", "usr/local/bin/spegel-gossip"}
    rights = stat.S_ISUID | stat.S_ISGID | stat.S_IWOTH
    assert not [path for path, mode in files.items() if mode & rights]


def test_nothing_that_the_program_imports_was_pruned(root):
    run("chroot", root, PYTHON, "-Ic", IMPORT_EVERYTHING, timeout=200)

    assert run("chroot", root, "/usr/local/bin/spegel-gossip", "version").strip() == __version__
    assert run("chroot", root, session.PYTHON, "-V").startswith("Python 3.15.")


def test_cached_bytes_are_read_without_a_thread(root):
    assert run("chroot", root, PYTHON, "-Ic", READ_FROM_THE_PAGE_CACHE).strip() == "cached"


def test_no_fallback_hides_a_missing_feature(root):
    assert run("chroot", root, PYTHON, "-Ic", LIST_MISSING_FEATURES).strip() == "[]"


def test_the_image_names_its_debian_release_for_scanners(files):
    assert {"usr/lib/os-release", "etc/debian_version", "var/lib/dpkg/status.d/libc6"} <= set(files)


@pytest.fixture(scope="module")
def document():
    return json.loads(run("sh", str(ROOT / "scripts" / "make"), "sbom", str(image_archive())))


def test_the_python_packages_are_exactly_the_locked_ones(document):
    python = [one for one in document["components"] if one["purl"].startswith("pkg:pypi/")]

    installed = {canonicalize_name(one["name"]): one["version"] for one in python}

    assert installed == locked("deploy/requirements.txt") | {"spegel-gossip": __version__}


@pytest.mark.parametrize(
    ("lock", "table", "key"),
    [("requirements.txt", "project", "dependencies"), ("build-requirements.txt", "build-system", "requires")],
)
def test_the_locked_versions_are_within_the_declared_ranges(lock, table, key):
    versions = locked(f"deploy/{lock}")

    for wanted in map(Requirement, tomllib.loads((ROOT / "pyproject.toml").read_text())[table][key]):
        version = versions.get(canonicalize_name(wanted.name))
        assert version, f"{wanted} is missing: run scripts/make locks"
        assert version in wanted.specifier, f"{wanted} is locked at {version}: run scripts/make locks"


def test_the_sbom_lists_the_installed_packages(document) -> None:
    assert document["bomFormat"] == "CycloneDX"
    listed = {entry["name"]: entry for entry in document["components"]}
    assert listed["spegel-gossip"]["version"] == __version__
    assert listed["spegel-gossip"]["licenses"] == [{"expression": "Apache-2.0"}]
    assert listed["trio"]["purl"].startswith("pkg:pypi/trio@")
    assert listed["libc6"]["purl"].startswith("pkg:deb/debian/libc6@")
    assert listed["openssl"]["purl"].startswith("pkg:conda/openssl@")
    references = [entry["bom-ref"] for entry in document["components"]]
    assert len(references) == len(set(references))
