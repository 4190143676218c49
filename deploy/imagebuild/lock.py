"""The lock files of the image's system packages, and which versions of Debian's packages the image gets."""

import hashlib
from collections.abc import Collection, Iterable, Sequence
from pathlib import Path

from debian.debian_support import Version

from imagebuild import ROOT, BuildError, step
from imagebuild.archives import REMEDY, Archive, Package

LOCK = ROOT / "deploy" / "debian-packages.txt"


class SupersededError(BuildError):
    """Debian has removed a package's file, as it does after an update."""


def read_lock(architecture: str, path: Path = LOCK) -> list[Package]:
    lines = path.read_text("utf-8").splitlines()
    return [Package(*line.split()) for line in lines if line.startswith(f"{architecture} ")]


def write_lock(packages: Iterable[Package], path: Path = LOCK) -> None:
    header = "# Written by scripts/make locks: architecture, name, version, path in the archive, SHA-256."
    path.write_text("\n".join([header, *map(" ".join, sorted(packages)), ""]), "utf-8")


def check_hash(package: Package, content: bytes, *, lock: Path, remedy: str) -> None:
    if hashlib.sha256(content).hexdigest() != package.sha256:
        raise BuildError(f"{package.path} does not match its hash in deploy/{lock.name}. {remedy}")


def newest(archive: Archive, names: Collection[str]) -> list[Package]:
    # Of two equal versions, the one in the main archive stays there for longer.
    listed = sorted(archive.versions(names), key=lambda one: (Version(one.version), "pool/main/" in one.path))
    found = {package.name: package for package in listed}
    if missing := sorted(set(names) - set(found)):
        raise BuildError(f"the Debian mirror lacks {', '.join(missing)} for {archive.architecture}. {REMEDY}")
    return sorted(found.values())


def download(archive: Archive, locked: Sequence[Package]) -> dict[str, bytes]:
    """Return the files of the locked packages, by name.

    If one is gone, all give way to their newest versions, because they depend on each other. That needs
    Debian's signature: a mirror could otherwise choose the image's content by withholding a file.
    """
    try:
        return {package.name: _verified(archive, package) for package in locked}
    except SupersededError as exc:
        if not archive.checks_signatures:
            raise
        step(f"warning: {exc} Until then, builds use the newest packages that Debian has signed.")
    successors = newest(archive, [package.name for package in locked])
    return {package.name: _verified(archive, package) for package in successors}


def _verified(archive: Archive, package: Package) -> bytes:
    content = archive.download(package)
    if content is None:
        raise SupersededError(
            f"the Debian mirror no longer has {package.name} {package.version}. "
            "Run `scripts/make locks debian` to lock its successor."
        )
    check_hash(package, content, lock=LOCK, remedy=REMEDY)
    return content
