"""The JSON documents of the admin socket.

`--json` prints them unchanged, so they are a public interface: keys are added, never renamed. docs/cli.md
lists them.
"""

from __future__ import annotations

from typing import NotRequired, TypedDict

from spegel_gossip.util.findings import Finding


class FindingShape(TypedDict):
    """The result of a check."""

    check: str
    """Its stable name, as in docs/operations.md."""

    level: str
    """`ok`, `warn` or `fail`."""

    summary: str
    remedy: str
    """Empty if no action is needed."""

    age_s: float | None
    """Seconds since the condition began, if known."""

    cause: NotRequired[str]
    """The summary without node-specific details; empty if they are the same."""

    diff: NotRequired[str]
    """The remedy as a unified diff; usually empty."""


def finding_shape(finding: Finding) -> FindingShape:
    """Return a finding as JSON."""
    return {
        "check": finding.check.value,
        "level": finding.level.value,
        "summary": finding.summary,
        "remedy": finding.remedy,
        "age_s": None if finding.age is None else round(finding.age, 1),
        "diff": finding.diff,
        "cause": finding.cause,
    }


class FindingsShape(TypedDict):
    """GET /findings."""

    node: str
    findings: list[FindingShape]
    """Most severe first."""


class LogShape(TypedDict):
    """GET /log."""

    lines: list[str]
    """Rendered log lines, oldest first."""


class MemberShape(TypedDict):
    """One entry of the membership table."""

    name: str
    state: str
    """`alive`, `suspect`, `dead` or `left`."""

    incarnation: int
    boot: int
    zone: str
    version: str
    addresses: list[str]
    address: str
    """The address currently used to reach the member."""

    rtt_ms: float | None
    """Smoothed round trip of direct pings; None before the first."""

    state_age_s: float
    last_probe_age_s: float | None
    last_ack_age_s: float | None
    udp_blocked: bool
    """The member responds over TCP only."""

    tcp_blocked: str
    """Why TCP requests to this live member fail; empty if they succeed."""

    suspected_by: list[str]
    """Earliest accuser first."""

    suspicion_left_s: float | None
    """Seconds left to refute the suspicion; None if the member is not suspected."""

    clock_offset_s: float | None
    """Seconds that the member's clock is ahead of this node's; None before its first ack."""

    is_self: bool


class ConflictShape(TypedDict):
    """Another process that uses this node's name."""

    address: str
    boot: int


class MembersShape(TypedDict):
    """GET /members."""

    cluster: str
    self: str
    local_health: int
    """This node's Lifeguard score, from 0 (healthy) to 7 (overloaded)."""

    conflicts: list[ConflictShape]
    members: list[MemberShape]


class KeyShape(TypedDict):
    """A cluster key, identified by its fingerprint."""

    fingerprint: str
    encrypts: bool


class KeyringShape(TypedDict):
    """GET /keyring, and the response to each keyring command."""

    file: str
    keys: list[KeyShape]


class ShareShape(TypedDict):
    """A member's part of the ring."""

    name: str
    share: float
    """The fraction of keys for which the member is the first owner."""

    tokens: int


class OwnerShape(TypedDict):
    """An owner of a key."""

    name: str
    young: bool
    """The owner joined recently and may lack some holder records."""


class KeyOwnersShape(TypedDict):
    """A key's owners, in preference order."""

    key: str
    owners: list[OwnerShape]


class RingShape(TypedDict):
    """GET /ring, with `key` if the query asked about one."""

    epoch: str
    """Hexadecimal; equal on all nodes that see the same members."""

    members: list[ShareShape]
    key: NotRequired[KeyOwnersShape]


class HolderShape(TypedDict):
    """A node that stores the content."""

    name: str
    zone: str
    kind: str
    """`complete` or `partial`."""

    size: int


class HoldersShape(TypedDict):
    """GET /holders?key=."""

    key: str
    digest: NotRequired[str]
    """The digest that the tag resolves to."""

    image_size: NotRequired[int]
    """Bytes of the image's config and layers, added by the CLI. A holder's `size` is that of one blob."""

    owners: list[str]
    holders: list[HolderShape]
    named_by: dict[str, list[str]]
    """The complete holders according to each owner that responded. Owners differ only briefly."""


class ExplainedLeaseShape(TypedDict):
    """A node's lease to fetch a blob from the registry for the cluster."""

    holder: str
    offset: int
    total: int
    age: float
    """Seconds since the lease was granted or first reported."""


class LeaseShape(ExplainedLeaseShape):
    """A lease that this node granted as an owner."""

    digest: str
    receivers: int
    """Nodes that are downloading the blob, including the lease holder."""


class LeaseCountsShape(TypedDict):
    """This node's decisions as an owner since it started."""

    granted: int
    bypassed: int
    stood_in: int
    """Leases granted on behalf of an unresponsive first owner."""

    attached: int
    """Requests referred to a peer with a partial or complete copy."""

    refused: int
    lost: dict[str, int]
    """By reason: `stalled`, `silent`, `ended`."""


class HeldShape(TypedDict):
    """Requests from containerd that waited for an owner to assign a source."""

    now: int
    total: int


class ArrivedShape(TypedDict):
    """Bytes received since this node started, by origin."""

    upstream: int
    complete: int
    """From peers with a complete copy."""

    partial: int
    """From peers that were still downloading the blob."""

    saved: int
    """Registry traffic saved: `complete` plus `partial`."""


class LeasesShape(TypedDict):
    """GET /leases."""

    granted: list[LeaseShape]
    fetching: list[str]
    """Digests that this node fetches from the registry itself."""

    waiting: int
    """Nodes waiting for this owner to assign a source."""

    counts: LeaseCountsShape
    held: HeldShape
    yields: int
    """Responses ended before their first byte to free one of containerd's download slots."""

    bytes: ArrivedShape


class PrefetchNodeShape(TypedDict):
    """One node's progress in a prefetch."""

    name: str
    zone: str
    state: str
    """`waiting`, `pulling`, `done` or `failed`."""

    here: int
    total: int
    """Bytes to download, of which `here` have arrived; 0 if unknown or if nothing was missing."""

    upstream: int
    peers: int
    """Received bytes by origin; both are 0 if containerd bypassed the mirror."""

    seconds: float
    problem: str
    """A `pulling.PullProblem` in lower case, or empty."""

    detail: str


class PrefetchShape(TypedDict):
    """POST /prefetch with `image`, `nodes`, `at_once`; GET /prefetch?id=; POST /prefetch/stop with `id`."""

    id: str
    image: str
    ended: bool
    nodes: list[PrefetchNodeShape]


class MovingShape(TypedDict):
    """An active blob transfer."""

    digest: str
    origin: str
    """`registry`, `node`, or `waiting` if the transfer has no source yet."""

    source: str
    """The sending node, if any."""

    target: str
    """The receiving node."""

    offset: int | None
    """Bytes received; None for an upload."""

    total: int
    """The blob's size; 0 if unknown."""


class SavedShape(TypedDict):
    """Traffic received since this node started."""

    seconds: float
    """The node's uptime."""

    upstream: int
    """Bytes from registries."""

    peers: int
    """Bytes from peers."""


class ActivityShape(TypedDict):
    """GET /activity."""

    moving: list[MovingShape]
    more: int
    """The number of omitted entries."""

    saved: SavedShape
    answers: dict[str, int]
    """Responses to containerd since the start, by outcome: `local`, `peer`, `miss`, `filtered`, `error`."""


class ImageShape(TypedDict):
    """An image that is complete on this node."""

    name: str
    digest: str
    size: int
    """Bytes of its layers and config; 0 if unknown."""

    nodes: int
    """Complete holders, according to the directory."""

    has_more: bool
    """An owner truncated its list, which happens above 64 holders."""


class ImagesShape(TypedDict):
    """GET /images."""

    images: list[ImageShape]
    """The newest first."""

    more: int
    """The number of omitted entries."""


class StoreShape(TypedDict):
    """The content store's availability and contents."""

    kind: str
    connected: bool
    readable: bool
    reason: str
    blobs: int
    tags: int
    partials: int


class StatusShape(TypedDict):
    """GET /status."""

    node: str
    cluster: str
    version: str
    ready: bool
    reasons: list[str]
    uptime_s: float
    store: StoreShape
    members: dict[str, int]
    """Member counts by state."""

    records: dict[str, int]
    """Counts of the directory records that this node owns and advertises."""

    listen: dict[str, str]
    """Address of each endpoint: registry, peers, status."""

    resident_bytes: int
    zero_copy: bool
    """Blobs go from disk to socket within the kernel."""

    findings: list[FindingShape]
    """Most severe first."""


class PurgeShape(TypedDict):
    """POST /purge with `tag`."""

    tag: str
    at: float
    """Observations of the tag up to this Unix time are discarded."""

    members: int
    told: int
    """Members that acknowledged the purge, including this node. Delivery to the others is retried."""


class NamingShape(TypedDict):
    """A digest to which some holders resolve a tag."""

    digest: str
    observed_at: float
    """Unix seconds; 0 if unknown."""

    holders: list[str]
    """A sample of those holders."""


class ExplainedOwnerShape(OwnerShape):
    """An owner of a key, and its current response."""

    state: str
    """`alive`, `suspect`, `dead` or `left`."""

    answered: bool
    agrees: bool
    """Whether its ring gives the same owners as this node's."""

    hidden: list[str]
    """Holders that it temporarily withholds after a reported miss."""


class ExplainedHolderShape(TypedDict):
    """A node that has the bytes."""

    name: str
    zone: str
    kind: str
    """`complete` or `partial`."""

    state: str
    trouble: NotRequired[str]
    """Why it is unreachable over TCP. Absent if it is reachable."""

    remedy: NotRequired[str]


class ExplainedArrivalShape(TypedDict):
    """A node that is still downloading a blob."""

    name: str
    zone: str
    state: str
    offset: int
    total: int
    """Total bytes; 0 if unknown."""

    reads_from: str
    """The peer that it reads from; empty if it uses the registry or is waiting."""


class DecisionShape(TypedDict):
    """What a pull on this node would do now."""

    source: str
    """`local`, `peer`, `wait` or `upstream`."""

    members: list[str]
    """For `peer`: the holders, in the order in which they would be tried."""

    why: str
    remedy: NotRequired[str]
    """How to avoid the registry. Absent if that is not possible."""

    unanswered: NotRequired[float]
    """Seconds since containerd tried to resolve the tag without a result."""


class ExplainedTagShape(TypedDict):
    """The directory's records for a tag."""

    name: str
    policy: str
    digest: str
    """The digest that the cluster last saw for the tag; empty if unknown."""

    observed_at: float
    purged_at: float
    """When the tag was purged, in Unix seconds; 0 if never."""

    namings: list[NamingShape]
    """Newest first; more than one is a conflict."""

    owners: list[ExplainedOwnerShape]
    holders: list[ExplainedHolderShape]
    decision: DecisionShape


class ExplainedPartShape(TypedDict):
    """One blob of an image."""

    role: str
    """`index`, `manifest`, `config`, `layer`, or `blob` where its manifest could not be read."""

    digest: str
    size: int
    platform: str
    owners: list[ExplainedOwnerShape]
    holders: list[ExplainedHolderShape]
    leases: list[ExplainedLeaseShape]
    partials: list[ExplainedArrivalShape]
    """Downloads in progress, including those with a lease. The most advanced come first."""

    waiting: int
    """Nodes waiting for a source."""

    decision: DecisionShape


class PullShape(TypedDict):
    """The current or latest pull of an image on this node."""

    state: str
    """`whole`, `unpacking`, `arriving`, or `stopped` if the download has stalled."""

    seconds: float
    """From the first request to the last byte, or until now."""

    unpacking: float
    """Seconds from the last byte until the image was unpacked, or until now."""

    age: float
    """Seconds since that last byte."""

    upstream: int
    """Bytes from the registry. Blobs that were not requested from the mirror are not counted."""

    peers: int
    registry_bound: NotRequired[bool]
    """The pull waited for a blob that no node had, so the senders only relayed the registry."""

    senders: list[str]
    """The nodes that sent them."""


class ExplainShape(TypedDict):
    """GET /explain?image=."""

    image: str
    node: str
    summary: NotRequired[str]
    stored: NotRequired[bool]
    """The store lists the image, even if it lacks some layers."""

    unfinished: NotRequired[float]
    """Seconds since the start of a pull that has not produced the image."""

    resolution: NotRequired[DecisionShape]
    """Who resolves a name with a digest."""

    tag: NotRequired[ExplainedTagShape]
    parts: list[ExplainedPartShape]
    pull: NotRequired[PullShape]
    """Present only if containerd requested some of its blobs from the mirror."""
