"""The interfaces for finding the nodes that have a blob or tag, and for reporting how they performed."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from enum import Enum
from typing import TYPE_CHECKING, Protocol

from spegel_gossip.errors import SpegelGossipError
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.errors import InvalidReferenceError
from spegel_gossip.oci.reference import Reference, TagName
from spegel_gossip.routing.directory.facts import Fact, FactKey
from spegel_gossip.routing.directory.keys import Key
from spegel_gossip.swim.address import Address

if TYPE_CHECKING:  # commands parse keys here, and need no engine
    from spegel_gossip.routing.swarm.node import SwarmNode
    from spegel_gossip.routing.swarm.request import Fault, Source, SwarmRequest, TrickleDetector
    from spegel_gossip.routing.swarm.speed_tests import SpeedTest

OPEN_PORTS = "see `spegel-gossip members`, and open the peer port for UDP and TCP to those that do not answer"

_DIGEST_PREFIXES = ("sha256:", "sha512:")


def parse_key(text: str) -> Key:
    """Parse a digest or an image reference into a directory key.

    Docker's short names are accepted, and a digest takes precedence over a tag.

    Raises:
        InvalidDigestError: the text has a digest prefix but is malformed.
        InvalidReferenceError: the text is neither a digest nor an image reference.
    """
    # The grammar would read `sha256:ab` as a tag of docker.io/library/sha256, which is never intended.
    if text.startswith(_DIGEST_PREFIXES):
        return Digest.parse(text)
    reference = Reference.parse(text)
    # Prefer the digest, because the tag may have moved.
    key = reference.digest or reference.tag_name
    if key is None:
        raise InvalidReferenceError(text, "it names neither a tag nor a digest")
    return key


class RoutingError(SpegelGossipError):
    """No peer is available to serve the requested blob or tag."""

    remedy = ""
    """Advice for the operator."""


class NoHolderError(RoutingError):
    """The directory lists no node that has the blob or tag."""

    def __init__(self, key: Key) -> None:
        self.key = key
        super().__init__(f"no node of the cluster has {key}")


class HoldersSkippedError(NoHolderError):
    """Every node that has the content is temporarily skipped, because connections to it failed."""

    remedy = OPEN_PORTS

    def __str__(self) -> str:
        return f"recent connections to all holders of {self.key} failed"


class FetchLeasedError(NoHolderError):
    """This node was chosen to fetch the blob from the registry on behalf of the cluster."""


class OwnersUnreachableError(RoutingError):
    """None of the members that track the key's holders (its ring owners) could be reached."""

    remedy = OPEN_PORTS

    def __init__(self, key: Key) -> None:
        self.key = key
        super().__init__(f"no owner of {key} answered")


class AllHoldersFailedError(RoutingError):
    """The transfer failed from every peer that was tried for a blob or tag."""

    def __init__(self, key: Key, attempts: Sequence[str]) -> None:
        """Each attempt has the form `name: reason`."""
        self.key = key
        self.attempts = tuple(attempts)
        count = "1 holder" if len(self.attempts) == 1 else f"{len(self.attempts)} holders"
        super().__init__(f"{key}: {count} failed: {'; '.join(self.attempts) or 'none tried'}")


class Purpose(Enum):
    """The reason for a lookup, which determines how it is cached."""

    READ = "read"
    """For HEAD requests and tags: the result is cached for a second."""

    FETCH = "fetch"
    """For a GET: a cached result is used once, since a repeated GET means that its holders failed."""

    SEARCH = "search"
    """For a GET after the nodes listed by one ring owner were unusable: all of the key's owners are asked."""


@dataclass(frozen=True, slots=True)
class Peer:
    """A live member and its addresses."""

    name: str
    zone: str
    addresses: tuple[Address, ...]
    """The member's peer addresses, in order of preference."""


@dataclass(frozen=True, slots=True)
class Holders:
    """The live peers that have a blob, in order of preference."""

    key: Key
    holders: tuple[Peer, ...]
    """The peers that have the whole blob. The tuple is never empty and never includes this node."""

    size: int
    """The blob's size in bytes, or 0 if no holder reported it."""


@dataclass(frozen=True, slots=True)
class TagHolders:
    """The digest that the upstream registry most recently returned for a tag, and the peers that have it."""

    name: TagName
    digest: Digest
    observed_at: float
    """When the registry last confirmed the digest, in Unix seconds, or 0 if unknown."""

    holders: tuple[Peer, ...]


class Router(Protocol):
    """Finds the nodes that have a blob or tag, and receives reports about transfers from them.

    Implemented by `lookup.router.Lookup`, and by `registry.standalone.NoPeers` without a cluster.
    """

    async def lookup(self, digest: Digest, purpose: Purpose) -> Holders:
        """Return the live holders of a blob, best first.

        Raises:
            NoHolderError: the owners know of no holder.
            OwnersUnreachableError: no owner could be reached.
        """

    async def lookup_tag(self, name: TagName) -> TagHolders:
        """Resolve a tag from the cluster's records.

        Raises:
            NoHolderError: no node has a complete image with that tag.
            OwnersUnreachableError: no owner could be reached.
        """

    def pull_started(self, parts: Mapping[Digest, int]) -> None:
        """Record the sizes of the blobs that a starting pull needs."""

    def tag_answered(self, name: TagName, observed_at: float | None) -> None:
        """Record the mirror's response to containerd's request for a tag.

        `observed_at` is when the registry confirmed the digest that was served. It is None for a 404, in
        which case the next image event reflects the registry's own response.
        """

    def tag_observed_at(self, name: TagName, digest: Digest) -> float | None:
        """Return when the registry confirmed this digest for the tag, in Unix seconds.

        Return 0 if the time is unknown. Return None if the observation was purged, in which case the local
        image must not be used to resolve the tag.
        """

    def report_miss(self, digest: Digest, holder: str) -> None:
        """Notify a blob's ring owners that a node which advertises the blob responded with 404."""

    def report_unreachable(self, holder: str) -> None:
        """Record a failed connection to the peer `holder`, so that this node skips the peer temporarily."""

    def report_transfer(self, holder: str, *, moved_bytes: int, seconds: float) -> None:
        """Record the throughput of a download from the peer `holder`, for ranking peers later."""


class Facts(Protocol):
    """Versioned values shared through the directory. Implemented by `FactTable`."""

    def own(self, key: FactKey) -> Fact | None:
        """Return the value that this node publishes under `key`, if any."""

    def publish(self, key: FactKey, fact: Fact) -> None:
        """Publish this node's value for `key`.

        A value about a tag is dropped if it predates the tag's purge.
        """

    def withdraw(self, key: FactKey) -> None:
        """Stop publishing this node's value for `key`, if there is one."""

    async def lookup(self, key: FactKey) -> Fact | None:
        """Return the value with the highest version that a live node publishes under `key`.

        If no other member responds, return this node's own value, if any.
        """


class SpeedTester(Protocol):
    """Performs the transfers of speed tests. Implemented by `PeerSpeedTester`."""

    def can_test_with(self, name: str) -> bool:
        """Return whether a member runs a release that supports speed tests."""

    async def passes(self, test: SpeedTest) -> bool:
        """Run a test, and return whether both of its transfers completed in time."""


class FetchRouter(Protocol):
    """Finds sources for downloads through the swarm engine. Implemented by `FetchDriver`."""

    @property
    def node(self) -> SwarmNode:
        """This node's swarm engine."""

    async def find(self, request: SwarmRequest) -> Holders:
        """Wait until the blob's ring owner assigns a source to the request, and return that peer.

        Raises:
            FetchLeasedError: this node must fetch the blob from the registry.
            SlotYieldedError: the download slot is needed; containerd will retry.
            NoHolderError: there is neither a source nor a lease.
            OwnersUnreachableError: no owner responded; `Router.lookup` may still succeed.
        """

    def left(self, digest: Digest) -> None:
        """Report that containerd's request for a blob ended before the last byte was sent."""


@dataclass(frozen=True, slots=True, kw_only=True)
class BlobQuery:
    """The blob that a `SourceSession` finds sources for, and the limits on those sources."""

    digest: Digest
    purpose: Purpose
    is_banned: Callable[[str], bool]
    max_holders: int
    """Maximum number of peers with the whole blob to try, not counting banned peers."""


@dataclass(frozen=True, slots=True)
class Assignment:
    """The peer from which to try downloading a blob next."""

    peer: Peer
    partial: Source | None = None
    """The details of the assignment, such as its stall timeout, if the peer is still downloading the blob."""
    drip: TrickleDetector | None = None
    """Detects that the peer's own download has almost stopped. None if the peer has the whole blob."""


class SourceSession(Protocol):
    """Yields the sources of one blob for one request, and records the result of each attempt."""

    size: int
    """The blob's size according to the directory; 0 if unknown."""

    async def next(self, offset: int) -> Assignment | None:
        """Return a source for the bytes from `offset` on, or None if all have been tried.

        Raises:
            RoutingError: there is no first source.
            SlotYieldedError: the download slot is needed; containerd will retry.
        """

    def failed(self, source: Assignment, fault: Fault) -> None:
        """Record why a source was abandoned."""

    def clear_failure(self, peer: Peer) -> None:
        """Clear a peer's recorded failure, so that it stays usable when there is no better source."""

    def transferred(self, peer: Peer, *, moved_bytes: int, seconds: float) -> None:
        """Record the size and duration of a finished download from `peer`."""

    def put_back(self, peer: Peer) -> None:
        """Put a peer that was already tried at the front of the queue, so that it is retried next."""

    def on_interrupt(self, interrupt: Callable[[], None]) -> None:
        """Set the callback that stops the current transfer when the swarm engine wants a faster source."""

    def report_waiting(self, *, for_client: bool) -> None:
        """Record whether the transfer has recently waited mostly for the client, or mostly for the source."""

    async def begin(self, fetch_first_byte: Callable[[], Awaitable[None]]) -> None:
        """Run `fetch_first_byte`, unless the request must first make room for another download.

        Raises:
            SlotYieldedError: containerd's download slot is needed to fetch a blob from the registry.
        """

    def must_end_midway(self) -> bool:
        """Return whether the response must end early to free a download slot for a registry fetch."""

    def timed_out(self) -> None:
        """Handle a timeout of the search for a source.

        Raises:
            SlotYieldedError: the client will retry after another empty response, so one should be sent.
        """

    def close(self, *, is_abandoned: bool) -> None:
        """End the search for sources of this session's blob.

        Pass `is_abandoned=True` if the client's request ended before the last byte, so that other nodes stop
        relying on this download.
        """


class SourceRouter(Protocol):
    """Finds blob sources for `transfer`. Implemented by `HolderSessions` and `SwarmSessions`."""

    async def open(self, query: BlobQuery) -> SourceSession:
        """Return a session that finds peers from which to download the queried blob. The caller closes it."""
