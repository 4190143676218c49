"""The status and image reports that members send each other."""

from msgspec.structs import force_setattr

from spegel_gossip.interfaces.messages import Unsigned, WireStruct, decode_untrusted
from spegel_gossip.ledger.downloads import REGISTRY
from spegel_gossip.util.chart_values import with_chart_values
from spegel_gossip.util.findings import Finding, Level
from spegel_gossip.util.strings import without_surrogates


class ReportedFinding(WireStruct, frozen=True):
    """A member's health check result. `cause`, `summary` and `remedy` are empty if the check passed.

    `check` is a plain string because a newer release may report checks that this one does not know.
    """

    check: str
    level: str
    cause: str = ""
    summary: str = ""
    remedy: str = ""
    about: tuple[str, ...] = ()

    def __post_init__(self) -> None:
        if self.level not in {"ok", "fail"}:
            force_setattr(self, "level", "warn")


class SourceProgress(WireStruct, frozen=True):
    """The bytes and transfer rate that a pull has received from one peer or from the registry."""

    source: str
    """The peer's name, or `ledger.downloads.REGISTRY`."""

    received: Unsigned
    rate: Unsigned
    """Bytes per second over the last few seconds in which the link was in use."""

    is_active: bool


class PullProgress(WireStruct, frozen=True):
    image: str
    state: str
    """One of the states in `shapes.TreeNodeShape`."""

    total: Unsigned
    """Bytes to download; blobs that the node already had do not count."""

    links: tuple[SourceProgress, ...]

    age_ms: Unsigned = 0
    """The time since the pull began."""

    download_ms: Unsigned = 0
    duration_ms: Unsigned | None = None
    """The time that the pull has taken, including unpacking."""

    is_warm: bool = False
    """Whether most of the bytes in `links` arrived before the pull, for a warm image or a spare."""

    digest: str = ""
    """Only releases before 0.21.0 report a pull without its digest. Such a pull is not shown."""

    is_size_known: bool = True
    """If false, `total` is a lower bound."""

    @property
    def received(self) -> int:
        return sum(link.received for link in self.links)

    @property
    def from_registry(self) -> int:
        return sum(link.received for link in self.links if link.source == REGISTRY)


class TimedPulls(WireStruct, frozen=True):
    """One recent pull."""

    source: str
    size: str
    pulls: Unsigned
    received: Unsigned
    duration_ms: Unsigned

    image: str = ""
    """The beginning of the image's digest."""

    ended_ms: Unsigned = 0
    """A Unix time on the cluster's clock."""

    from_registry: Unsigned = 0


class NodeTraffic(WireStruct, frozen=True):
    """The bytes that one node has pulled from registries and from peers."""

    node: str
    since_ms: Unsigned
    """The Unix time at which the count began. A node that loses its state directory begins a new count."""

    upstream: Unsigned
    peers: Unsigned
    cross_zone: Unsigned = 0
    """The bytes from peers in other zones, including those for warm images and spares."""

    @property
    def version(self) -> int:
        """A number that grows with every change."""
        return self.upstream + self.peers + self.cross_zone


class TrafficUpdate(NodeTraffic, frozen=True):
    """What a node sends to its backups."""

    pulls: tuple[PullProgress, ...] = ()


class StatusReport(WireStruct, frozen=True):
    findings: tuple[ReportedFinding, ...] = ()
    registry_bytes: Unsigned = 0
    peer_bytes: Unsigned = 0
    registries_down: tuple[str, ...] = ()
    pulls: tuple[PullProgress, ...] = ()
    traffic: tuple[NodeTraffic, ...] = ()
    """See `traffic.py`."""

    timed_pulls: tuple[TimedPulls, ...] = ()
    orphaned_pulls: tuple[tuple[str, PullProgress], ...] = ()
    """The recent pulls of other nodes that can no longer report them, each after its node's name."""

    probe_age_ms: Unsigned | None = None
    """The time since a registry last answered the member's probe."""

    early_bytes: Unsigned = 0
    """The part of `registry_bytes` that a recently added node pulled before its mirror ran."""

    may_keep_layers: bool = True
    """False if the mirror keeps no layers and will keep none, as where containerd does not discard them."""

    has_unpinned_import: bool = False

    registries_failing: tuple[str, ...] = ()
    """The registries whose latest probe has failed, apart from `registries_down`."""


class ReportedImage(WireStruct, frozen=True):
    repository: str
    """The repository's full name, including the registry host."""

    tag: str
    """The image's tag, or empty if it was pulled by digest."""

    digest: str
    size: Unsigned
    """Compressed bytes of the config and layers, for the largest platform that the node has."""

    is_complete: bool
    platforms: tuple[str, ...]
    """The platforms for which the node has every blob. Empty for non-image artifacts."""

    is_warm: bool = False

    moved_to: str = ""
    """The digest that the tag means now as far as the node knows, if that is not `digest`."""

    tag_version: Unsigned = 0
    """How recent the node's knowledge of the tag is. The highest version in the cluster decides."""

    lacks_login: bool = False
    is_private: bool = False
    """These two are no longer set. They keep the positions of the later fields."""

    is_unshared_import: bool = False

    gap: str = ""
    """The `CoverGap` that the node predicts. The next two fields are those of its `Forecast`."""

    needs_outage: bool = False
    needs_key: bool = False

    is_in_use: bool = True
    """Whether a container on the node uses the image, or the node cannot tell."""

    other_platforms: tuple[str, ...] = ()
    """The platforms that the image has besides `platforms`."""

    is_base: bool = False
    """Whether the node stores the image for builds inside pods."""

    @property
    def name(self) -> str:
        return f"{self.repository}:{self.tag}" if self.tag else f"{self.repository}@{self.digest}"


class PullerReport(WireStruct, frozen=True):
    """What decides whether a node's own pods get the images that have outage cover."""

    platform: str = ""
    """Empty if the node serves an image layout, and so has no pods."""

    gaps: dict[str, tuple[str, ...]] = {}  # noqa: RUF012 - msgspec copies it
    """The codes of the node's `CoverGap`s by registry. `_default` stands for all other registries."""

    unreachable: tuple[str, ...] = ()
    """The live members that the node cannot reach over TCP."""


def reported_finding(finding: Finding) -> ReportedFinding:
    if finding.level is Level.OK:
        return ReportedFinding(finding.check.value, finding.level.value)
    remedy = with_chart_values(finding.remedy, problem=finding.summary)
    cause, summary, remedy = map(without_surrogates, (finding.cause, finding.summary, remedy))
    return ReportedFinding(finding.check.value, finding.level.value, cause, summary, remedy, finding.about)


def milliseconds(seconds: float) -> int:
    return max(0, round(seconds * 1000))


def decode_status_untrusted(data: bytes) -> StatusReport:
    return decode_untrusted(data, StatusReport, what="status report")


def decode_images_untrusted(data: bytes) -> list[ReportedImage]:
    return decode_untrusted(data, list[ReportedImage], what="image list")


def decode_puller_untrusted(data: bytes) -> PullerReport:
    return decode_untrusted(data, PullerReport, what="report on pulls")
