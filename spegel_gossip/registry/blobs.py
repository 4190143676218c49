"""Serves blobs from the local store, or else from peers."""

from __future__ import annotations

from spegel_gossip.interfaces.content import BlobReader, ContentStore, ContentStoreError
from spegel_gossip.interfaces.transfer import BlobFetcher, BlobStream, SlotYieldedError
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.errors import InvalidRangeError
from spegel_gossip.oci.media_type import OCTET_STREAM
from spegel_gossip.oci.range import ByteRange, RequestedRange
from spegel_gossip.registry import metrics
from spegel_gossip.registry.responses import (
    LOCAL,
    PEER,
    BlobBody,
    Kind,
    RegistryResponse,
    ResponseOutcome,
    content_headers,
)


class Blobs:
    def __init__(self, *, store: ContentStore, fetcher: BlobFetcher) -> None:
        self._store = store
        self._fetcher = fetcher

    async def head(self, digest: Digest) -> RegistryResponse:
        """Return the response to a `HEAD` request for a blob.

        Raises:
            RoutingError: no node can serve the blob.
        """
        try:
            return _blob_response(
                digest, await self._store.size(digest), source=LOCAL, outcome=ResponseOutcome.LOCAL
            )
        except ContentStoreError as exc:
            metrics.count_store_failure(exc)
        size = await self._fetcher.size(digest)
        return _blob_response(digest, size, source=PEER, outcome=ResponseOutcome.PEER)

    async def get(self, digest: Digest, requested: RequestedRange | None) -> RegistryResponse:
        """Open a blob, or the requested range of it.

        Raises:
            RoutingError: no node can serve the blob.
            InvalidRangeError: the range lies outside the blob.
        """
        try:
            reader = await self._store.open(digest)
        except ContentStoreError as exc:
            metrics.count_store_failure(exc)
            try:
                return await self._get_from_peer(digest, requested)
            except SlotYieldedError as yielded:
                part = None if requested is None else requested.within(yielded.size)
                return _blob_response(
                    digest, yielded.size, part, source=PEER, outcome=ResponseOutcome.YIELDED
                )
        try:
            part = None if requested is None else requested.within(reader.size)
        except InvalidRangeError:
            await reader.aclose()
            raise
        return _blob_response(digest, reader.size, part, reader, source=LOCAL, outcome=ResponseOutcome.LOCAL)

    async def _get_from_peer(self, digest: Digest, requested: RequestedRange | None) -> RegistryResponse:
        if requested is None:
            stream = await self._fetcher.open(digest)
            return _blob_response(
                digest, stream.size, None, stream, source=stream.source, outcome=ResponseOutcome.PEER
            )
        if requested.start is None:
            # The offset of a suffix range depends on the blob's size.
            part = requested.within(await self._fetcher.size(digest))
            start, stop = (0, None) if part is None else (part.start, part.stop)
        else:
            # A resumed download needs no separate request for the size.
            start, stop = requested.start, None if requested.last is None else requested.last + 1
        stream = await self._fetcher.open(digest, start=start, stop=stop)
        try:
            part = requested.within(stream.size)
        except InvalidRangeError:
            await stream.aclose(delivered=0)
            raise
        return _blob_response(
            digest, stream.size, part, stream, source=stream.source, outcome=ResponseOutcome.PEER
        )


def _blob_response(
    digest: Digest,
    size: int,
    part: ByteRange | None = None,
    body: BlobReader | BlobStream | None = None,
    *,
    source: str,
    outcome: ResponseOutcome,
) -> RegistryResponse:
    """Build the response for a blob or a range of it. Without `body`, only headers are sent."""
    sent = part or ByteRange(0, size)
    headers = content_headers(digest, OCTET_STREAM, sent.length, source=source) | {"Accept-Ranges": "bytes"}
    if part is not None:
        headers["Content-Range"] = part.content_range(size)
    status = 200 if part is None else 206
    return RegistryResponse(
        Kind.BLOB, status, headers, b"" if body is None else BlobBody(body, sent), outcome
    )
