"""Streams a blob from successive sources within one response.

Only time spent waiting for the source counts against it: a slow client makes every source look slow.
"""

from __future__ import annotations

import math
import select
import socket
from collections.abc import MutableMapping
from contextlib import suppress
from dataclasses import dataclass, replace
from enum import Enum
from functools import partial

import trio

from spegel_gossip.net.wire.client import PeerClient
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.errors import InvalidRangeError
from spegel_gossip.routing.interface import AllHoldersFailedError
from spegel_gossip.routing.swarm.request import Fault, TrickleDetector
from spegel_gossip.transfer import metrics
from spegel_gossip.transfer.config import TransferConfig
from spegel_gossip.transfer.history import Rates, TransferHistory
from spegel_gossip.transfer.holder import HolderFailedError, Opened, Reason, Wanted, open_blob
from spegel_gossip.transfer.interface import SlotYieldedError
from spegel_gossip.transfer.sources import Candidate, Sources


class PeerBlobStream:
    """A `BlobStream` that fails over between holders.

    The task that serves the request owns it. That task calls `fetch_first_byte` first, and must close it.
    """

    def __init__(
        self,
        wanted: Wanted,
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
        """The name of the current or most recent source."""
        return self._source

    @property
    def head(self) -> bytes:
        """Body bytes that arrived with the first source's headers."""
        return b"" if self._segment is None else self._segment.head

    async def fetch_first_byte(self) -> None:
        """Find the first source and wait for its first byte.

        Raises:
            RoutingError: there is no holder, no owner could be reached, or every holder failed.
            InvalidRangeError: the blob is shorter than the range's start.
        """
        size = (await self._open(self.start)).opened.size
        stop = size if self._wanted.stop is None else min(size, self._wanted.stop)
        self._wanted = replace(self._wanted, stop=stop, size=size)
        metrics.IN_FLIGHT.labels("received").inc()
        self._history.arrivals.opened(self.digest)

    async def next_segment(self, offset: int) -> PeerSegment:
        """Return the segment that starts at `offset`, switching sources after the first call.

        Raises:
            SlotYieldedError: the stream was asked to release its download slot.
            AllHoldersFailedError: no source is left. The caller must truncate the response.
        """
        if (segment := self._segment) is not None:
            if not self._is_handed_out:
                self._is_handed_out = True
                return segment
            if segment.verdict is Judgement.YIELD_SLOT:
                raise SlotYieldedError(self.digest, self.size)
            if segment.verdict is Judgement.SLOW:
                return await self._replace_slow(segment, offset)
            self._leave(segment, offset, segment.failure())
        try:
            return await self._open(offset)
        except AllHoldersFailedError:
            self._is_exhausted = True
            raise

    async def aclose(self, *, delivered: int) -> None:
        """Close the stream. A fully read connection returns to the pool."""
        if not self._is_closed:
            self._is_closed = True
            self._close(self.start + delivered, is_empty=not delivered)
        await trio.lowlevel.cancel_shielded_checkpoint()

    def _close(self, offset: int, *, is_empty: bool) -> None:
        if self._segment is not None:
            self._leave(self._segment, offset)
        if self._is_exhausted and is_empty:
            self._history.empty_answers.add(self.digest, trio.current_time())
        elif self._is_exhausted:
            self._history.empty_answers.forget(self.digest)
        has_begun = self._wanted.size is not None
        if has_begun:
            metrics.IN_FLIGHT.labels("received").dec()
            self._history.arrivals.closed(self.digest)
        is_whole = has_begun and offset >= self.stop
        self._sources.session.close(is_abandoned=not is_whole)

    async def _open(self, offset: int) -> PeerSegment:
        """Open the next source at `offset`. The current source, if any, is closed only if that succeeds."""
        wanted = replace(self._wanted, start=offset)
        holder, opened = await self._sources.first(partial(self._ask, wanted), offset=offset)
        if self._segment is not None:
            self._leave(self._segment, offset, self._segment.failure())
        self._source = holder.peer.name
        if holder.partial is None:
            pace = Pace(
                self._config, rates=self._history.rates, totals=self._history.bytes_from, source=self._source
            )
        else:  # this source can send only as fast as it downloads
            pace = Pace(self._config, drip=holder.drip, patience=holder.stall_timeout)
        now = trio.current_time()
        self._segment = PeerSegment(holder, opened, pace, now, opened.start, self._sources, judged_at=now)
        self._sources.session.on_interrupt(self._interrupt)
        self._history.arrivals.reading_from(self.digest, self._segment.source)
        return self._segment

    async def _ask(self, wanted: Wanted, holder: Candidate) -> Opened:
        tail = holder.tail_request(wanted.start)
        try:
            return await open_blob(
                self._client, holder.peer, wanted, patience=holder.first_byte_timeout, tail=tail
            )
        except InvalidRangeError as exc:
            if wanted.start >= max(self._sources.session.size, wanted.size or 0):
                raise
            # The directory or an earlier holder reported a larger size than this holder's copy has.
            raise HolderFailedError(Reason.WRONG_ANSWER, str(exc)) from exc

    async def _replace_slow(self, slow: PeerSegment, offset: int) -> PeerSegment:
        """Return a segment from another holder, or from the slow holder if there is no other."""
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
        """Close a segment, and record its bytes and its failure, if any."""
        self._segment = None
        segment.opened.response.close(drained=offset == segment.opened.stop and not segment.is_interrupted)
        moved = max(0, offset - segment.opened.start)
        seconds = trio.current_time() - segment.begun_at
        self._history.received(self.digest, segment.holder, moved)
        if moved:
            self._history.bans.record_sender(self.digest, segment.source)
            self._history.rates.add(moved_bytes=moved, seconds=seconds)
        self._sources.ended(segment.holder, failure, moved_bytes=moved, seconds=seconds)


class Judgement(Enum):
    """Whether to keep reading from a source."""

    FINE = "fine"

    SLOW = "slow"
    """The source is much slower than recent transfers. Switch if there is another source."""

    DRIPPING = "dripping"
    """The source is below the minimum rate, which counts as a stall."""

    FALLEN_BEHIND = "fallen behind"
    """A source that is still downloading slowed down sharply.

    Ask the blob's ring owner for a source again.
    """

    YIELD_SLOT = "yield_slot"
    """End the response, so that containerd can use its download slot to fetch a blob from the registry."""


@dataclass(slots=True)
class PeerSegment:
    """The part of a blob that one peer sends in one response. Implements `Segment`."""

    holder: Candidate
    opened: Opened
    pace: Pace
    begun_at: float
    start: int
    """The offset at which reading starts or resumes."""

    sources: Sources
    judged_at: float
    verdict: Judgement = Judgement.FINE
    is_interrupted: bool = False

    @property
    def source(self) -> str:
        """The name of the sending member."""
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

    def gather(self, count: int) -> None:
        """Set how many bytes must arrive before the socket becomes readable (SO_RCVLOWAT)."""
        self.opened.response.socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, count)

    def keeps_pace(self, *, waited: float, moved: int) -> bool:
        """Check the holder's throughput. Return False to stop reading from it."""
        if self.is_interrupted:
            return False
        since, self.judged_at = self.judged_at, trio.current_time()
        self.sources.session.report_waiting(for_client=bool(moved) and 2 * waited < self.judged_at - since)
        if moved:
            self.sources.received_from(self.holder)
        self.verdict = self.pace.judge(waited=waited, moved=moved)
        if (
            self.holder.partial is None
            and self.verdict is Judgement.FINE
            and self.sources.session.must_end_midway()
        ):
            self.verdict = Judgement.YIELD_SLOT
        return self.verdict is Judgement.FINE

    def interrupt(self) -> None:
        """Make the reader see the end of the stream, so that it asks for the next segment."""
        self.is_interrupted = True
        with suppress(OSError):  # already closed by the peer
            self.opened.response.socket.shutdown(socket.SHUT_RDWR)

    def keep(self, offset: int) -> None:
        """Resume a slow source because there is no other."""
        self.start, self.verdict = offset, Judgement.FINE
        self.pace.keep()

    def failure(self) -> HolderFailedError:
        """Return why the segment ended early."""
        if self.is_interrupted:
            return HolderFailedError(Reason.REROUTED, "looking for a faster path")
        if self.verdict is Judgement.FALLEN_BEHIND:
            # The holder is not necessarily at fault: it may have no more data yet.
            return HolderFailedError(Reason.STALLED, "transfer rate collapsed")
        if self.verdict is not Judgement.FINE:
            return HolderFailedError(Reason.SLOW, "transfer too slow")
        poll = select.poll()
        poll.register(self.fileno(), select.POLLIN)
        if poll.poll(0):
            return HolderFailedError(Reason.ENDED, "connection closed mid-transfer")
        return HolderFailedError(Reason.STALLED, f"no data for {self.stall_timeout:g} s")


class Pace:
    """Detects slow sources in transfers that the swarm engine does not monitor, such as from 0.2.0 nodes.

    After `slow_timeout`, the source's rate is compared with the median of recent transfers. A source below
    `min_rate` is replaced after `stall_timeout`, or abandoned after `slow_timeout` if there is no other.
    """

    def __init__(
        self,
        config: TransferConfig,
        *,
        rates: Rates | None = None,
        drip: TrickleDetector | None = None,
        patience: float = 0.0,
        totals: MutableMapping[str, int] | None = None,
        source: str = "",
    ) -> None:
        """Start monitoring the rate of one source.

        Pass `rates` if the source has the whole blob. If it is still downloading, pass the slowdown detector
        `drip` and the stall timeout `patience`. Requests that share `totals` add up the bytes that a source
        sends to them, so that a busy source is not considered slow.
        """
        self._totals = {} if totals is None else totals
        self._source = source
        self._seen = self._totals.get(source, 0)
        self._config = config
        self._rates = rates
        self._drip = drip
        self._patience = patience
        self._dripped = 0.0
        """Seconds by which the source has fallen behind the minimum rate."""
        self._waited = 0.0
        self._moved = 0

    def keep(self) -> None:
        """Accept a slow source: stop comparing its rate with that of recent transfers."""
        self._rates = None

    def judge(self, *, waited: float, moved: int) -> Judgement:
        """Count received bytes and evaluate the rate.

        Args:
            waited: seconds spent waiting for the holder since the previous call
            moved: bytes received since the previous call
        """
        if self._drip is not None and self._drip.update(moved, waited=waited, patience=self._patience):
            return Judgement.FALLEN_BEHIND
        total = self._totals[self._source] = self._totals.get(self._source, self._seen) + moved
        moved, self._seen = max(moved, total - self._seen), total
        self._waited += waited
        self._moved += moved
        worth = moved / self._config.min_rate if self._config.min_rate else math.inf
        self._dripped = max(0.0, self._dripped + waited - worth)
        if self._waited < self._config.slow_timeout:
            is_dripping = self._rates is not None and self._dripped >= self._config.stall_timeout
            return Judgement.SLOW if is_dripping else Judgement.FINE
        rate = self._moved / self._waited
        self._waited, self._moved = 0.0, 0
        if rate < self._config.min_rate:
            return Judgement.DRIPPING
        usual = 0.0 if self._rates is None else self._rates.usual
        return Judgement.SLOW if rate < usual * self._config.slow_fraction else Judgement.FINE
