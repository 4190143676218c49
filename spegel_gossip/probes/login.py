"""Defines the login with which containerd makes a pull."""

import hashlib
import json
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final

from spegel_gossip.interfaces.pulling import PullLogin


@dataclass(frozen=True, slots=True, repr=False)
class LoginIdentity:
    key: str
    """From `login_key`. It is a fast hash, which must not leave this process."""

    secret: PullLogin | None = field(default=None, compare=False)
    """A pod's pull secret, which may go back to this node's containerd and nowhere else."""

    is_own: bool = field(default=False, compare=False)
    """Whether containerd uses this login by itself, for every pull that has no secret."""

    own_secrets: Mapping[str, PullLogin] | None = field(default=None, compare=False)
    """That login for each host that has one, or None if it is unknown. It too may only go back."""

    host_key: str = field(default="", compare=False)
    """Stands for the headers and client certificates that this node sends with every pull."""

    @property
    def grant_key(self) -> str:
        """Who earns a grant. Beside the node's credentials, the registry may never look at a pod's secret."""
        return self.key + self.host_key

    @property
    def can_be_tested(self) -> bool:
        return self.is_own or self.secret is not None

    @property
    def can_have_grants(self) -> bool:
        return self not in {NO_LOGIN, UNREADABLE_LOGIN}


NO_LOGIN: Final = LoginIdentity("none")

UNREADABLE_LOGIN: Final = LoginIdentity("unreadable", is_own=True)
"""The mirror cannot tell which login containerd has, if any."""


def login_key(registry: str, *credentials: bytes | None) -> str:
    """Hash a username, a password and an identity token. Saved grants depend on this encoding.

    The salt is the registry's name, so all pods with one secret share one slow hash, and grants survive a
    new cluster key.
    """
    fields = [one.decode("latin-1") if one else None for one in credentials]
    return hashlib.sha256(json.dumps([registry, *fields]).encode()).hexdigest()
