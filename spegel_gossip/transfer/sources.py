"""The interface through which a download chooses its next source, and reports how each one did."""

# ruff: noqa: B027 - the empty methods are defaults

from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable

import trio

from spegel_gossip.interfaces.routing import Peer
from spegel_gossip.interfaces.transfer import Buffers
from spegel_gossip.transfer.requests import HolderFailedError


class Sources(ABC):
    """The base of `Reader`, `HolderSearch` and `CopiedBytes`. By default, a report is ignored."""

    size: int
    """The blob's size according to containerd or the directory, or 0 if unknown."""

    @abstractmethod
    async def next_source(self, offset: int) -> Peer | Buffers:
        """Return the holder from which to stream the blob from `offset`, or the bytes at that offset.

        An empty list means that the response must begin before its content has arrived.

        Raises:
            RoutingError, SlotYieldedError: the request must end.
        """

    def streaming(self, peer: Peer, interrupt: Callable[[], None] | None) -> None:
        """Record that a stream from `peer` has begun, which `interrupt` can end. None means that it ended."""

    def received(self, count: int) -> None:
        """Record bytes of the stream."""

    def blocked(self, *, is_blocked: bool) -> None:
        """See `BlobStream.blocked`."""

    def failed(self, peer: Peer, failure: HolderFailedError) -> None:
        """Record why a holder did not send the rest."""

    def close(self, offset: int) -> None:
        """Record that the request has ended at `offset`."""


async def attempt[T](sources: Sources, peer: Peer, request: Callable[[Peer], Awaitable[T]]) -> T | None:
    """Send one request to a holder. Return None if it fails, or if `sources` no longer wants it."""
    with trio.CancelScope() as scope:
        sources.streaming(peer, scope.cancel)
        try:
            return await request(peer)
        except HolderFailedError as exc:
            sources.failed(peer, exc)
        finally:
            sources.streaming(peer, None)
    return None


async def first_response[T](sources: Sources, request: Callable[[Peer], Awaitable[T]]) -> tuple[Peer, T]:
    """Try holders until one responds, for a request that is never read in pieces.

    Raises:
        RoutingError: no peer has the blob, the lookup got no response, or every holder failed.
    """
    while True:
        peer = await sources.next_source(0)
        if isinstance(peer, Peer) and (result := await attempt(sources, peer, request)) is not None:
            return peer, result
