"""Serves this node's content to peers at `/blobs/<digest>` and `/manifests/<digest>`.

Both return the raw bytes. Manifests are exempt from the upload limit, because every pull starts with one.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from functools import partial

import structlog

from spegel_gossip.errors import SpegelGossipError
from spegel_gossip.interfaces.content import (
    BlobReader,
    ContentNotFoundError,
    ContentStore,
    ContentStoreUnavailableError,
    PartialBlob,
    PartialStatus,
    is_committed,
)
from spegel_gossip.net.http.head import NO_HEADERS
from spegel_gossip.net.splice.delivery import BodyWriter, EndReason, Throttle
from spegel_gossip.net.splice.pump import Pump
from spegel_gossip.net.wire.server import PeerExchange, PeerRequest, PeerServer
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.errors import InvalidDigestError, InvalidRangeError
from spegel_gossip.oci.media_type import OCTET_STREAM
from spegel_gossip.oci.range import ByteRange, parse_range, unsatisfied_content_range
from spegel_gossip.routing.swarm.uplink import Upload
from spegel_gossip.transfer import metrics
from spegel_gossip.transfer.config import TransferConfig
from spegel_gossip.transfer.holder import (
    BACKGROUND_HEADER,
    BEHIND_HEADER,
    BLOBS_PATH,
    BUSY_HEADER,
    MANIFESTS_PATH,
    TAIL_HEADER,
    PositionOf,
    TailRequest,
    is_ahead,
    parse_tail_untrusted,
)
from spegel_gossip.transfer.priority import UploadPriority

log = structlog.get_logger(__name__)

GROWING = "partial"
"""The metric label for bytes served from a blob that this node is still downloading."""


class _RefusedError(SpegelGossipError):
    """A peer's request must be rejected with the given HTTP status and headers."""

    def __init__(self, status: int, outcome: str, headers: Mapping[str, str] = NO_HEADERS) -> None:
        self.status = status
        self.outcome = outcome
        self.headers = headers
        super().__init__(outcome)


class TransferServer:
    """Serves the local content store to peers."""

    def __init__(
        self,
        store: ContentStore,
        server: PeerServer,
        config: TransferConfig,
        *,
        pump: Pump,
        position_of: PositionOf | None = None,
        is_abandoned: Callable[[Digest, int], bool] = lambda _digest, _offset: False,
        measuring: Callable[[Upload], AbstractContextManager[object]] = nullcontext,
    ) -> None:
        """Register the HTTP routes for blobs and manifests.

        Args:
            store: the local content store
            server: receives requests from peers
            config: the limits on concurrent uploads and on bandwidth
            pump: sends the response bodies; shared by the whole process
            position_of: returns the progress of this node's own download of a blob. If omitted, only
                complete blobs are served.
            is_abandoned: returns whether the local download of a blob has stopped at the given offset
            measuring: returns a context manager that samples an upload's rate
        """
        self._measuring = measuring
        self._readers = Readers(config.max_partial_uploads)
        self._store = store
        self._position_of = position_of
        self._is_abandoned = is_abandoned
        self._max_uploads = config.upload_concurrency
        self._pump = pump
        self._throttle = None if config.upload_rate is None else Throttle(config.upload_rate)
        self._uploads = 0
        self._priority = UploadPriority()
        for path in (BLOBS_PATH, MANIFESTS_PATH):
            server.route(path, partial(self._serve, path))

    def readers(self) -> dict[str, list[str]]:
        """Return the nodes that are downloading from this node, by digest."""
        return self._readers.by_blob()

    def is_read(self, digest: Digest) -> bool:
        """Return whether a peer is downloading the blob from this node."""
        return str(digest) in self._readers

    async def _serve(self, path: str, request: PeerRequest, exchange: PeerExchange) -> None:
        if is_background := BACKGROUND_HEADER.lower() in request.headers:
            await self._priority.wait_until_idle()
        try:
            with nullcontext() if is_background else self._priority.foreground():
                await self._upload(self._check(path, request), request, exchange)
        except _RefusedError as exc:
            metrics.UPLOADS.labels(exc.outcome).inc()
            await exchange.respond(exc.status, headers=exc.headers)

    async def _upload(self, digest: Digest, request: PeerRequest, exchange: PeerExchange) -> None:
        self._uploads += 1
        metrics.IN_FLIGHT.labels("sent").inc()
        try:
            source = await self._open(digest, request)
            try:
                await self._respond(request, exchange, digest, source)
            finally:
                await source.aclose()
        finally:
            self._uploads -= 1
            metrics.IN_FLIGHT.labels("sent").dec()

    def _check(self, path: str, request: PeerRequest) -> Digest:
        """Validate a peer's request, and return the digest of the requested content."""
        if request.method not in {"GET", "HEAD"}:
            raise _RefusedError(405, "refused", {"Allow": "GET, HEAD"})
        if path == BLOBS_PATH and request.method == "GET" and self._uploads >= self._max_uploads:
            raise self._busy()
        try:
            return Digest.parse(request.path.removeprefix(path))
        except InvalidDigestError:
            raise _RefusedError(400, "refused") from None

    def _busy(self) -> _RefusedError:
        return _RefusedError(503, "busy", {BUSY_HEADER: str(self._uploads)})

    async def _open(self, digest: Digest, request: PeerRequest) -> BlobReader | PartialBlob:
        try:
            with suppress(ContentNotFoundError):
                return await self._store.open(digest)
            return await self._open_growing(digest, request)
        except ContentNotFoundError:
            raise _RefusedError(404, "miss") from None
        except ContentStoreUnavailableError as exc:
            log.debug(
                "refused a peer's blob request because the content store is unavailable",
                digest=str(digest),
                reason=str(exc),
            )
            raise _RefusedError(503, "unavailable") from exc

    async def _open_growing(self, digest: Digest, request: PeerRequest) -> PartialBlob:
        """Open a blob that this node is still downloading, to serve it to a peer that has less of it.

        Raises:
            ContentNotFoundError: this node is not downloading the blob, or the peer wants a complete copy.
        """
        child = parse_tail_untrusted(request.headers.get(TAIL_HEADER.lower()))
        if child is None or self._position_of is None or request.method != "GET":
            raise ContentNotFoundError(digest)
        growing = await self._store.open_partial(digest)
        try:
            status = growing.poll()
            if status is None or status.total == 0 or self._is_exhausted(digest, status, child):
                raise ContentNotFoundError(digest)
            _, stamp = self._position_of(digest)
            if not is_ahead(status, stamp, child):
                raise _RefusedError(503, "behind", {BEHIND_HEADER: str(status.offset)})
            if self._readers.is_full(str(digest)):
                raise self._busy()
        except SpegelGossipError:
            await growing.aclose()
            raise
        return growing

    def _is_exhausted(self, digest: Digest, status: PartialStatus, child: TailRequest) -> bool:
        """Return whether the local download has stopped and has no bytes that the requesting peer lacks.

        This includes a paused download. It takes seconds to resume, and the peer can find a better source in
        that time.
        """
        is_waiting = status.offset <= child.offset and status.offset < status.total
        return is_waiting and self._is_abandoned(digest, status.offset)

    def _measure(
        self, reader: str, source: BlobReader | PartialBlob, body: ByteRange, writer: BodyWriter
    ) -> AbstractContextManager[object]:
        def poll() -> tuple[int, int]:
            if is_committed(source):
                return writer.acknowledged(), body.length
            status = None
            with suppress(OSError):  # this runs in the timer loop; the upload itself reports disk errors
                status = source.poll()
            return writer.acknowledged(), 0 if status is None else min(status.offset, body.stop) - body.start

        return self._measuring(Upload(reader, poll))

    async def _respond(
        self, request: PeerRequest, exchange: PeerExchange, digest: Digest, source: BlobReader | PartialBlob
    ) -> None:
        size = source.size if is_committed(source) else source.total
        headers = {
            "Content-Type": OCTET_STREAM,
            "Docker-Content-Digest": str(digest),
            "Accept-Ranges": "bytes",
        }
        if request.method == "HEAD":  # a range is defined for GET only (RFC 9110, section 14.2)
            await exchange.start(200, headers, content_length=size)
            exchange.finish(sent=0)
            metrics.UPLOADS.labels("head").inc()
            return
        try:
            part = parse_range(request.headers.get("range"), size)
        except InvalidRangeError:
            raise _RefusedError(416, "refused", {"Content-Range": unsatisfied_content_range(size)}) from None
        if part is not None:
            headers["Content-Range"] = part.content_range(size)
        status, body = (200, ByteRange(0, size)) if part is None else (206, part)
        measure = partial(self._measure, request.sender, source, body)
        with self._readers.reading(str(digest), request.sender, is_partial=not is_committed(source)):
            if is_committed(source):
                kind = "read" if source.fileno() is None else "file"
                delivery = await self._pump.respond(
                    exchange, status, headers, source, body, throttle=self._throttle, observer=measure
                )
            else:
                kind, is_over = GROWING, partial(self._is_abandoned, digest)
                sock = await exchange.start(status, headers, content_length=body.length)
                delivery = await self._pump.send_growing(
                    sock,
                    source,
                    body.start,
                    body.length,
                    is_over=is_over,
                    throttle=self._throttle,
                    observer=measure,
                )
                exchange.finish(sent=delivery.moved)
        metrics.BYTES.labels("sent", kind).inc(delivery.moved)
        metrics.UPLOADS.labels(delivery.ending.value).inc()
        # A partial copy that was abandoned before its first byte is not an error here.
        if delivery.ending is EndReason.SOURCE_FAILED and (kind != GROWING or delivery.moved):
            log.warning(
                "cannot read the rest of a blob that a peer is downloading; the peer will use another source",
                digest=str(digest),
                peer=request.sender,
                reason=delivery.detail,
            )


class Readers:
    """The active uploads, by blob."""

    def __init__(self, max_partial: int) -> None:
        self._max_partial = max_partial
        self._partial = 0
        self._readers: dict[str, Counter[str]] = {}

    def is_full(self, digest: str) -> bool:
        """Return whether to refuse another upload of a blob that this node is still downloading.

        Only a limited number of such uploads may run at once. The first upload of each blob is always
        allowed, because this node may have the only copy.
        """
        return self._partial >= self._max_partial and digest in self

    def __contains__(self, digest: str) -> bool:
        """Return whether this node is sending the blob to any peer."""
        return digest in self._readers

    def by_blob(self) -> dict[str, list[str]]:
        """Return the names of the peers that are downloading from this node, by blob digest."""
        return {digest: list(readers) for digest, readers in self._readers.items()}

    @contextmanager
    def reading(self, digest: str, name: str, *, is_partial: bool) -> Iterator[None]:
        """Record that the peer `name` is downloading a blob from this node, until the context exits.

        `is_partial` means that this node is still downloading the blob itself.
        """
        readers = self._readers.setdefault(digest, Counter())
        readers[name] += 1
        self._partial += is_partial
        try:
            yield
        finally:
            self._partial -= is_partial
            readers[name] -= 1
            if not readers[name]:
                del readers[name]
            if not readers and self._readers.get(digest) is readers:
                del self._readers[digest]
