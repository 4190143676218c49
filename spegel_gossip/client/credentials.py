"""Registry credentials from the command line, Docker's config.json and credential helpers."""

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
    """Credentials for a registry: a username and password, an identity token or a registry token.

    The secrets are left out of `repr`, because users paste tracebacks into bug reports.
    """

    username: str = ""
    password: str = field(default="", repr=False)
    identity_token: str = field(default="", repr=False)
    """An OAuth2 refresh token, typically from single sign-on."""

    registry_token: str = field(default="", repr=False)
    """A ready-made bearer token, sent to the registry without contacting a token server."""

    troubles: tuple[CredentialsError, ...] = field(default=(), repr=False, compare=False)
    """Errors from higher-priority credential sources that could not be read and were skipped."""

    @property
    def basic(self) -> str:
        """The Authorization header value for HTTP basic authentication (RFC 7617)."""
        pair = f"{self.username}:{self.password}".encode()
        return f"Basic {base64.b64encode(pair).decode('ascii')}"


class CredentialSource(Protocol):
    async def credentials_for(self, registry: str) -> Login | None:
        """Return the credentials for a normalised registry name, or None for anonymous access.

        Raises:
            CredentialsError: credentials are configured but cannot be read.
        """


class RepositoryCredentialSource(ABC):
    """A credential source that supports per-repository credentials."""

    async def credentials_for(self, registry: str) -> Login | None:
        """Return the credentials that apply to the whole registry, or None for anonymous access."""
        return await self.credentials_for_repository(registry, "")

    @abstractmethod
    async def credentials_for_repository(self, registry: str, repository: str) -> Login | None:
        """Return the credentials for a repository, or None for anonymous access."""


async def find_credentials(source: CredentialSource, registry: str, repository: str) -> Login | None:
    """Look up credentials by repository if the source supports that, otherwise by registry."""
    if isinstance(source, RepositoryCredentialSource):
        return await source.credentials_for_repository(registry, repository)
    return await source.credentials_for(registry)


async def _first_credentials(lookups: Iterable[Callable[[], Awaitable[Login | None]]]) -> Login | None:
    """Try the lookups in order and return the first credentials found, or None if there are none.

    The errors of earlier lookups are stored in the result's `troubles` field.

    Raises:
        CredentialsError: a lookup failed, and no other lookup found credentials.
    """
    errors: list[CredentialsError] = []
    for lookup in lookups:
        try:
            if (found := await lookup()) is not None:
                return replace(found, troubles=(*errors, *found.troubles))
        except CredentialsError as exc:
            errors.append(exc)
    if errors:
        raise errors[0]
    return None


class Anonymous:
    """A credential source that never returns credentials."""

    async def credentials_for(self, registry: str) -> Login | None:  # noqa: ARG002 - required by the protocol
        return None


class CredentialChain(RepositoryCredentialSource):
    """A credential source that tries several sources in order and returns the first credentials found."""

    def __init__(self, sources: Sequence[CredentialSource]) -> None:
        self._sources = sources

    async def credentials_for_repository(self, registry: str, repository: str) -> Login | None:
        return await _first_credentials(
            partial(find_credentials, source, registry, repository) for source in self._sources
        )


class GivenCredentials(RepositoryCredentialSource):
    """A credential source with fixed credentials for one registry, and a fallback for other registries."""

    def __init__(self, registry: str, credentials: Login, others: CredentialSource) -> None:
        self._registry = registry
        self._credentials = credentials
        self._fallback = others

    async def credentials_for_repository(self, registry: str, repository: str) -> Login | None:
        if registry == self._registry:
            return self._credentials
        return await find_credentials(self._fallback, registry, repository)


MAX_CONFIG_BYTES = 1024 * 1024
HELPER_TIMEOUT = 30.0
"""Credential helper timeout in seconds. Helpers may call a cloud API or prompt to unlock a keychain."""

_HELPER_NAME = re.compile(r"[A-Za-z0-9._-]{1,64}")
_HUB_KEY = "https://index.docker.io/v1/"
"""The key under which Docker stores Docker Hub's credentials, in config.json and in credential helpers."""

_TOKEN_USER = "<token>"  # noqa: S105 - the username that marks a secret as an identity token


class DockerConfig(RepositoryCredentialSource):
    """Reads credentials from a Docker config.json and the credential helpers that it names.

    The file is read on first use and may be missing.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        self._content: Mapping[str, Any] | None = None

    async def credentials_for_repository(self, registry: str, repository: str) -> Login | None:
        """Return the credentials of the config.json entry that best matches `registry/repository`.

        The longest matching prefix wins, as in Podman and Kubernetes.
        """
        return await _first_credentials(await self._lookups(registry, repository))

    async def _lookups(self, registry: str, repository: str) -> list[Callable[[], Awaitable[Login | None]]]:
        if self._content is None:
            self._content = await trio.to_thread.run_sync(_read, self._path)
        entries = self._entries("auths", registry, repository)
        path_scoped = [partial(self._parse, key, entry) for key, path, entry in entries if path]
        registry_wide = [partial(self._parse, key, entry) for key, path, entry in entries if not path]
        # A path-scoped entry is more specific than a registry-wide helper.
        return [*path_scoped, partial(self._run_helper, registry, repository), *registry_wide]

    async def _run_helper(self, registry: str, repository: str) -> Login | None:
        helpers = [(key, helper) for key, _, helper in self._entries("credHelpers", registry, repository)]
        for key, helper in [*helpers, ("credsStore", (self._content or {}).get("credsStore"))]:
            if helper:
                return await _run_helper(helper, registry, configured_at=f'{self._path}, "{key}"')
        return None

    def _entries(self, section: str, registry: str, repository: str) -> list[tuple[str, str, object]]:
        """Return the entries of a config.json section that apply to a repository, most specific first.

        Each entry is a tuple of the JSON key, the repository prefix in that key, and the JSON value.
        """
        table = (self._content or {}).get(section)
        if not isinstance(table, dict):
            return []
        found = [
            (key, path, value)
            for key, value in table.items()
            for name, path in [_split_key(key)]
            if _matches(registry, name) and f"{repository}/".startswith(f"{path}/" if path else "")
        ]
        return sorted(found, key=lambda entry: ("*" in entry[0], -len(entry[1])))

    async def _parse(self, key: str, entry: object) -> Login | None:
        try:
            return _parse_auth_entry(entry)
        except ValueError:
            problem = '"auth" should be NAME:PASSWORD in base64: log in again, or correct the value'
            raise CredentialsError(f'{self._path}, "{key}": {problem}') from None


async def matching_logins(path: Path, registry: str, repository: str) -> list[Login]:
    """Return every login of a Docker config.json that applies to a repository, the best match first.

    Raises:
        CredentialsError: the file or a matching entry cannot be read, and no other entry has a login.
    """
    lookups = await DockerConfig(path)._lookups(registry, repository)
    logins, errors = [], []
    for lookup in lookups:
        try:
            logins.append(await lookup())
        except CredentialsError as exc:
            errors.append(exc)
    if errors and not any(logins):
        raise errors[0]
    return [login for login in dict.fromkeys(logins) if login is not None]


def _parse_auth_entry(entry: object) -> Login | None:
    """Parse one entry of the `auths` section of config.json.

    Return None for an empty entry, which Docker writes when a credential helper stores the secret.

    Raises:
        ValueError: the entry is malformed.
    """
    if not isinstance(entry, dict):
        entry = {"auth": entry}
    username, password = _text(entry, "username"), _text(entry, "password")
    if encoded := _text(entry, "auth"):
        # The `base64` command wraps its output after 76 characters, so remove whitespace first.
        decoded = base64.b64decode("".join(encoded.split()), validate=True).decode()
        username, colon, password = decoded.rstrip("\0\r\n").partition(":")
        if not colon:
            raise ValueError('the decoded "auth" value has no colon between username and password')
    login = _credentials(
        username, password, _text(entry, "identitytoken"), registry_token=_text(entry, "registrytoken")
    )
    if login is None and any(
        entry.get(key) for key in ("auth", "password", "identitytoken", "registrytoken")
    ):
        raise ValueError("the credentials entry has a secret but no username")
    return login


def _credentials(
    username: str, password: str, identity_token: str = "", *, registry_token: str = ""
) -> Login | None:
    if username == _TOKEN_USER:
        return Login(identity_token=password)
    if not (username or identity_token or registry_token):
        return None
    return Login(username, password, identity_token, registry_token)


def _split_key(key: str) -> tuple[str, str]:
    """Split a config.json key into registry and path prefix.

    The registry may contain wildcards, as in Kubernetes pull secrets. It is empty if the key is invalid.
    """
    try:
        parts = urlsplit(key if "://" in key else f"//{key}")
        # Keys written by Docker end in the API version, which is not part of the repository path.
        path = re.sub(r"^/v[12](/|$)", "/", parts.path).strip("/")
        name = parts.netloc.lower()
        return (name if "*" in name else normalize_registry(name)), path
    except ValueError:
        return "", ""


def _matches(registry: str, name: str) -> bool:
    """Return whether a registry matches a pattern. A `*` matches within one DNS label."""
    if "*" not in name:
        return registry == name
    labels, patterns = registry.split("."), name.split(".")
    return len(labels) == len(patterns) and all(map(fnmatchcase, labels, patterns, strict=True))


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
            f"cannot read {path} ({exc.strerror}): fix its permissions, or pass another --auth-file"
        ) from exc
    if not raw.strip():
        # Docker treats an empty file as having no logins.
        return {}
    try:
        # Allow the line breaks that `base64` inserts into long strings.
        content = (
            json.loads(decode_text(raw, name=str(path)), strict=False)
            if len(raw) <= MAX_CONFIG_BYTES
            else None
        )
    except TextFileError as exc:
        raise CredentialsError(str(exc)) from exc
    except (ValueError, RecursionError) as exc:
        raise CredentialsError(f"{path} is not JSON ({exc}): correct it, or log in again") from exc
    if not isinstance(content, dict):
        raise CredentialsError(f"{path} is not a docker config.json: pass another --auth-file")
    if content and all(isinstance(value, dict) and "auth" in value for value in content.values()):
        # This is the legacy .dockercfg format, which Kubernetes Secrets may still use.
        return {"auths": content}
    return content


async def _run_helper(name: object, registry: str, *, configured_at: str) -> Login | None:
    """Get a registry's credentials by running the credential helper `docker-credential-<name>`."""
    if not isinstance(name, str) or _HELPER_NAME.fullmatch(name) is None:
        raise CredentialsError(
            f"{configured_at}: invalid credential helper name: use only letters, digits, '.', '_' and '-'"
        )
    program = f"docker-credential-{name}"
    server = _HUB_KEY if registry == DOCKER_HUB else registry

    def failure(problem: str, remedy: str = "fix the credential helper") -> CredentialsError:
        return CredentialsError(f"{configured_at}: {program} {problem}: {remedy}, or use --username")

    try:
        with trio.fail_after(HELPER_TIMEOUT):
            done: subprocess.CompletedProcess[bytes] = await trio.run_process(
                [program, "get"], stdin=server.encode(), capture_stdout=True, capture_stderr=True, check=False
            )
    except OSError as exc:
        raise failure(f"cannot be run ({exc.strerror})", "install it") from exc
    except trio.TooSlowError as exc:
        raise failure(f"timed out after {HELPER_TIMEOUT:.0f} s") from exc
    if done.returncode != 0:
        # A helper reports missing credentials only by failing with "credentials not found in native
        # keychain".
        if b"not found" in done.stdout + done.stderr:
            return None
        raise failure(f"failed with exit code {done.returncode}")
    try:
        response = json.loads(done.stdout)
    except ValueError, RecursionError:
        response = None
    if not isinstance(response, dict):
        raise failure("did not print a JSON object")
    return _credentials(_text(response, "Username"), _text(response, "Secret"))
