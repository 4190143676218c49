"""Blobs: from the local store if it has them, else from whoever does."""

from __future__ import annotations

from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.errors import InvalidRangeError
from spegel_gossip.oci.media_type import OCTET_STREAM
from spegel_gossip.oci.range import ByteRange, RequestedRange
from spegel_gossip.registry import metrics
from spegel_gossip.registry.answers import (
    LOCAL,
    PEER,
    AnswerOutcome,
    BlobBody,
    Kind,
    RegistryAnswer,
    content_headers,
)
from spegel_gossip.stores.content import BlobReader, ContentStore, ContentStoreError
from spegel_gossip.transfer.interface import BlobFetcher, BlobStream, SlotYieldedError


class Blobs:
    """Answers requests for blobs."""

    def __init__(self, *, store: ContentStore, fetcher: BlobFetcher) -> None:
        self._store = store
        self._fetcher = fetcher

    async def head(self, digest: Digest) -> RegistryAnswer:
        """Return the head of what `get` without a range would answer.

        Raises:
            RoutingError: nobody has it.
        """
        try:
            return _answer(digest, await self._store.size(digest), source=LOCAL, outcome=AnswerOutcome.LOCAL)
        except ContentStoreError as exc:
            metrics.count_store_failure(exc)
        size = await self._fetcher.size(digest)
        return _answer(digest, size, source=PEER, outcome=AnswerOutcome.PEER)

    async def get(self, digest: Digest, requested: RequestedRange | None) -> RegistryAnswer:
        """Open a blob, or the part of it that was asked for.

        Raises:
            RoutingError: nobody has it.
            InvalidRangeError: it has no such bytes.
        """
        try:
            reader = await self._store.open(digest)
        except ContentStoreError as exc:
            metrics.count_store_failure(exc)
            try:
                return await self._get_from_peer(digest, requested)
            except SlotYieldedError as yielded:
                part = None if requested is None else requested.within(yielded.size)
                return _answer(digest, yielded.size, part, source=PEER, outcome=AnswerOutcome.YIELDED)
        try:
            part = None if requested is None else requested.within(reader.size)
        except InvalidRangeError:
            await reader.aclose()
            raise
        return _answer(digest, reader.size, part, reader, source=LOCAL, outcome=AnswerOutcome.LOCAL)

    async def _get_from_peer(self, digest: Digest, requested: RequestedRange | None) -> RegistryAnswer:
        if requested is None:
            stream = await self._fetcher.open(digest)
            return _answer(
                digest, stream.size, None, stream, source=stream.source, outcome=AnswerOutcome.PEER
            )
        if requested.start is None:
            # The last bytes have no offset before the size is known.
            part = requested.within(await self._fetcher.size(digest))
            start, stop = (0, None) if part is None else (part.start, part.stop)
        else:
            # What containerd sends to go on with a pull: one question is enough.
            start, stop = requested.start, None if requested.last is None else requested.last + 1
        stream = await self._fetcher.open(digest, start=start, stop=stop)
        try:
            part = requested.within(stream.size)
        except InvalidRangeError:
            await stream.aclose(delivered=0)
            raise
        return _answer(digest, stream.size, part, stream, source=stream.source, outcome=AnswerOutcome.PEER)


def _answer(
    digest: Digest,
    size: int,
    part: ByteRange | None = None,
    body: BlobReader | BlobStream | None = None,
    *,
    source: str,
    outcome: AnswerOutcome,
) -> RegistryAnswer:
    """Put an answer together; without a `body` it is a head alone."""
    sent = part or ByteRange(0, size)
    headers = content_headers(digest, OCTET_STREAM, sent.length, source=source) | {"Accept-Ranges": "bytes"}
    if part is not None:
        headers["Content-Range"] = part.content_range(size)
    status = 200 if part is None else 206
    return RegistryAnswer(Kind.BLOB, status, headers, b"" if body is None else BlobBody(body, sent), outcome)
