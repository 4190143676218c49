"""The simulator's driver for `SwarmNode`, in place of `transfer/`. It moves no real bytes."""

from dataclasses import dataclass, field
from functools import partial

from engines.swarm.cpu import Cpu
from engines.swarm.links import Flow
from spegel_gossip.interfaces.keys import pack_key
from spegel_gossip.swarm.messages import SILENCE_TIMEOUT, TICK_INTERVAL
from spegel_gossip.swarm.node import SwarmNode
from spegel_gossip.swarm.pieces import Want
from spegel_gossip.swarm.state import Ending, Failure, Upstream
from spegel_gossip.swarm.supply import PieceUpload
from spegel_gossip.swarm.window import Link
from spegel_gossip.transfer.config import TransferConfig

CONFIG = TransferConfig()
ADVERTISE_AGAIN = 1.0
"""Seconds after which a holder repeats an advertisement that a full socket has dropped."""


@dataclass(eq=False)
class Connection:
    """A stream or a link from a source to a reader."""

    reader: SimMirror
    source: SimMirror
    response: Response
    heard_at: float
    link: Link | None = None
    upload: PieceUpload = field(default_factory=PieceUpload)
    flow: Flow | None = None
    unread_want: Want | None = None
    """A frame that has reached the source during a run."""
    is_open: bool = True
    has_bytes: bool = False

    @property
    def timeout(self):
        if self.link is not None:
            return SILENCE_TIMEOUT
        return CONFIG.stall_timeout if self.has_bytes else CONFIG.first_byte_timeout


@dataclass(eq=False)
class Response:
    ingest: object
    fetch: object
    connections: dict = field(default_factory=dict)
    waits_for_disk: bool = False


class SimMirror:
    def __init__(self, swarm, node):
        self._swarm, self._clock, self._net = swarm, swarm.clock, swarm.net
        self.node, self.name, self.host = node, node.name, node.host
        self.engine = SwarmNode(
            swarm.directory_of(node.name),
            swarm.rng,
            distance=partial(swarm.distance, node.name),
            registry_distance=lambda _registry: swarm.registry_latency,
            on_decision=swarm.decisions.append,
        )
        self.cpu = Cpu(swarm.clock)
        self.is_running = swarm.has_mirrors
        self.responses = {}
        self.uploads = {}
        """The connections that read from this node, by digest."""
        self._is_ticking = False

    def lose_blobs(self):
        self.node.containerd.stored.clear()
        self._reset_uploads()

    def _reset_uploads(self):
        for uploads in list(self.uploads.values()):
            for connection in list(uploads):
                self._reset(connection)

    def kill(self):
        self.is_running = False
        self._reset_uploads()
        for response in list(self.responses.values()):
            self._end(response)
            self.node.containerd.not_found(response.ingest)

    # containerd and its store.

    def request(self, ingest):
        if not self.is_running:
            self.node.containerd.not_found(ingest)
            return
        blob = ingest.blob
        fetch = self.engine.begin(
            blob.digest,
            self._clock.now,
            size=blob.size,
            offset=ingest.offset,
            can_serve=self.node.can_serve,
            is_manifest=blob.is_manifest,
            upstream=Upstream("registry", blob.repository, self._swarm.fallback),
            upcoming=self.node.containerd.layers_after(blob),
        )
        self.responses[blob.digest] = Response(ingest, fetch)
        self._flush()

    def ingest_changed(self, ingest):
        self.engine.ingest_changed(ingest.blob.digest, ingest.written, self._clock.now)
        self._tell_readers(ingest.blob.digest)
        if (response := self.responses.get(ingest.blob.digest)) is not None:
            self._pump(response)

    def ingest_ended(self, blob, *, is_done):
        if (response := self.responses.get(blob.digest)) is not None:
            self._end(response)
        self.engine.ingest_ended(blob.digest, self._clock.now, is_done=is_done)
        if is_done and self.is_running:
            self._swarm.advertise(self.node, pack_key(blob.digest))
        for connection in () if is_done else list(self.uploads.get(blob.digest, ())):
            self._reset(connection)
        self._flush()

    # Messages and time.

    def receive(self, message, sender):
        self.cpu.receive(self._handle, message, sender)

    def _handle(self, message, sender):
        if self.is_running:
            if (deal := self.cpu.run(self.engine.receive, message, sender, self._clock.now)) is not None:
                self.engine.outbox.append((sender, deal))
            self._flush()

    def holder_added(self, key, name):
        if not self.cpu.receive(self._handle_advertisement, key, name):
            self._clock.after(ADVERTISE_AGAIN, self.holder_added, key, name)

    def _handle_advertisement(self, key, name):
        self.cpu.run(lambda: self.engine.holder_added(key, name, self._clock.now) or "a receipt")
        self.cpu.send(lambda: None)
        self._flush()

    def _tick(self):
        now = self._clock.now
        is_disk_busy = bool(self.node.containerd.disk.busy_for())
        for response in self.responses.values():
            streams = [one for one in response.connections.values() if one.has_bytes and is_disk_busy]
            self.engine.blocked(response.fetch, is_blocked=response.waits_for_disk or bool(streams))
            for stream in streams:
                stream.heard_at = now
        self.cpu.run(self.engine.tick, now)
        for digest in self.uploads:
            self._tell_readers(digest)
        for response in list(self.responses.values()):
            for connection in list(response.connections.values()):
                if now >= connection.heard_at + connection.timeout:
                    self._failed(connection, Failure.SILENT)
            self._pump(response)
        self._is_ticking = False
        self._flush()

    def _flush(self):
        engine, swarm = self.engine, self._swarm
        while self.is_running and (
            engine.changed or engine.outbox or engine.region.searches or engine.pulls.checks
        ):
            if engine.changed:
                fetch, _ = engine.changed.popitem()
                self._follow(self.responses[fetch.digest])
            outbox, engine.outbox = engine.outbox, []
            for name, message in outbox:
                target = swarm.nodes[name].mirror
                if not swarm.loss or swarm.rng.random() >= swarm.loss:
                    self.cpu.send(self._net.send, self.host, target.host, target.receive, message, self.name)
            while engine.region.searches:
                self._look_up(engine.region.searches.pop())
            while engine.pulls.checks:
                self._clock.after(2 * swarm.registry_latency, self._checked, engine.pulls.checks.pop()[0])
        if self.is_running and not self._is_ticking and (self.uploads or not engine.is_idle):
            self._is_ticking = True
            self._clock.after(TICK_INTERVAL, self._tick)

    def _look_up(self, digest):
        key, distance = pack_key(digest), partial(self._swarm.distance, self.name)
        holders = sorted(self._swarm.directory_of(self.name).holders_of(key), key=distance)
        self._clock.after(min(map(distance, self._swarm.owners_of(key))), self._found, digest, holders)

    def _found(self, digest, holders):
        self.engine.found(digest, holders, self._clock.now)
        self._flush()

    def _checked(self, pull):
        self.engine.pulls.checked(pull, self._clock.now, is_serving=self._swarm.serves_blobs)
        self._flush()

    # The reader.

    def _follow(self, response):
        fetch, containerd = response.fetch, self.node.containerd
        if fetch.ending is not None:
            self._end(response)
            if fetch.ending is Ending.STEP_ASIDE or fetch.has_bytes:
                containerd.ended_early(response.ingest, is_empty=not fetch.has_bytes)
            else:
                self.engine.declined(fetch)
                containerd.not_found(response.ingest)
            return
        is_stream = fetch.window is None
        for name, connection in list(response.connections.items()):
            if name not in fetch.sources or is_stream != (connection.link is None):
                self._close(connection)
        for name in (
            fetch.sources[:1] if is_stream and not response.connections else fetch.sources * (not is_stream)
        ):
            if name not in response.connections:
                source = self._swarm.nodes[name].mirror
                connection = response.connections[name] = Connection(self, source, response, self._clock.now)
                connection.upload = source.engine.upload_to(self.name)
                connection.link = None if is_stream else Link(name)
                self._net.send(self.host, source.host, source.accept, connection)

    def linked(self, connection):
        if connection.is_open:
            connection.response.fetch.window.links[connection.link.source] = connection.link
            self._pump(connection.response)

    def on_stream(self, connection, count, is_last):
        response = connection.response
        connection.heard_at, connection.has_bytes = self._clock.now, True
        self.engine.received(response.fetch, count, is_streamed=True)
        self.node.containerd.write(response.ingest, count)
        if is_last:
            self._end(response)
            self._flush()

    def on_offer(self, connection, offer):
        if connection.is_open:
            connection.heard_at = self._clock.now
            connection.response.fetch.window.receive(connection.link, offer, self._clock.now)
            self._pump(connection.response)

    def on_run(self, connection, news):
        response, link, now = connection.response, connection.link, self._clock.now
        window = response.fetch.window
        if sum(window.add(link, b"", now) for _ in range(link.arriving.length)):
            self._tell_readers(response.fetch.digest)
        if news is not None:
            window.receive(link, news, now)
        self._pump(response)

    def _pump(self, response, *, has_waited=False):
        fetch = response.fetch
        if fetch.window is None or self.responses.get(fetch.digest) is not response:
            return
        size = fetch.window.layout.piece_size
        while fetch.offset < fetch.size and fetch.offset // size in fetch.window.pieces:
            if not has_waited and (response.waits_for_disk or (wait := self.node.containerd.disk.busy_for())):
                if not response.waits_for_disk:
                    self._clock.after(wait, partial(self._pump, response, has_waited=True))
                response.waits_for_disk = True
                break
            response.waits_for_disk = has_waited = False
            stop = min(fetch.size, (fetch.offset // size + 1) * size)
            self.node.containerd.write(response.ingest, stop - fetch.offset)
            self.engine.delivered(fetch, stop)
        if fetch.offset == fetch.size:
            self._end(response)
            self._flush()
            return
        for link, want in self.engine.wants(fetch, self._clock.now):
            connection = response.connections[link.source]
            self._net.send(self.host, connection.source.host, connection.source.on_want, connection, want)

    def _failed(self, connection, failure=Failure.BROKEN):
        if connection.is_open:
            self._close(connection)
            fetch, source = connection.response.fetch, connection.source
            is_miss = source.is_running and not source.node.containerd.has_bytes_of(fetch.digest)
            self.engine.source_failed(
                fetch, source.name, Failure.FINAL if is_miss else failure, self._clock.now
            )
            self._flush()

    def _close(self, connection):
        connection.is_open = False
        if connection.flow is not None:
            connection.flow.is_open = False
        fetch = connection.response.fetch
        del connection.response.connections[connection.source.name]
        if fetch.window is not None:
            fetch.window.links.pop(connection.source.name, None)
        connection.source.hang_up(connection)

    def _end(self, response):
        for connection in list(response.connections.values()):
            self._close(connection)
        del self.responses[response.fetch.digest]
        self.engine.end(response.fetch, self._clock.now)

    # The source.

    def accept(self, connection):
        response, containerd = connection.response, self.node.containerd
        blob = response.ingest.blob
        ingest = containerd.ingests.get(blob.digest) if connection.link else None
        if not connection.is_open:
            return
        if not self.is_running or (ingest is None and blob not in containerd.stored):
            self._reset(connection)
            return
        self.uploads.setdefault(blob.digest, {})[connection] = None
        reader = connection.reader
        if connection.link is None:
            left, on_chunk = blob.size - response.fetch.offset, partial(reader.on_stream, connection)
            connection.flow = Flow(
                self._net, self.host, reader.host, left, on_chunk, disk=reader.node.containerd.disk
            )
        else:
            stored = blob.size if ingest is None else ingest.written
            self.engine.supply(blob.digest, size=blob.size, stored=stored).uploads.add(connection.upload)
            self._net.send(self.host, reader.host, reader.linked, connection)
        self._flush()

    def hang_up(self, connection):
        digest = connection.response.fetch.digest
        if self.uploads.get(digest, {}).pop(connection, False) is None:
            if not self.uploads[digest]:
                del self.uploads[digest]
            if connection.link is not None:
                self.engine.release(digest, connection.upload)

    def _reset(self, connection):
        if connection.flow is not None:
            connection.flow.is_open = False
        self.hang_up(connection)
        self._net.send(self.host, connection.reader.host, connection.reader._failed, connection)

    def on_want(self, connection, want):
        digest, reader = connection.response.fetch.digest, connection.reader
        if connection not in self.uploads.get(digest, ()):
            return
        if connection.flow is not None:
            connection.unread_want = want
            return
        supply = self.engine.supplies[digest]
        offer = supply.answer(connection.upload, want, self._clock.now)
        self._net.send(self.host, reader.host, reader.on_offer, connection, offer)
        if not offer.sent.length:
            return

        def on_chunk(count, is_last):
            connection.heard_at = self._clock.now
            self._swarm.between_peers += count
            reader.engine.received(connection.response.fetch, count, is_streamed=False)
            if is_last:
                connection.flow = None
                next_want, connection.unread_want = connection.unread_want, None
                if next_want is None:
                    reader.on_run(connection, supply.news(connection.upload, self._clock.now))
                else:
                    reader.on_run(connection, None)
                    self.on_want(connection, next_want)

        connection.flow = Flow(
            self._net, self.host, reader.host, supply.layout.length_of(*offer.sent), on_chunk
        )

    def _tell_readers(self, digest):
        supply = self.engine.supplies.get(digest)
        for connection in self.uploads.get(digest, ()) if supply else ():
            if (
                connection.link
                and not connection.flow
                and (offer := supply.news(connection.upload, self._clock.now))
            ):
                self._net.send(
                    self.host, connection.reader.host, connection.reader.on_offer, connection, offer
                )
