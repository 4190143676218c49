"""Runs the timers and network I/O of `Directory`, and carries the swarm's messages on the same channel.

One task, `DirectoryDriver.run`, owns all timers. Other tasks call the state machine synchronously, and wake
that task when a deadline may have changed.
"""

import math
from collections.abc import Callable
from typing import Final

import structlog
import trio

from spegel_gossip.errors import DecodeError
from spegel_gossip.interfaces.messages import FIRST_SWARM_TAG, tag_of
from spegel_gossip.net.wire.datagrams import Sender
from spegel_gossip.net.wire.server import PeerExchange, PeerRequest
from spegel_gossip.ring.ring import Ring
from spegel_gossip.routing.directory.engine import Directory
from spegel_gossip.routing.directory.messages import Outgoing
from spegel_gossip.routing.lookup import metrics
from spegel_gossip.routing.lookup.queries import DirectoryClient
from spegel_gossip.routing.lookup.transport import MAX_STREAMS, Transport
from spegel_gossip.util.resources import run_in_thread
from spegel_gossip.util.wakeups import Alarm

log = structlog.get_logger(__name__)

METRICS_INTERVAL: Final = 1.0
"""Seconds between metric updates. An update after every lookup would make lookups a third slower."""


class DirectoryDriver:
    def __init__(
        self,
        directory: Directory,
        transport: Transport,
        client: DirectoryClient,
        set_note: Callable[[str, bytes], None],
    ) -> None:
        """Nothing is sent before `run` or the first request. `Lookup` documents `set_note`."""
        self._directory = directory
        self._transport = transport
        self._set_note = set_note
        self._client = client
        self.on_swarm_message: Callable[[bytes, str], bytes | None] = lambda _body, _sender: None
        """Takes a swarm message and its sender, and returns the response, if any."""
        self._streaming = 0
        self._is_changing_ring = False
        self._alarm = Alarm()
        self._metrics_due_at = math.inf
        self._counted = directory.counts()

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Fire due timers and send queued messages in a loop, until cancelled."""
        self._directory.start(trio.current_time())
        metrics.RING_MEMBERS.set(1)
        async with trio.open_nursery() as nursery:
            task_status.started()
            while True:
                now = trio.current_time()
                if (change_at := self._ring_change_at()) is not None and change_at <= now:
                    self._is_changing_ring = True
                    nursery.start_soon(self._change_ring)
                self._directory.handle_timer(now)
                self._flush()
                self._start_queued(nursery)
                self._update_metrics()
                await self._alarm.sleep_until(self._next_timer_at())

    def wake(self) -> None:
        """Wake the timer loop, so that it starts queued work and recomputes its deadline."""
        self._alarm.ring()

    def flush(self) -> None:
        """Send what a call of `Directory` has queued, and follow its timers, without waking the loop."""
        self._flush()
        self._schedule_metrics()
        self._alarm.move_to(self._next_timer_at())

    def receive_datagram(self, body: bytes, sender: Sender) -> None:
        """Process a routing message received over UDP, and send the reply, if any.

        Raises:
            DecodeError: the message is malformed.
        """
        self._transport.record_address(sender.name, sender.address)
        reply = self._receive(body, sender.name)
        if reply is not None:
            self._transport.reply(reply, to=sender.address, target=sender.name)

    async def serve_batch(self, request: PeerRequest, exchange: PeerExchange) -> None:
        """Process a routing message received by HTTP POST, and send the reply as the response body.

        Raises:
            DecodeError: the message is malformed.
        """
        reply = self._receive(request.body, request.sender)
        self.wake()
        await exchange.respond(200, body=reply or b"", sealed=True)

    async def _stream(self, message: Outgoing) -> None:
        try:
            reply = await self._transport.stream(message)
        finally:
            self._streaming -= 1
        try:
            if reply:  # an empty one means that the message needs no response
                self._receive(reply, message.to)
        except DecodeError as exc:
            log.debug("peer sent a malformed response to a directory request", to=message.to, reason=str(exc))
            reply = None
        if reply is None:
            self._directory.failed(message.to, message.id, trio.current_time())
            self._client.answered(message.to, message.id, None)
        self._flush()
        self.wake()

    def _receive(self, body: bytes, sender: str) -> bytes | None:
        """Dispatch a message to the swarm or the directory, and return the encoded reply, if any."""
        now = trio.current_time()
        if tag_of(body) >= FIRST_SWARM_TAG:
            return self.on_swarm_message(body, sender)
        reply = self._directory.receive(body, sender, now)
        self.flush()
        return reply

    def _flush(self) -> None:
        """Send the messages and dispatch the events that `Directory` has queued."""
        now = trio.current_time()
        for message in self._directory.messages_to_send():
            self._transport.send(message, now)
        for member, id_, answer in self._directory.responses_received():
            self._client.answered(member, id_, answer)
        for name, note in self._directory.notes_to_set():
            self._set_note(name, note)

    def _ring_change_at(self) -> float | None:
        return None if self._is_changing_ring else self._directory.ring_change_at()

    def _next_timer_at(self) -> float:
        timers = self._directory.next_timer_at(), self._ring_change_at(), self._metrics_due_at
        return min(at for at in timers if at is not None)

    async def _change_ring(self) -> None:
        """Rebuild the hash ring from the current members, without blocking the event loop."""
        members = dict(self._directory.members)
        if self._directory.ring.needs_rebuild(members):
            # Building a ring of 1,000 members takes 0.3 s of CPU time.
            ring = await run_in_thread(Ring.of, members)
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
