"""An in-memory router and fetcher that simulate the rest of the cluster."""

from collections.abc import Callable, Sequence

import trio

from fakes.blob_sources import ScriptedSource, ScriptedStream
from spegel_gossip.interfaces.keys import Key
from spegel_gossip.interfaces.routing import (
    Holders,
    NoHolderError,
    OwnersUnreachableError,
    TagHolders,
)
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.errors import InvalidRangeError
from spegel_gossip.oci.reference import TagName

WHOLE = (ScriptedSource(),)
"""One source that sends everything."""

STALL_TIMEOUT = 10.0
"""Seconds: a loaded test machine must not look like a stalled source."""


class MemoryRouter:
    """A Router that looks tags up in a table and records the calls made to it."""

    def __init__(self) -> None:
        self.is_reachable = True
        self.tags: dict[TagName, TagHolders] = {}
        self.asked: list[TagName] = []
        """The calls of `lookup_tag`."""

        self.observed: dict[tuple[TagName, Digest], float | None] = {}
        """What `tag_observed_at` returns."""

    def add_tag(self, name: TagName, digest: Digest, *, observed_at: float) -> None:
        """Add a tag to the simulated cluster."""
        self.tags[name] = TagHolders(digest, observed_at, ())

    async def lookup(self, digest: Digest) -> Holders:
        """Return no holders. `MemoryFetcher` does not use this lookup."""
        await trio.lowlevel.checkpoint()
        raise self._failure(digest)

    async def lookup_tag(self, name: TagName) -> TagHolders:
        await trio.lowlevel.checkpoint()
        self.asked.append(name)
        if name not in self.tags or not self.is_reachable:
            raise self._failure(name)
        return self.tags[name]

    def tag_observed_at(self, name: TagName, digest: Digest) -> float | None:
        return self.observed.get((name, digest), 0.0)

    def report_holder(self, name: str, *, is_reachable: bool) -> None:
        """Ignore the report."""

    def _failure(self, key: Key) -> NoHolderError | OwnersUnreachableError:
        return NoHolderError(key) if self.is_reachable else OwnersUnreachableError(key)


class MemoryFetcher:
    """A BlobFetcher that serves the blobs added by the test, as if from peers."""

    def __init__(self, nursery: trio.Nursery) -> None:
        """`nursery` runs the tasks that send blobs."""
        self.asked: list[Digest] = []
        """All requested digests, whether or not the request succeeded."""

        self.leasable: list[Digest] = []
        """The requested digests for which the caller allowed a fetch lease."""

        self.streams: list[ScriptedStream] = []
        self.failure: Callable[[Digest], Exception] = NoHolderError
        """Builds the exception to raise for an unknown blob."""

        self._nursery = nursery
        self._blobs: dict[Digest, tuple[bytes, Sequence[ScriptedSource]]] = {}

    def add_blob(
        self, data: bytes, *, digest: Digest | None = None, sources: Sequence[ScriptedSource] = WHOLE
    ) -> Digest:
        """Make a blob available from peers that behave as `sources` specifies."""
        digest = digest or Digest.of(data)
        self._blobs[digest] = (data, sources)
        return digest

    async def open(
        self,
        digest: Digest,
        *,
        start: int = 0,
        stop: int | None = None,
    ) -> ScriptedStream:
        """Start streaming a range of a blob."""
        data, sources = await self._find(digest)
        if start and start >= len(data):
            raise InvalidRangeError(f"bytes={start}-", len(data))
        end = len(data) if stop is None else min(stop, len(data))
        stream = ScriptedStream(
            data, sources, self._nursery, start=start, stop=end, stall_timeout=STALL_TIMEOUT
        )
        self.streams.append(stream)
        return stream

    async def read(self, digest: Digest, *, start: int, stop: int) -> tuple[bytes, int]:
        """Return a range of a blob, and the blob's size."""
        data, _ = await self._find(digest, may_lease=False)
        return data[start:stop], len(data)

    async def size(self, digest: Digest) -> int:
        """Return the size of a blob."""
        data, _ = await self._find(digest)
        return len(data)

    async def fetch_manifest(self, digest: Digest, *, may_lease: bool = True) -> bytes:
        """Return the bytes of a blob."""
        data, _ = await self._find(digest, may_lease=may_lease)
        return data

    async def _find(
        self, digest: Digest, *, may_lease: bool = True
    ) -> tuple[bytes, Sequence[ScriptedSource]]:
        await trio.lowlevel.checkpoint()
        self.asked.append(digest)
        if may_lease:
            self.leasable.append(digest)
        if digest not in self._blobs:
            raise self.failure(digest)
        return self._blobs[digest]
