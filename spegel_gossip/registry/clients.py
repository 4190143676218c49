"""Tells clients apart by how they fall back to the registry. No I/O. See docs/clients.md."""

from __future__ import annotations

import re
from enum import Enum, auto
from typing import Final

from spegel_gossip.registry.resolve.decision import is_runtime

_CONTAINERS_IMAGE: Final = re.compile(r"(?:containers|libpod|podman|buildah|cri-o|skopeo)/", re.IGNORECASE)

_SCRIPTS: Final = re.compile(r"curl|wget|python|spegel-gossip", re.IGNORECASE)
"""Clients that are certainly no snapshotter. A snapshotter need not name itself."""

# A repository name cannot contain a colon, so an underscore may separate the port.
_LOCATION: Final = re.compile(
    r"/v2/(?P<host>[a-z0-9.-]+)(?:[_:](?P<port>[0-9]+))?(?P<rest>/.+/(?:manifests|blobs)/[^/]+)"
)


class Client(Enum):
    RUNTIME = auto()
    """containerd, Docker or BuildKit: any request can fall back."""

    STICKY = auto()
    """podman, CRI-O or Buildah: only the first manifest request can, but a failed pull is retried."""

    STICKY_NO_RETRY = auto()
    """skopeo, or an unknown client at a registry's location."""

    STICKY_UNQUALIFIED = auto()
    """A sticky client that names no registry, so no registry can be consulted."""

    OTHER = auto()

    @property
    def is_sticky(self) -> bool:
        return self not in {Client.RUNTIME, Client.OTHER}

    def without_ns(self, *, has_location: bool) -> Client:
        """Return how to treat this client's request if it has no `ns` parameter."""
        if has_location:
            return Client.STICKY_NO_RETRY if self is Client.OTHER else self
        return Client.STICKY_UNQUALIFIED if self.is_sticky else self


def identify(user_agent: str) -> Client:
    if is_runtime(user_agent):
        return Client.RUNTIME
    if not _CONTAINERS_IMAGE.match(user_agent):
        return Client.OTHER
    return Client.STICKY_NO_RETRY if user_agent.lower().startswith("skopeo/") else Client.STICKY


def split_location(path: str) -> tuple[str, str | None]:
    """Split `/v2/REGISTRY/NAME/...` into `/v2/NAME/...` and the registry, if the path has that form."""
    match = _LOCATION.fullmatch(path)
    if match is None or not ("." in match["host"] or match["host"] == "localhost"):
        return path, None
    return f"/v2{match['rest']}", ":".join(filter(None, match.group("host", "port")))


def is_lazy_probe(range_header: str | None, user_agent: str) -> bool:
    """Whether this is the request with which stargz and SOCI choose a host for the lifetime of a mount."""
    return range_header == "bytes=0-1" and not _SCRIPTS.match(user_agent)
