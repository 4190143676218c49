"""What a declared outage covers: a registry, or a repository and those beneath it.

A scope is written as `registry` or `registry/path`, in normalised form.
"""

from collections.abc import Sequence

from spegel_gossip.errors import ConfigError, redact_url
from spegel_gossip.oci.errors import InvalidReferenceError
from spegel_gossip.oci.reference import (
    DOCKER_HUB,
    Reference,
    check_repository,
    normalize_registry,
    repository_of,
    without_transport,
)

MAX_SUGGESTED = 3
"""Maximum number of commands in one remedy."""

_API_ROOT = "v2"
_OFFICIAL = f"{DOCKER_HUB}/library/"


def parse_scope(text: str) -> str:
    """Parse a registry or a repository, given as in an image name or as a URL of the registry's API.

    A name without a slash is a registry, and so is `NAME/v2`.

    Raises:
        ConfigError: `text` is neither. A tag or a digest is refused, because the scope would include others.
    """
    name = without_transport(text).rstrip("/")
    host, _, path = name.partition("/")
    if path == _API_ROOT:
        path = ""
    elif text.strip().startswith(("http://", "https://")):
        path = path.removeprefix(f"{_API_ROOT}/")
    elif path and not ("." in host or ":" in host or host == "localhost"):
        host, path = DOCKER_HUB, name
    try:
        registry = normalize_registry(host).removesuffix(":443")
        return f"{registry}/{check_repository(path)}" if path else registry
    except InvalidReferenceError as exc:
        raise ConfigError(
            f"{redact_url(name)[:200]!r} is not a registry or a repository: write it as ghcr.io, "
            "ghcr.io/team or ghcr.io/team/app, in lower case and without a tag, a digest or a wildcard"
        ) from exc


def format_scope(scope: str) -> str:
    """Return the argument that means a scope. Only a URL can name some, such as a repository called v2."""
    registry, _, path = scope.partition("/")
    return scope if not path or parse_scope(scope) == scope else f"https://{registry}/{_API_ROOT}/{path}"


def scopes_covering(name: str) -> list[str]:
    """Return the scopes that include a registry or a repository, the narrowest first."""
    registry, *path = name.rstrip("/").split("/")
    parts = [registry.removesuffix(":443"), *path]
    scopes = ["/".join(parts[:length]) for length in range(len(parts), 0, -1)]
    if scopes[0].startswith(_OFFICIAL) and len(path) == 2:
        # As in an image name, docker.io/nginx also means docker.io/library/nginx.
        scopes.insert(1, f"{DOCKER_HUB}/{path[1]}")
    return scopes


def start_command(name: str) -> str:
    """Return the command that declares an outage of a registry or a repository, as a remedy quotes it."""
    return f"`spegel-gossip outage start {format_scope(scopes_covering(name)[0])} --for 1h`"


def how_to_declare(names: Sequence[Reference]) -> str:
    """Return the remedy that makes the cluster resolve some images, and opens as few others as possible."""
    commands = [start_command(one) for one in dict.fromkeys(map(repository_of, names))]
    rest = ", and the same for the other repositories or a prefix of them" if commands[MAX_SUGGESTED:] else ""
    listed = " and ".join(commands[:MAX_SUGGESTED])
    return f"to use the cluster's copy without the registry's check of logins, run {listed}{rest}"
