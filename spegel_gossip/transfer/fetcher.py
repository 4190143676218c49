"""Gets blobs and manifests from the nodes that have them (`BlobFetcher`)."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial

import structlog
import trio

from spegel_gossip.interfaces.routing import AllHoldersFailedError, Purpose
from spegel_gossip.ledger.downloads import Downloads
from spegel_gossip.net.wire.client import PeerClient
from spegel_gossip.oci.digest import Digest
from spegel_gossip.routing.interface import BlobQuery, SourceRouter
from spegel_gossip.transfer import metrics
from spegel_gossip.transfer.config import TransferConfig
from spegel_gossip.transfer.history import BAN_TIMEOUT, TransferHistory
from spegel_gossip.transfer.holder import BLOBS_PATH, BlobRange, send_request
from spegel_gossip.transfer.manifests import SingleFlight, manifest_from
from spegel_gossip.transfer.sources import Candidate, Sources
from spegel_gossip.transfer.stream import PeerBlobStream
from spegel_gossip.util.findings import Check, Finding, Level, format_names

log = structlog.get_logger(__name__)


class PeerBlobFetcher:
    """Fetches blobs and manifests from the peers that the router selects."""

    def __init__(
        self,
        router: SourceRouter,
        client: PeerClient,
        config: TransferConfig,
        *,
        zone: str = "",
        downloads: Downloads | None = None,
    ) -> None:
        self._router = router
        self._client = client
        self._config = config
        self._history = TransferHistory(zone, downloads or Downloads())
        self._manifests = SingleFlight(self._fetch_manifest)

    async def open(self, digest: Digest, *, start: int = 0, stop: int | None = None) -> PeerBlobStream:
        """Start downloading a blob from a peer, and return the stream once its first byte has arrived.

        Raises:
            RoutingError: no peer has the blob, the lookup got no response, or every peer failed.
            InvalidRangeError: the blob is shorter than `start`.
            SlotYieldedError: containerd should download a more urgent blob first, and then retry.
        """
        history, started_at = self._history, trio.current_time()
        if history.empty_responses.is_limit_reached(digest, started_at):
            raise AllHoldersFailedError(
                digest, ["peers sent no data in earlier attempts to download this blob"]
            )
        sources = await self._sources(digest, Purpose.FETCH)
        stream = PeerBlobStream(
            BlobRange(digest, start, stop, is_background=self._config.is_background),
            sources,
            client=self._client,
            history=history,
            config=self._config,
        )
        try:
            with metrics.HELD.track_inprogress(), self._search_deadline(sources, may_yield=True):
                await sources.session.begin(stream.fetch_first_byte)
        except BaseException:
            # The stream may have opened just as the client left.
            await stream.aclose(delivered=0)
            raise
        metrics.FIRST_BYTE_SECONDS.labels("blob").observe(trio.current_time() - started_at)
        return stream

    @contextmanager
    def _search_deadline(self, sources: Sources, *, may_yield: bool = False) -> Iterator[None]:
        """Limit the enclosed search for a peer to `search_timeout` seconds.

        A timeout raises `AllHoldersFailedError`. If `may_yield` is True and containerd has retries left, it
        raises `SlotYieldedError` instead. The request then yields its download slot, and containerd retries.
        """
        timeout = self._config.search_timeout
        try:
            with trio.fail_after(timeout):
                yield
        except trio.TooSlowError:
            if may_yield:
                sources.session.timed_out()
            attempts = [*sources.attempts, f"no peer started sending within {timeout:g} s"]
            raise AllHoldersFailedError(sources.digest, attempts) from None

    def reject(self, digest: Digest) -> None:
        """Temporarily stop requesting a blob from the peers that sent a copy with the wrong digest."""
        for holder in self._history.bans.ban_senders(digest):
            metrics.BANS.inc()
            log.warning(
                "a downloaded blob was corrupt, so a peer that sent part of it is banned for this blob; "
                "check that node's disk",
                digest=str(digest),
                holder=holder,
                seconds=BAN_TIMEOUT,
            )

    def findings(self) -> Iterator[Finding]:
        """Report the peers that recently sent corrupt data."""
        banned = self._history.bans.banned()
        if not banned:
            yield Finding(
                check=Check.WRONG_BLOBS, level=Level.OK, summary="no corrupt blobs received recently"
            )
            return
        yield Finding(
            check=Check.WRONG_BLOBS,
            level=Level.FAIL,
            summary=f"corrupt data came from {format_names(sorted(banned))}, or from another node that sent "
            "part of the same blob",
            remedy="check the disk of the node that sent the corrupt blob, "
            "and run `ctr -n k8s.io content rm DIGEST` there with the digest from this node's log",
        )

    async def size(self, digest: Digest) -> int:
        """Return the size of a blob that another node has.

        Raises:
            RoutingError: no peer with the blob could be found or reached.
        """
        sources = await self._sources(digest, Purpose.READ)
        with self._search_deadline(sources):
            _, size = await sources.first(partial(self._size_from, digest))
        return size

    async def _size_from(self, digest: Digest, holder: Candidate) -> int:
        timeout = holder.first_byte_timeout
        path = f"{BLOBS_PATH}{digest}"
        response = await send_request(self._client, holder.peer, "HEAD", path, headers={}, time_limit=timeout)
        await response.aclose(drained=True)
        return response.content_length

    async def fetch_manifest(self, digest: Digest, *, may_lease: bool = True) -> bytes:
        """Return a manifest from another node, verified against its digest.

        If `may_lease` is True, this node may be chosen to fetch the manifest from the registry instead.

        Raises:
            RoutingError: no peer was found, or none sent a manifest with the right digest.
        """
        return await self._manifests.get(digest, may_lease=may_lease)

    async def _sources(self, digest: Digest, purpose: Purpose) -> Sources:
        query = BlobQuery(
            digest=digest,
            purpose=purpose,
            is_banned=partial(self._history.bans.is_banned, digest),
            max_holders=self._config.max_sources,
        )
        session = await self._router.open(query)
        return Sources(session, query, config=self._config, active_at=self._history.active_at)

    async def _fetch_manifest(self, digest: Digest, may_lease: bool) -> bytes:
        sources = await self._sources(digest, Purpose.FETCH if may_lease else Purpose.READ)
        started_at = trio.current_time()
        try:
            with metrics.HELD.track_inprogress(), self._search_deadline(sources):
                holder, data = await sources.first(partial(manifest_from, digest, self._client))
        finally:
            sources.session.close(is_abandoned=False)
        metrics.FIRST_BYTE_SECONDS.labels("manifest").observe(trio.current_time() - started_at)
        self._history.received(digest, holder, len(data))
        return data
