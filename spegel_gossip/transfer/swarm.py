"""Drives the swarm engine: its clock, its datagrams, the store's events, and the work that it orders."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import TypeVar

import structlog
import trio

from spegel_gossip.interfaces import messages as wire
from spegel_gossip.interfaces.content import (
    BlobAdded,
    ContentEvent,
    ContentNotFoundError,
    ContentStore,
    ContentStoreError,
    PartialChanged,
    PartialInterrupted,
    PartialRemoved,
    PartialStatus,
)
from spegel_gossip.interfaces.keys import PackedKey
from spegel_gossip.interfaces.routing import Peer
from spegel_gossip.net.backlog import ReceiveBacklog
from spegel_gossip.oci.digest import Digest
from spegel_gossip.routing.swarm import legacy, messages
from spegel_gossip.routing.swarm.bypass import LinkTest
from spegel_gossip.routing.swarm.fetch import Fetch
from spegel_gossip.routing.swarm.node import TICK_INTERVAL, SwarmNode
from spegel_gossip.transfer import metrics
from spegel_gossip.transfer.link_test import LinkTester
from spegel_gossip.transfer.peers import Peers
from spegel_gossip.transfer.reader import Reader
from spegel_gossip.transfer.uploads import Uploads

log = structlog.get_logger(__name__)

T = TypeVar("T")

_SCHEDSTAT = Path("/proc/thread-self/schedstat")


def cpu_seconds() -> float:
    """Return the time for which the event loop's thread has run or waited for a CPU."""
    try:
        with _SCHEDSTAT.open("rb", buffering=0) as file:
            running, waiting, *_ = file.read(128).split()
        return (int(running) + int(waiting)) / 1e9 or time.thread_time()
    except (OSError, ValueError):
        return time.thread_time()


class Swarm:
    def __init__(
        self,
        engine: SwarmNode,
        *,
        store: ContentStore,
        peers: Peers,
        tester: LinkTester,
        find_peer: Callable[[str], Peer | None],
        send: Callable[[str, bytes], None],
        bypass_registry: Callable[[Digest], str | None] = lambda _digest: None,
        lacks_registry: Callable[[Digest], bool] = lambda _digest: False,
        cpu_clock: Callable[[], float] = cpu_seconds,
    ) -> None:
        """Create the driver.

        Args:
            engine: makes the decisions
            store: shows containerd's downloads
            peers: shared with the node's other downloads
            tester: runs link tests
            find_peer: returns a live member by name
            send: sends a routing message to a member
            bypass_registry: returns the registry that may replace a blob's slow origins, if one may
            lacks_registry: returns whether only peers can supply a blob
            cpu_clock: see `cpu_seconds`
        """
        self.engine, self.peers, self.find_peer = engine, peers, find_peer
        self._store, self._tester, self._send = store, tester, send
        self._bypass_registry, self._lacks_registry = bypass_registry, lacks_registry
        self._cpu_clock = cpu_clock
        self._readers: dict[Fetch, Reader] = {}
        self._backlog = ReceiveBacklog()
        self._nursery: trio.Nursery | None = None
        self._wakeup = trio.lowlevel.ParkingLot()
        self._relaying = trio.lowlevel.ParkingLot()
        self._exported: Counter[tuple[object, str]] = Counter()
        self.uploads = Uploads(on_started=self._wakeup.unpark_all)

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Tick the engine while it has work, and host the tasks of links and tests, until cancelled."""
        async with trio.open_nursery() as self._nursery:
            self._nursery.start_soon(self._watch_backlog)
            self._nursery.start_soon(self.uploads.run)
            task_status.started()
            while True:
                if self.engine.is_idle and not self.uploads.by_blob:
                    await self._wakeup.park()
                await trio.sleep(TICK_INTERVAL)
                self._tick(trio.current_time())

    def start_soon(self, work: Callable[[T], Awaitable[None]], argument: T) -> None:
        if self._nursery is not None:
            self._nursery.start_soon(work, argument)

    # Requests.

    async def begin(self, digest: Digest, *, start: int, is_manifest: bool = False) -> Reader | None:
        """Join the swarm for a blob. Return None unless this is containerd's one request for it."""
        status, can_serve = await self._ingest_of(digest)
        if status is None or start >= status.total or digest in self.engine.fetches:
            return None
        fetch = self.engine.begin(
            digest,
            trio.current_time(),
            size=status.total,
            offset=start,
            can_serve=can_serve,
            is_manifest=is_manifest,
            registry=self._bypass_registry(digest),
            lacks_registry=self._lacks_registry(digest),
        )
        reader = self._readers[fetch] = Reader(fetch, self)
        self.flush()
        return reader

    def end(self, fetch: Fetch) -> None:
        del self._readers[fetch]
        self.engine.end(fetch, trio.current_time())
        if fetch.digest in self._store.blobs():  # the commit was reported before the response ended
            self.engine.ingest_ended(fetch.digest, trio.current_time(), is_done=True)
        self.flush()

    async def _ingest_of(self, digest: Digest) -> tuple[PartialStatus | None, bool]:
        """Return containerd's progress on a blob, and whether the partial file can be read."""
        try:
            ingest = await self._store.open_partial(digest)
        except ContentNotFoundError:
            return self._store.partials().get(digest), False
        except ContentStoreError:
            return None, False
        await ingest.aclose()
        return ingest.status, True

    # Events.

    def receive(self, data: bytes, sender: str) -> bytes | None:
        """Process a member's swarm message, and return the response, if any.

        Raises:
            DecodeError: the message is malformed.
        """
        now, response = trio.current_time(), None
        if (message := messages.decode_untrusted(data)) is not None:
            deal = self.engine.receive(message, sender, now)
            response = None if deal is None else wire.encode(deal)
        for report in legacy.decode_untrusted(data) or ():
            deal = self.engine.receive(report, sender, now)
            response = None if deal is None else legacy.encode(deal)
        self.flush()
        return response

    def holder_added(self, key: PackedKey, name: str, now: float) -> None:
        if key in self.engine.owner.rollouts:
            self.engine.holder_added(key, name, now)
            self.flush()

    async def on_content(self, event: ContentEvent) -> None:
        now = trio.current_time()
        match event:
            case PartialChanged(digest, status):
                self.engine.ingest_changed(digest, status.offset, now)
            case BlobAdded(digest):
                self.engine.ingest_ended(digest, now, is_done=True)
                self.peers.suspects.forget_senders(digest)
            case PartialRemoved(digest) | PartialInterrupted(digest) if digest not in self._store.blobs():
                self.engine.ingest_ended(digest, now, is_done=False)
                for link in () if digest in self.engine.fetches else self.uploads.links(digest):
                    link.scope.cancel()
            case _:
                return
        self.uploads.tell_readers(digest)
        self.flush()

    def flush(self) -> None:
        """Carry out what the engine has decided."""
        engine = self.engine
        outbox, engine.outbox = engine.outbox, []
        for name, message in outbox:
            if engine.has_pieces(name):
                self._send(name, wire.encode(message))
            elif isinstance(message, messages.Deal):
                self._send(name, legacy.encode(message))
        while engine.changed:
            if (reader := self._readers.get(engine.changed.popitem()[0])) is not None:
                reader.follow()
        while engine.bypass.orders:
            order = engine.bypass.orders.pop()
            if isinstance(order, LinkTest):
                self.start_soon(self._test_link, order)
            else:
                self.start_soon(self._check_registry, order)
        if not engine.is_idle:
            self._wakeup.unpark()

    def _tick(self, now: float) -> None:
        engine, by_blob = self.engine, self.uploads.by_blob
        readers = {
            upload.reader for digest in by_blob if engine.is_origin(digest) for upload in by_blob[digest]
        }
        if self._is_relaying_a_lease():
            self._relaying.unpark()
        engine.bypass.unread_bytes = self._backlog.unread_bytes
        engine.tick(now, readers=readers, uploaded=self.uploads.sent_bytes(), cpu_seconds=self._cpu_clock())
        engine.changed.update(dict.fromkeys(self._readers))
        self.flush()
        for digest in by_blob:
            for link in self.uploads.links(digest):
                link.check(now)
        self._export_metrics()

    async def _watch_backlog(self) -> None:
        while True:
            await self._relaying.park()
            await self._backlog.sample_while(self._is_relaying_a_lease)

    def _is_relaying_a_lease(self) -> bool:
        return any(lease.fetch.digest in self.uploads.by_blob for lease in self.engine.leases())

    async def _test_link(self, test: LinkTest) -> None:
        rate = await self._tester.measure(test)
        log.debug(
            "link tested", partners=test.partners, wanted=round(test.rate), bytes_per_second=round(rate)
        )
        self.engine.bypass.tested(rate, trio.current_time())

    async def _check_registry(self, fetch: Fetch) -> None:
        is_serving = await self.peers.registry_serves(fetch.digest)
        self.engine.bypass.checked(fetch.registry or "", trio.current_time(), is_serving=is_serving)

    def _export_metrics(self) -> None:
        engine = self.engine
        for counts, metric in ((engine.owner.counts, metrics.LEASES), (engine.verdicts, metrics.FETCHES)):
            for what, count in counts.items():
                if count > self._exported[metric, what]:
                    metric.labels(what).inc(count - self._exported[metric, what])
                    self._exported[metric, what] = count
        metrics.YIELDS.inc(engine.slots.yields - self._exported[metrics.YIELDS, ""])
        self._exported[metrics.YIELDS, ""] = engine.slots.yields
        metrics.LEASES_HELD.set(len(engine.owner.leases()))
        metrics.REQUESTS_WAITING.set(engine.owner.waiting())
