"""Decides which requests a paused mirror still serves.

A paused mirror declines requests, and the client turns to the registry, even in the middle of a pull. The
exception is a pull whose name the mirror resolved before the pause. The registry may be down or lack that
image, and podman would not ask it anyway, so the mirror finishes such a pull.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Final

import trio

from spegel_gossip.interfaces.declines import DeclineReason, DeferredToRegistryError
from spegel_gossip.net.clients import Client
from spegel_gossip.oci.reference import TagName
from spegel_gossip.oci.request import BlobRequest, ManifestRequest
from spegel_gossip.util.bounded import BoundedTable

MAX_RUNNING_PULLS: Final = 1_024
"""At the limit, the oldest pull that outlasts a pause is left to the registry."""

IDLE_TIMEOUT: Final = 60.0
"""Seconds without a request after which a pull counts as finished. Clients do not announce the end."""

SUCCESSOR_IDLE_TIMEOUT: Final = 3.0
"""The same, once another pull from the repository begins. Its requests look like those of the first."""


@dataclass(slots=True)
class _Pull:
    active_at: float
    open_requests: int = 0

    def is_idle_for(self, seconds: float) -> bool:
        return not self.open_requests and trio.current_time() - self.active_at >= seconds


class PauseGate:
    def __init__(self, is_paused: Callable[[], bool]) -> None:
        self._is_paused = is_paused
        self._pulls: BoundedTable[tuple[str, str], _Pull] = BoundedTable(MAX_RUNNING_PULLS)
        """The pulls whose name the mirror resolved, by registry and repository."""

    def admit(self, request: ManifestRequest | BlobRequest, client: Client, *, is_head: bool) -> None:
        """Raise `DeferredToRegistryError` if the pause applies to a request."""
        if not self._is_paused():
            return
        if client.is_sticky and isinstance(request, BlobRequest):
            return  # Such a client asks only the host that served its manifest.
        key = (request.registry, request.repository)
        is_first = _resolves_name(request, is_head=is_head)
        pull = self._pulls.get(key)
        if pull is not None and pull.is_idle_for(SUCCESSOR_IDLE_TIMEOUT if is_first else IDLE_TIMEOUT):
            del self._pulls[key]
        if is_first or client is Client.OTHER or key not in self._pulls:
            raise DeferredToRegistryError(DeclineReason.PAUSED, "until `spegel-gossip resume`")

    def served(self, request: ManifestRequest | BlobRequest, client: Client, *, is_head: bool) -> None:
        """Record that the mirror has the content for a request."""
        if not isinstance(request, ManifestRequest) or client is Client.OTHER:
            return
        if client.is_sticky or _resolves_name(request, is_head=is_head):
            key = (request.registry, request.repository)
            now = trio.current_time()
            pull = self._pulls[key] = self._pulls.get(key) or _Pull(now)
            pull.active_at = now

    @contextmanager
    def serving(self, request: ManifestRequest | BlobRequest) -> Iterator[None]:
        """Keep the request's pull alive while the response is prepared or sent."""
        pull = self._pulls.get((request.registry, request.repository))
        if pull is None or pull.is_idle_for(IDLE_TIMEOUT):
            yield
            return
        pull.open_requests += 1
        try:
            yield
        finally:
            pull.open_requests -= 1
            pull.active_at = trio.current_time()


def _resolves_name(request: ManifestRequest | BlobRequest, *, is_head: bool) -> bool:
    return isinstance(request, ManifestRequest) and (is_head or isinstance(request.reference, TagName))
