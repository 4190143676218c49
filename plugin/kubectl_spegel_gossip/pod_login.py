"""Says what login a pod has for an image, from as much of its pull secrets as the user may read.

The words name Secrets and the registries in them, and never a username or a password.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Final

from kubectl_spegel_gossip.kubectl import Json, unix_time
from kubectl_spegel_gossip.output import format_names
from kubectl_spegel_gossip.pull_secrets import (
    InvalidSecretError,
    Login,
    SecretError,
    logins_for,
    repository_of,
)

_OF_THE_NODE: Final = (
    "the node's own login (in containerd's configuration or the kubelet's credential provider)"
)


@dataclass(frozen=True)
class PodLogin:
    fact: str
    remedy: str
    secrets: Sequence[str] = ()
    """The pull secrets from which the kubelet may have taken a login."""

    logins: Sequence[Login] | None = field(default=(), repr=False)
    """The logins that the kubelet tries, or None if the user may not read all of the secrets."""

    bad_secret: str = ""
    """Which pull secret the kubelet cannot parse, if its error says that there is one."""

    created_at: float = 0.0
    """When the newest of the pull secrets that the user may read was created."""

    @property
    def source(self) -> str:
        return _named(self.secrets) if self.secrets else _OF_THE_NODE

    @property
    def sent(self) -> str:
        return _named(self.secrets) if self.secrets else "no pull secret"


SANDBOX_LOGIN: Final = PodLogin(
    "pull secrets do not apply to the sandbox image",
    "if it is private, give containerd a login for it, or import it on the node",
)


def login_for(image: str, secrets: Mapping[str, Json | None], *, missing: Sequence[str] = ()) -> PodLogin:
    """`secrets` has each pull secret that exists, or None if the user may not read it.

    `missing` has those that the kubelet did not find.
    """
    read = {name: secret for name, secret in secrets.items() if secret}
    created = (secret.get("metadata", {}).get("creationTimestamp") for secret in read.values())
    return replace(
        _describe(image, secrets, missing),
        logins=_logins(image, [secret for name, secret in secrets.items() if name not in missing]),
        bad_secret=_bad_secret(image, secrets),
        created_at=max(map(unix_time, filter(None, created)), default=0.0),
    )


def _logins(image: str, secrets: Sequence[Json | None]) -> list[Login] | None:
    if None in secrets:
        return None
    usable = (secret for secret in secrets if secret and not _problem_of(secret, image))
    return list(dict.fromkeys(login for secret in usable for login in logins_for(secret, image)))


def _bad_secret(image: str, secrets: Mapping[str, Json | None]) -> str:
    problems = {name: _problem_of(secret, image) for name, secret in secrets.items() if secret}
    facts = [
        f"{_named([name])} {problem.fact}"
        for name, problem in problems.items()
        if isinstance(problem, InvalidSecretError)
    ]
    if facts:
        return " and ".join(facts)
    # If all that can be read are valid, the kubelet has read an earlier version of one.
    suspects = [name for name, secret in secrets.items() if secret is None] or list(secrets)
    return (
        f"it could not parse {'one of ' if suspects[1:] else ''}{_named(suspects) if suspects else 'a login'}"
    )


def _describe(image: str, secrets: Mapping[str, Json | None], missing: Sequence[str]) -> PodLogin:
    repository = repository_of(image)
    registry = repository.partition("/")[0]
    found = {name: secret for name, secret in secrets.items() if name not in missing}
    problems = {name: _problem_of(secret, image) for name, secret in found.items() if secret}
    usable = [name for name, problem in problems.items() if not problem]
    unread = [name for name, secret in found.items() if secret is None]
    if missing:
        return PodLogin(*describe_missing(missing), usable + unread)
    if usable:
        remedy = f"check that its password is valid, and that its user may read {repository}"
        return PodLogin(f"the pod has a login for it in {_named(usable)}", remedy, usable + unread)
    if unread:
        remedy = (
            f"check for an entry for {registry} there, with the right password and access to {repository}"
        )
        return PodLogin(f"the pod has {_named(unread)}, which you may not read", remedy, unread)
    or_node = (
        "if the node logs in by itself, with its cloud role or the kubelet's credential provider, check that "
        f"this login may read {repository}"
    )
    if problems:
        facts = " and ".join(
            f"{_named([name])} {problem.fact}" for name, problem in problems.items() if problem
        )
        create = f"kubectl create secret docker-registry NAME --docker-server={registry}"
        return PodLogin(facts, f"if the image is private, give the pod a secret from `{create}`; {or_node}")
    remedy = (
        f"if the image is private, add one for {registry} to the imagePullSecrets of the pod or its service "
        f"account; {or_node}"
    )
    return PodLogin("the pod has no pull secret", remedy)


def describe_missing(secrets: Sequence[str]) -> tuple[str, str]:
    """Return the problem of a pod that names pull secrets that do not exist, and its remedy."""
    return (
        f"the kubelet did not find {_named(secrets)}",
        f"create {'them' if secrets[1:] else 'it'} in the pod's namespace, or correct the imagePullSecrets "
        "of the pod or its service account",
    )


def _named(secrets: Sequence[str]) -> str:
    return f"the pull {'secrets' if secrets[1:] else 'secret'} {format_names(secrets)}"


def _problem_of(secret: Json, image: str) -> SecretError | None:
    try:
        logins_for(secret, image)
    except SecretError as exc:
        return exc
    return None
