"""conda-forge's packages, which give the image its Python. Debian's stable releases have older ones."""

import io
import json
import os
import shutil
import subprocess
import tarfile
import zipfile
from collections.abc import Collection, Iterable
from pathlib import Path

from packageurl.contrib.purl2url import get_download_url

from imagebuild import GLIBC_MINOR, PYTHON_VERSION, ROOT, BuildError
from imagebuild.archives import Package
from imagebuild.downloads import fetch, mirror_url
from imagebuild.lock import check_hash
from imagebuild.tree import Tree

LOCK = ROOT / "deploy" / "conda-packages.txt"
PLATFORMS = {"amd64": "linux-64", "arm64": "linux-aarch64"}
REMEDY = "Check your network and https_proxy, or set CONDA_FORGE_MIRROR to the URL of a copy of that channel."


def channel() -> str:
    example = "pkg:conda/python@3?build=0&channel=conda-forge&subdir=noarch&type=conda"
    return mirror_url("CONDA_FORGE_MIRROR", get_download_url(example).partition("/noarch/")[0])  # type: ignore[no-untyped-call]


def newest(architecture: str, names: Collection[str], work: Path) -> list[Package]:
    """Return the newest versions of these packages that work with the image's Python."""
    if not shutil.which("micromamba"):
        raise BuildError("micromamba is missing. Install it, and run this again.")
    command = [
        *("micromamba", "create", "--dry-run", "--json", f"--prefix={work}/conda", "--override-channels"),
        *(f"--channel={channel()}", f"--platform={PLATFORMS[architecture]}", f"python={PYTHON_VERSION}"),
    ]
    environment = os.environ | {"CONDA_OVERRIDE_GLIBC": f"2.{GLIBC_MINOR}"}
    done = subprocess.run(command, env=environment, capture_output=True, encoding="utf-8", check=False)  # noqa: S603
    if done.returncode:
        raise BuildError(f"`micromamba create` failed:\n{done.stdout}{done.stderr}{REMEDY}")
    return [
        Package(architecture, one["name"], one["version"], f"{one['subdir']}/{one['fn']}", one["sha256"])
        for one in json.loads(done.stdout)["actions"]["LINK"]
        if one["name"] in names
    ]


def download(locked: Iterable[Package]) -> dict[str, bytes]:
    """Return the files of the locked packages, by name."""
    files, url = {}, channel()
    for package in locked:
        if (content := fetch(f"{url}/{package.path}", remedy=REMEDY)) is None:
            raise BuildError(f"{url} does not have {package.path}. {REMEDY}")
        check_hash(package, content, lock=LOCK, remedy=REMEDY)
        files[package.name] = content
    return files


def unpack(content: bytes) -> Tree:
    """Return a package's files, with its metadata under `info/`."""
    tree = Tree()
    with zipfile.ZipFile(io.BytesIO(content)) as package:
        for name in package.namelist():
            if name.endswith(".tar.zst"):
                with tarfile.open(fileobj=io.BytesIO(package.read(name))) as archive:
                    tree |= Tree.from_tar(archive)
    return tree
