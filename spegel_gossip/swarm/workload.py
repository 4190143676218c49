"""The blobs that one pull needs, and how far each has come."""

import math
from collections.abc import Mapping

from spegel_gossip.oci.digest import Digest
from spegel_gossip.swarm.schedule import Work
from spegel_gossip.swarm.slots import DEFAULT_SLOTS
from spegel_gossip.swarm.state import MAX_BLOBS, Fetch, Lease
from spegel_gossip.util.bounded import BoundedTable


class Workload:
    def __init__(self) -> None:
        self.fetches: dict[Fetch, None] = {}
        """The open requests."""

        self.slots = DEFAULT_SLOTS
        """The most downloads that containerd has run at once."""

        self.sizes: BoundedTable[Digest, int] = BoundedTable(MAX_BLOBS)
        """The bytes that the pull needs of each blob, including the layers that it has yet to request."""

        self._downloads: BoundedTable[Digest, Fetch | Lease] = BoundedTable(MAX_BLOBS)
        """The latest request for each blob, or its lease once that has delivered."""

        self._manifests = 0
        self.declined_manifests: BoundedTable[Digest, None] = BoundedTable(MAX_BLOBS)
        """The manifests that come from the registry without a request to the swarm."""

    def opened(self, fetch: Fetch, upcoming: Mapping[Digest, int]) -> bool:
        """Record a request and the layers that will follow it. Return whether any of these blobs is new."""
        sizes = {**upcoming, fetch.digest: fetch.remaining}
        added = [digest for digest in sizes if digest not in self.sizes]
        if fetch.digest not in self._downloads:
            self.sizes[fetch.digest] = fetch.remaining  # an earlier pull may have left a part
            if fetch.is_manifest:
                self._manifests += 1
        for digest in added:
            self.sizes[digest] = sizes[digest]
        self.fetches[fetch], self._downloads[fetch.digest] = None, fetch
        return bool(added)

    def closed(self, fetch: Fetch) -> None:
        del self.fetches[fetch]

    def ingested(self, lease: Lease) -> None:
        self._downloads[lease.fetch.digest] = lease

    def running(self, downloads: int) -> None:
        self.slots = max(self.slots, downloads)

    @property
    def has_blobs(self) -> bool:
        """Whether the pull is past its manifests."""
        return len(self.sizes) > self._manifests

    @property
    def has_leases(self) -> bool:
        return any(isinstance(one, Lease) for one in self._downloads.values())

    @property
    def latest(self) -> Digest:
        return next(reversed(self._downloads))

    def downloads(self, leases: int) -> int:
        """Return how many slots the pull's requests and its unfinished `leases` occupy."""
        return min(self.slots, len(self.fetches) + leases)

    def reading(self) -> list[Fetch]:
        """Return the requests that wait for bytes from peers."""
        return [fetch for fetch in self.fetches if fetch.ending is None and fetch.remaining]

    def work(self) -> Work:
        # Manifests and the config come one by one, and the layers a slot each.
        serial = min(len(self.sizes), 1 + self._manifests)
        return Work(
            sizes=list(self.sizes.values()),
            remaining=[
                download.remaining if (download := self._downloads.get(digest)) else size
                for digest, size in self.sizes.items()
            ],
            round_trips=len(self.declined_manifests)
            + serial
            + math.ceil((len(self.sizes) - serial) / self.slots),
            slots=self.slots,
        )
