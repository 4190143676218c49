"""Gets blobs and manifests from other nodes (`BlobFetcher`)."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from functools import partial

import structlog
import trio

from spegel_gossip.interfaces.keys import pack_key
from spegel_gossip.interfaces.routing import Peer, RoutingError
from spegel_gossip.oci.digest import Digest
from spegel_gossip.transfer import metrics
from spegel_gossip.transfer.download import Download, Stream
from spegel_gossip.transfer.holder import BLOBS_PATH, BlobRange, manifest_from, send_request
from spegel_gossip.transfer.holders import Holders
from spegel_gossip.transfer.peers import Peers
from spegel_gossip.transfer.reader import Reader
from spegel_gossip.transfer.suspects import BAN_TIMEOUT
from spegel_gossip.transfer.swarm import Swarm
from spegel_gossip.util.findings import Check, Finding, format_names

log = structlog.get_logger(__name__)


class PeerBlobFetcher:
    def __init__(self, peers: Peers, swarm: Swarm | None = None) -> None:
        """Without `swarm`, only complete copies are read, and no lease is taken."""
        self._peers = peers
        self._swarm = swarm

    async def open(self, digest: Digest, *, start: int = 0, stop: int | None = None) -> Download:
        started_at = trio.current_time()
        reader = None if stop is not None else await self._join_swarm(digest, start=start)
        sources = reader or Holders(digest, self._peers)
        size = None if reader is None else reader.size
        wanted = BlobRange(digest, start, stop, size, is_background=self._peers.config.is_background)
        download = Download(wanted, sources, self._peers)
        try:
            with metrics.HELD.track_inprogress():
                await download.begin()
        except BaseException:
            await download.aclose(delivered=0)
            raise
        metrics.FIRST_BYTE_SECONDS.labels("blob").observe(trio.current_time() - started_at)
        return download

    async def read(self, digest: Digest, *, start: int, stop: int) -> tuple[bytes, int]:
        data = b""
        download = await self.open(digest, start=start, stop=stop)
        try:
            while start + len(data) < download.stop:
                segment = await download.next_segment(start + len(data))
                data += await segment.read() if isinstance(segment, Stream) else segment
        finally:
            await download.aclose(delivered=len(data))
        return data, download.size

    async def size(self, digest: Digest) -> int:
        async def ask(holder: Peer, time_limit: float) -> int:
            path = f"{BLOBS_PATH}{digest}"
            response = await send_request(
                self._peers.client, holder, "HEAD", path, headers={}, time_limit=time_limit
            )
            response.close(drained=True)
            return response.content_length

        _, size = await Holders(digest, self._peers).first(ask)
        return size

    async def fetch_manifest(self, digest: Digest, *, may_lease: bool = True) -> bytes:
        started_at, data = trio.current_time(), b""
        reader = await self._join_swarm(digest, start=0, is_manifest=True) if may_lease else None
        sources = reader or Holders(digest, self._peers)
        try:
            with metrics.HELD.track_inprogress():
                holder, data = await sources.first(partial(manifest_from, digest, self._peers.client))
        finally:
            sources.close(len(data))
        metrics.FIRST_BYTE_SECONDS.labels("manifest").observe(trio.current_time() - started_at)
        self._peers.received(digest, holder, len(data))
        return data

    async def _join_swarm(self, digest: Digest, *, start: int, is_manifest: bool = False) -> Reader | None:
        swarm = self._swarm
        # After a corrupt download, any relay might pass on the same bytes again.
        if swarm is None or self._peers.suspects.of(digest):
            return None
        if not swarm.engine.owners_of(pack_key(digest)):
            # Only the blob's owners know its holders, and they all run an older release.
            with suppress(RoutingError):
                await self._peers.router.lookup(digest)
                return None
        return await swarm.begin(digest, start=start, is_manifest=is_manifest)

    def reject(self, digest: Digest) -> None:
        """Record that the latest download of a blob did not match its digest."""
        for holder in self._peers.suspects.accuse_senders(digest):
            metrics.BANS.inc()
            log.warning(
                "a downloaded blob was corrupt, so a peer that sent part of it is avoided for this blob; "
                "check that node's disk",
                digest=str(digest),
                holder=holder,
                seconds=BAN_TIMEOUT,
            )

    def findings(self) -> Iterator[Finding]:
        """Report the peers that recently sent corrupt data."""
        if banned := self._peers.suspects.names():
            yield Check.WRONG_BLOBS.fail(
                f"corrupt data came from {format_names(sorted(banned))}, or from another node that sent "
                "part of the same blob",
                "check the disk of the node that sent the corrupt blob, "
                "and run `ctr -n k8s.io content rm DIGEST` there with the digest from this node's log",
            )
        else:
            yield Check.WRONG_BLOBS.ok("no corrupt blobs received recently")
