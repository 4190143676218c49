"""Reads a pull secret, and picks the logins for an image by the kubelet's rules.

Those rules are stricter than Docker's. A prefetch that a pod with the same Secret could not repeat would only
hide the mistake. Logins for other images stay on this machine, and no message quotes a Secret's values.
"""

import base64
import json
import re
from collections.abc import Iterable
from fnmatch import fnmatchcase
from typing import Any, Final

import click

lazy from kubectl_spegel_gossip.kubectl import Json
lazy from kubectl_spegel_gossip.target import Target

MAX_LOGINS_BYTES: Final = 30_000
"""Size of the logins for one image, as JSON. In hexadecimal, they still fit in one frame of a session."""

MAX_LISTED_KEYS: Final = 5

_SECRET_NAME: Final = re.compile(r"(?:([a-z0-9][a-z0-9-]*)/)?([a-z0-9][a-z0-9.-]*)")
_DATA_KEYS: Final = {
    "kubernetes.io/dockerconfigjson": ".dockerconfigjson",
    "kubernetes.io/dockercfg": ".dockercfg",
}
_URL: Final = re.compile(r"(?:https?://)?(?:[^/?#]*@)?(?P<host>[^/?#]*)(?P<path>[^?#]*)")
_HUB: Final = "docker.io"
_HUB_INDEX: Final = "index.docker.io"

type Login = tuple[str, str]


class SecretError(ValueError):
    """`fact` continues a sentence that begins with the Secret's name."""

    def __init__(self, fact: str, remedy: str) -> None:
        super().__init__(f"{fact}: {remedy}")
        self.fact = fact
        self.remedy = remedy


class InvalidSecretError(SecretError):
    """The kubelet cannot parse the Secret, and so pulls no image for a pod that names it."""


def read_logins(target: Target, name: str, image: str) -> bytes:
    """Return the logins of a Secret for an image, as the mirror's `prefetch` reads them."""
    if (parts := _SECRET_NAME.fullmatch(name)) is None:
        raise click.BadParameter("give it as NAME or NAMESPACE/NAME", param_hint="--secret")
    namespace = parts[1] or target.kubectl.default_namespace
    name = f"{namespace}/{parts[2]}"
    try:
        secret = target.kubectl.secret(parts[2], namespace=namespace)
        if secret is None:
            raise SecretError("does not exist", f"see `kubectl get secrets --namespace {namespace}`")  # noqa: TRY301
        logins = logins_for(secret, image)
    except SecretError as exc:
        raise click.ClickException(f"the Secret {name} {exc}") from None
    except click.ClickException as exc:
        raise click.ClickException(f"cannot read the Secret {name}: {exc.message}") from None
    if len(encoded := encode_logins(logins)) > MAX_LOGINS_BYTES:
        raise click.ClickException(
            f"the Secret {name} has over {MAX_LOGINS_BYTES} bytes of logins for this image: remove some"
        )
    return encoded


def encode_logins(logins: Iterable[Login]) -> bytes:
    return json.dumps([{"username": user, "password": password} for user, password in logins]).encode()


def logins_for(secret: Json, image: str) -> list[Login]:
    """Return the logins that the kubelet would try for an image, in its order.

    Raises:
        SecretError: it would try none.
    """
    keyring, repository = _keyring(secret), repository_of(image)
    # This order puts a longer path before a shorter one, and a name before a wildcard.
    keys = [key for key in sorted(keyring, reverse=True) if _matches(key, repository)]
    if not keys and repository.startswith(f"{_HUB}/") and _HUB_INDEX in keyring:
        keys = [_HUB_INDEX]
    if not keys:
        raise SecretError(
            f"has no entry for {repository}, but {_listed(keyring)}", "add one, or give another"
        )
    logins = [login for key in keys for login in keyring[key] if login[0]]
    if not logins:
        raise SecretError(
            f"has no username for {repository}, and the kubelet uses neither tokens nor credential helpers",
            "create it with `kubectl create secret docker-registry`",
        )
    return list(dict.fromkeys(logins))


def _listed(keys: Iterable[str]) -> str:
    names = sorted(keys)
    more = ", …" if len(names) > MAX_LISTED_KEYS else ""
    return f"only for {', '.join(names[:MAX_LISTED_KEYS])}{more}" if names else "is empty"


def _keyring(secret: Json) -> dict[str, list[Login]]:
    """Return the logins by host and path. One invalid entry spoils the Secret for the kubelet too."""
    if (data_key := _DATA_KEYS.get(secret.get("type", ""))) is None:
        raise SecretError(
            f"has the type {secret.get('type')}, which the kubelet ignores",
            "create it with `kubectl create secret docker-registry`",
        )
    try:
        entries = json.loads(base64.b64decode(secret["data"][data_key]).decode(errors="replace"))
        if data_key == ".dockerconfigjson":
            entries = _field(entries, "auths") or {}
        items = list(entries.items())
    except ValueError, LookupError, TypeError, AttributeError, RecursionError:
        raise InvalidSecretError(f"has no Docker config in {data_key}", "create it again") from None
    keyring: dict[str, list[Login]] = {}
    for url, entry in items:
        try:
            keyring.setdefault(_key_of(url), []).append(_login_of(entry or {}))
        except ValueError, AttributeError:
            raise InvalidSecretError(
                f"has an invalid entry for {_key_of(url)}", 'its "auth" must be NAME:PASSWORD in base64'
            ) from None
    return keyring


def _field(fields: dict[str, Any], name: str) -> Any:  # noqa: ANN401 - JSON
    """Go matches the names of fields in any case, and takes the last match."""
    return {key.lower(): value for key, value in fields.items()}.get(name)


def _login_of(entry: dict[str, Any]) -> Login:
    username, password, encoded = (_field(entry, name) or "" for name in ("username", "password", "auth"))
    if encoded := encoded.replace("\r", "").replace("\n", ""):
        padded = encoded + "=" * (-len(encoded) % 4)
        username, password = base64.b64decode(padded, validate=True).decode().split(":", 1)
    # This also rejects other types than text.
    return username.encode().decode(), password.encode().decode()


def _key_of(url: str) -> str:
    """Return an entry's host and path, without the scheme and the version of the API."""
    parts = _URL.match(url)
    assert parts is not None  # noqa: S101 - every part is optional
    path = re.sub(r"^/v[12]/", "/", parts["path"])
    return parts["host"] + ("" if path == "/" else path)


def repository_of(image: str) -> str:
    """Return an image's full name, without its tag or digest."""
    name = re.sub(r":[^/]*$", "", image.partition("@")[0])
    host, slash, path = name.partition("/")
    if not (slash and (re.search(r"[.:A-Z]", host) or host == "localhost")):
        host, path = _HUB, name
    if host in {_HUB, _HUB_INDEX}:
        return f"{_HUB}/{path}" if "/" in path else f"{_HUB}/library/{path}"
    return f"{host}/{path}"


def full_name(image: str) -> str:
    """Return an image's name as containerd completes it."""
    ending = re.search(r"(:[^/@]*)?(@.*)?$", image)
    return repository_of(image) + ((ending and ending[0]) or ":latest")


def _matches(key: str, repository: str) -> bool:
    """A `*` matches within one label of the host. The port must be equal, and the path is a plain prefix."""
    (patterns, key_port, prefix), (labels, port, path) = _split(key), _split(repository)
    is_same_host = len(patterns) == len(labels) and all(map(fnmatchcase, labels, patterns, strict=True))
    return is_same_host and key_port == port and path.startswith(prefix)


def _split(name: str) -> tuple[list[str], str, str]:
    """Return the labels of a name's host, its port and its path."""
    address, _, path = name.partition("/")
    parts = re.fullmatch(r"\[?(.*?)\]?:(\d*)", address)
    host, port = parts.groups() if parts else (address, "")
    return host.split("."), port, path
