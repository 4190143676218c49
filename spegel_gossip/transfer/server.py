"""Serves this node's content to peers: whole at `/blobs/` and `/manifests/`, and in pieces at `/pieces/`.

Manifests are exempt from the limit on concurrent uploads, because every pull starts with one. Followers'
links count against the limits only for other followers, so that they never keep a pull out.
"""

from collections import Counter
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from functools import partial

import structlog

from spegel_gossip.errors import SpegelGossipError
from spegel_gossip.interfaces.content import (
    BlobReader,
    ContentNotFoundError,
    ContentStore,
    ContentStoreUnavailableError,
    PartialBlob,
    is_committed,
)
from spegel_gossip.net.http.head import NO_HEADERS
from spegel_gossip.net.streaming.delivery import Delivery, EndReason, Throttle
from spegel_gossip.net.streaming.pump import Pump
from spegel_gossip.net.wire.server import PeerExchange, PeerRequest, PeerServer
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.errors import InvalidDigestError, InvalidRangeError
from spegel_gossip.oci.media_type import OCTET_STREAM
from spegel_gossip.oci.range import ByteRange, parse_range, unsatisfied_content_range
from spegel_gossip.swarm.reading import Reading
from spegel_gossip.transfer import metrics
from spegel_gossip.transfer.config import TransferConfig
from spegel_gossip.transfer.integrity import CopyChecker
from spegel_gossip.transfer.requests import (
    BACKGROUND_HEADER,
    BLOBS_PATH,
    BUSY_HEADER,
    MANIFESTS_PATH,
    PIECES_PATH,
    RELAYED_HEADER,
    VERIFY_HEADER,
)
from spegel_gossip.transfer.swarm import Swarm
from spegel_gossip.transfer.uploads import SourceLink, Uploads

log = structlog.get_logger(__name__)


class _RefusedError(SpegelGossipError):
    """A peer's request must be rejected with the given HTTP status and headers."""

    def __init__(self, status: int, outcome: str, headers: Mapping[str, str] = NO_HEADERS) -> None:
        self.status = status
        self.outcome = outcome
        self.headers = headers
        super().__init__(outcome)


class _UploadCount:
    def __init__(self) -> None:
        self._counts: Counter[bool] = Counter()

    def ahead_of(self, request: PeerRequest) -> int:
        return self._counts.total() if _is_background(request) else self._counts[False]

    def add(self, request: PeerRequest, count: int) -> None:
        self._counts[_is_background(request)] += count


class TransferServer:
    """Serves the local content store to peers."""

    def __init__(
        self,
        store: ContentStore,
        server: PeerServer,
        config: TransferConfig,
        *,
        pump: Pump,
        throttle: Throttle | None = None,
        swarm: Swarm | None = None,
        is_shared: Callable[[Digest], bool] = lambda _digest: True,
        withdraw: Callable[[Digest], Awaitable[None]] | None = None,
    ) -> None:
        """Register the routes. Without `swarm`, only complete blobs are served.

        `withdraw` stops advertising a blob that has turned out to be corrupt.
        """
        self._store = store
        self._config = config
        self._pump = pump
        self._throttle = throttle
        self._swarm = swarm
        self._is_shared = is_shared
        self._active, self._partial = _UploadCount(), _UploadCount()
        self._checker = CopyChecker(withdraw)
        self.uploads = Uploads() if swarm is None else swarm.uploads
        for path in (BLOBS_PATH, MANIFESTS_PATH, PIECES_PATH):
            server.route(path, partial(self._serve, path))

    async def _serve(self, path: str, request: PeerRequest, exchange: PeerExchange) -> None:
        try:
            digest = self._check(path, request)
            if VERIFY_HEADER.lower() in request.headers:
                await self._give_verdict(digest, exchange)
            else:
                await self._upload(path, digest, request, exchange)
        except _RefusedError as exc:
            metrics.UPLOADS.labels(exc.outcome).inc()
            await exchange.respond(exc.status, headers=exc.headers)

    async def _give_verdict(self, digest: Digest, exchange: PeerExchange) -> None:
        """Check this node's copy for a reader that has received the blob corrupt."""
        relayed = {RELAYED_HEADER: "1"}
        try:
            source = await self._open(digest, may_be_partial=False)
        except _RefusedError as exc:
            raise _RefusedError(exc.status, exc.outcome, relayed) from exc
        try:
            if is_committed(source) and not await self._checker.may_send(digest, source, is_suspected=True):
                raise _RefusedError(404, "miss")
        finally:
            await source.aclose()
        was_corrupt = self._swarm is not None and self._swarm.peers.suspects.was_corrupt(digest)
        await exchange.respond(200, headers=relayed if was_corrupt else NO_HEADERS)
        metrics.UPLOADS.labels("head").inc()

    async def _upload(self, path: str, digest: Digest, request: PeerRequest, exchange: PeerExchange) -> None:
        self._active.add(request, 1)
        metrics.IN_FLIGHT.labels("sent").inc()
        try:
            copy = self._open_copy(digest) if path == PIECES_PATH and _is_background(request) else None
            source = copy or await self._open(digest, may_be_partial=path == PIECES_PATH)
            try:
                if is_committed(source) and not await self._checker.may_send(digest, source):
                    raise _RefusedError(404, "miss")
                if self._swarm is not None and path == PIECES_PATH:
                    engine = self._swarm.engine if copy is None else self._swarm.engine.follower
                    await self._serve_link(engine, request, exchange, digest, source)
                elif is_committed(source) and path != PIECES_PATH:
                    await self._respond(request, exchange, digest, source)
                else:
                    raise _RefusedError(404, "miss")
            finally:
                await source.aclose()
        finally:
            self._active.add(request, -1)
            metrics.IN_FLIGHT.labels("sent").dec()

    def _check(self, path: str, request: PeerRequest) -> Digest:
        """Validate a peer's request, and return the digest of the requested content."""
        if request.method not in {"GET", "HEAD"}:
            raise _RefusedError(405, "refused", {"Allow": "GET, HEAD"})
        if (
            path != MANIFESTS_PATH
            and request.method == "GET"
            and self._active.ahead_of(request) >= self._config.upload_concurrency
        ):
            raise self._busy(request)
        try:
            return Digest.parse(request.path.removeprefix(path))
        except InvalidDigestError:
            raise _RefusedError(400, "refused") from None

    def _busy(self, request: PeerRequest) -> _RefusedError:
        return _RefusedError(503, "busy", {BUSY_HEADER: str(self._active.ahead_of(request))})

    def _open_copy(self, digest: Digest) -> PartialBlob | None:
        return self._swarm.following.open(digest) if self._swarm and self._is_shared(digest) else None

    async def _open(self, digest: Digest, *, may_be_partial: bool) -> BlobReader | PartialBlob:
        if not self._is_shared(digest):
            raise _RefusedError(404, "miss")
        try:
            if may_be_partial and digest not in self._store.blobs():
                with suppress(ContentNotFoundError):
                    return await self._store.open_partial(digest)
            return await self._store.open(digest)
        except ContentNotFoundError:
            raise _RefusedError(404, "miss") from None
        except ContentStoreUnavailableError as exc:
            log.debug(
                "refused a peer's blob request because the content store is unavailable",
                digest=str(digest),
                reason=str(exc),
            )
            raise _RefusedError(503, "unavailable") from exc

    async def _serve_link(
        self,
        engine: Reading,
        request: PeerRequest,
        exchange: PeerExchange,
        digest: Digest,
        source: BlobReader | PartialBlob,
    ) -> None:
        is_partial = not is_committed(source)
        # A blob's first link is always allowed, because this node may be its only entry point.
        if (
            is_partial
            and self._partial.ahead_of(request) >= self._config.max_partial_uploads
            and digest in self.uploads.by_blob
        ):
            raise self._busy(request)
        if is_committed(source):
            size = stored = source.size
        else:
            size, stored = source.status.total, source.status.offset
        if request.method != "GET" or request.query.get("size") != str(size):
            raise _RefusedError(409, "refused")
        sock = await exchange.start(200, NO_HEADERS, content_length=0)
        writer = self._pump.writer(sock, self._throttle)
        supply = engine.supply(digest, size=size, stored=stored)
        upload = engine.upload_to(request.sender, is_follower=_is_background(request))
        link = SourceLink(upload, supply, source, writer, self._pump, self.uploads.is_sending_to_pull)
        self._partial.add(request, is_partial)
        try:
            with self.uploads.active(digest, request.sender, writer, link):
                delivery = await self._pump.deliver(writer, link.run)
        finally:
            self._partial.add(request, -is_partial)
            engine.release(digest, link.upload)
            metrics.BYTES.labels("sent", "partial" if is_partial else "file").inc(link.sent)
        if digest not in self.uploads.by_blob and is_committed(source):
            self._pump.evict(source)
        exchange.finish(sent=0 if delivery.is_complete else -1)
        _record(delivery, digest, request.sender)

    async def _respond(
        self, request: PeerRequest, exchange: PeerExchange, digest: Digest, source: BlobReader
    ) -> None:
        size = source.size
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
        kind = "read" if source.fileno() is None else "file"
        observer = partial(self.uploads.active, digest, request.sender)
        delivery = await self._pump.respond(
            exchange, status, headers, source, body, throttle=self._throttle, observer=observer
        )
        metrics.BYTES.labels("sent", kind).inc(delivery.moved)
        _record(delivery, digest, request.sender)


def _is_background(request: PeerRequest) -> bool:
    return BACKGROUND_HEADER.lower() in request.headers


def _record(delivery: Delivery, digest: Digest, peer: str) -> None:
    metrics.UPLOADS.labels(delivery.ending.value).inc()
    if delivery.ending is EndReason.SOURCE_FAILED:
        log.warning(
            "cannot read the rest of a blob that a peer is downloading; the peer will use another source",
            digest=str(digest),
            peer=peer,
            reason=delivery.detail,
        )
