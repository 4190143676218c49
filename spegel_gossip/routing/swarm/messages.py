"""The messages that nodes exchange to coordinate blob downloads.

They use the same transport as the directory's messages, so the type numbers of the two must not overlap.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum, IntEnum, auto
from typing import Final

from spegel_gossip.routing.directory.keys import PackedKey

MAX_FAILED_SOURCES: Final = 8
"""The maximum number of peers that a request lists as failed, stalled or slow. The newest are kept."""

MAX_SOURCES: Final = 8
"""The maximum number of sources in one response."""

MAX_PROGRESS_ITEMS: Final = 16
"""The maximum number of downloads in one progress report, so that it fits in a datagram."""


class FetchKind(IntEnum):
    """The message type, sent as the first field.

    The numbers are above those of `DirectoryKind`. Existing numbers must not change.
    """

    REQUEST = 32
    RESPONSE = 33
    PROGRESS = 34
    LINK_REPORT = 35
    SLOW_NOTICE = 36
    DOWNLOAD_REPORT = 37


class Verdict(IntEnum):
    """A ring owner's instruction to a node that needs a blob. The numbers are sent, and must not change."""

    READ = 1
    """Download the blob from a peer that has all of it."""

    ATTACH = 2
    """Stream the blob from a peer that is still downloading it."""

    LEASE = 3
    """Fetch the blob from the upstream registry on behalf of the cluster."""

    WAIT = 4
    """No source is available yet. The final response follows later, with the same message id."""

    REFUSED = 5
    """Fetch the blob from the upstream registry independently, without coordinating with other nodes."""

    YOUNG = 6
    """Query another ring owner, because this owner may not know all of the blob's holders yet."""

    TEST = 7
    """Run a speed test and ask again, so that a slow node is not chosen to fetch from the registry.

    This verdict is sent only for a request with `is_untested`.
    """


class Role(Enum):
    """A node's role in distributing one layer: a RELAY forwards it to peers, and a LEAF only receives it.

    Roles are assigned only for images with several large layers. Otherwise the role is ANY.
    """

    ANY = auto()
    RELAY = auto()
    LEAF = auto()


@dataclass(frozen=True, slots=True)
class FetchNeed:
    """A node's download progress and constraints, sent when it asks where to get a blob.

    Peers are identified by the hashes of their names.
    """

    offset: int
    """The number of bytes of the blob that the requesting node already has."""

    total: int
    """The blob's size; 0 if unknown."""

    failed: tuple[int, ...] = ()
    """The name hashes of the peers from which the requesting node failed to download the blob."""

    stalled: tuple[int, ...] = ()
    """The name hashes of the peers that stopped sending the blob. They may be waiting for data too."""

    can_serve_partial: bool = True
    """Whether the requesting node can serve the blob to peers while it is still downloading.

    False if the mirror cannot read containerd's content directory.
    """

    missing_bytes: int = 0
    """Bytes of the whole image that were missing when the pull started; 0 if unknown."""

    is_lease_only: bool = False
    """Whether the requester only offers to fetch the blob from the registry, and wants no peer assigned.

    containerd limits concurrent downloads, and this is set when reading from a peer would block a more urgent
    one. An owner that runs 0.1.0 may still assign a peer.
    """

    slow: tuple[int, ...] = ()
    """The name hashes of the peers that the requester found slow. They are assigned as a last resort."""

    slower_than_registry: tuple[int, ...] = ()
    """Sources so slow that the requester would rather fetch the blob from the registry."""

    is_slow: bool = False
    """Whether the requester is slow itself, and so should not relay the blob to other nodes."""

    role: Role = Role.ANY

    is_untested: bool = False
    """Whether the requester wants a speed test before it is chosen to fetch the blob from upstream.

    Releases before 0.3.0 ignore this field.
    """


@dataclass(frozen=True, slots=True)
class FetchRequest:
    """A node's request to a blob's ring owner for a source to download the blob from."""

    id: int
    key: PackedKey
    view: int
    """A hash of the ordered list of the blob's ring owners, as the requesting node sees it."""
    need: FetchNeed
    must_decide: bool = False
    """Whether the recipient must choose a source even if it may not know all nodes that have the blob.

    It is set when the ring owners that were queried earlier timed out or declined to choose.
    """


@dataclass(frozen=True, slots=True)
class FetchResponse:
    """A ring owner's response to a `FetchRequest`, which tells the node where to get the blob."""

    id: int
    verdict: int
    """A `Verdict` value. The type is int because a newer release may send an unknown value."""
    sources: tuple[int, ...] = ()
    """The name hashes of the peers to read from, best first."""
    size: int = 0
    token: int = 0
    """The id of the granted lease (permission to fetch from upstream), repeated in progress reports."""
    stamp: int = 0
    """A sequence number that orders the nodes downloading the blob. Earlier nodes have lower numbers.

    With `Verdict.TEST`, it is 0 for the first node that was told to run a speed test.
    """
    depth: int = 0
    """The number of hops from the registry to the requester; 0 if the assigned peer has the whole blob."""
    why: str = ""
    """The reason for the verdict, shown by the `explain` command. It is not encoded in this message."""


class ProgressState(IntEnum):
    """The state of a download. The numbers are part of the wire format and must not change."""

    ARRIVING = 0
    DONE = 1
    ENDED = 2

    IDLE = 3
    """The download is paused: containerd's request ended, or the fetch from upstream stalled.

    The node has no source for the blob until it requests one again.
    """


@dataclass(frozen=True, slots=True)
class ProgressItem:
    """The progress of one download."""

    key: PackedKey
    token: int
    """The id of the sender's lease (permission to fetch the blob from upstream); 0 if it has none."""
    offset: int
    total: int
    state: int = ProgressState.ARRIVING
    parent: int = 0
    """The name hash of the peer that the blob is read from; 0 for none.

    It informs the ring owners that did not assign this peer themselves.
    """


@dataclass(frozen=True, slots=True)
class Progress:
    """A node's report of its download progress to the blobs' ring owner.

    Only version 0.1.0 reads `sharing` and `is_growing`.
    """

    id: int
    sharing: int
    """How many of the sender's downloads come from the registry or have not received any bytes yet."""
    is_growing: bool
    """Whether any of the sender's downloads has received bytes since the last periodic report."""
    items: tuple[ProgressItem, ...]


@dataclass(frozen=True, slots=True)
class LinkReport:
    """Transfer rates, in bytes/s, that an uploading node sends to a peer when data for that peer backs up.

    The peer uses them to decide which of the two nodes is the bottleneck.
    """

    id: int
    rate: int
    """The rate, in bytes/s, at which the sender uploads to the recipient, summed over all blobs."""
    upload_rate: int = 0
    """The sender's total upload rate to all peers, in bytes/s."""
    peak_upload_rate: int = 0
    """The sender's highest total upload rate in the last few seconds, in bytes/s."""
    fair_rate: int = 0
    """The bytes/s that the recipient would get if `peak_upload_rate` were split evenly among uploads."""
    saturated_readers: int = 1
    """How many peers the sender recently had a send backlog for, not counting much faster transfers."""
    download_rate: int = 0
    """The sender's highest download rate in the last few seconds, in bytes/s."""
    registry_rate: int = 0
    """The sender's download rate from the registry in bytes/s; 1 if unmeasured, 0 if it is not fetching."""


@dataclass(frozen=True, slots=True)
class SlowNotice:
    """A message saying that a node is too slow to forward blobs to peers.

    A downloading peer sends it to the slow node. The slow node sends it to all peers that download from it.
    """

    id: int
    node: int
    """The slow node's name hash."""
    upload_rate: int = 0
    """The slow node's upload rate in bytes per second; 0 if only its downloads are slow."""


@dataclass(frozen=True, slots=True)
class DownloadReport:
    """A node's report of its download rate to the peers that read from it.

    Only nodes that download directly from the registry or from a complete copy send it.
    """

    id: int
    rate: int
    """The sender's total download rate in bytes per second."""


FetchMessage = FetchRequest | FetchResponse | Progress | LinkReport | SlowNotice | DownloadReport
