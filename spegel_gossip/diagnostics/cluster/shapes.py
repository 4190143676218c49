"""The JSON types of the cluster-wide reports. Keys are added but never renamed."""

from __future__ import annotations

from typing import TypedDict


class ProblemShape(TypedDict):
    """A failed health check and the nodes that report it. `summary` and `remedy` are those of `nodes[0]`."""

    check: str
    level: str
    title: str
    nodes: list[str]
    about: list[str]
    """The nodes that have the problem, if these are not the nodes that report it."""

    summary: str
    remedy: str
    link: str


class CheckShape(TypedDict):
    """The number of nodes on which one health check passed, warned and failed."""

    check: str
    ok: int
    warn: int
    fail: int


class TimedPullsShape(TypedDict):
    """The totals of some pulls. `seconds` includes unpacking."""

    pulls: int
    bytes: int
    seconds: float


class SpeedShape(TypedDict):
    """The recent pulls of the members that responded, by main source."""

    verdict: str
    measured: bool
    """Whether any pulls can be compared. `peers` and `registry` then have only the compared ones."""

    peers: TimedPullsShape
    registry: TimedPullsShape
    warm: TimedPullsShape


class HealthShape(TypedDict):
    """The response to `GET /cluster/findings`: the merged health check results of all members."""

    cluster: str
    node: str
    """The node that was asked."""

    level: str
    """`ok`, `warn` or `fail`."""

    members: int
    """Number of live members."""

    nodes: int
    """Number of live members, recently dead members, and nodes that should be members."""

    failing: int
    """Number of these nodes that are not members, or fail a check."""

    responded: int
    unchecked: int
    """Number of live members for which the poll had no time left. They do not count as failing."""

    partial: bool
    """Whether the report of any live member is missing, for whatever reason."""

    versions: dict[str, int]
    """Number of members by release."""

    checks: list[CheckShape]
    findings: list[ProblemShape]
    speed: SpeedShape

    without_kept_layers: list[str]
    """The members that keep no layers and will keep none. The kubectl plugin needs this and the next."""

    with_unpinned_imports: list[str]
    """The members with an image that the kubelet may remove, and that no pull can restore."""


class ClusterImageShape(TypedDict):
    name: str
    digest: str
    size: int
    """The compressed size of the largest platform."""

    platforms: dict[str, int]
    """Number of complete copies by platform."""

    copies: int
    wanted: int
    zones: list[str]
    holders: list[str]
    """Some of the nodes that hold the image."""

    risk: str
    """Why the image is at risk, or empty."""

    warm: int
    """The number of nodes that have unpacked the image ahead of a pull."""


class CatalogShape(TypedDict):
    """The response to `GET /cluster/images`: the images in the cluster and their numbers of copies."""

    images: list[ClusterImageShape]
    total: int
    at_risk: int
    members: int
    missing: dict[str, str]
    """For each member that is not counted, the reason."""

    truncated: bool
    partial: bool
    """Whether members are `missing` or the list is `truncated`. Images may then have more copies."""


class LinkShape(TypedDict):
    source: str
    received: int
    rate: int
    active: bool
    slowest: bool
    """Whether this is the largest source of a `slow` node."""


class TreeNodeShape(TypedDict):
    """One node of a roll-out. `links` lists its download sources, the largest first."""

    name: str
    """Empty for the registry."""

    depth: int
    """Always 0."""

    state: str
    """`source` (it only sent), `warm` (unpacked, but not pulled), `pulling`, `stalled` or `done`."""

    received: int
    total: int
    sent: int
    """The bytes that the roll-out's nodes received from this one."""

    seconds: float | None
    """The time that the pull has taken, including unpacking."""

    warm: bool
    """Whether the pull found the image on the node, as a warm image or a spare."""

    slow: bool
    """Whether the node's download is an outlier."""

    gone: bool
    """Whether the node is no longer a live member."""

    links: list[LinkShape]


class RolloutShape(TypedDict):
    image: str
    nodes: int
    done: int
    warm: int
    """The number of nodes that have unpacked the image, but not pulled it."""

    seconds: float | None
    """The time from the start of the first pull to the end of the last, or null until all have ended."""

    upstream: int
    peers: int
    tree: list[TreeNodeShape]
    more: int


class OverviewShape(TypedDict):
    """The response to `GET /api/cluster.json`: the cluster's health, traffic and current roll-outs."""

    health: HealthShape
    upstream: int
    peers: int
    cross_zone: int
    """The bytes that peers sent across zones, including those for warm images and spares."""

    zoneless: int
    """The number of live members without a zone, whose traffic `cross_zone` omits."""

    registries_down: dict[str, int]
    probe_age_s: float | None
    """The time since a member last probed a registry, or null if none has. Only pulls cause probes."""

    rollouts: list[RolloutShape]
    more: int
