"""The JSON that the admin socket answers with: made in `node`, read by the CLI.

`--json` prints these as they are, so they are an interface: keys are added, never
renamed. docs/cli.md lists them.
"""

from __future__ import annotations

from typing import NotRequired, TypedDict

from spegel_gossip.util.findings import Finding


class FindingShape(TypedDict):
    """What a check found."""

    check: str
    """Its stable name, as in docs/operations.md."""

    level: str
    """`ok`, `warn` or `fail`."""

    summary: str
    remedy: str
    """What to do; empty where all is well."""

    age_s: float | None
    """For how long it has been so; None if nobody knows."""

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
    }


class FindingsShape(TypedDict):
    """GET /findings."""

    node: str
    findings: list[FindingShape]
    """The worst first."""


class LogShape(TypedDict):
    """GET /log."""

    lines: list[str]
    """The newest last, as they were written."""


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
    """The one of them that it is sent to."""

    rtt_ms: float | None
    """Smoothed round trip of direct pings; None before the first."""

    state_age_s: float
    last_probe_age_s: float | None
    last_ack_age_s: float | None
    udp_blocked: bool
    """It answers over TCP only."""

    tcp_blocked: str
    """How it fails to answer this node over TCP, though it is alive; empty if it does not."""

    suspected_by: list[str]
    """The first accuser in front."""

    suspicion_left_s: float | None
    """Until it is held dead, unless it denies it; None if it is not suspected."""

    clock_offset_s: float | None
    """By how much its clock is ahead of this node's; None before its first ack."""

    is_self: bool


class ConflictShape(TypedDict):
    """Another process that lives under this node's name."""

    address: str
    boot: int


class MembersShape(TypedDict):
    """GET /members."""

    cluster: str
    self: str
    local_health: int
    """Lifeguard's score of this node: 0 is well, 7 is a node that cannot keep up."""

    conflicts: list[ConflictShape]
    members: list[MemberShape]


class KeyShape(TypedDict):
    """A cluster key, by what may be shown of it."""

    fingerprint: str
    encrypts: bool


class KeyringShape(TypedDict):
    """GET /keyring, and the answer to each change of it."""

    file: str
    keys: list[KeyShape]


class ShareShape(TypedDict):
    """A member's part of the ring."""

    name: str
    share: float
    """Of all keys, how many have it as first owner: 0 to 1."""

    tokens: int


class OwnerShape(TypedDict):
    """An owner of a key."""

    name: str
    young: bool
    """It joined lately and may not have been told of every holder yet."""


class KeyOwnersShape(TypedDict):
    """Who owns a key, the first owner first."""

    key: str
    owners: list[OwnerShape]


class RingShape(TypedDict):
    """GET /ring, with `key` if the query asked about one."""

    epoch: str
    """Hexadecimal; equal on all nodes that see the same members."""

    members: list[ShareShape]
    key: NotRequired[KeyOwnersShape]


class HolderShape(TypedDict):
    """A node that has the bytes."""

    name: str
    zone: str
    kind: str
    """`complete` or `partial`."""

    size: int


class HoldersShape(TypedDict):
    """GET /holders?key=."""

    key: str
    digest: NotRequired[str]
    """What a tag names."""

    owners: list[str]
    holders: list[HolderShape]
    named_by: dict[str, list[str]]
    """By each owner that answered, whom it names as having the whole: they agree but for a moment."""


class ExplainedLeaseShape(TypedDict):
    """A node's leave to fetch a blob from the registry, for all."""

    holder: str
    offset: int
    total: int
    age: float
    """Seconds since it was granted, or first heard of."""


class LeaseShape(ExplainedLeaseShape):
    """One that this node gave, as an owner."""

    digest: str
    receivers: int
    """Nodes with an open ingest of the blob, the holder with them."""


class LeaseCountsShape(TypedDict):
    """What this node did as an owner since its start."""

    granted: int
    stood_in: int
    """Of these, the ones granted in place of the blob's first owner, which was silent."""

    attached: int
    """Nodes told to read from one that receives the blob, or has it."""

    refused: int
    lost: dict[str, int]
    """By why: `stalled`, `silent`, `ended`."""


class HeldShape(TypedDict):
    """Requests of this node's containerd that waited because the owner said so."""

    now: int
    total: int


class ArrivedShape(TypedDict):
    """Bytes that came to this node since its start, by where they came from."""

    upstream: int
    complete: int
    """From nodes that had the whole blob."""

    partial: int
    """From nodes that were still receiving it."""

    saved: int
    """What the registry did not have to send: the last two together."""


class LeasesShape(TypedDict):
    """GET /leases."""

    granted: list[LeaseShape]
    fetching: list[str]
    """Digests that this node fetches from the registry itself."""

    waiting: int
    """Nodes that wait for this one's word whom to read from."""

    counts: LeaseCountsShape
    held: HeldShape
    yields: int
    """Answers ended before their first byte, so that another request gets containerd's slot."""

    bytes: ArrivedShape


class PrefetchNodeShape(TypedDict):
    """How one node stands with a prefetched image."""

    name: str
    zone: str
    state: str
    """`waiting`, `pulling`, `done` or `failed`."""

    here: int
    total: int
    """Bytes that were to come and that are there; 0 before it is known, and where all was there."""

    upstream: int
    peers: int
    """Bytes of them by where they came from; both 0 where its containerd did not ask the mirror."""

    seconds: float
    problem: str
    """Empty, or one of `pulling.PullProblem`, in small letters."""

    detail: str


class PrefetchShape(TypedDict):
    """POST /prefetch with `image`, `nodes`, `at_once`; GET /prefetch?id=; POST /prefetch/stop with `id`."""

    id: str
    image: str
    ended: bool
    nodes: list[PrefetchNodeShape]


class MovingShape(TypedDict):
    """A blob on its way to a node."""

    digest: str
    origin: str
    """`registry`, `node`, or `waiting` where nobody sends it at the moment."""

    source: str
    """The node that sends it; empty for none."""

    target: str
    """The node at which it arrives."""

    offset: int | None
    """Bytes that are there; None where only the receiver knows."""

    total: int
    """Bytes in all; 0 if unknown."""


class SavedShape(TypedDict):
    """What came to this node since its start."""

    seconds: float
    """Since then."""

    upstream: int
    """Bytes that the registry sent."""

    peers: int
    """Bytes that it did not have to send, since other nodes did."""


class ActivityShape(TypedDict):
    """GET /activity."""

    moving: list[MovingShape]
    more: int
    """How many more there are."""

    saved: SavedShape
    answers: dict[str, int]
    """What containerd was answered since the start: `local`, `peer`, `miss`, `filtered`, `error`."""


class ImageShape(TypedDict):
    """An image that is whole on this node."""

    name: str
    digest: str
    size: int
    """Bytes of its layers and config; 0 if unknown."""

    nodes: int
    """On how many nodes it is whole, as far as its owners name them."""

    has_more: bool
    """An owner had no room to name them all, as in clusters of more than 64."""


class ImagesShape(TypedDict):
    """GET /images."""

    images: list[ImageShape]
    """The newest first."""

    more: int
    """How many more there are."""


class StoreShape(TypedDict):
    """How the content store is, and what is in it."""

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
    """How many in each state."""

    records: dict[str, int]
    """The directory's records here: how many owned, how many advertised."""

    listen: dict[str, str]
    """Address of each endpoint: registry, peers, status."""

    resident_bytes: int
    zero_copy: bool
    """Blobs go from disk to socket within the kernel."""

    findings: list[FindingShape]
    """What all checks found, the worst first."""


class PurgeShape(TypedDict):
    """POST /purge with `tag`."""

    tag: str
    at: float
    """Up to when observations of the tag count no more, unix seconds."""

    members: int
    told: int
    """Members that have acknowledged it, this node among them; the others are told on."""


class NamingShape(TypedDict):
    """That a tag names a digest, by what some holders observed."""

    digest: str
    observed_at: float
    """Unix seconds; 0 if nobody knows."""

    holders: list[str]
    """Some who say so."""


class ExplainedOwnerShape(OwnerShape):
    """An owner of a key, and what it says now."""

    state: str
    """`alive`, `suspect`, `dead` or `left`."""

    answered: bool
    agrees: bool
    """It sees the same owners as this node."""

    hidden: list[str]
    """Holders it names to nobody for a while, as a miss was reported of them."""


class ExplainedHolderShape(TypedDict):
    """A node that has the bytes."""

    name: str
    zone: str
    kind: str
    """`complete` or `partial`."""

    state: str
    trouble: NotRequired[str]
    """Why this node does not reach it over TCP; only where it does not."""

    remedy: NotRequired[str]
    """What to do about that."""


class ExplainedArrivalShape(TypedDict):
    """A node at which a blob is still arriving."""

    name: str
    zone: str
    state: str
    offset: int
    total: int
    """Bytes in all; 0 if unknown."""

    reads_from: str
    """Whose copy it reads; empty where it fetches from the registry, or waits."""


class DecisionShape(TypedDict):
    """What a pull on this node would do now."""

    source: str
    """`local`, `peer`, `wait` or `upstream`."""

    members: list[str]
    """For `peer`: who would be tried, in this order."""

    why: str
    remedy: NotRequired[str]
    """What to change if that is not wanted; only where somebody can."""

    unanswered: NotRequired[float]
    """Seconds since containerd asked a registry for a tag of which nothing has come."""


class ExplainedTagShape(TypedDict):
    """What the cluster knows of a tag."""

    name: str
    policy: str
    digest: str
    """What it would be answered with, or what it was last seen to name; empty if nobody knows."""

    observed_at: float
    purged_at: float
    """Up to when observations of it count no more; 0 if it was not purged."""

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
    """Those that are furthest first; those with a lease are here too."""

    waiting: int
    """Nodes that wait to be told whom to read from."""

    decision: DecisionShape


class PullShape(TypedDict):
    """How an image came to this node, or comes."""

    state: str
    """`whole`, `unpacking`, `arriving`, or `stopped` where parts are missing and none arrives."""

    seconds: float
    """From its first request to its last byte; where that has not come, until now."""

    unpacking: float
    """Seconds that containerd still needed after that byte; while it is not done, until now."""

    age: float
    """Seconds since that last byte."""

    upstream: int
    """Bytes from the registry; what came some other way is in neither sum."""

    peers: int
    senders: list[str]
    """The nodes that sent them."""


class ExplainShape(TypedDict):
    """GET /explain?image=."""

    image: str
    node: str
    tag: NotRequired[ExplainedTagShape]
    parts: list[ExplainedPartShape]
    pull: NotRequired[PullShape]
    """Only where containerd asked the mirror for parts of it."""
