"""What a registry is told of who is asking: given by hand, or kept by `docker login` and its helpers."""

from __future__ import annotations

import base64
import json
import re
import subprocess
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from fnmatch import fnmatchcase
from functools import partial
from pathlib import Path
from typing import Any, Protocol
from urllib.parse import urlsplit

import trio

from spegel_gossip.client.errors import CredentialsError
from spegel_gossip.oci.reference import DOCKER_HUB, normalize_registry
from spegel_gossip.util.textfiles import TextFileError, decode_text


@dataclass(frozen=True, slots=True)
class Login:
    """A name with its secret, or one of the two kinds of token that stand for both.

    The secrets are kept out of `repr`: tracebacks are pasted into reports.
    """

    username: str = ""
    password: str = field(default="", repr=False)
    identity_token: str = field(default="", repr=False)
    """An OAuth2 refresh token, as a single sign-on leaves behind."""

    registry_token: str = field(default="", repr=False)
    """A ready bearer token, sent as it is."""

    troubles: tuple[CredentialsError, ...] = field(default=(), repr=False, compare=False)
    """Why logins that go before this one cannot be used."""

    @property
    def basic(self) -> str:
        """The value of an Authorization header (RFC 7617)."""
        pair = f"{self.username}:{self.password}".encode()
        return f"Basic {base64.b64encode(pair).decode('ascii')}"


Credentials = Login
"""Its name in 0.1."""


class CredentialSource(Protocol):
    """Where credentials come from."""

    async def credentials_for(self, registry: str) -> Login | None:
        """Return what to tell a registry, by its normal name; None to stay anonymous.

        Raises:
            CredentialsError: there are some, and they could not be read.
        """


class RepositoryCredentialSource(ABC):
    """A source that may have logins for parts of a registry."""

    async def credentials_for(self, registry: str) -> Login | None:
        """Return what to tell a registry about none of its repositories."""
        return await self.credentials_for_repository(registry, "")

    @abstractmethod
    async def credentials_for_repository(self, registry: str, repository: str) -> Login | None:
        """Return what to tell a registry about one of its repositories; None to stay anonymous."""


async def find_credentials(source: CredentialSource, registry: str, repository: str) -> Login | None:
    """Return what a source has for a repository; not every source tells one from another."""
    if isinstance(source, RepositoryCredentialSource):
        return await source.credentials_for_repository(registry, repository)
    return await source.credentials_for(registry)


async def _first(places: Iterable[Callable[[], Awaitable[Login | None]]]) -> Login | None:
    """Return the first login that can be used, with the troubles of those before it.

    Raises:
        CredentialsError: there is one, and it cannot be used.
    """
    troubles: list[CredentialsError] = []
    for look in places:
        try:
            if (found := await look()) is not None:
                return replace(found, troubles=(*troubles, *found.troubles))
        except CredentialsError as exc:
            troubles.append(exc)
    if troubles:
        raise troubles[0]
    return None


class Anonymous:
    """Nobody's credentials."""

    async def credentials_for(self, registry: str) -> Login | None:  # noqa: ARG002 - the port's signature
        """Return none."""
        return None


class CredentialChain(RepositoryCredentialSource):
    """Several sources; the first that has a login for a repository counts."""

    def __init__(self, sources: Sequence[CredentialSource]) -> None:
        """Take them in the order in which they are asked."""
        self._sources = sources

    async def credentials_for_repository(self, registry: str, repository: str) -> Login | None:
        """Return the first login for a repository."""
        return await _first(partial(find_credentials, one, registry, repository) for one in self._sources)


class GivenCredentials(RepositoryCredentialSource):
    """Those of one registry, given by hand; other registries get what another source has."""

    def __init__(self, registry: str, credentials: Login, others: CredentialSource) -> None:
        """Keep them for `registry`, by its normal name."""
        self._registry = registry
        self._credentials = credentials
        self._others = others

    async def credentials_for_repository(self, registry: str, repository: str) -> Login | None:
        """Return those given, which are for all of their registry, or the other source's."""
        if registry == self._registry:
            return self._credentials
        return await find_credentials(self._others, registry, repository)


MAX_CONFIG_BYTES = 1024 * 1024
HELPER_TIMEOUT = 30.0
"""Seconds for a credential helper; some ask a cloud's API, or a person to unlock a keychain."""

_HELPER_NAME = re.compile(r"[A-Za-z0-9._-]{1,64}")
_HUB_KEY = "https://index.docker.io/v1/"
"""The name by which docker keeps Docker Hub's credentials, in the file and in helpers."""

_TOKEN_USER = "<token>"  # noqa: S105 - what helpers say instead of a name when the secret is an identity token


class DockerConfig(RepositoryCredentialSource):
    """One config.json, with the helpers that it names; a file that is not there holds nothing."""

    def __init__(self, path: Path) -> None:
        """Name the file; it is read at the first question."""
        self._path = path
        self._content: Mapping[str, Any] | None = None

    async def credentials_for_repository(self, registry: str, repository: str) -> Login | None:
        """Return the login with the longest path that the repository is in, as podman and Kubernetes do."""
        if self._content is None:
            self._content = await trio.to_thread.run_sync(_read, self._path)
        entries = self._entries("auths", registry, repository)
        parts = [partial(self._parse, key, entry) for key, path, entry in entries if path]
        whole = [partial(self._parse, key, entry) for key, path, entry in entries if not path]
        # What is for a part is closer than what a helper has for the whole registry.
        return await _first([*parts, partial(self._ask_helper, registry, repository), *whole])

    async def _ask_helper(self, registry: str, repository: str) -> Login | None:
        helpers = [(key, helper) for key, _, helper in self._entries("credHelpers", registry, repository)]
        for key, helper in [*helpers, ("credsStore", (self._content or {}).get("credsStore"))]:
            if helper:
                return await _ask_helper(helper, registry, named_by=f'{self._path}, "{key}"')
        return None

    def _entries(self, section: str, registry: str, repository: str) -> list[tuple[str, str, object]]:
        """Return the keys for a repository, the closest first, each with its path and its value."""
        table = (self._content or {}).get(section)
        if not isinstance(table, dict):
            return []
        found = [
            (key, path, value)
            for key, value in table.items()
            for name, path in [_meaning_of(key)]
            if _is_called(registry, name) and f"{repository}/".startswith(f"{path}/" if path else "")
        ]
        return sorted(found, key=lambda one: ("*" in one[0], -len(one[1])))

    async def _parse(self, key: str, entry: object) -> Login | None:
        try:
            return _login_of(entry)
        except ValueError:
            what = '"auth" should be NAME:PASSWORD in base64: log in again, or correct it'
            raise CredentialsError(f'{self._path}, "{key}": {what}') from None


def _login_of(entry: object) -> Login | None:
    """Return the login in an entry of the file; None where a helper keeps it.

    Raises:
        ValueError: there is one, and it cannot be used.
    """
    if not isinstance(entry, dict):
        entry = {"auth": entry}
    username, password = _text(entry, "username"), _text(entry, "password")
    if encoded := _text(entry, "auth"):
        # `base64` breaks its lines after 76 characters.
        decoded = base64.b64decode("".join(encoded.split()), validate=True).decode()
        username, colon, password = decoded.rstrip("\0\r\n").partition(":")
        if not colon:
            raise ValueError("no name, or no password")
    login = _credentials(
        username, password, _text(entry, "identitytoken"), registry_token=_text(entry, "registrytoken")
    )
    if login is None and any(
        entry.get(key) for key in ("auth", "password", "identitytoken", "registrytoken")
    ):
        raise ValueError("no name")
    return login


def _credentials(
    username: str, password: str, identity_token: str = "", *, registry_token: str = ""
) -> Login | None:
    if username == _TOKEN_USER:
        return Login(identity_token=password)
    if not (username or identity_token or registry_token):
        return None
    return Login(username, password, identity_token, registry_token)


def _meaning_of(key: str) -> tuple[str, str]:
    """Return the registry that a key of the file means, and the path of the part that it is for.

    The registry may have wildcards, as Kubernetes' pull secrets have them; it is empty where there is none.
    """
    try:
        parts = urlsplit(key if "://" in key else f"//{key}")
        # Docker's own keys end in the version of the API.
        path = re.sub(r"^/v[12](/|$)", "/", parts.path).strip("/")
        name = parts.netloc.lower()
        return (name if "*" in name else normalize_registry(name)), path
    except ValueError:
        return "", ""


def _is_called(registry: str, name: str) -> bool:
    """Return whether a registry has a name in which each `*` stands for one part, or some of it."""
    if "*" not in name:
        return registry == name
    labels, patterns = registry.split("."), name.split(".")
    return len(labels) == len(patterns) and all(map(fnmatchcase, labels, patterns))


def _text(entry: Mapping[str, Any], key: str) -> str:
    value = entry.get(key)
    return value if isinstance(value, str) else ""


def _read(path: Path) -> Mapping[str, Any]:
    try:
        with path.open("rb") as file:
            raw = file.read(MAX_CONFIG_BYTES + 1)
    except FileNotFoundError:
        return {}
    except OSError as exc:
        raise CredentialsError(
            f"cannot read {path} ({exc.strerror}): make it readable, or name another with --auth-file"
        ) from exc
    if not raw.strip():
        # `docker` takes an empty file for one without logins.
        return {}
    try:
        # Not strict about line breaks within a string: `base64` made them.
        content = json.loads(decode_text(raw), strict=False) if len(raw) <= MAX_CONFIG_BYTES else None
    except TextFileError as exc:
        raise CredentialsError(f"{path} {exc}") from exc
    except (ValueError, RecursionError) as exc:
        raise CredentialsError(f"{path} is not JSON ({exc}): correct it, or log in again") from exc
    if not isinstance(content, dict):
        raise CredentialsError(f"{path} is not a docker config.json: name another file with --auth-file")
    if content and all(isinstance(value, dict) and "auth" in value for value in content.values()):
        # The older .dockercfg, which Kubernetes still has a kind of Secret for.
        return {"auths": content}
    return content


async def _ask_helper(name: object, registry: str, *, named_by: str) -> Login | None:
    """Run `docker-credential-<name> get` (docker's credential helper protocol)."""
    if not isinstance(name, str) or _HELPER_NAME.fullmatch(name) is None:
        raise CredentialsError(f"{named_by}: that is no name of a credential helper: correct it")
    program = f"docker-credential-{name}"
    server = _HUB_KEY if registry == DOCKER_HUB else registry
    try:
        with trio.fail_after(HELPER_TIMEOUT):
            done: subprocess.CompletedProcess[bytes] = await trio.run_process(
                [program, "get"], stdin=server.encode(), capture_stdout=True, capture_stderr=True, check=False
            )
    except OSError as exc:
        raise CredentialsError(
            f"{named_by}: {program} cannot be run ({exc.strerror}): install it, or use --username"
        ) from exc
    except trio.TooSlowError as exc:
        raise CredentialsError(
            f"{named_by}: {program} gave no answer in {HELPER_TIMEOUT:.0f} s: use --username"
        ) from exc
    if done.returncode != 0:
        # "credentials not found in native keychain": the protocol has no other way to say none.
        if b"not found" in done.stdout + done.stderr:
            return None
        raise CredentialsError(
            f"{named_by}: {program} failed with exit code {done.returncode}: use --username"
        )
    try:
        answer = json.loads(done.stdout)
    except (ValueError, RecursionError):
        answer = None
    if not isinstance(answer, dict):
        raise CredentialsError(f"{named_by}: {program} did not answer with a JSON object: use --username")
    return _credentials(_text(answer, "Username"), _text(answer, "Secret"))
