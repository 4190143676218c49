"""The messages that nodes exchange to coordinate blob downloads.

They use the same transport as the directory's messages, so the type numbers of the two must not overlap.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum, IntEnum, auto
from typing import Final

from spegel_gossip.routing.directory.keys import PackedKey

MAX_FAILED_SOURCES: Final = 8
"""The maximum length of each list of sources to avoid in a request. The newest entries are kept."""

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
    """Wait for a second response with the same id."""

    REFUSED = 5
    """Fetch the blob from the upstream registry independently, without coordinating with other nodes."""

    YOUNG = 6
    """Query another ring owner, because this owner may not know all of the blob's holders yet."""

    TEST = 7
    """Run a speed test, then ask again: some node must fetch the blob from the upstream registry.

    This verdict is sent only for a request with `is_untested`.
    """


class Role(Enum):
    """Whether a node forwards a blob to peers or only receives it, in a pull of several large layers."""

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
    """Sources that the requester cannot use."""

    stalled: tuple[int, ...] = ()
    """Sources that stopped sending, possibly because they had nothing to send."""

    can_serve_partial: bool = True
    """Whether the requesting node can serve the blob to peers while it is still downloading.

    False if the mirror cannot read containerd's content directory.
    """

    missing_bytes: int = 0
    """Bytes of the whole image that were missing when the pull started; 0 if unknown."""

    is_lease_only: bool = False
    """Whether the requester accepts only a fetch lease, and will not wait or read from a peer.

    It is set when the request's containerd download slot is needed for another blob. An owner that runs 0.1.0
    may still respond with a source.
    """

    slow: tuple[int, ...] = ()
    """Sources to use only as a last resort."""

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
    """Whether the recipient must decide even if its records may be incomplete.

    It is set when the preceding ring owners timed out or responded YOUNG.
    """


@dataclass(frozen=True, slots=True)
class FetchResponse:
    """A ring owner's response to a `FetchRequest`, which tells the node where to get the blob."""

    id: int
    verdict: int
    """A `Verdict`, or a number from a later release."""
    sources: tuple[int, ...] = ()
    """The name hashes of the peers to read from, best first."""
    size: int = 0
    token: int = 0
    """The id of the granted lease (permission to fetch from upstream), repeated in progress reports."""
    stamp: int = 0
    """The requester's sequence number among the nodes that receive the blob; in a TEST, 0 for the first."""
    depth: int = 0
    """Hops from the registry to the requester; 0 if the source has a complete copy."""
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
    """The number of the sender's downloads that have a fetch lease or no bytes yet."""
    is_growing: bool
    """Whether any download grew since the last report."""
    items: tuple[ProgressItem, ...]


@dataclass(frozen=True, slots=True)
class LinkReport:
    """A source's report to a reader that the link between them is saturated. Rates are in bytes/s."""

    id: int
    rate: int
    """The source's upload rate to this reader, summed over all blobs."""
    upload_rate: int = 0
    """The source's total upload rate to all readers."""
    peak_upload_rate: int = 0
    """The best recent `upload_rate`."""
    fair_rate: int = 0
    """This reader's part of `peak_upload_rate`, if all uploads got equal shares."""
    saturated_readers: int = 1
    """The number of readers whose links were saturated recently, at a similar rate."""
    download_rate: int = 0
    """The source's best recent download rate."""
    registry_rate: int = 0
    """The source's download rate from the registry; 1 if not measured yet, 0 if it is not fetching."""


@dataclass(frozen=True, slots=True)
class SlowNotice:
    """A notice that a node is slow. A reader sends it to its slow source, and a slow node to its readers."""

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
