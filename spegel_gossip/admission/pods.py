"""Decides which clients the port for pods serves, and what a build inside a pod may read.

A pod gets nothing that the registry would not give it without a secret, under any policy. Anyone can list any
digest in a public image, so the registry is asked about each *part*: a platform's manifest, a config or a
layer. Only if the registry does not answer do the cluster's records decide.
"""

import re
from collections.abc import Iterable
from dataclasses import dataclass
from enum import Enum, auto
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network
from typing import Self

from spegel_gossip.admission.names import Origin, covers_outages
from spegel_gossip.errors import ConfigError
from spegel_gossip.oci.errors import InvalidReferenceError
from spegel_gossip.oci.manifest import Manifest
from spegel_gossip.oci.reference import Reference, normalize_registry
from spegel_gossip.oci.resolve_policy import ResolvePolicy


def is_served_client(
    address: IPv4Address | IPv6Address,
    *,
    pod_networks: Iterable[IPv4Network | IPv6Network],
    node_addresses: Iterable[IPv4Address | IPv6Address],
) -> bool:
    """Return whether a client is a pod or a node. Traffic from a pod may carry its node's address."""
    return address.is_loopback or any(address in one for one in pod_networks) or address in node_addresses


@dataclass(frozen=True, slots=True)
class ListedRepositories:
    """One value of `--pod-image`.

    The registry is compared as text. As a pattern, `docker.io` would also match `docker.io.example.com`, and
    a pod could then make the node connect to a host of its choice.
    """

    registry: str
    repositories: re.Pattern[str]

    @classmethod
    def parse(cls, text: str) -> Self:
        remedy = r"write one registry and the start of its repositories, such as docker\.io/library/"
        host, _, pattern = text.removeprefix("^").partition("/")
        try:
            listed = cls(normalize_registry(host.replace("\\", "")), re.compile(pattern))
        except InvalidReferenceError as exc:
            raise ConfigError(f"{text!r} does not begin with a registry's name", remedy=remedy) from exc
        except (re.error, OverflowError, RecursionError) as exc:
            raise ConfigError(f"{text!r} is not a regular expression ({exc})", remedy=remedy) from exc
        if Reference.parse(f"{listed.registry}/repository").registry != listed.registry:
            raise ConfigError(f"{text!r} does not begin with a registry's name", remedy=remedy)
        return listed

    def has(self, name: Reference) -> bool:
        return name.registry == self.registry and self.repositories.match(name.repository) is not None


class PartAccess(Enum):
    """The registry's latest response to a request for a part that had no login."""

    SHOWN = auto()
    REFUSED = auto()
    UNKNOWN = auto()


def may_read_part(access: PartAccess, *, is_listed_by_public_image: bool) -> bool:
    """Return whether a pod may read a part. A node sends it only under a repository that it came from."""
    return access is PartAccess.SHOWN or (access is PartAccess.UNKNOWN and is_listed_by_public_image)


def is_the_blob(stated: int | None, known: Iterable[int | None]) -> bool:
    """Return whether a response is the blob, by its size. A login page has a success status too."""
    return stated is not None and all(size in {None, stated} for size in known)


def has_urls(manifest: Manifest) -> bool:
    """Return whether a manifest would send its reader to hosts that its author has chosen."""
    return any(child.urls for child in manifest.children)


def may_record_name(policy: ResolvePolicy, known: Origin) -> bool:
    """Return whether a build's download may change what a name means to the nodes' own pulls.

    It may where a pod's pull would have changed that too. Under the policy `cluster` a pull would not have
    asked the registry, and an import is the operator's word.
    """
    return covers_outages(policy) and not known.is_local
