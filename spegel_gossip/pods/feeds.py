"""Downloads a blob for one reader, and continues at the next source whenever one fails or is too slow."""

from collections.abc import Callable
from contextlib import aclosing
from functools import partial
from typing import Final

import structlog
import trio

from spegel_gossip.interfaces.content import ContentStoreError
from spegel_gossip.net.streaming.pump import READ_CHUNK
from spegel_gossip.oci.digest import Digest, Hasher
from spegel_gossip.oci.errors import InvalidRangeError
from spegel_gossip.pods import metrics
from spegel_gossip.pods.background import Background
from spegel_gossip.pods.public_registry import PublicRegistry
from spegel_gossip.pods.sources import Part, PartSources, PeerSource
from spegel_gossip.swarm.schedule import BOUND, FACTOR, SLACK
from spegel_gossip.transfer.requests import (
    BLOBS_PATH,
    BlobRange,
    HolderFailedError,
    StopReason,
    early_end,
    open_blob,
)

log = structlog.get_logger(__name__)

ARRIVING_BLOBS_PATH: Final = "/bases/blobs/"

MAX_FEEDS: Final = 128
"""Downloads at once. At the limit, another waits. At half of it, a new image is left to the registry."""

RATE_LIMIT_PAUSES: Final = (1.0, 2.0, 4.0)
"""Seconds before each repeat of a request that got a 429. buildah and skopeo would repeat it too."""

BUFFER_BYTES: Final = READ_CHUNK
"""A download waits while its reader has this many bytes left to read, or as many as it reads at once."""

BATCH_INTERVAL: Final = 0.02
"""Seconds for which a read waits for more bytes, because each write to containerd costs CPU time."""


class Feed:
    """The bytes of a blob from an offset on. Only `close` ends the download early."""

    def __init__(self, part: Part, *, start: int, size: int) -> None:
        self.part, self.size = part, size
        self.received = start
        self.scope = trio.CancelScope()
        self._hasher: Hasher | None = None
        self._buffer = bytearray()
        self._capacity = BUFFER_BYTES
        self._failure: str | None = None
        self._changed = trio.lowlevel.ParkingLot()

    @property
    def is_corrupt(self) -> bool:
        is_whole = self.received == self.size
        return is_whole and self._hasher is not None and self._hasher.hexdigest() != self.part.digest.hex

    def check_digest(self) -> None:
        """Hash the blob if none of it has arrived yet, so that a peer's corrupt copy is noticed."""
        if self.received == 0:
            self._hasher = self.part.digest.hasher()

    async def read(self, length: int) -> bytes:
        """Wait for the next byte, and return up to `length` bytes.

        Raises:
            ContentStoreError: no source sends the rest.
        """
        self._capacity = max(BUFFER_BYTES, length)
        while not self._buffer:
            if self._failure is not None:
                raise ContentStoreError(self._failure)
            await self._changed.park()
        with trio.move_on_after(BATCH_INTERVAL):
            while len(self._buffer) < length and self._failure is None:
                await self._changed.park()
        data = self._buffer.take_bytes(min(length, len(self._buffer)))
        self._changed.unpark_all()
        return data

    def close(self) -> None:
        self.scope.cancel()

    async def write(self, data: bytes) -> None:
        while len(self._buffer) >= self._capacity:
            await self._changed.park()
        if self._hasher is not None:
            self._hasher.update(data)
        self._buffer += data
        self.received += len(data)
        self._changed.unpark_all()

    def end(self, failure: str) -> None:
        """Fail any read beyond the bytes that have arrived."""
        self._failure = failure
        self._changed.unpark_all()


class Feeds:
    def __init__(
        self,
        sources: PartSources,
        registry: PublicRegistry,
        background: Background,
        reject: Callable[[Digest], None],
    ) -> None:
        """`reject` has the peers that sent a corrupt blob check their copies."""
        self._sources, self._peers = sources, sources.peers
        self._registry = registry
        self._background = background
        self._reject = reject
        self._slots = trio.Semaphore(MAX_FEEDS)
        self.count = 0

    def open(self, part: Part, *, start: int, size: int) -> Feed:
        feed = Feed(part, start=start, size=size)
        self.count += 1
        self._background.start_soon(partial(self._run, feed))
        return feed

    async def _run(self, feed: Feed) -> None:
        failure = "the download has ended"
        try:
            with feed.scope:
                async with self._slots, aclosing(self._sources.in_order(feed.part)) as sources:
                    async for source in sources:
                        if source is None:
                            failure = await self._from_registry(feed)
                        else:
                            await self._try_peer(feed, source)
                        if feed.received == feed.size:
                            break
        finally:
            self.count -= 1
            feed.end(failure)
            if feed.is_corrupt:
                self._reject(feed.part.digest)

    async def _from_registry(self, feed: Feed) -> str:
        """Resume for as long as each response brings a byte. Return the last response's description."""
        pauses = iter(RATE_LIMIT_PAUSES)
        while True:
            start = feed.received
            result = await self._registry.download_blob(
                feed.part.name, start=start, size=feed.size, write=feed.write
            )
            if result.status == 429 and (pause := next(pauses, None)):
                await trio.sleep(pause)
            elif feed.received in {start, feed.size}:
                return result.detail

    async def _try_peer(self, feed: Feed, source: PeerSource) -> None:
        try:
            await self._from_peer(feed, source)
        except HolderFailedError as exc:
            self._sources.failed(source, exc)
            log.debug("a peer did not send a base", digest=str(feed.part.digest), why=str(exc))
        except InvalidRangeError:
            pass  # The manifest has a wrong size, so the registry will fail too.

    async def _from_peer(self, feed: Feed, source: PeerSource) -> None:
        part, peers, start = feed.part, self._peers, feed.received
        path = f"{ARRIVING_BLOBS_PATH}{part.key.repository}/" if source.is_claimant else BLOBS_PATH
        # A claimant's first byte comes from the registry, for which this node would have to wait too.
        time_limit = peers.stretched(BOUND if source.is_claimant else peers.config.first_byte_timeout)
        wanted = BlobRange(part.digest, start, None, feed.size, path, is_background=True)
        response = (await open_blob(peers.client, source.peer, wanted, time_limit=time_limit)).response
        peers.suspects.record_sender(part.digest, source.peer.name)
        feed.check_digest()
        data, waited = response.head, 0.0
        try:
            while data:
                metrics.FETCHED_BYTES.labels("peer").inc(len(data))
                await feed.write(data)
                if feed.received == feed.size:
                    return
                self._check_pace(feed, source, count=feed.received - start, waited=waited)
                data, since = b"", trio.current_time()
                with trio.move_on_after(peers.stretched(peers.config.stall_timeout)):
                    data = await response.channel.recv(min(BUFFER_BYTES, feed.size - feed.received))
                waited += trio.current_time() - since
            raise early_end(response, peers.config.stall_timeout)
        except OSError as exc:
            raise HolderFailedError(StopReason.ENDED, str(exc)) from exc
        finally:
            response.close(drained=feed.received == feed.size)

    def _check_pace(self, feed: Feed, source: PeerSource, *, count: int, waited: float) -> None:
        """Leave a peer that has sent `count` bytes if it breaks the time bound. All feeds share the link."""
        slack, registry = self._peers.stretched(SLACK), feed.part.image.registry
        if source.is_last_resort or waited <= slack:
            return
        if not source.is_claimant:
            self._registry.measure(feed.part.name)
        if (waited - slack) * self._registry.rate(registry) / self.count > FACTOR * count:
            raise HolderFailedError(StopReason.SLOW, "the registry is much faster than this peer")
