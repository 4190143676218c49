"""The JSON types of the cluster-wide reports.

docs/reference/json.md is generated from these classes, so their docstrings are written for operators.
"""

from typing import NotRequired, TypedDict


class ProblemShape(TypedDict):
    """A failed health check and the nodes that report it. `summary` and `remedy` are those of `nodes[0]`."""

    check: str
    level: str
    """`warn` or `fail`."""

    title: str
    """One line that states the problem and how many nodes report it."""

    nodes: list[str]
    about: list[str]
    """The nodes that have the problem, if these are not the nodes that report it."""

    summary: str
    remedy: str
    link: str
    """The check's section in the manual."""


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
    """The comparison of peers and the registry, as text for the operator."""

    measured: bool
    """Whether any image was pulled both from peers and from the registry, in comparable pulls.

    If true, `peers` and `registry` count only the pulls that were compared.
    """

    peers: TimedPullsShape
    registry: TimedPullsShape
    warm: TimedPullsShape
    """The pulls that found most of their bytes on the node, in a warm image or a spare copy."""


class ImageTotalsShape(TypedDict):
    """The numbers of all images in the cluster, whatever the request selects."""

    total: int
    in_use: int
    uncovered: int
    uncovered_in_use: int
    unknown: int
    unknown_in_use: int
    single_copies: int


class HealthShape(TypedDict):
    """The merged health check results of all members."""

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
    """How many of the nodes counted in `nodes` fail a check or are not members."""

    responded: int
    """Number of members that sent their results."""

    unchecked: int
    """Number of live members that were not checked before the timeout. They do not count as failing."""

    partial: bool
    """Whether the report of any live member is missing, for whatever reason."""

    versions: dict[str, int]
    """Number of members by release."""

    checks: list[CheckShape]
    findings: list[ProblemShape]
    speed: SpeedShape

    without_kept_layers: list[str]
    """The members that protect no layers from garbage collection, and will not do so later.

    The kubectl plugin reads this key and `with_unpinned_imports`.
    """

    with_unpinned_imports: list[str]
    """The members with an image that the kubelet may remove, and that no pull can restore."""

    images: NotRequired[ImageTotalsShape]
    """Only `doctor --cluster` counts the images."""


class ClusterImageShape(TypedDict):
    """An image, and its copies in the cluster."""

    name: str
    digest: str
    size: int
    """The compressed size of the largest platform."""

    platforms: dict[str, int]
    """Number of complete copies by platform."""

    copies: int
    """Number of nodes with a complete copy."""

    wanted: int
    """Number of copies that the setting `--min-copies` requires for this image."""

    zones: list[str]
    holders: list[str]
    """Some of the nodes that hold the image."""

    risk: str
    """`reason` if the image is not known to have cover, and otherwise `shortfall`."""

    warm: int
    """The number of nodes that have unpacked the image ahead of a pull."""

    base: bool
    """Whether a node stores the image for builds inside pods."""

    needs_policy: bool
    """Whether the image is an import that some node lacks, and that its resolve policy does not share."""

    cover: str
    """Which pods on other nodes get it in an outage: `covered`, `logins`, `partial`, `none` or `unknown`.

    `logins` means the pods whose pull secret has pulled the image, and `partial` the pods on only some nodes.
    """

    reachable_cover: str
    """What `cover` would be if the nodes in `unreachable` did not exist."""

    cause: str
    """A code for `reason`, such as `private`, `no-login`, `import` or `incomplete`."""

    reason: str
    """Why `cover` is not `covered`, or empty."""

    remedy: str
    """What would give the image cover, or empty."""

    in_use: bool
    """Whether a container uses the image. It is also true if a node that holds the image cannot tell."""

    shortfall: str
    """The copies that the image lacks, such as `single copy` or `1 of 2 copies`, or empty."""

    single_copy: bool
    """Whether only one node has the image for some platform, so that its cover ends with that node."""

    moved_to: str
    """The digest to which the cluster resolves the tag, if not `digest`. `cover` is then that image's."""


class CatalogShape(TypedDict):
    """The images in the cluster, with their outage cover and their numbers of copies."""

    images: list[ClusterImageShape]
    total: int
    """Number of images that match the request."""

    at_risk: int
    """Number of matching images whose `risk` is not empty."""

    uncovered: int
    """Number of matching images whose `cover` is `none` or `partial`."""

    unknown: int
    """Number of matching images whose `cover` is `unknown`."""

    single_copies: int
    in_use: int
    overall: ImageTotalsShape

    offset: int
    """Number of matching images that come before `images`. Only the status page gets the list in parts."""

    members: int
    missing: dict[str, str]
    """For each member that is not counted, the reason."""

    unreachable: dict[str, str]
    """The nodes whose peer port fails, with the evidence. While there are any, no image is `covered`.
    Nor is any if the check of the seed addresses fails. Unless all members serve image layouts, seeds
    that are no members count too, and so do dead members that discovery has not dropped.
    """

    truncated: bool
    partial: bool
    """Whether members are `missing` or the list is `truncated`. Images may then have more copies."""


class LinkShape(TypedDict):
    """One source from which a node downloads an image."""

    source: str
    """The node that sent the data. Empty for the registry."""

    received: int
    """Bytes received from this source."""

    rate: int
    """Bytes per second, over the last few seconds in which this source sent data."""

    active: bool
    """Whether an unfinished download is using this source."""

    slowest: bool
    """Whether the receiving node is marked `slow` and got more bytes from this source than any other."""


class TreeNodeShape(TypedDict):
    """One node of a roll-out. `links` lists its download sources, the largest first."""

    name: str
    """Empty for the registry."""

    state: str
    """`source` (it only sent), `warm` (unpacked, but not pulled), `pulling`, `stalled`, `idle` or `done`.

    `done` means that the image is stored. An `idle` pull downloads nothing, and is unpacking or has failed.
    """

    received: int
    """Bytes that the node has downloaded so far, out of `total`."""

    total: int
    total_known: bool
    """False until the node has requested a layer. `total` is then a lower bound."""

    sent: int
    """The bytes that the roll-out's nodes received from this one."""

    seconds: float | None
    """The time that the pull has taken, including unpacking."""

    warm: bool
    """Whether the pull found the image on the node, as a warm image or a spare."""

    slow: bool
    """Whether the node downloads much more slowly than the other nodes."""

    gone: bool
    """Whether the node is no longer a live member."""

    links: list[LinkShape]


class RolloutShape(TypedDict):
    """The recent pulls of one digest from one repository."""

    image: str
    """The first of `names`."""

    names: list[str]
    """Up to eight tagged names that nodes have pulled, or the name by digest while no tag is known."""

    digest: str
    age_s: float
    """The time since the latest pull began."""

    uncounted: int
    """The number of nodes that the totals may lack, because they sent no report."""

    nodes: int
    """Number of nodes that are pulling the image, have pulled it, or have unpacked it in advance."""

    done: int
    """Number of nodes that have finished the pull."""

    warm: int
    """The number of nodes that have unpacked the image, but not pulled it."""

    seconds: float | None
    """The time from the start of the first pull to the end of the last.

    Null until all pulls have ended, and if there was a pause between them.
    """

    upstream: int
    """Bytes that the nodes downloaded from registries."""

    peers: int
    """Bytes that the nodes downloaded from each other."""

    tree: list[TreeNodeShape]
    """A flat list: first the sources that only sent the image, then the nodes that received it."""

    more: int
    """Number of receiving nodes omitted from `tree`."""


class OverviewShape(TypedDict):
    """The cluster's health, traffic and current roll-outs."""

    health: HealthShape
    upstream: int
    """Bytes that the nodes downloaded from registries."""

    peers: int
    """Bytes that the nodes downloaded from each other."""

    cross_zone: int
    """The bytes that peers sent across zones, including those for warm images and spares."""

    zoneless: int
    """The number of live members without a zone, whose traffic `cross_zone` omits."""

    registries_down: dict[str, int]
    """For each registry that is reported as down, the number of members that report it."""

    registries_failing: dict[str, int]
    """The same for the other registries whose latest probe has failed, such as those that never responded."""

    probe_age_s: float | None
    """The time since a registry last answered a probe, or null if none has. Only pulls cause probes."""

    rollouts: list[RolloutShape]
    """The recent pulls in the cluster, grouped by digest. `?rollouts=N` asks for more than six."""

    more: int
    """Number of images omitted from `rollouts`."""
