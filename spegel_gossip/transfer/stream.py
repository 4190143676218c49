"""Streams a blob from a peer, and continues from another peer if the first one fails.

A peer's rate is measured only over the time spent waiting for that peer. Otherwise a slow client would make
every peer look slow.
"""

from __future__ import annotations

import select
import socket
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial

import trio

from spegel_gossip.interfaces.routing import AllHoldersFailedError
from spegel_gossip.interfaces.transfer import SlotYieldedError
from spegel_gossip.net.wire.client import PeerClient
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.errors import InvalidRangeError
from spegel_gossip.routing.swarm.request import Fault
from spegel_gossip.transfer import metrics
from spegel_gossip.transfer.config import TransferConfig
from spegel_gossip.transfer.history import TransferHistory
from spegel_gossip.transfer.holder import BlobRange, BlobResponse, HolderFailedError, Reason, open_blob
from spegel_gossip.transfer.sources import Candidate, Sources
from spegel_gossip.transfer.watchdog import Action, Watchdog


class PeerBlobStream:
    """A `BlobStream` that downloads from one peer at a time, and resumes from another after a failure.

    Use the stream from a single task. Call `fetch_first_byte` first, and always finish with `aclose`.
    """

    def __init__(
        self,
        wanted: BlobRange,
        sources: Sources,
        *,
        client: PeerClient,
        history: TransferHistory,
        config: TransferConfig,
    ) -> None:
        self._wanted = wanted
        self._sources = sources
        self._client = client
        self._history = history
        self._config = config
        self._segment: PeerSegment | None = None
        self._source = ""
        self._is_handed_out = False
        self._is_exhausted = False
        self._is_closed = False

    @property
    def digest(self) -> Digest:
        """The blob's digest."""
        return self._wanted.digest

    @property
    def size(self) -> int:
        """Bytes in the whole blob."""
        return self._wanted.size or 0

    @property
    def start(self) -> int:
        """The offset within the blob of the stream's first byte."""
        return self._wanted.start

    @property
    def stop(self) -> int:
        """The offset within the blob at which the stream ends (exclusive)."""
        return self.size if self._wanted.stop is None else self._wanted.stop

    @property
    def source(self) -> str:
        """The name of the peer that is sending the blob, or that sent it last."""
        return self._source

    @property
    def head(self) -> bytes:
        """The first bytes of the stream, which were read together with the peer's response headers."""
        return b"" if self._segment is None else self._segment.head

    async def fetch_first_byte(self) -> None:
        """Find a peer that has the blob, and wait for the first byte from it.

        Raises:
            RoutingError: no peer has the blob, the lookup failed, or every peer that has the blob failed.
            InvalidRangeError: the requested range starts beyond the end of the blob.
        """
        size = (await self._open(self.start)).opened.size
        stop = size if self._wanted.stop is None else min(size, self._wanted.stop)
        self._wanted = replace(self._wanted, stop=stop, size=size)
        metrics.IN_FLIGHT.labels("received").inc()

    async def next_segment(self, offset: int) -> PeerSegment:
        """Return a peer's response from which to read the blob, starting at `offset`.

        The first call returns the response that is already open. Later calls try to switch to another peer.

        Raises:
            SlotYieldedError: this download must end, so that the client can download another blob first.
            AllHoldersFailedError: no peer is left. The caller must truncate its response to the client.
        """
        if (segment := self._segment) is not None:
            if not self._is_handed_out:
                self._is_handed_out = True
                return segment
            if segment.action is Action.YIELD_SLOT:
                raise SlotYieldedError(self.digest, self.size)
            if segment.action is Action.TRY_OTHER:
                return await self._replace_slow(segment, offset)
            self._leave(segment, offset, segment.failure())
        try:
            return await self._open(offset)
        except AllHoldersFailedError:
            self._is_exhausted = True
            raise

    async def aclose(self, *, delivered: int) -> None:
        """Close the stream. `delivered` is the number of bytes that were passed on to the client.

        The connection to the peer is kept for reuse if its response was read completely.
        """
        if not self._is_closed:
            self._is_closed = True
            self._close(self.start + delivered, is_empty=not delivered)
        await trio.lowlevel.cancel_shielded_checkpoint()

    def _close(self, offset: int, *, is_empty: bool) -> None:
        if self._segment is not None:
            self._leave(self._segment, offset)
        if self._is_exhausted and is_empty:
            self._history.empty_responses.add(self.digest, trio.current_time())
        elif self._is_exhausted:
            self._history.empty_responses.forget(self.digest)
        has_begun = self._wanted.size is not None
        if has_begun:
            metrics.IN_FLIGHT.labels("received").dec()
        is_whole = has_begun and offset >= self.stop
        self._sources.session.close(is_abandoned=not is_whole)

    async def _open(self, offset: int) -> PeerSegment:
        """Request the blob from the next peer, starting at `offset`.

        The current peer's response, if any, is closed only after the new request succeeds.
        """
        wanted = replace(self._wanted, start=offset)
        holder, opened = await self._sources.first(partial(self._request, wanted), offset=offset)
        if self._segment is not None:
            self._leave(self._segment, offset, self._segment.failure())
        self._source = holder.peer.name
        watchdog = Watchdog(
            self._config, self._source, rates=self._history.rates, totals=self._history.bytes_from
        )
        watchdog.may_switch = holder.partial is None  # a relay can send only as fast as it downloads
        now = trio.current_time()
        self._segment = PeerSegment(
            holder,
            opened,
            watchdog,
            now,
            opened.start,
            self._sources,
            checked_at=now,
            on_received=partial(self._history.received, self.digest, holder),
        )
        self._sources.session.on_interrupt(self._interrupt)
        return self._segment

    async def _request(self, wanted: BlobRange, holder: Candidate) -> BlobResponse:
        tail = holder.tail_request(wanted.start)
        try:
            return await open_blob(
                self._client, holder.peer, wanted, time_limit=holder.first_byte_timeout, tail=tail
            )
        except InvalidRangeError as exc:
            if wanted.start >= max(self._sources.session.size, wanted.size or 0):
                raise
            # The directory or an earlier holder reported a larger size than this holder's copy has.
            raise HolderFailedError(Reason.WRONG_ANSWER, str(exc)) from exc

    async def _replace_slow(self, slow: PeerSegment, offset: int) -> PeerSegment:
        """Continue the download from another peer, or from the slow peer if no other is available."""
        self._sources.session.failed(slow.holder, Fault.USELESS)
        with suppress(AllHoldersFailedError), trio.move_on_after(self._config.stall_timeout):
            return await self._open(offset)
        self._sources.session.clear_failure(slow.holder.peer)
        slow.keep(offset)
        return slow

    def _interrupt(self) -> None:
        if self._segment is not None:
            self._segment.interrupt()

    def _leave(self, segment: PeerSegment, offset: int, failure: HolderFailedError | None = None) -> None:
        """Stop reading from a peer, and record how many bytes it sent and whether it failed."""
        self._segment = None
        segment.opened.response.close(drained=offset == segment.opened.stop and not segment.is_interrupted)
        moved = max(0, offset - segment.opened.start)
        seconds = trio.current_time() - segment.started_at
        segment.on_received(max(0, moved - segment.reported))
        if failure is not None and failure.reason is not Reason.REROUTED:
            self._history.downloads.failed(self.digest, segment.source, str(failure))
        if moved:
            self._history.bans.record_sender(self.digest, segment.source)
            self._history.rates.add(moved_bytes=moved, seconds=seconds)
        self._sources.ended(segment.holder, failure, moved_bytes=moved, seconds=seconds)


@dataclass(slots=True)
class PeerSegment:
    """The part of a blob that one peer sends in one response. Implements `Segment`."""

    holder: Candidate
    opened: BlobResponse
    watchdog: Watchdog
    started_at: float
    start: int
    """The offset within the blob at which reading from this peer starts or resumes."""

    sources: Sources
    checked_at: float
    on_received: Callable[[int], None]
    reported: int = 0
    action: Action = Action.CONTINUE
    is_interrupted: bool = False

    @property
    def source(self) -> str:
        """The name of the peer that sends this segment."""
        return self.holder.peer.name

    @property
    def stall_timeout(self) -> float:
        """Seconds without data before the segment times out."""
        return self.holder.stall_timeout

    @property
    def head(self) -> bytes:
        """Body bytes that arrived with the response headers."""
        return self.opened.response.head if self.start == self.opened.start else b""

    @property
    def length(self) -> int:
        """The expected length in bytes, including `head`."""
        return self.opened.stop - self.start

    def fileno(self) -> int:
        """The file descriptor of the socket that carries the body bytes after `head`."""
        return self.opened.response.socket.fileno()

    def set_low_watermark(self, count: int) -> None:
        """Set how many bytes must arrive before the socket becomes readable (SO_RCVLOWAT)."""
        self.opened.response.socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, count)

    def check_progress(self, *, waited: float, moved: int) -> bool:
        """Record the transfer's progress, and return False if the caller should stop using this peer.

        Since the previous call, `moved` bytes arrived and `waited` seconds were spent waiting for the peer.
        """
        if self.is_interrupted:
            return False
        since, self.checked_at = self.checked_at, trio.current_time()
        self.sources.session.report_waiting(for_client=bool(moved) and 2 * waited < self.checked_at - since)
        if moved:
            self.sources.received_from(self.holder)
            self.on_received(moved)
            self.reported += moved
        self.action = self.watchdog.update(moved, waited=waited)
        trickle = self.holder.trickle_detector
        if trickle is not None and trickle.update(moved, waited=waited, timeout=self.stall_timeout):
            self.action = Action.REASSIGN
        elif (
            self.holder.partial is None
            and self.action is Action.CONTINUE
            and self.sources.session.must_end_midway()
        ):
            self.action = Action.YIELD_SLOT
        return self.action is Action.CONTINUE

    def interrupt(self) -> None:
        """Shut down the socket, so that the task reading from it sees EOF and switches to another peer."""
        self.is_interrupted = True
        with suppress(OSError):  # already closed by the peer
            self.opened.response.socket.shutdown(socket.SHUT_RDWR)

    def keep(self, offset: int) -> None:
        """Continue reading from this slow peer at `offset`, because no other peer is available."""
        self.start, self.action = offset, Action.CONTINUE
        self.watchdog.may_switch = False

    def failure(self) -> HolderFailedError:
        """Return why the segment ended early."""
        if self.is_interrupted:
            return HolderFailedError(
                Reason.REROUTED, "the transfer was interrupted to switch to a faster source"
            )
        if self.action is Action.REASSIGN:
            # The holder is not necessarily at fault: it may have no more data yet.
            return HolderFailedError(Reason.STALLED, "the peer's transfer rate dropped sharply")
        if self.action is not Action.CONTINUE:
            return HolderFailedError(Reason.SLOW, "the peer sent the blob too slowly")
        poll = select.poll()
        poll.register(self.fileno(), select.POLLIN)
        if poll.poll(0):
            return HolderFailedError(Reason.ENDED, "the peer closed the connection mid-transfer")
        return HolderFailedError(Reason.STALLED, f"the peer sent no data for {self.stall_timeout:g} s")
