"""The parts of the node that the endpoint consults before it responds to the container runtime."""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Protocol

from spegel_gossip.interfaces.pulling import PlainReply, Redirect
from spegel_gossip.net.http.head import Request
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.reference import Reference
from spegel_gossip.oci.request import BlobRequest, ManifestRequest


async def _nothing(*_arguments: object) -> None:
    pass


async def _is_ready(_manifest: Digest) -> bool:
    return True


@dataclass(frozen=True, slots=True, kw_only=True)
class PullPreparation:
    forget_hosts: Callable[[], None] = lambda: None
    """Called with each request for a manifest, because containerd reads hosts.toml anew for each pull."""

    settle_downloads: Callable[[Reference], Awaitable[None]] = _nothing
    """Awaited with each name that containerd begins to pull, even during a pause."""

    find_peers: Callable[[], Awaitable[None]] = _nothing
    """Awaited before a pull's first request, the `HEAD` for its manifest, is answered."""

    take_over_copy: Callable[[Digest], Awaitable[bool]] = _is_ready
    """Awaited before a manifest is sent, so that the pull does not repeat the unpacking of a warm image.

    It returns False if the pull must ask again. The pull is resolved by then, so the wait does not make it
    look like a failed one.
    """

    protect_blob: Callable[[Digest], Awaitable[None]] = _nothing
    """Awaited before any response for a blob, even a decline, so that garbage collection spares it."""


class Interceptor(Protocol):
    """Starts test pulls through containerd, and responds to their requests, which leave no other trace."""

    async def intercept(
        self, request: ManifestRequest | BlobRequest, head: Request
    ) -> PlainReply | Redirect | None:
        """Return how to respond, or None if the request belongs to another pull."""
