"""Counts what a new node pulled before its mirror ran.

The mirror saw no request for these images, so it dates them by the time at which containerd stored their
manifests. An image from before containerd's start was baked into the machine.

A node is new if its containerd started after another node's mirror, so a first install does not count.
"""

import math
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final

import trio

from spegel_gossip.interfaces.content import (
    ContentEvent,
    ContentStore,
    ContentStoreError,
    ImageChanged,
    walk_local,
)
from spegel_gossip.ledger.downloads import SourceKind
from spegel_gossip.ledger.pulls import Ledger
from spegel_gossip.oci.digest import Digest
from spegel_gossip.swim.introspection import MemberDetail
from spegel_gossip.util.wakeups import sleep_until_beat

NEW_NODE_AGE: Final = 3600.0
"""Seconds after containerd's start for which early pulls are counted. Some end after the mirror starts."""

REPORT_TTL: Final = 24 * 3600.0
COUNT_INTERVAL: Final = 2.0


@dataclass(eq=False, kw_only=True)
class EarlyPulls:
    ledger: Ledger
    store: ContentStore
    booted_at: float
    """The Unix time at which containerd started."""

    stored_at: Callable[[Digest], Awaitable[float | None]]
    is_pulled: Callable[[ImageChanged], Awaitable[bool]]
    members: Callable[[], Sequence[MemberDetail]]
    wall_clock: Callable[[], float]

    _total: int = field(default=0, init=False)
    _observed_at: float = field(default=math.inf, init=False)
    """The Unix time since which the ledger accounts for every pull."""

    _pending: list[ImageChanged] = field(default_factory=list, init=False)
    _known_blobs: set[Digest] = field(default_factory=set, init=False)

    def recent_bytes(self) -> int:
        return self._total if self._age() < REPORT_TTL else 0

    async def on_content(self, event: ContentEvent) -> None:
        if isinstance(event, ImageChanged) and not event.is_spare and self._age() < NEW_NODE_AGE:
            self._pending.append(event)

    async def run(self) -> None:
        while self._age() < NEW_NODE_AGE:
            await sleep_until_beat(COUNT_INTERVAL)
            if self._pending and self.store.availability().is_connected and self._joined_a_running_cluster():
                with suppress(ContentStoreError):
                    await self._count_pending()
        self._pending.clear()
        self._known_blobs.clear()

    def _age(self) -> float:
        return self.wall_clock() - self.booted_at

    def _joined_a_running_cluster(self) -> bool:
        """Return whether some mirror is older than this machine, which is not so on a first install."""
        return any(
            detail.member.record.boot / 1000 - detail.clock_offset < self.booted_at
            for detail in self.members()
            if detail.member.is_live and detail.clock_offset is not None
        )

    async def _count_pending(self) -> None:
        observed_at = self.wall_clock() - (trio.current_time() - self.ledger.observing_since)
        self._observed_at = min(self._observed_at, observed_at)
        images = list(self._pending)
        times = {image.digest: await self.stored_at(image.digest) or math.inf for image in images}
        pulled = {image.digest for image in images if await self.is_pulled(image)}
        # Oldest first, because only the first image with a layer has downloaded it.
        for root in sorted(times, key=times.__getitem__):
            if times[root] < self._observed_at:
                size = await self._claim_blobs(root)
                if root in pulled and times[root] >= self.booted_at:
                    self._total += size
                    self.ledger.downloads.add_to_totals(SourceKind.UPSTREAM, size)
        del self._pending[: len(images)]

    async def _claim_blobs(self, root: Digest) -> int:
        """Return the size of the image's blobs that neither an earlier image nor the ledger accounts for."""
        sizes = {
            blob.digest: blob.size
            for visit in await walk_local(self.store, root)
            # containerd may have discarded the layers, so the config shows which platform it pulled.
            if visit.manifest and visit.manifest.config and visit.manifest.config.digest in self.store.blobs()
            for blob in visit.manifest.children
            if blob.digest not in self._known_blobs and self.ledger.downloads.get(blob.digest) is None
        }
        self._known_blobs.update(sizes)
        return sum(sizes.values())
