"""The JSON documents of the admin socket.

`--json` prints them unchanged, so they are a public interface (docs/reference/compatibility.md).
docs/reference/json.md is generated from these classes, so their docstrings are written for operators.
"""

from typing import NotRequired, TypedDict

from spegel_gossip.util.chart_values import with_chart_values
from spegel_gossip.util.findings import Finding


class ImageCauseShape(TypedDict):
    """The cause of a result of `doctor IMAGE`."""

    code: str
    """The cause's stable name, such as `rate-limit`."""

    basis: str
    """`probe` (a request without a login), `pace` (how fast a pull goes) or `mirror` (the mirror's state)."""

    reason: str
    """The cause in words, without the description of the pull."""

    remedy: str
    """The remedy for this cause alone, without the advice that depends on the pod's own error."""

    values: dict[str, str]
    """The facts behind those words, such as a probe's HTTP `status`. The keys depend on the cause."""


class FindingShape(TypedDict):
    """The result of one `doctor` health check."""

    check: str
    """The check's stable name, as listed in docs/operations.md."""

    level: str
    """`ok`, `warn` or `fail`."""

    summary: str
    remedy: str
    """What the operator should do, or empty if no action is needed."""

    age_s: float | None
    """Seconds since the condition began, if known."""

    cause: NotRequired[str]
    """A generic version of `summary`, used to group the same problem across nodes.

    Empty if `summary` itself contains no node-specific details.
    """

    diff: NotRequired[str]
    """The suggested configuration change as a unified diff, or empty if there is none."""

    image_cause: NotRequired[ImageCauseShape]
    """The cause as data, in the results of `doctor IMAGE`."""


def finding_shape(finding: Finding) -> FindingShape:
    shape: FindingShape = {
        "check": finding.check.value,
        "level": finding.level.value,
        "summary": finding.summary,
        "remedy": with_chart_values(finding.remedy, problem=finding.summary),
        "age_s": None if finding.age is None else round(finding.age, 1),
        "diff": finding.diff,
        "cause": finding.cause,
    }
    if (found := finding.image_cause) is not None:
        shape["image_cause"] = {
            "code": found.code,
            "basis": found.basis.value,
            "reason": found.reason,
            "remedy": with_chart_values(found.remedy, problem=found.reason),
            "values": dict(found.values),
        }
    return shape


class FindingsShape(TypedDict):
    """The results of this node's health checks."""

    node: str
    findings: list[FindingShape]
    """The check results, most severe first."""


class LogShape(TypedDict):
    """The node's recent log output."""

    lines: list[str]
    """Rendered log lines, oldest first."""


class MemberShape(TypedDict):
    """One entry of the membership table."""

    name: str
    state: str
    """`alive`, `suspect`, `dead` or `left`."""

    incarnation: int
    """A counter that the member raises to override gossip about itself, such as that it has failed."""

    boot: int
    """Identifies one run of that mirror's process. The number increases with every restart."""

    zone: str
    version: str
    addresses: list[str]
    address: str
    """The address currently used to reach the member."""

    rtt_ms: float | None
    """The smoothed round-trip time of direct pings, or None if none has been measured yet."""

    state_age_s: float
    """Seconds since `state` last changed."""

    last_probe_age_s: float | None
    """Seconds since this node last pinged the member, or None if it never has."""

    last_ack_age_s: float | None
    """Seconds since the member last acknowledged a ping, or None if it never has."""

    udp_blocked: bool
    """Whether the member responds only over TCP."""

    tcp_blocked: str
    """Why TCP requests to this live member fail; empty if they succeed."""

    suspected_by: list[str]
    """The members that suspect this member of having failed, earliest first."""

    suspicion_left_s: float | None
    """Seconds until a suspected member is declared dead, or None if the member is not suspected."""

    clock_offset_s: float | None
    """Seconds that the member's clock is ahead of this node's; None before its first ack."""

    is_self: bool


class ConflictShape(TypedDict):
    """Another running mirror that was configured with the same node name as this one."""

    address: str
    boot: int
    """Identifies one run of that mirror's process. The number increases with every restart."""


class MembersShape(TypedDict):
    """This node's membership table."""

    cluster: str
    self: str
    """The name of this node."""

    local_health: int
    """This node's SWIM local health score, from 0 (healthy) to 7. It rises when the node misses acks."""

    conflicts: list[ConflictShape]
    members: list[MemberShape]


class KeyShape(TypedDict):
    """One of the shared secret keys that protect traffic between nodes, identified by its fingerprint."""

    fingerprint: str
    encrypts: bool
    """Whether the mirror sends with this key. It accepts messages that use any of its keys."""


class KeyringShape(TypedDict):
    """The cluster keys in use."""

    file: str
    keys: list[KeyShape]


class ShareShape(TypedDict):
    """A member's share of the consistent-hash ring."""

    name: str
    share: float
    """The fraction of the hash ring for which this member is the primary owner."""

    tokens: int
    """Number of positions (virtual nodes) that the member has on the hash ring."""


class OwnerShape(TypedDict):
    """A ring owner: one of the members that track which nodes hold a digest or tag."""

    name: str
    young: bool
    """Whether the member became a ring owner so recently that its list of holders may be incomplete."""


class KeyOwnersShape(TypedDict):
    """The members that the ring makes responsible for a digest or tag, in order of preference."""

    key: str
    """The digest or tag that was looked up."""

    owners: list[OwnerShape]


class RingShape(TypedDict):
    """The hash ring. It includes `key` only if the request names a digest or tag."""

    epoch: str
    """A hexadecimal hash of the ring, equal on all nodes that see the same members."""

    members: list[ShareShape]
    key: NotRequired[KeyOwnersShape]


class HolderShape(TypedDict):
    """A node that stores all or part of the blob or image that was looked up."""

    name: str
    zone: str
    kind: str
    """`complete`, or `partial` if the node is downloading the blob or lacks a part of the image."""

    size: int
    """The content's full size in bytes, even if this node has only a part."""


class HoldersShape(TypedDict):
    """The nodes that hold a digest or tag."""

    key: str
    """The digest or tag that was looked up."""

    digest: NotRequired[str]
    """The digest that the tag resolves to."""

    image_size: NotRequired[int]
    """The total bytes of the image's config and layers. The CLI adds this key to the node's response."""

    owners: list[str]
    """The ring owners: the members that track which nodes hold this content."""

    holders: list[HolderShape]
    total: int | None
    """The number of nodes with a complete copy, listed or not. Null if the owners do not say."""

    partial: bool
    """Whether `holders` may omit nodes."""

    named_by: dict[str, list[str]]
    """For each ring owner that responded, the nodes that it lists as having a complete copy."""


class ExplainedLeaseShape(TypedDict):
    """A node's lease to fetch a blob from the registry for the cluster."""

    holder: str
    """The node that has the lease."""

    offset: int
    """Bytes of the blob that the node has downloaded so far."""

    total: int
    """The blob's size in bytes."""

    age: float
    """Seconds since the lease was granted, or since the reporting node first heard of it."""


class LeaseShape(ExplainedLeaseShape):
    """A lease that this node granted."""

    digest: str
    receivers: int
    """Number of nodes that are downloading the blob, including the lease holder."""


class LeaseCountsShape(TypedDict):
    """Counts of how this node has answered lease requests since it started."""

    granted: int
    bypassed: int
    """Number of blobs for which this node tried the registry, to see whether it is faster than peers."""

    stood_in: int
    """Number of leases that this node granted in place of another node that did not respond."""

    attached: int
    """Number of times this node told a requester to download a blob from a peer instead of the registry."""

    lost: dict[str, int]
    """Number of leases that ended before the blob was fully downloaded, by reason.

    The reasons are `silent` (the node stopped reporting) and `ended` (the node gave up the download).
    """


class HeldShape(TypedDict):
    """Counts of blob requests that the mirror held open while it waited to learn where to download from."""

    now: int
    """Number of this node's downloads that currently have no source."""

    total: int
    """Number of times that this node has been told to wait for a source."""


class ArrivedShape(TypedDict):
    """Bytes received since this node started, by origin."""

    upstream: int
    """Bytes received from the registry."""

    complete: int
    """Bytes received from peers that had a complete copy."""

    partial: int
    """Bytes received from peers that were still downloading the blob."""

    saved: int
    """Number of bytes that came from peers instead of a registry: `complete` plus `partial`."""


class LeasesShape(TypedDict):
    """The registry fetch leases that this node has granted or holds."""

    granted: list[LeaseShape]
    fetching: list[str]
    """Digests that this node fetches from the registry itself."""

    waiting: int
    """Number of nodes that asked this node where to download a blob from, and still await the response."""

    counts: LeaseCountsShape
    held: HeldShape
    yields: int
    """Number of times the mirror ended a blob response early to make room for another download."""

    bytes: ArrivedShape


class PrefetchNodeShape(TypedDict):
    """One node's progress in a prefetch."""

    name: str
    zone: str
    state: str
    """`waiting`, `pulling`, `done` or `failed`."""

    here: int
    """Bytes of the image that the node has downloaded so far."""

    total: int
    """Total bytes that the node must download. 0 if unknown, or if the node already had the image."""

    upstream: int
    """Bytes received from the registry."""

    peers: int
    """Bytes received from peers. This and `upstream` are both 0 if containerd bypassed the mirror."""

    seconds: float
    problem: str
    """Why the pull failed, such as `unauthorised`, or empty. docs/reference/commands.md lists the values."""

    detail: str
    """The error, or why a copy was not unpacked."""


class PrefetchShape(TypedDict):
    """The state of a prefetch."""

    id: str
    image: str
    ended: bool
    nodes: list[PrefetchNodeShape]


class TransferShape(TypedDict):
    """An active blob transfer."""

    digest: str
    origin: str
    """The kind of source: `registry`, `node` (a cluster member), or `waiting` if none is assigned yet."""

    source: str
    """The sending node, if any."""

    target: str
    """The receiving node."""

    offset: int | None
    """Bytes received; None for an upload."""

    total: int
    """The blob's size in bytes; 0 if unknown."""


class SavedShape(TypedDict):
    """The bytes that this node has downloaded, across restarts, from upstream registries and from peers.

    Bytes from peers are the registry traffic that the mirror saved.
    """

    seconds: float
    """The period that the byte counts cover."""

    upstream: int
    """Bytes from registries."""

    peers: int
    """Bytes from peers."""


class ActivityShape(TypedDict):
    """This node's active transfers and traffic totals."""

    moving: list[TransferShape]
    """The active transfers."""

    more: int
    """Number of transfers omitted from the list."""

    saved: SavedShape
    sources: dict[str, int]
    """The bytes of layers and configs since the start, by the node that sent them. "" is the registry."""

    answers: dict[str, int]
    """Responses to containerd since the start, by outcome: `local`, `peer`, `miss`, `filtered`, `error`."""


class ImageShape(TypedDict):
    """An image that is complete on this node."""

    name: str
    digest: str
    size: int
    """The total bytes of the image's layers and config; 0 if unknown."""

    nodes: int
    """Number of nodes with a complete copy, according to the directory."""

    has_more: bool
    """Whether `nodes` may be too low, because a lookup returns at most 64 nodes."""


class ImagesShape(TypedDict):
    """The complete images on this node."""

    images: list[ImageShape]
    """The images, newest first."""

    more: int
    """Number of images omitted from the list."""


class StoreShape(TypedDict):
    """The content store's availability and contents."""

    kind: str
    """`containerd` or `layout`."""

    connected: bool
    readable: bool
    """Whether stored blobs can be served. The mirror can read them from disk while containerd is down."""

    reason: str
    """Why the store is unavailable, if it is."""

    blobs: int
    tags: int
    partials: int
    """Number of blobs that are still being downloaded."""


class StatusShape(TypedDict):
    """A summary of this node's state and health."""

    node: str
    cluster: str
    version: str
    ready: bool
    reasons: list[str]
    """Why the mirror is not ready."""

    uptime_s: float
    store: StoreShape
    members: dict[str, int]
    """Member counts by state."""

    records: dict[str, int]
    """Number of directory records stored on this node, by kind, such as `complete` or `withdrawn`.

    A record says whether some node has a blob or tag. The extra key `advertised` is the number of blobs and
    tags that this node itself offers to the cluster.
    """

    listen: dict[str, str]
    """Address of each endpoint: registry, peers, status."""

    resident_bytes: int
    """The resident memory of the mirror's process."""

    findings: list[FindingShape]
    """The results of the health checks, most severe first."""


class PurgeShape(TypedDict):
    """The result of `purge`, which makes the cluster forget the digests known for a tag."""

    tag: str
    at: float
    """The Unix time of the purge. Tag-to-digest mappings recorded up to this time are discarded."""

    members: int
    told: int
    """Number of members that acknowledged the purge, including this node. The remaining ones are retried."""


class DeclaredShape(TypedDict):
    """The result of `pause`, `resume`, `outage start` or `outage stop`."""

    registry: str
    """The normalised name of the registry, or `registry/path`. Empty for `pause` and `resume`."""

    was_in_effect: bool
    """Whether the pause or outage was in effect on this node before the command."""

    paused: bool
    members: int
    told: int
    """Number of members that acknowledged the command, including this node."""

    unreachable: list[str]
    """The members that did not respond. They learn of the command once they reach another member."""


class OutageShape(TypedDict):
    """An outage that was declared with `outage start`."""

    registry: str
    """The registry, or `registry/path` if the outage covers only the repositories there."""

    declared_on: str
    """The node on which the command ran."""

    age_s: float
    """Seconds since the outage was declared."""

    remaining_s: float
    """Seconds until the declaration expires."""


class OutagesShape(TypedDict):
    """The declared outages that are in effect."""

    outages: list[OutageShape]


class NamingShape(TypedDict):
    """One of the digests that nodes advertise for a tag."""

    digest: str
    observed_at: float
    """The Unix time at which the registry last resolved the tag to this digest; 0 if unknown."""

    holders: list[str]
    """Some of the nodes that advertise this digest."""


class ExplainedOwnerShape(OwnerShape):
    """A ring owner's state, and its response to the lookup that `explain` made for a digest or tag."""

    state: str
    """`alive`, `suspect`, `dead`, `left` or `unknown`."""

    answered: bool
    agrees: bool
    """Whether this ring owner and the local node compute the same list of owners for the digest or tag."""


class ExplainedHolderShape(TypedDict):
    """A node that has all or part of the content."""

    name: str
    zone: str
    kind: str
    """`complete` or `partial`."""

    state: str
    """`alive`, `suspect`, `dead`, `left` or `unknown`."""

    trouble: NotRequired[str]
    """Why the node is unreachable over TCP. Absent if it is reachable."""

    remedy: NotRequired[str]


class ExplainedArrivalShape(TypedDict):
    """A node that is still downloading a blob."""

    name: str
    zone: str
    state: str
    """`alive`, `suspect`, `dead`, `left` or `unknown`."""

    offset: int
    """Bytes of the blob that the node has downloaded so far."""

    total: int
    """Total bytes; 0 if unknown."""

    reads_from: str
    """The peer that the node downloads from. Empty if the node uses the registry or is waiting."""


class DecisionShape(TypedDict):
    """Where this node would download a blob or resolve an image name if it pulled now, and why."""

    source: str
    """`local` (this node), `peer`, `upstream` (the registry), or `wait` if no source is available yet."""

    members: list[str]
    """If `source` is `peer`, the nodes to download from, in the order in which they would be tried."""

    why: str
    remedy: NotRequired[str]
    """What the operator can change so that the pull uses the cluster. Absent if nothing would help."""

    outage_cover: NotRequired[bool]
    """True if the registry resolves the name now, but the cluster would in a declared outage."""

    cover_remedy: NotRequired[str]
    """What would give the image outage cover. Present only if its resolve policy denies that cover.

    If the mirror has refused the latest pull for that reason, `remedy` has the same text.
    """

    unknown_login: NotRequired[bool]
    """True if the resolve policy `login` prevents the cluster from resolving the name.

    Either the mirror refused the credentials of the latest pull, or it knows no credentials that have pulled
    the image.
    """

    resolved_at: NotRequired[float]
    """The Unix time at which the registry last resolved the name for a node that has the image, if known."""

    inputs: NotRequired[dict[str, str]]
    """What the decision about an image name depends on, in words."""

    unanswered: NotRequired[float]
    """Seconds for which containerd has been waiting for the tag to be resolved to a digest.

    This key is absent once containerd has requested the image's manifest.
    """


class ExplainedTagShape(TypedDict):
    """What the cluster knows about a tag: its digests, the nodes that hold it, and who would resolve it."""

    name: str
    policy: str
    """The tag policy that applies: `never`, `cluster` or `fresh:DURATION`."""

    digest: str
    """The digest that the cluster last saw for the tag; empty if unknown."""

    observed_at: float
    """The Unix time at which the registry last resolved the tag to `digest`; 0 if unknown."""

    purged_at: float
    """The Unix time of the last `purge` command for this tag; 0 if there was none."""

    namings: list[NamingShape]
    """The digests that nodes advertise for the tag, newest first. Several mean that the nodes disagree."""

    owners: list[ExplainedOwnerShape]
    """The ring owners: the members that track which nodes hold this content."""

    holders: list[ExplainedHolderShape]
    decision: DecisionShape


class ExplainedPartShape(TypedDict):
    """One blob of an image."""

    role: str
    """`index`, `manifest`, `config` or `layer`; `blob` if the requested digest is not a readable manifest."""

    digest: str
    size: int
    platform: str
    owners: list[ExplainedOwnerShape]
    """The ring owners: the members that track which nodes hold this content."""

    holders: list[ExplainedHolderShape]
    leases: list[ExplainedLeaseShape]
    partials: list[ExplainedArrivalShape]
    """The nodes that are still downloading this blob.

    Nodes that download from the registry are listed first, followed by those with the most bytes.
    """

    waiting: int
    """Number of nodes that are waiting to be told where to download this blob from."""

    decision: DecisionShape


class PullShape(TypedDict):
    """The current or latest pull of an image on this node."""

    state: str
    """`arriving` (downloading), `stopped` (stalled), `unpacking`, `failed` or `whole` (complete).

    `failed` means that the downloads have ended, and containerd has deleted the image's manifest.
    """

    silent: NotRequired[bool]
    """Whether containerd lists no snapshot of a pull that is `unpacking`, so that its outcome is unknown."""

    seconds: float
    """The download time: from the first request to the last byte, or until now if it is unfinished."""

    unpacking: float
    """Seconds spent unpacking the image after the download finished, so far or in total."""

    age: float
    """Seconds since the download finished."""

    upstream: int
    """Bytes from the registry. Blobs that were not requested from the mirror are not counted."""

    peers: int
    """Bytes from peers."""

    registry_bound: NotRequired[bool]
    """Whether the pull had to wait for the registry, because no node had one of the blobs in full."""

    senders: list[str]
    """The peers that sent data for this pull."""

    slowest_senders: NotRequired[list[str]]
    """The peers that sent the slowest blob from peers. Empty if the pull waited longer for the registry."""

    trials: NotRequired[list[str]]
    """Why the pull tried the registry instead of its peers, with the outcome and the rates compared."""

    gave_way: NotRequired[str]
    """Why this node let faster nodes download first, with the rates compared. Empty if it did not."""

    failed_peers: NotRequired[dict[str, str]]
    """Why a transfer from a peer ended early, by the peer's name."""

    cpu_wait: NotRequired[float]
    """The part of `seconds` for which the mirror had work, but no CPU."""

    cpu_remedy: NotRequired[str]
    """What would give the mirror on this node enough CPU time, if `cpu_wait` is too long."""


class ExplainShape(TypedDict):
    """Where a pull of an image would get each blob, and why."""

    image: str
    node: str
    summary: NotRequired[str]
    similar: NotRequired[list[str]]
    """Similar names that the cluster holds, if no node has the tag. Only the command adds this key."""

    stored: NotRequired[bool]
    """Whether the local store has a record of the image, even if some layers are missing."""

    warm: NotRequired[str]
    """`ready` if this node has unpacked the image in advance, and `used` once a pull has used that copy."""

    pods: NotRequired[str]
    """Whether a build inside a pod would get the image from this node. Present only with `--pod-image`."""

    not_warmed: NotRequired[str]
    """The setting that excludes the image from being unpacked in advance.

    Present only if this node unpacks other images in advance and does not have this image.
    """

    containerd: NotRequired[str]
    """containerd's version. Present with `pull`, on a node that uses containerd."""

    discards_layers: NotRequired[bool]
    """Whether containerd discards layers after unpacking them. Also true if its settings are unknown."""

    unfinished: NotRequired[float]
    """Seconds since the latest pull began. Present only if that pull is still running or has failed."""

    other_pulls: NotRequired[list[str]]
    """The other images that this node is downloading or unpacking, oldest first. Absent if there are none.

    A stalled pull is listed while containerd waits for its layer, for up to ten minutes.
    """

    foreign_platform: NotRequired[str]
    """The platform of a single-platform image on this node. Present only if the node has another one."""

    artifact_type: NotRequired[str]
    """The media type of an artifact that is not a container image, such as a Helm chart."""

    had_api_root: NotRequired[bool]
    """Whether the registry has ever responded to `GET /v2/`. A registry of static files never does."""

    resolution: NotRequired[DecisionShape]
    """Whether the registry or the cluster would answer containerd's first request for the image's manifest.

    Present only for an image given as `name@digest`. For a tagged image, see `tag`.
    """

    tag: NotRequired[ExplainedTagShape]
    parts: list[ExplainedPartShape]
    """The image's manifests, config and layers."""

    pull: NotRequired[PullShape]
    """The image's latest pull. Present only if containerd requested some of its blobs from the mirror."""
