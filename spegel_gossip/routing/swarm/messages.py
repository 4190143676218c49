"""The swarm's messages. They share the directory's transport and its numbering of kinds."""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum, IntEnum, auto
from typing import Final

from spegel_gossip.routing.directory.keys import PackedKey

MAX_FAILED_SOURCES: Final = 8
"""Length of each list of sources in a request; the latest are kept."""

MAX_SOURCES: Final = 8
"""Sources in one response."""

MAX_PROGRESS_ITEMS: Final = 16
"""Downloads in one report, so that it fits in a datagram."""


class FetchKind(IntEnum):
    """A message's first field, numbered above `DirectoryKind`. Append only."""

    REQUEST = 32
    RESPONSE = 33
    PROGRESS = 34
    LINK_REPORT = 35
    SLOW_NOTICE = 36
    DOWNLOAD_REPORT = 37


class Verdict(IntEnum):
    """What the requester must do. The numbers are on the wire: append only."""

    READ = 1
    """Read the source's complete copy."""

    ATTACH = 2
    """Read the source's partial copy as it grows."""

    LEASE = 3
    """Fetch from the registry on behalf of the cluster."""

    WAIT = 4
    """Wait for a second response with the same id."""

    REFUSED = 5
    """Fetch from the registry without a lease."""

    YOUNG = 6
    """Ask another owner: this one may not know all holders yet."""

    TEST = 7
    """The lease is free: run a speed test, then ask again. Sent only for a request with `is_untested`."""


class Role(Enum):
    """A node's part in one blob's tree when several large layers are in flight."""

    ANY = auto()
    RELAY = auto()
    LEAF = auto()


@dataclass(frozen=True, slots=True)
class FetchNeed:
    """The state of the requester's download. Sources are given as name hashes."""

    offset: int
    """Bytes received."""

    total: int
    """The blob's size; 0 if unknown."""

    failed: tuple[int, ...] = ()
    """Sources that the requester cannot use."""

    stalled: tuple[int, ...] = ()
    """Sources that stopped sending, possibly because they had nothing to send."""

    can_serve_partial: bool = True
    """False if the mirror cannot read containerd's content directory."""

    missing_bytes: int = 0
    """Bytes of the whole image that were missing when the pull started; 0 if unknown."""

    is_lease_only: bool = False
    """The download slot is needed: accept a lease, but do not wait or read. 0.1.0 may name a source."""

    slow: tuple[int, ...] = ()
    """Sources to use only as a last resort."""

    slower_than_registry: tuple[int, ...] = ()
    """Slow sources to which the requester prefers a lease."""

    is_slow: bool = False
    """Whether the requester is slow itself, and should be a leaf."""

    role: Role = Role.ANY

    is_untested: bool = False
    """Whether the requester wants to test its link before it takes a lease. Owners before 0.3.0 ignore it."""


@dataclass(frozen=True, slots=True)
class FetchRequest:
    """Node to owner: asks for a source of a blob that containerd is ingesting."""

    id: int
    key: PackedKey
    view: int
    """Hash of the key's preference list as the requester sees it."""
    need: FetchNeed
    must_decide: bool = False
    """The preceding owners timed out, or all owners are young."""


@dataclass(frozen=True, slots=True)
class FetchResponse:
    """Owner to node: the decision."""

    id: int
    verdict: int
    """A `Verdict`, or a number from a later release."""
    sources: tuple[int, ...] = ()
    """Name hashes, best first."""
    size: int = 0
    token: int = 0
    """Identifies the lease in progress reports."""
    stamp: int = 0
    """The requester's position in the order of receivers."""
    depth: int = 0
    """Hops from the registry to the requester; 0 if the source has a complete copy."""
    why: str = ""
    """The reason, shown by `explain`. It is not encoded in this message."""


class ProgressState(IntEnum):
    """The state of a download. The numbers are on the wire: append only."""

    ARRIVING = 0
    DONE = 1
    ENDED = 2

    IDLE = 3
    """The request ended or the lease was released. The node has no source until it asks again."""


@dataclass(frozen=True, slots=True)
class ProgressItem:
    """The progress of one download."""

    key: PackedKey
    token: int
    """The lease token; 0 when reading from a peer."""
    offset: int
    total: int
    state: int = ProgressState.ARRIVING
    parent: int = 0
    """The source's name hash, for owners that did not assign it; 0 for none."""


@dataclass(frozen=True, slots=True)
class Progress:
    """Node to owner: the progress of its downloads. Only 0.1.0 reads `sharing` and `is_growing`."""

    id: int
    sharing: int
    """Downloads that are leased or have no bytes yet."""
    is_growing: bool
    """Whether any download grew since the last report."""
    items: tuple[ProgressItem, ...]


@dataclass(frozen=True, slots=True)
class LinkReport:
    """Source to reader: the link between them is saturated. Rates are in bytes per second."""

    id: int
    rate: int
    """To this reader, over all blobs."""
    upload_rate: int = 0
    """To all readers."""
    peak_upload_rate: int = 0
    """The best recent `upload_rate`."""
    fair_rate: int = 0
    """This reader's part of that peak, if all uploads got equal shares."""
    saturated_readers: int = 1
    """Different readers whose links were saturated recently, at a similar rate."""
    download_rate: int = 0
    """The source's best recent download rate."""
    registry_rate: int = 0
    """The rate at which the source is fetching under leases; 1 if not measured yet, 0 if it has none."""


@dataclass(frozen=True, slots=True)
class SlowNotice:
    """Names a bottleneck: from a reader to its slow source, or from a slow node to its readers."""

    id: int
    node: int
    """The slow node's name hash."""
    upload_rate: int = 0
    """Its upload rate in bytes per second; 0 if only its downloads are slow."""


@dataclass(frozen=True, slots=True)
class DownloadReport:
    """Sent to its readers by a node that downloads directly from the registry or from a complete copy."""

    id: int
    rate: int
    """The sender's total download rate in bytes per second."""


FetchMessage = FetchRequest | FetchResponse | Progress | LinkReport | SlowNotice | DownloadReport
