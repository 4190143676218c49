"""A simulated containerd: three download slots in one queue, 1 MiB writes, and retries of short responses."""

import math
import random
from collections import deque
from dataclasses import dataclass

from engines.swarm.links import Flow
from spegel_gossip.oci.digest import Digest

SLOTS = 3
STEP = 1 << 20
SOCKET_BUFFER = 4 << 20
MAX_EMPTY = 3
REQUEST_TIME = 0.002
COMMIT_TIME = 0.01
RETRY_DELAY = 10.0
"""The kubelet's first backoff."""


@dataclass(frozen=True)
class Blob:
    digest: Digest
    size: int
    repository: str
    is_manifest: bool = False


@dataclass(frozen=True)
class Image:
    manifest: Blob
    layers: tuple[Blob, ...]

    @classmethod
    def of(cls, name, sizes):
        layers = tuple(Blob(Digest.of(f"{name} {at}".encode()), size, name) for at, size in enumerate(sizes))
        return cls(Blob(Digest.of(name.encode()), 2_000, name, is_manifest=True), layers)

    @property
    def size(self):
        return sum(layer.size for layer in self.layers)


@dataclass(eq=False)
class Ingest:
    blob: Blob
    offset: int = 0
    written: int = 0
    empty: int = 0
    has_slot: bool = False
    flow: Flow | None = None
    grown_at: float = math.inf


class Disk:
    """Takes bytes at a limited rate, behind a socket's buffer."""

    def __init__(self, clock):
        self.rate, self._clock, self._free_at = math.inf, clock, 0.0
        self._until_pause = math.inf

    def pause(self, seconds):
        self._free_at = max(self._free_at, self._clock.now) + seconds

    def pause_at_random(self, seed, *, every, longest):
        """Pause about once in `every` bytes, so that a node has the same pauses with and without mirrors."""
        self._rng, self._every, self._longest = random.Random(seed), every, longest
        self._until_pause = self._rng.expovariate(1 / every)

    def write(self, count):
        self.pause(count / self.rate)
        self._until_pause -= count
        if self._until_pause <= 0:
            self.pause(self._rng.uniform(0.5, self._longest))
            self._until_pause = self._rng.expovariate(1 / self._every)

    def busy_for(self):
        wait = self._free_at - SOCKET_BUFFER / self.rate - self._clock.now
        return wait if wait > 1e-6 else 0


class SimContainerd:
    def __init__(self, swarm, node):
        self._swarm, self._node, self._clock = swarm, node, swarm.clock
        self.disk = Disk(swarm.clock)
        self.stored = set()
        self.ingests = {}
        self.images = []
        self.failures = 0
        self.longest_pause = 0.0
        """The longest time for which a response that had begun brought no byte."""
        self._queue = deque()
        self.slots = self.free_slots = SLOTS

    def pull(self, image):
        self.images.append(image)
        self._advance()

    def has_bytes_of(self, digest):
        return digest in self.ingests or any(blob.digest == digest for blob in self.stored)

    def layers_after(self, blob):
        layers = next(
            (one.layers[one.layers.index(blob) + 1 :] for one in self.images if blob in one.layers), ()
        )
        return {one.digest: one.size for one in layers if one not in self.stored}

    def cancel(self):
        """End all pulls. The ingests keep their bytes."""
        self.images.clear()
        self._queue.clear()
        self.free_slots = self.slots
        for ingest in list(self.ingests.values()):
            if ingest.flow is not None:
                ingest.flow.is_open = False
            self._node.kept[ingest.blob] = ingest.written
            del self.ingests[ingest.blob.digest]
            self._node.mirror.ingest_ended(ingest.blob, is_done=False)

    def _advance(self):
        for image in list(self.images):
            layers = list(image.layers)
            # containerd starts the layers concurrently, so they queue in a slightly varying order.
            order = {blob: at + self._swarm.rng.uniform(0, 4) for at, blob in enumerate(layers)}
            needed = sorted(layers, key=order.get) if image.manifest in self.stored else [image.manifest]
            missing = [blob for blob in needed if blob not in self.stored]
            for blob in missing:
                if blob.digest not in self.ingests:
                    kept = self._node.kept.pop(blob, 0)
                    ingest = self.ingests[blob.digest] = Ingest(blob, kept, kept)
                    self._enqueue(ingest, self._node.mirror.request)
            if not missing:
                self.images.remove(image)
                self._node.pull_ended()

    def _enqueue(self, ingest, action):
        ingest.grown_at = math.inf
        self._release(ingest)
        self._queue.append((ingest, action))
        self._dispatch()

    def _release(self, ingest):
        self.free_slots += ingest.has_slot
        ingest.has_slot = False

    def _dispatch(self):
        while self.free_slots and self._queue:
            ingest, action = self._queue.popleft()
            self.free_slots -= 1
            ingest.has_slot = True
            self._clock.after(REQUEST_TIME, self._if_current, ingest, action)

    def _if_current(self, ingest, action):
        if self.ingests.get(ingest.blob.digest) is ingest:
            action(ingest)

    def write(self, ingest, count):
        ingest.offset += count
        self.disk.write(count)
        self.longest_pause = max(self.longest_pause, self._clock.now - ingest.grown_at)
        ingest.empty, ingest.grown_at = 0, self._clock.now
        is_whole = ingest.offset == ingest.blob.size
        written = ingest.offset if is_whole else ingest.offset // STEP * STEP
        if written > ingest.written:
            ingest.written = written
            self._clock.after(0.0, self._if_current, ingest, self._node.mirror.ingest_changed)
        if is_whole:
            self._release(ingest)
            self._dispatch()
            self._clock.after(COMMIT_TIME, self._if_current, ingest, self._commit)

    def _commit(self, ingest):
        del self.ingests[ingest.blob.digest]
        self.stored.add(ingest.blob)
        self._node.mirror.ingest_ended(ingest.blob, is_done=True)
        self._advance()

    def ended_early(self, ingest, *, is_empty):
        ingest.empty += is_empty
        if ingest.empty > MAX_EMPTY:
            self._fail()
        else:
            self._enqueue(ingest, self._node.mirror.request)

    def not_found(self, ingest):
        self._enqueue(ingest, self._ask_registry)

    def _ask_registry(self, ingest):
        self._clock.after(self._swarm.registry_latency, self._if_current, ingest, self._fetch)

    def _fetch(self, ingest):
        swarm = self._swarm
        if not swarm.serves_blobs and not ingest.blob.is_manifest:
            self._fail()
            return

        def on_chunk(count, _is_last):
            swarm.from_registry[ingest.blob] += count
            self.write(ingest, count)

        ingest.flow = Flow(
            swarm.net,
            swarm.registry,
            self._node.host,
            ingest.blob.size - ingest.offset,
            on_chunk,
            rate=swarm.per_connection,
            disk=self.disk,
        )

    def _fail(self):
        self.failures += 1
        for image in self.images:
            self._clock.after(RETRY_DELAY, self.pull, image)
        self.cancel()
