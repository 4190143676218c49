"""The messages that nodes exchange to coordinate blob downloads.

They use the same transport as the directory's messages, so the type numbers of the two must not overlap.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum, IntEnum, auto
from typing import Final

from spegel_gossip.interfaces.keys import PackedKey

MAX_FAILED_SOURCES: Final = 8
"""The maximum number of peers that a request lists as failed, stalled or slow. The newest are kept."""

MAX_SOURCES: Final = 8
"""The maximum number of sources in one response."""

MAX_PROGRESS_ITEMS: Final = 16
"""The maximum number of downloads in one progress report, so that it fits in a datagram."""


class FetchKind(IntEnum):
    """The type of a message that coordinates blob downloads. It is the first field on the wire.

    The values start above those of `DirectoryKind`, because both kinds of message share a transport. Existing
    values must not change.
    """

    REQUEST = 32
    RESPONSE = 33
    PROGRESS = 34
    LINK_REPORT = 35
    SLOW_NOTICE = 36
    DOWNLOAD_REPORT = 37


class Verdict(IntEnum):
    """The instruction that a node receives when it asks a blob's ring owner where to download the blob.

    The values are part of the wire format and must not change.
    """

    READ = 1
    """Download the blob from a peer that has all of it."""

    ATTACH = 2
    """Stream the blob from a peer that is still downloading it."""

    LEASE = 3
    """Fetch the blob from the upstream registry on behalf of the cluster."""

    WAIT = 4
    """No source is available yet. The final response follows later, with the same message id."""

    REFUSED = 5
    """The ring owner refuses to coordinate this download, so fetch the blob from the registry directly."""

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
    """The details that a node sends when it asks where to download a blob from.

    They include how many bytes it already has and which peers to avoid. Peers are identified by the hashes of
    their names.
    """

    offset: int
    """The number of bytes of the blob that the requesting node already has."""

    total: int
    """The blob's size; 0 if unknown."""

    failed: tuple[int, ...] = ()
    """The name hashes of the peers from which the requesting node failed to download the blob."""

    stalled: tuple[int, ...] = ()
    """Peers (as name hashes) that stopped sending the blob to the requesting node.

    Such a peer is not necessarily faulty: its own download of the blob may have stalled.
    """

    can_serve_partial: bool = True
    """Whether the requesting node can serve the blob to peers while it is still downloading.

    False if the mirror cannot read containerd's content directory.
    """

    missing_bytes: int = 0
    """How many bytes of the whole image the requesting node lacked when its pull started; 0 if unknown."""

    is_lease_only: bool = False
    """Whether the requesting node wants only a lease to fetch the blob from the registry, and no peer.

    containerd runs only a few downloads at once. The node sets this flag if a download from a peer would
    delay a more urgent download. Release 0.1.0 may assign a peer anyway.
    """

    slow: tuple[int, ...] = ()
    """Peers (as name hashes) that the requesting node found slow, and will use only as a last resort."""

    slower_than_registry: tuple[int, ...] = ()
    """Peers (as name hashes) so slow that the requesting node would rather download from the registry."""

    is_slow: bool = False
    """Whether the requester is slow itself, and so should not relay the blob to other nodes."""

    role: Role = Role.ANY

    is_untested: bool = False
    """Whether the requesting node has yet to test its network speed.

    Such a node may be told to run the test before it is chosen to fetch the blob from the registry. Releases
    before 0.3.0 ignore this field.
    """


@dataclass(frozen=True, slots=True)
class FetchRequest:
    """A message that asks where to download a blob from. It is sent to the blob's owner on the hash ring."""

    id: int
    key: PackedKey
    view: int
    """A hash of the ordered list of the blob's ring owners, as the requesting node sees it."""
    need: FetchNeed
    must_decide: bool = False
    """Whether the recipient must say where to download the blob, even if its records may be incomplete.

    The requesting node sets this after the nodes that it asked earlier timed out or declined to decide.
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
    """The ID of the lease that permits the requesting node to fetch the blob from the registry, or 0.

    The node includes this ID in its progress reports.
    """
    stamp: int = 0
    """The requesting node's sequence number among the nodes that download the blob. Lower means earlier.

    In a response that orders a speed test (`Verdict.TEST`), 0 means that the node is the first to be tested.
    """
    depth: int = 0
    """The requesting node's position in the chain of nodes that relay the blob from the registry.

    The node that fetches from the registry is at position 1. The value is 0 if the requesting node is told to
    download from a peer that has the whole blob.
    """
    why: str = ""
    """The reason for the verdict, shown by the `explain` command. This field is not sent to other nodes."""


class ProgressState(IntEnum):
    """The state of a download. The numbers are part of the wire format and must not change."""

    ARRIVING = 0
    DONE = 1
    ENDED = 2

    IDLE = 3
    """The download is paused: containerd's request ended, or the fetch from upstream stalled.

    To resume, the node must ask again where to download the blob from.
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
    """The name hash of the peer from which the sender is downloading the blob; 0 if there is none.

    One of the blob's ring owners chose that peer. The other owners learn of the choice from this field.
    """


@dataclass(frozen=True, slots=True)
class Progress:
    """A message in which a node reports the progress of its blob downloads to their coordinating node.

    The fields `sharing` and `is_growing` are sent only for compatibility with release 0.1.0.
    """

    id: int
    sharing: int
    """The number of the sender's downloads that either use the registry or have received no data yet.

    Only release 0.1.0 reads this field.
    """
    is_growing: bool
    """Whether any of the sender's downloads has received bytes since the last periodic report."""
    items: tuple[ProgressItem, ...]


@dataclass(frozen=True, slots=True)
class LinkReport:
    """A message with a node's transfer rates, sent to a peer when an upload to that peer is congested.

    The peer uses the rates, in bytes/s, to decide which of the two nodes is the bottleneck.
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
    """The number of peers for which the sender recently queued data faster than the network could carry it.

    Uploads that were much faster than the current `upload_rate` are not counted.
    """
    download_rate: int = 0
    """The sender's highest download rate in the last few seconds, in bytes/s."""
    registry_rate: int = 0
    """The sender's download rate from the registry, in bytes/s.

    Two values are special: 0 means that the sender is not downloading from the registry, and 1 means that the
    rate is not known yet.
    """


@dataclass(frozen=True, slots=True)
class SlowNotice:
    """A message saying that a node is too slow to forward blobs to peers.

    A peer that detects the slowness sends this message to the slow node. The slow node then sends it to all
    peers that download from it, so that they can switch to another node.
    """

    id: int
    node: int
    """The slow node's name hash."""
    upload_rate: int = 0
    """The slow node's upload rate in bytes/s, as measured by a peer; 0 if there is no recent measurement."""


@dataclass(frozen=True, slots=True)
class DownloadReport:
    """A message in which a node reports its own download rate to the peers that download from it.

    A node sends it while downloading from the registry or a complete copy, and after a failed speed test.
    """

    id: int
    rate: int
    """The sender's total download rate in bytes per second."""


FetchMessage = FetchRequest | FetchResponse | Progress | LinkReport | SlowNotice | DownloadReport
