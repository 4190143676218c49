"""The interfaces between a blob download and the swarm."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Protocol

from spegel_gossip.interfaces.routing import Holders, Peer, Purpose
from spegel_gossip.oci.digest import Digest
from spegel_gossip.routing.swarm.node import SwarmNode
from spegel_gossip.routing.swarm.request import Fault, Source, SwarmRequest
from spegel_gossip.routing.swarm.speed_tests import SpeedTest
from spegel_gossip.routing.swarm.stalls import TrickleDetector


class SpeedTester(Protocol):
    """Tests whether the link to a peer reaches a given bandwidth. Implemented by `PeerSpeedTester`."""

    def can_test_with(self, name: str) -> bool:
        """Return whether a member runs a release that supports speed tests."""

    async def passes(self, test: SpeedTest) -> bool:
        """Run a bandwidth test with a peer, and return whether the link reached the required rate."""


class FetchRouter(Protocol):
    """Chooses where containerd downloads each blob from: a peer or the upstream registry.

    Implemented by `FetchDriver`.
    """

    @property
    def node(self) -> SwarmNode:
        """The state machine that coordinates the local node's blob downloads with other nodes."""

    async def find(self, request: SwarmRequest) -> Holders:
        """Ask the blob's ring owner which peer to download from, and wait for the decision.

        Raises:
            FetchLeasedError: this node was chosen to fetch the blob from the upstream registry.
            SlotYieldedError: the request must end, so that containerd can start a more urgent download.
            NoHolderError: no peer can serve the blob.
            OwnersUnreachableError: no ring owner responded. `Router.lookup` may still succeed.
        """

    def request_aborted(self, digest: Digest) -> None:
        """Report that containerd's request for a blob ended before the last byte was sent."""


@dataclass(frozen=True, slots=True, kw_only=True)
class BlobQuery:
    """The parameters of a search for peers from which to download one blob."""

    digest: Digest
    purpose: Purpose
    is_banned: Callable[[str], bool]
    max_holders: int
    """Maximum number of peers to try among those that have the whole blob. Banned peers do not count."""


@dataclass(frozen=True, slots=True)
class Assignment:
    """The peer from which to try downloading a blob next."""

    peer: Peer
    partial: Source | None = None
    """Parameters for reading from a peer that has only part of the blob so far. None for other peers."""
    trickle_detector: TrickleDetector | None = None
    """Detects a sharp slowdown of the peer. Set only if the peer is still downloading the blob itself."""


class SourceSession(Protocol):
    """Selects the peers to try for one blob download, and records the result of each attempt."""

    size: int
    """The blob's size in bytes as reported by the lookup, or 0 if unknown."""

    async def next(self, offset: int) -> Assignment | None:
        """Return the next peer to download from, starting at byte `offset`, or None if none is left.

        Raises:
            RoutingError: the lookup failed before any peer was tried.
            SlotYieldedError: the request must end, so that containerd can start a more urgent download.
        """

    def failed(self, source: Assignment, fault: Fault) -> None:
        """Record that the download from `source` failed, with `fault` as the reason."""

    def clear_failure(self, peer: Peer) -> None:
        """Forget that a download from `peer` failed, so that the peer can be used again.

        This is called for a slow peer when no other peer is available.
        """

    def transferred(self, peer: Peer, *, moved_bytes: int, seconds: float) -> None:
        """Record the size and duration of a finished download from `peer`."""

    def requeue(self, peer: Peer) -> None:
        """Put a peer that was already tried at the front of the queue, so that it is retried next."""

    def on_interrupt(self, interrupt: Callable[[], None]) -> None:
        """Register the callback that aborts the current transfer in order to switch to a faster source."""

    def report_waiting(self, *, for_client: bool) -> None:
        """Report whether the transfer's bottleneck is the receiving client (True) or the peer (False)."""

    async def begin(self, fetch_first_byte: Callable[[], Awaitable[None]]) -> None:
        """Start the download by awaiting `fetch_first_byte`.

        Raises:
            SlotYieldedError: `fetch_first_byte` was cancelled to make room for a more urgent download.
                containerd runs only a few downloads at once.
        """

    def must_end_midway(self) -> bool:
        """Return whether to end the response before the whole blob is sent.

        containerd runs only a few downloads at once, so ending this one lets a more urgent download start.
        """

    def timed_out(self) -> None:
        """Report that the search for a peer with the blob timed out.

        Raises:
            SlotYieldedError: containerd has retries left for this blob. The caller should send an empty
                response, which makes containerd request the blob again.
        """

    def close(self, *, is_abandoned: bool) -> None:
        """Close the session when the blob download ends.

        Pass `is_abandoned=True` if the client's request ended before the last byte, so that other nodes stop
        relying on this download.
        """


class SourceRouter(Protocol):
    """Opens a `SourceSession` per blob download. Implemented by `HolderSessions` and `SwarmSessions`."""

    async def open(self, query: BlobQuery) -> SourceSession:
        """Return a session that finds peers from which to download the queried blob. The caller closes it."""
