"""The results of health checks.

Each component reports its own `Finding`s, and the node collects them in one `Diagnosis`. `doctor`, `status`,
the status page and the metrics all read from it.
"""

from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, field
from enum import StrEnum
from functools import partial
from typing import Self

MAX_ABOUT = 32
"""Maximum number of nodes in `Finding.about`."""

# scripts/make release rewrites this address, so the line's format must not depend on its length.
# fmt: off
DOCS = "https://github.com/spegel-gossip/spegel-gossip/blob/main/docs"
# fmt: on

RECHECK_INTERVAL = 5.0
"""Age in seconds from which `doctor` tests a finding about a registry again."""

RECHECK_TIMEOUT = 2.0
"""Seconds for that test. A report to `doctor --cluster` is due soon after."""


class Level(StrEnum):
    OK = "ok"
    WARN = "warn"
    """The mirror works, but is degraded or at risk."""

    FAIL = "fail"
    """The mirror does not work, or cannot communicate with some cluster members."""

    @property
    def severity(self) -> int:
        """The value of the metric `spegel_gossip_check`."""
        return {Level.OK: 0, Level.WARN: 1, Level.FAIL: 2}[self]


class CheckGroup(StrEnum):
    """The lines of `doctor --cluster`, in display order."""

    CLUSTER = "cluster"
    NETWORK = "network"
    CONTAINERD = "containerd"
    IMAGES = "images"
    NODES = "nodes"


class Check(StrEnum):
    """The health checks, in display order.

    Alerts depend on these names. docs/operations.md explains each check, and `node/checks.py` lists what
    reports them.
    """

    group: CheckGroup

    def __new__(cls, name: str, group: CheckGroup) -> Self:
        check = str.__new__(cls, name)
        check._value_ = name
        check.group = group
        return check

    SETTINGS = "settings", CheckGroup.NODES
    """Checks that the node can start with its settings, key file and ports."""

    NODE = "node", CheckGroup.NODES
    """Checks that the node's process is running and has not stalled."""

    PAUSE = "pause", CheckGroup.NODES
    """Warns while an operator has paused the mirror."""

    CONTAINERD = "containerd", CheckGroup.CONTAINERD
    """Checks that containerd's socket, namespace and content directory are usable."""

    HOSTS_READ = "hosts-read", CheckGroup.CONTAINERD
    """Checks that the container runtime sends its pulls to the mirror."""

    HOSTS_WRITTEN = "hosts-written", CheckGroup.CONTAINERD
    """Checks that the mirror is configured in hosts.toml."""

    PULL = "pull", CheckGroup.CONTAINERD
    """Checks with test pulls that containerd falls back to the registry. It runs only on request."""

    LAYERS_KEPT = "layers-kept", CheckGroup.CONTAINERD
    """Checks that containerd keeps layers after it has unpacked them."""

    COPIES = "copies", CheckGroup.IMAGES
    """Checks that each image is stored on as many nodes as `--min-copies` requires."""

    WARM = "warm", CheckGroup.IMAGES
    """Checks that the images for `--warm` and `--warm-updates` can be downloaded and unpacked."""

    POD_PORT = "pod-port", CheckGroup.IMAGES
    """Checks that builds inside pods get the images of `--pod-image` from this node."""

    STATE_DIR = "state-dir", CheckGroup.NODES
    """Checks that the state directory is writable and has free space."""

    SEEDS = "seeds", CheckGroup.CLUSTER
    """Checks that the seed addresses used to join the cluster resolve and respond."""

    API_SERVER = "api-server", CheckGroup.CLUSTER
    """Checks that the Kubernetes API server responds, if it is used to discover peers."""

    STARTUP_TAINT = "startup-taint", CheckGroup.NODES
    """Checks that no Kubernetes node keeps the startup taint beyond its timeout."""

    CLUSTER_KEY = "cluster-key", CheckGroup.NETWORK
    """Checks that peers use the same cluster key and cluster name."""

    PEER_UDP = "peer-udp", CheckGroup.NETWORK
    """Checks that other cluster members respond over UDP."""

    PEER_TCP = "peer-tcp", CheckGroup.NETWORK
    """Checks that TCP connections to and from other cluster members succeed."""

    MEMBERS = "members", CheckGroup.CLUSTER
    """Checks that no cluster member has failed recently."""

    NODE_NAME = "node-name", CheckGroup.CLUSTER
    """Checks that no other process uses this node's name."""

    CLOCK = "clock", CheckGroup.NODES
    """Checks that this node's clock agrees with the clocks of its peers."""

    PLAINTEXT = "plaintext", CheckGroup.NETWORK
    """Checks that traffic between peers is authenticated."""

    ACCESS = "access", CheckGroup.IMAGES
    """Checks that the rules that protect private images are in force."""

    WRONG_BLOBS = "wrong-blobs", CheckGroup.IMAGES
    """Checks that no peer has sent a corrupt blob."""

    REGISTRY = "registry", CheckGroup.IMAGES
    """Checks that upstream registries respond. A registry is probed when an image is pulled from it."""

    COVER = "cover", CheckGroup.IMAGES
    """Checks that the cluster would serve this node's images in an outage, as far as their policies allow."""

    OUTAGE = "outage", CheckGroup.NODES
    """Warns while an operator has declared that a registry is down."""

    IMAGE = "image", CheckGroup.IMAGES
    """Checks that image pulls complete. `doctor IMAGE` also reports its results under this check."""

    RESPONDING = "responding", CheckGroup.CLUSTER
    """Checks that each live member sends its report. Only `doctor --cluster` has this and the next three."""

    JOINED = "joined", CheckGroup.CLUSTER
    """Checks that each node that discovery lists is a live member."""

    VERSIONS = "versions", CheckGroup.CLUSTER
    """Checks that all members run the same release."""

    NEW_NODES = "new-nodes", CheckGroup.NODES
    """Checks that new nodes pull little before their mirrors run."""

    def ok(self, summary: str) -> Finding:
        return Finding(check=self, level=Level.OK, summary=summary)

    def warn(self, summary: str, remedy: str, *, age: float | None = None, cause: str = "") -> Finding:
        return Finding(check=self, level=Level.WARN, summary=summary, remedy=remedy, age=age, cause=cause)

    def fail(self, summary: str, remedy: str, *, age: float | None = None, cause: str = "") -> Finding:
        return Finding(check=self, level=Level.FAIL, summary=summary, remedy=remedy, age=age, cause=cause)


class Basis(StrEnum):
    """The kind of evidence for an `ImageCause`, which decides what it can explain."""

    PROBE = "probe"
    PACE = "pace"
    MIRROR = "mirror"


@dataclass(frozen=True, slots=True)
class ImageCause:
    """A result of `doctor IMAGE` as data. `diagnostics/doctor/causes.py` has the codes and their words."""

    code: str
    basis: Basis
    reason: str
    remedy: str
    values: Mapping[str, str] = field(hash=False)


@dataclass(frozen=True, slots=True, kw_only=True)
class Finding:
    check: Check
    level: Level
    summary: str
    """The check's result as one sentence without a full stop, naming the nodes, files or addresses."""

    remedy: str = ""
    """How to fix the problem, in the imperative. Required for warnings and failures."""

    age: float | None = None
    """Age in seconds of the reported problem or event, or None if unknown."""

    cause: str = ""
    """The summary without node-specific details, used to group the same problem across nodes.

    Empty if the summary itself has no such details.
    """

    about: tuple[str, ...] = ()
    """The other nodes that have the problem, if this node only observes it."""

    diff: str = ""
    """The suggested fix as a unified diff, or "" if the fix is not an edit to a file."""

    hides: tuple[Check, ...] = ()
    """The checks whose other results mislead while this problem lasts."""

    image_cause: ImageCause | None = None

    def __post_init__(self) -> None:
        if self.level is not Level.OK and not self.remedy:
            raise ValueError(
                f"health check {self.check} reported the problem {self.summary!r} without a remedy"
            )


type FindingSource = Callable[[], Iterable[Finding]]
"""A function that returns a component's current health check results without blocking."""

_ORDER = list(Check)


class Diagnosis:
    """Collects the health check results of all components."""

    def __init__(self, guard: Callable[[], AbstractContextManager[None]] = nullcontext) -> None:
        """`guard` surrounds each call of a source, so that one that raises need not hide the others."""
        self._guard = guard
        self._sources: list[FindingSource] = []
        self._refreshers: list[Callable[[], Awaitable[None]]] = []

    def add(self, source: FindingSource, *, refresh: Callable[[], Awaitable[None]] | None = None) -> None:
        """Register a source of health check results.

        `refresh` updates the source's cached results. It must be quick and must not contact other nodes.
        """
        self._sources.append(source)
        if refresh is not None:
            self._refreshers.append(refresh)

    @property
    def refreshers(self) -> list[Callable[[], Awaitable[None]]]:
        """The functions that update cached results. They are independent, so they can run at once."""
        return [partial(self._refresh, refresh) for refresh in self._refreshers]

    async def _refresh(self, refresh: Callable[[], Awaitable[None]]) -> None:
        with self._guard():
            await refresh()

    def findings(self) -> list[Finding]:
        """Return the current health check results of all components, most severe first."""
        found: list[Finding] = []
        for source in self._sources:
            with self._guard():
                found += source()
        hidden = {check for finding in found for check in finding.hides}
        return in_order(one for one in found if one.check not in hidden or one.check in one.hides)


def in_order(findings: Iterable[Finding]) -> list[Finding]:
    """Sort health check results by severity and then by check, and drop redundant OK results.

    An OK result is redundant if the same check also has a warning, a failure or an earlier OK result.
    """
    ordered = sorted(findings, key=lambda finding: (-finding.level.severity, _ORDER.index(finding.check)))
    kept: list[Finding] = []
    for finding in ordered:
        if finding.level is not Level.OK or finding.check not in {earlier.check for earlier in kept}:
            kept.append(finding)
    return kept


def format_count(number: int, noun: str) -> str:
    return f"{number:,} {noun}{'' if number == 1 else 's'}"


def format_bytes(count: int) -> str:
    """Format a size in decimal units, as the status page and the logs do."""
    size = float(count)
    for unit in ("B", "kB", "MB", "GB"):
        if round(size, 1) < 1000:
            return f"{size:.0f} {unit}" if unit == "B" else f"{size:.1f} {unit}"
        size /= 1000
    return f"{size:.1f} TB"


def format_names(names: Sequence[str], *, shown: int = 3) -> str:
    """Format names as "a, b and c", or as "a, b, c and 5 more" if the list is long."""
    if len(names) <= shown + 1:
        return " and ".join([", ".join(names[:-1]), names[-1]] if len(names) > 1 else names)
    return f"{', '.join(names[:shown])} and {len(names) - shown} more"
