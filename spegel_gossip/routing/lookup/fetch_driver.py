"""Runs the timers and network I/O of the two routing state machines, `Directory` and `SwarmNode`.

One task, `FetchDriver.run`, owns all timers. Other tasks call the state machines synchronously, and wake the
timer task when a deadline may have changed.
"""

from __future__ import annotations

import math
from collections import Counter, deque
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from typing import Final

import structlog
import trio

from spegel_gossip.errors import DecodeError
from spegel_gossip.interfaces.content import (
    BlobAdded,
    ContentEvent,
    PartialChanged,
    PartialInterrupted,
    PartialRemoved,
)
from spegel_gossip.interfaces.keys import PackedKey, unpack_key_untrusted
from spegel_gossip.interfaces.routing import FetchLeasedError, Holders, NoHolderError, OwnersUnreachableError
from spegel_gossip.interfaces.transfer import SlotYieldedError
from spegel_gossip.net.backlog import ReceiveBacklog
from spegel_gossip.net.wire.datagrams import Sender
from spegel_gossip.net.wire.server import PeerExchange, PeerRequest
from spegel_gossip.oci.digest import Digest
from spegel_gossip.ring.ring import REBUILD_CHANGES, Ring
from spegel_gossip.routing.directory.engine import Directory
from spegel_gossip.routing.directory.messages import Outgoing, PurgeItem
from spegel_gossip.routing.interface import SpeedTester
from spegel_gossip.routing.lookup import metrics
from spegel_gossip.routing.lookup.choice import HolderChoice
from spegel_gossip.routing.lookup.pending import PendingRequests
from spegel_gossip.routing.lookup.queries import DirectoryClient, unix_ms
from spegel_gossip.routing.lookup.transport import MAX_STREAMS, Transport
from spegel_gossip.routing.swarm.codec import decode_fetch_untrusted, encode_fetch, is_fetch_message
from spegel_gossip.routing.swarm.node import SwarmNode
from spegel_gossip.routing.swarm.request import NextAction, SwarmRequest
from spegel_gossip.routing.swarm.speed_tests import SpeedTest
from spegel_gossip.routing.swarm.uplink import Upload

log = structlog.get_logger(__name__)

METRICS_INTERVAL: Final = 1.0
"""Seconds between metric updates. An update after every lookup would make lookups a third slower."""


class FetchDriver:
    """Runs the timers and network I/O of `Directory` and `SwarmNode`. Implements `FetchRouter`."""

    def __init__(
        self,
        directory: Directory,
        transport: Transport,
        choice: HolderChoice,
        *,
        has: Callable[[Digest], Awaitable[bool]],
        set_note: Callable[[str, bytes], None],
        on_purged: Callable[[PurgeItem], None],
        first_id: int,
        can_yield: bool,
    ) -> None:
        """Create the driver. Nothing is sent before `run` or the first request.

        Args:
            directory: the state machine that tracks which nodes have which content
            transport: sends messages to peers
            choice: tracks which peers are unreachable
            has: returns whether the local content store has a blob
            set_note: sets the payload that is piggybacked on SWIM pings to a member
            on_purged: called when an operator has purged a tag on any node
            first_id: the first ID to use for messages that coordinate downloads
            can_yield: whether a waiting download may yield to a more urgent one by ending its response
                early. Pass True only if the container runtime retries interrupted downloads.
        """
        self._directory = directory
        self._transport = transport
        self._choice = choice
        self._has = has
        self._set_note = set_note
        self._on_purged = on_purged
        self._pending = PendingRequests(self.wake_if_due)
        self.directory_client = DirectoryClient(directory, transport, self._pending)
        self.speed_tester: SpeedTester | None = None
        self.node = SwarmNode(
            directory,
            first_id=first_id,
            can_yield=can_yield,
            can_reach=self.can_reach,
            can_test_with=self._can_test_with,
        )
        directory.attach_swarm(self.node.describe, self.node.holder_added)
        self._backlog = ReceiveBacklog()
        self._rechecks: deque[PackedKey] = deque()
        self._streaming = 0
        self._is_changing_ring = False
        self._wakeup = trio.Event()
        self._sleeps_until = -math.inf
        self._metrics_due_at = math.inf
        self._counted = directory.counts()
        self._counted_fetches: Counter[tuple[object, str]] = Counter()
        self._yields = 0

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Fire due timers and send queued messages in a loop, until cancelled."""
        self._directory.start(trio.current_time())
        async with trio.open_nursery() as nursery:
            task_status.started()
            while True:
                now = trio.current_time()
                if (change_at := self._ring_change_at()) is not None and change_at <= now:
                    self._is_changing_ring = True
                    nursery.start_soon(self._change_ring)
                self._directory.handle_timer(now)
                self.node.handle_timer(now, unix_ms())
                self._pending.handle_timer(now)
                self._flush()
                self._start_queued(nursery)
                self._update_metrics()
                self._wakeup = trio.Event()
                self._sleeps_until = self._next_timer_at()
                with trio.move_on_at(self._sleeps_until):
                    await self._wakeup.wait()

    def wake(self) -> None:
        """Wake the timer loop, so that it starts queued work and recomputes its deadline."""
        self._wakeup.set()

    def wake_if_due(self) -> None:
        """Wake the timer loop only if work is queued or the next deadline has moved earlier.

        Prefer this to `wake` for frequent events.
        """
        has_work = self._transport.streams or self._rechecks or self.node.speed_tests.has_unstarted
        if has_work or self._next_timer_at() < self._sleeps_until:
            self.wake()

    # -- swarm requests -------------------------------------------------------------------------

    async def find(self, request: SwarmRequest) -> Holders:
        try:
            self.node.request_source(request, trio.current_time(), unix_ms())
            self._flush_swarm()
            # The engine retries one owner at a time: a hedged request could be granted two leases.
            await self._pending.wait(request, lambda _now: None if request.next_action else math.inf)
        finally:
            self.node.cancel(request)
        digest, source = request.digest, request.source
        match request.next_action:
            case NextAction.FETCH:
                raise FetchLeasedError(digest)
            case NextAction.YIELD_SLOT:
                raise SlotYieldedError(digest, request.total)
            case NextAction.SEARCH:
                raise OwnersUnreachableError(digest)
            case NextAction.READ if (
                source is not None and (peer := self._transport.peer(source.name)) is not None
            ):
                return Holders(digest, (peer,), source.size)
            case _:
                raise NoHolderError(digest)

    def request_aborted(self, digest: Digest) -> None:
        self.node.downloads.request_aborted(digest)
        self.wake()

    @contextmanager
    def measuring(self, upload: Upload) -> Iterator[None]:
        """Sample the rate of an upload to a peer for the duration of the `with` block."""
        uplink = self.node.steering.uplink
        uplink.opened(upload, trio.current_time())
        self.wake_if_due()
        try:
            yield
        finally:
            uplink.closed(upload, delivered=upload.poll()[0])

    def ingest_limit(self) -> float:
        """Return containerd's disk write rate in bytes/s, if writing slows a download from the registry.

        Otherwise return infinity.
        """
        return self.node.steering.ingest_limit(self._backlog.unread_bytes)

    def can_reach(self, name: str) -> bool:
        """Return whether the named peer is alive and has no recent connection failures."""
        peer = self._transport.peer(name)
        return peer is not None and bool(self._choice.order([peer], trio.current_time()))

    def on_content(self, event: ContentEvent) -> None:
        """Notify `SwarmNode` when a local blob download progresses, completes or is abandoned."""
        now = trio.current_time()
        match event:
            case PartialChanged(digest, status):
                self.node.ingest_changed(digest, offset=status.offset, total=status.total, now=now)
            case BlobAdded(digest):
                self.node.ingest_ended(digest, is_done=True, now=now)
            case PartialRemoved(digest) | PartialInterrupted(digest):
                self.node.ingest_ended(digest, is_done=False, now=now)
            case _:
                return
        # A download progresses fifty times a second, but is reported only twice a second.
        self.wake_if_due()

    # -- messages -----------------------------------------------------------------------------

    def receive_datagram(self, body: bytes, sender: Sender) -> None:
        """Process a routing message received over UDP, and send the reply, if any.

        Raises:
            DecodeError: the message is malformed.
        """
        self._transport.record_address(sender.name, sender.address)
        reply = self._receive(body, sender.name)
        if reply is not None:
            self._transport.reply(reply, to=sender.address, target=sender.name)
        self.wake_if_due()

    async def serve_batch(self, request: PeerRequest, exchange: PeerExchange) -> None:
        """Process a routing message received by HTTP POST, and send the reply as the response body.

        Raises:
            DecodeError: the message is malformed.
        """
        if request.method != "POST":
            await exchange.respond(405, headers={"Allow": "POST"})
            return
        reply = self._receive(request.body, request.sender)
        self.wake()
        await exchange.respond(200, body=reply or b"", sealed=True)

    async def _stream(self, message: Outgoing) -> None:
        try:
            reply = await self._transport.stream(message)
        finally:
            self._streaming -= 1
        now = trio.current_time()
        if reply is None or not self._try_receive(reply, message.to):
            self._directory.failed(message.to, message.id, now)
            self.directory_client.failed(message.id)
        self._flush()
        self.wake()

    def _receive(self, body: bytes, sender: str) -> bytes | None:
        """Dispatch a message to `SwarmNode` or `Directory`, and return the encoded reply, if any."""
        now = trio.current_time()
        if is_fetch_message(body):  # the directory is not involved
            response = self.node.receive(decode_fetch_untrusted(body), sender, now, unix_ms())
            self._flush_swarm()
            return None if response is None else encode_fetch(response)
        reply = self._directory.receive(body, sender, now, unix_ms())
        self._flush()
        self._schedule_metrics()
        return reply

    def _try_receive(self, reply: bytes, sender: str) -> bool:
        try:
            # An empty body means that the message needs no response.
            if reply:
                self._receive(reply, sender)
        except DecodeError as exc:
            log.debug("peer sent a malformed response to a directory request", to=sender, reason=str(exc))
            return False
        return True

    def _flush(self) -> None:
        """Send the messages and dispatch the events that `Directory` and `SwarmNode` have queued."""
        now = trio.current_time()
        for message in self._directory.messages_to_send():
            self._transport.send(message, now)
        for answer in self._directory.responses_received():
            self.directory_client.answered(answer)
        for name, note in self._directory.notes_to_set():
            self._set_note(name, note)
        for item in self._directory.purges.take_added():
            self._on_purged(item)
        self._rechecks.extend(self._directory.keys_to_recheck())
        self._flush_swarm()  # a new record can resolve pending requests

    def _flush_swarm(self) -> None:
        now = trio.current_time()
        for to, message in self.node.messages_to_send():
            self._transport.send(Outgoing(to, message.id, encode_fetch(message), by_stream=False), now)
        for request in self.node.decided():
            self._pending.advance(request)

    # -- what `run` does ----------------------------------------------------------------------

    def _ring_change_at(self) -> float | None:
        return None if self._is_changing_ring else self._directory.ring_change_at()

    def _next_timer_at(self) -> float:
        engines = (self._directory.next_timer_at(), self.node.next_timer_at(), self._pending.next_timer_at())
        return min(at for at in (*engines, self._ring_change_at(), self._metrics_due_at) if at is not None)

    async def _change_ring(self) -> None:
        """Rebuild the hash ring from the current members, without blocking the event loop."""
        members = dict(self._directory.members)
        if self._directory.ring.changes_to(members) > REBUILD_CHANGES:
            # Building a ring of 1,000 members takes 0.3 s of CPU time.
            ring = await trio.to_thread.run_sync(Ring.of, members)
        else:
            ring = self._directory.ring.changed_to(members)
        change = self._directory.change_to(ring)
        while change.compare_batch():
            await trio.lowlevel.checkpoint()
        self._directory.apply(change, trio.current_time())
        self._is_changing_ring = False
        self.wake()
        metrics.RING_CHANGES.inc()
        metrics.RING_MEMBERS.set(len(members))
        log.info("hash ring updated", members=len(members), epoch=f"{ring.epoch:016x}")

    def _start_queued(self, nursery: trio.Nursery) -> None:
        # Tasks start only when they can send: waiting tasks would escape the queue's bound.
        while self._transport.streams and self._streaming < MAX_STREAMS:
            self._streaming += 1
            nursery.start_soon(self._stream, self._transport.streams.popleft())
        while self._rechecks:
            nursery.start_soon(self._recheck, self._rechecks.popleft())
        for test in self.node.speed_tests.drain():
            nursery.start_soon(self._run_speed_test, test)
        if self.node.steering.is_fetching_slowly():
            nursery.start_soon(self._backlog.sample_while, self.node.steering.is_fetching_slowly)

    def _can_test_with(self, name: str) -> bool:
        return self.speed_tester is not None and self.speed_tester.can_test_with(name)

    async def _run_speed_test(self, test: SpeedTest) -> None:
        has_passed = self.speed_tester is not None and await self.speed_tester.passes(test)
        log.debug(
            "peer bandwidth test finished",
            peer=test.peer,
            bytes_per_second=round(test.rate),
            passed=has_passed,
        )
        if has_passed:
            self.node.speed_tests.completed(test, trio.current_time())
            self.wake()

    async def _recheck(self, key: PackedKey) -> None:
        digest = unpack_key_untrusted(key)  # one of our own keys
        is_present = isinstance(digest, Digest) and await self._has(digest)
        metrics.MISSES.labels("false" if is_present else "true").inc()
        self._directory.rechecked(key, is_present=is_present, now=trio.current_time())
        self.wake()

    def _schedule_metrics(self) -> None:
        self._metrics_due_at = min(self._metrics_due_at, trio.current_time() + METRICS_INTERVAL)

    def _update_metrics(self) -> None:
        if self._metrics_due_at > trio.current_time():
            self._schedule_metrics()
            return
        self._metrics_due_at = math.inf
        before, self._counted = self._counted, self._directory.counts()
        now = self._counted
        for kind, count in now.records.items():
            metrics.RECORDS.labels(kind).set(count)
        metrics.ADVERTISED.set(now.advertised)
        metrics.MOVED.inc(now.moved - before.moved)
        metrics.RESYNCS.inc(now.resyncs - before.resyncs)
        metrics.REFUSED.inc(now.refused - before.refused)
        node, owner = self.node, self.node.owner
        metrics.YIELDS.inc(node.slots.yields - self._yields)
        self._yields = node.slots.yields
        for counts, metric in ((owner.counts, metrics.LEASES), (node.verdicts, metrics.FETCHES)):
            for what, count in counts.items():
                metric.labels(what).inc(count - self._counted_fetches[metric, what])
                self._counted_fetches[metric, what] = count
        metrics.LEASES_HELD.set(len(owner.views(trio.current_time())))
        metrics.REQUESTS_WAITING.set(owner.waiting())
