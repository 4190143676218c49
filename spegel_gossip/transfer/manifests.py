"""Fetches manifests from peers, verifies them, and coalesces concurrent requests."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

import trio

from spegel_gossip.interfaces.routing import Peer, RoutingError
from spegel_gossip.net.wire.client import PeerClient
from spegel_gossip.net.wire.response import PeerResponse
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.manifest import MAX_MANIFEST_BYTES
from spegel_gossip.transfer import metrics
from spegel_gossip.transfer.holder import MANIFESTS_PATH, HolderFailedError, Reason, send_request


class _Flight:
    """A manifest download in progress, shared by all concurrent requests for that manifest."""

    def __init__(self) -> None:
        self.done = trio.Event()
        self.data: bytes | None = None
        self.failure: RoutingError | None = None


class SingleFlight:
    """Lets concurrent requests for the same manifest share one fetch.

    GET and HEAD requests use separate fetches, because they need different results when no peer has the
    manifest. A HEAD gets "not found". A GET must ask the cluster to choose one node to download the manifest,
    so that the nodes do not all contact the registry.
    """

    def __init__(self, fetch: Callable[[Digest, bool], Awaitable[bytes]]) -> None:
        """Wrap `fetch`, which returns a verified manifest or raises `RoutingError`.

        `fetch` takes the manifest's digest, and whether this node may be chosen to download the manifest from
        the registry.
        """
        self._fetch = fetch
        self._flights: dict[tuple[Digest, bool], _Flight] = {}

    async def get(self, digest: Digest, *, may_lease: bool) -> bytes:
        """Return a manifest, joining a fetch in progress if there is one.

        If `may_lease` is set, the cluster may choose this node to download the manifest from the registry.

        Raises:
            RoutingError: the fetch failed. Every waiter gets the error.
        """
        while (flight := self._flights.get((digest, may_lease))) is not None:
            await flight.done.wait()
            if flight.failure is not None:
                raise flight.failure
            if flight.data is not None:
                metrics.MANIFEST_CACHE_HITS.inc()
                return flight.data
            # The leader was cancelled along with its client, so the next waiter takes over.
        return await self._lead(digest, may_lease)

    async def _lead(self, digest: Digest, may_lease: bool) -> bytes:
        flight = self._flights[digest, may_lease] = _Flight()
        try:
            flight.data = await self._fetch(digest, may_lease)
        except RoutingError as exc:
            flight.failure = exc
            raise
        else:
            return flight.data
        finally:
            del self._flights[digest, may_lease]
            flight.done.set()


async def manifest_from(digest: Digest, client: PeerClient, holder: Peer, time_limit: float) -> bytes:
    """Fetch a manifest from the peer `holder`, and verify it against `digest`.

    Raises:
        HolderFailedError: the peer does not respond, or the digest does not match.
    """
    path = f"{MANIFESTS_PATH}{digest}"
    response = await send_request(client, holder, "GET", path, headers={}, time_limit=time_limit)
    data = None
    try:
        data = await _read(response, time_limit)
    finally:
        await response.aclose(drained=data is not None)
    if not digest.matches(data):
        raise HolderFailedError(
            Reason.WRONG_ANSWER, "the peer's manifest does not match the requested digest"
        )
    return data


async def _read(response: PeerResponse, time_limit: float) -> bytes:
    length = response.content_length
    if length > MAX_MANIFEST_BYTES:
        raise HolderFailedError(
            Reason.WRONG_ANSWER, f"the peer's manifest has {length} bytes; the limit is {MAX_MANIFEST_BYTES}"
        )
    chunks = [response.head]
    left = length - len(response.head)
    while left > 0:
        data = None
        with trio.move_on_after(time_limit):
            try:
                data = await response.socket.recv(left)
            except OSError as exc:
                raise HolderFailedError(Reason.ENDED, f"the connection to the peer was lost: {exc}") from exc
        if data is None:
            raise HolderFailedError(Reason.STALLED, f"the peer sent no data for {time_limit:g} s")
        if not data:
            raise HolderFailedError(Reason.ENDED, f"the peer's response ended {left} bytes early")
        chunks.append(data)
        left -= len(data)
    return b"".join(chunks)
