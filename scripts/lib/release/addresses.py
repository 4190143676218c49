"""Where a release is published."""

import re
from dataclasses import dataclass
from urllib.parse import urlsplit

from release import ReleaseError

GITHUB = "https://github.com"
_GITHUB_HOSTS = {"github.com", "www.github.com", "ssh.github.com"}
_SCHEMES = {"https", "http", "ssh", "git", "git+ssh"}
_HOST = re.compile(r"[a-z0-9]([a-z0-9.-]*[a-z0-9])?(:[0-9]+)?")
_PATH = re.compile(
    r"/(?P<account>[a-z0-9]+(?:(?:_|-+)[a-z0-9]+)*)/(?P<name>[\w.-]*[\w-]\.*)", re.ASCII | re.IGNORECASE
)
"""The account becomes part of the image's name, so it must follow the rules for such names too."""


@dataclass(frozen=True)
class Repository:
    server: str
    account: str
    name: str

    @property
    def url(self) -> str:
        return f"{self.server}/{self.account}/{self.name}"


def parse_repository(text: str) -> Repository:
    """Read an address that `git clone` takes, or one without its scheme.

    The error does not repeat the address, which may contain a token.
    """
    refusal = ReleaseError(
        f"that is not the URL of a repository. Write {GITHUB}/ACCOUNT/REPOSITORY, or "
        "git@github.com:ACCOUNT/REPOSITORY.git, with nothing after the repository's name."
    )
    text = text.strip()
    if "://" not in text:
        text = f"ssh://{text.replace(':', '/', 1).replace('//', '/', 1)}"
    try:
        parts = urlsplit(text)
        host, port = parts.hostname or "", parts.port
    except ValueError:
        raise refusal from None
    path = _PATH.fullmatch(re.sub(r"(?i)(\.git)?/*$", "", parts.path))
    if not (path and parts.scheme in _SCHEMES and _HOST.fullmatch(host)) or re.search(r"[\s?#]", text):
        raise refusal
    if host in _GITHUB_HOSTS:
        server = GITHUB
    elif parts.scheme in {"https", "http"}:
        server = f"{parts.scheme}://{host}:{port}" if port else f"{parts.scheme}://{host}"
    else:
        server = f"https://{host}"
    return Repository(server, path["account"], path["name"])


def parse_registry(text: str) -> str:
    host = text.lower()
    if not _HOST.fullmatch(host):
        raise ReleaseError("--registry takes a host without a scheme or path, such as registry.example.com.")
    return host


@dataclass(frozen=True)
class Release:
    repository: Repository
    registry: str
    version: str

    @property
    def tag(self) -> str:
        return f"v{self.version}"

    @property
    def image(self) -> str:
        return f"{self._packages}/spegel-gossip"

    @property
    def charts(self) -> str:
        return f"{self._packages}/charts"

    @property
    def chart(self) -> str:
        return f"{self.charts}/spegel-gossip"

    @property
    def downloads(self) -> str:
        return f"{self.repository.url}/releases/download/{self.tag}"

    @property
    def plugin(self) -> str:
        return f"{self.downloads}/kubectl_spegel_gossip-{self.version}-py3-none-any.whl"

    @property
    def sources(self) -> str:
        """The prefix of a link to one of the release's files in the repository."""
        return f"{self.repository.url}/blob/{self.tag}"

    @property
    def signer(self) -> str:
        """A regular expression for the identity in the release's certificates.

        GitHub ignores capitals in a URL, so the publisher may have typed other ones than the identity has.
        """
        workflow = f"/.github/workflows/release.yml@refs/tags/{self.tag}"
        return f"^(?i:{self.repository.url}){workflow}$".replace(".", r"\.")

    @property
    def _packages(self) -> str:
        # An account's name can have capitals, but an image's name cannot.
        return f"{self.registry}/{self.repository.account.lower()}"
