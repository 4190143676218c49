"""Access to Debian's archive: through apt if the host has it and Debian's keys, and otherwise by HTTPS."""

import lzma
import os
import shutil
import subprocess
import tempfile
from collections.abc import Collection, Iterable
from pathlib import Path
from typing import NamedTuple, Protocol

from debian.deb822 import Deb822
from packageurl.contrib.purl2url import get_download_url

from imagebuild import BuildError
from imagebuild.downloads import fetch, mirror_url

SUITES = {"bookworm": "", "bookworm-updates": "", "bookworm-security": "-security"}
"""Each suite, with the suffix that turns the mirror's URL into that of the suite's archive."""

KEYRING = Path("/usr/share/keyrings/debian-archive-keyring.gpg")
REMEDY = "Check your network and https_proxy, or set DEBIAN_MIRROR to the URL of another Debian mirror."


class Package(NamedTuple):
    architecture: str
    name: str
    version: str
    path: str
    sha256: str


class Archive(Protocol):
    architecture: str
    checks_signatures: bool

    def versions(self, names: Collection[str]) -> list[Package]:
        """Return all versions of these packages that the archive's indexes list."""

    def download(self, package: Package) -> bytes | None:
        """Return a package's file, or None if the archive does not have it."""


def open_archive(architecture: str, work: Path) -> Archive:
    default = get_download_url("pkg:deb/debian/base-files@12?arch=all").partition("/pool/")[0]  # type: ignore[no-untyped-call]
    mirror = mirror_url("DEBIAN_MIRROR", default)
    if shutil.which("apt-get") and KEYRING.exists():
        return AptArchive(mirror, architecture, work / f"apt-{architecture}")
    return HttpArchive(mirror, architecture)


class AptArchive:
    """Runs apt with the host's network settings, but with its own sources and state, so it needs no root."""

    checks_signatures = True

    def __init__(self, mirror: str, architecture: str, state: Path) -> None:
        self.architecture = architecture
        self._state = state
        for name in ("lists/partial", "archives/partial", "empty"):
            (state / name).mkdir(parents=True)
        (state / "sources.list").write_text(
            "".join(
                f"deb [signed-by={KEYRING} target=Packages] {mirror}{suffix} {suite} main\n"
                for suite, suffix in SUITES.items()
            )
        )
        (state / "apt.conf").write_text(
            "#clear APT;\n"
            f'APT {{ Architecture "{architecture}"; Architectures "{architecture}"; Sandbox::User ""; }};\n'
            f'Dir::State "{state}" {{ lists "lists"; status "{os.devnull}"; }};\n'
            f'Dir::Cache "{state}" {{ archives "archives"; pkgcache "cache.bin"; srcpkgcache ""; }};\n'
            f'Dir::Etc {{ sourcelist "{state}/sources.list"; sourceparts "{state}/empty"; }};\n'
            # A failed index is only a warning by default, and `#clear` would undo the flag --error-on.
            'APT::Update::Error-Mode "any";\n'
            'Acquire { Retries "3"; GzipIndexes "false"; };\n'
        )
        self._apt("apt-get", "update")

    def versions(self, names: Collection[str]) -> list[Package]:
        return _parse(self._apt("apt-cache", "show", *names).split("\n\n"), names, self.architecture)

    def download(self, package: Package) -> bytes | None:
        if package.version not in {listed.version for listed in self.versions([package.name])}:
            return None
        with tempfile.TemporaryDirectory(dir=self._state) as directory:
            self._apt("apt-get", "download", f"{package.name}={package.version}", cwd=directory)
            return next(Path(directory).iterdir()).read_bytes()

    def _apt(self, *argv: str, cwd: str | None = None) -> str:
        command = [*argv, f"--config-file={self._state}/apt.conf"]
        done = subprocess.run(command, cwd=cwd, capture_output=True, encoding="utf-8", check=False)  # noqa: S603
        if done.returncode:
            raise BuildError(f"`{argv[0]} {argv[1]}` failed:\n{done.stderr}{REMEDY}")
        return done.stdout


class HttpArchive:
    checks_signatures = False

    def __init__(self, mirror: str, architecture: str) -> None:
        self.architecture = architecture
        self._mirror = mirror

    def versions(self, names: Collection[str]) -> list[Package]:
        found = []
        for suite, suffix in SUITES.items():
            url = f"{self._mirror}{suffix}/dists/{suite}/main/binary-{self.architecture}/Packages.xz"
            try:
                index = lzma.decompress(fetch(url, remedy=REMEDY) or b"").decode()
            except lzma.LZMAError as exc:
                raise BuildError(f"there is no package index at {url}. {REMEDY}") from exc
            found += _parse(index.split("\n\n"), names, self.architecture)
        return found

    def download(self, package: Package) -> bytes | None:
        suffix = "-security" if package.path.startswith("pool/updates/") else ""
        return fetch(f"{self._mirror}{suffix}/{package.path}", remedy=REMEDY)


def _parse(paragraphs: Iterable[str], names: Collection[str], architecture: str) -> list[Package]:
    first_lines = tuple(f"Package: {name}\n" for name in names)
    return [
        Package(architecture, fields["Package"], fields["Version"], fields["Filename"], fields["SHA256"])
        for fields in (Deb822(text) for text in paragraphs if text.startswith(first_lines))
    ]
