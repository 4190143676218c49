"""Parses image references, expanding Docker's short names and normalising registry aliases.

Grammar from the distribution specification and `distribution/reference`;
`nginx` means `docker.io/library/nginx:latest` as it does to docker and to
containerd's CRI plugin.
"""

import ipaddress
import re
from dataclasses import dataclass
from sys import intern
from typing import Self

from spegel_gossip.errors import redact_url
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.errors import InvalidDigestError, InvalidReferenceError, InvalidTagError

DOCKER_HUB = "docker.io"
_DOCKER_HUB_ALIASES = frozenset({"docker.io", "index.docker.io", "registry-1.docker.io"})
DEFAULT_TAG = "latest"

MAX_REPOSITORY_LENGTH = 255
"""The maximum length of a repository name (RepositoryNameTotalLengthMax in distribution/reference)."""

MAX_REGISTRY_LENGTH = 259
"""The maximum length of a registry name: the longest DNS name (253 characters) plus a port."""

MAX_PORT = 65_535

# RFC 1035: 63 characters between two dots.
_LABEL = r"[a-zA-Z0-9](?:[a-zA-Z0-9-]{0,61}[a-zA-Z0-9])?"
_HOST = rf"(?:{_LABEL}(?:\.{_LABEL})*|\[[0-9a-fA-F:]+\])"
_REGISTRY = re.compile(rf"{_HOST}(?::([0-9]{{1,5}}))?")
_COMPONENT = r"[a-z0-9]+(?:(?:\.|_|__|-+)[a-z0-9]+)*"
_REPOSITORY = re.compile(rf"{_COMPONENT}(?:/{_COMPONENT})*")
_TAG = re.compile(r"[a-zA-Z0-9_][a-zA-Z0-9._-]{0,127}")
_TRANSPORT = re.compile(r"\A(?:docker|oci|https?)://")


def normalize_registry(text: str) -> str:
    """Return a registry's canonical name.

    Docker Hub answers to three names; all become `docker.io`.

    Raises:
        InvalidReferenceError: if `text` is not a host with an optional port.
    """
    match = _REGISTRY.fullmatch(text) if len(text) <= MAX_REGISTRY_LENGTH else None
    if match is None:
        raise InvalidReferenceError(
            text,
            "the registry must be a host name with an optional port, and at most 63 characters per label",
        )
    if match[1] is not None and not 0 < int(match[1]) <= MAX_PORT:
        raise InvalidReferenceError(text, f"the port must be a number from 1 to {MAX_PORT}")
    if text.startswith("["):
        try:
            ipaddress.IPv6Address(text[1 : text.index("]")])
        except ValueError as exc:
            raise InvalidReferenceError(text, "the brackets must contain an IPv6 address") from exc
    lowered = text.lower()
    return DOCKER_HUB if lowered in _DOCKER_HUB_ALIASES else intern(lowered)


def without_transport(text: str) -> str:
    """Strip the transport or URL scheme from a reference pasted from skopeo, Helm or a browser."""
    return _TRANSPORT.sub("", text.strip())


def check_repository(text: str) -> str:
    """Validate a repository name and return it.

    Raises:
        InvalidReferenceError: the name is malformed or too long.
    """
    if len(text) > MAX_REPOSITORY_LENGTH or _REPOSITORY.fullmatch(text) is None:
        raise InvalidReferenceError(
            text,
            "the repository must consist of lowercase letters and digits, separated by '/', '.', '_' or '-'",
        )
    return intern(str(text))  # a subclass of str cannot be interned


@dataclass(frozen=True, slots=True, order=True)
class TagName:
    """A fully qualified tag, such as `docker.io/library/nginx:1.27`."""

    registry: str
    repository: str
    tag: str

    @classmethod
    def make(cls, registry: str, repository: str, tag: str) -> Self:
        """Validate a registry, repository and tag, and combine them into a tag name.

        Raises:
            InvalidReferenceError: one of the parts is malformed.
        """
        name = cls(normalize_registry(registry), check_repository(repository), tag)
        if _TAG.fullmatch(tag) is None:
            raise InvalidTagError(
                str(name), "the tag must consist of 1 to 128 letters, digits, '_', '.' and '-'"
            )
        return name

    @classmethod
    def parse(cls, text: str) -> Self:
        """Parse a fully qualified `registry/repository:tag`.

        Raises:
            InvalidReferenceError: if a part is missing or breaks the grammar.
        """
        registry, _, rest = text.partition("/")
        repository, colon, tag = rest.rpartition(":")
        if not colon:
            raise InvalidReferenceError(text, "expected registry/repository:tag")
        return cls.make(registry, repository, tag)

    def __str__(self) -> str:
        return f"{self.registry}/{self.repository}:{self.tag}"


@dataclass(frozen=True, slots=True)
class Reference:
    """An image reference with a tag, a digest or both."""

    registry: str
    repository: str
    tag: str | None
    digest: Digest | None

    @classmethod
    def parse(cls, text: str, *, default_registry: str = DOCKER_HUB) -> Self:
        """Parse an image reference, expanding Docker's short forms.

        The first component is a registry if it has a dot or a colon, or is
        `localhost` (docker's rule); otherwise `default_registry` is meant. A
        single component on Docker Hub belongs to `library/`. With neither tag nor
        digest the tag is `latest`.

        Raises:
            InvalidReferenceError: if `text` is not a reference.
        """
        name, at, digest_text = text.partition("@")
        if "/" in digest_text and (shown := redact_url(text)) != text:
            raise InvalidReferenceError(shown, "a reference must not contain credentials")
        digest: Digest | None = None
        if at:
            try:
                digest = Digest.parse(digest_text)
            except InvalidDigestError as exc:
                raise InvalidReferenceError(text, str(exc)) from exc
        first, slash, rest = name.partition("/")
        if slash and ("." in first or ":" in first or first == "localhost"):
            registry, path = normalize_registry(first), rest
        else:
            registry, path = normalize_registry(default_registry), name
        repository, colon, tag = path.partition(":")
        if registry == DOCKER_HUB and "/" not in repository:
            repository = f"library/{repository}"
        if not colon:
            tag = DEFAULT_TAG
        checked = TagName.make(registry, repository, tag)
        return cls(registry, checked.repository, tag if colon or not at else None, digest)

    @property
    def tag_name(self) -> TagName | None:
        """The registry, repository and tag as a `TagName`, or None if the reference has only a digest."""
        return None if self.tag is None else TagName(self.registry, self.repository, self.tag)

    def __str__(self) -> str:
        tag = "" if self.tag is None else f":{self.tag}"
        digest = "" if self.digest is None else f"@{self.digest}"
        return f"{self.registry}/{self.repository}{tag}{digest}"


def repository_of(name: Reference) -> str:
    return f"{name.registry}/{name.repository}"


def pinned(name: Reference, digest: Digest) -> Reference:
    """Return a reference to `digest` with the registry and repository of `name`, and no tag."""
    return Reference(name.registry, name.repository, None, digest)
