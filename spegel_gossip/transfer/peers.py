"""What all of a node's downloads share: the client, and the records of what each peer did."""

import copy
import math
from typing import Final

import structlog
import trio

from spegel_gossip.interfaces.routing import BlobRouter, Peer
from spegel_gossip.ledger.downloads import Downloads
from spegel_gossip.net.wire.client import PeerClient
from spegel_gossip.oci.digest import Digest
from spegel_gossip.swarm.contention import Contention
from spegel_gossip.swarm.history import Slowness
from spegel_gossip.swarm.transitions import Decision
from spegel_gossip.transfer import metrics
from spegel_gossip.transfer.config import TransferConfig
from spegel_gossip.transfer.requests import HolderFailedError, StopReason
from spegel_gossip.transfer.suspects import Suspects
from spegel_gossip.util.bounded import BoundedTable

log = structlog.get_logger(__name__)

MAX_PEERS: Final = 4_096
"""At the limit, the peer that sent bytes least recently counts as silent."""

MAX_ZONES: Final = 64
"""Maximum number of zones with their own metric label, because a peer can claim any zone."""

BUSY_RETRY_INTERVAL: Final = 0.25

_ROUTINE: Final = frozenset({StopReason.MISS, StopReason.BUSY, StopReason.REROUTED})


class Peers:
    def __init__(
        self,
        router: BlobRouter,
        client: PeerClient,
        config: TransferConfig,
        *,
        zone: str = "",
        downloads: Downloads | None = None,
        contention: Contention | None = None,
    ) -> None:
        self.router = router
        self.client = client
        self.config = config
        self.suspects = Suspects(trio.current_time)
        self.heard_at: BoundedTable[str, float] = BoundedTable(MAX_PEERS)
        """When each peer last sent a byte, for any request."""

        self._downloads = downloads or Downloads()
        self._contention = contention or Contention()
        self._judges_holders = True
        self._zone = zone
        self._zones: set[str] = set()

    def for_copies(self, downloads: Downloads) -> Peers:
        """Return a view for the follower. It counts bytes in `downloads`, and its timeouts affect no pull."""
        view = copy.copy(self)
        view._downloads, view._judges_holders = downloads, False
        return view

    def stretched(self, timeout: float) -> float:
        """Return how long to wait for a peer, which is longer while this node's own CPUs are busy."""
        return timeout * self._contention.multiplier

    def received(self, digest: Digest, peer: Peer, count: int, *, is_partial: bool = False) -> None:
        """Record bytes that a peer contributed to a blob."""
        now = self.heard_at[peer.name] = trio.current_time()
        self.router.report_holder(peer.name, is_reachable=True)
        self.suspects.record_sender(digest, peer.name)
        self._downloads.received(digest, peer.name, count, now, is_partial=is_partial)
        if len(self._zones) < MAX_ZONES:
            self._zones.add(peer.zone)
        metrics.RECEIVED_BYTES.inc(count)
        metrics.ZONE_BYTES.labels(peer.zone if peer.zone in self._zones else "other", self._zone).inc(count)

    def decided(self, decision: Decision) -> None:
        """Count a pull's transition. Also log a trial's verdict, and keep it for `doctor`."""
        metrics.PULL_TRANSITIONS.labels(decision.reason.value).inc()
        if decision.is_verdict:
            self._downloads.tried_registry(decision.digest, str(decision))
            log.info(
                "a pull tried the registry instead of its peers",
                repository=decision.repository,
                digest=str(decision.digest),
                cause=decision.cause.value,
                reason=decision.reason.value,
                detail=str(decision),
            )

    def gave_way(self, digest: Digest, slowness: Slowness) -> None:
        """Keep the reason for `why` and `doctor`."""
        self._downloads.gave_way(digest, str(slowness))

    def failed(self, digest: Digest, name: str, failure: HolderFailedError) -> bool:
        """Record why a peer stopped sending a blob, and return whether to try it again.

        A timeout proves nothing if the peer is sending other blobs.
        """
        reason = failure.reason
        silence = trio.current_time() - self.heard_at.get(name, -math.inf)
        if failure.is_silence and silence < self.stretched(self.config.first_byte_timeout):
            reason = StopReason.BUSY
        metrics.SOURCE_SWITCHES.labels(reason.value).inc()
        write = log.debug if reason in _ROUTINE else log.info
        write("stopped downloading a blob from a peer", digest=str(digest), holder=name, reason=str(failure))
        if reason not in _ROUTINE:
            self._downloads.failed(digest, name, str(failure))
        if reason.is_timeout and self._judges_holders:
            self.router.report_holder(name, is_reachable=False)
        elif reason is StopReason.MISS:
            metrics.MISSES.inc()
        return reason in {StopReason.BUSY, StopReason.REROUTED}
