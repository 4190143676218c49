"""The results of health checks.

Each component reports its own `Finding`s, and the node collects them in one `Diagnosis`. `doctor`, `status`,
the status page and the metrics all read from it.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Sequence
from dataclasses import dataclass
from enum import StrEnum


class Level(StrEnum):
    OK = "ok"
    WARN = "warn"
    """The mirror works, but is degraded or at risk."""

    FAIL = "fail"
    """The mirror does not work, or not with all members."""


class Check(StrEnum):
    """The checks, in display order. Alerts depend on these names, and docs/operations.md explains each."""

    SETTINGS = "settings"
    """A node can start with its settings, key file and ports."""

    NODE = "node"
    """The node's process is running and has not stalled."""

    CONTAINERD = "containerd"
    """containerd's socket, namespace and content directory are usable."""

    HOSTS_READ = "hosts-read"
    """The container runtime sends its pulls to the mirror."""

    HOSTS_WRITTEN = "hosts-written"
    """The mirror is configured in hosts.toml."""

    LAYERS_KEPT = "layers-kept"
    """containerd keeps layers after it has unpacked them."""

    COPIES = "copies"
    """Images have as many copies as `--min-copies` asks for."""

    STATE_DIR = "state-dir"
    """The state directory is writable and has free space."""

    SEEDS = "seeds"
    """Seeds resolve and respond."""

    API_SERVER = "api-server"
    """The API server lists seeds, if discovery uses it."""

    CLUSTER_KEY = "cluster-key"
    """Peers use the same cluster key and cluster name."""

    PEER_UDP = "peer-udp"
    """Members respond over UDP."""

    PEER_TCP = "peer-tcp"
    """TCP connections to and from members succeed."""

    MEMBERS = "members"
    """No member has failed recently."""

    NODE_NAME = "node-name"
    """No other process uses this node's name."""

    CLOCK = "clock"
    """The clocks agree."""

    PLAINTEXT = "plaintext"
    """Peers are authenticated."""

    WRONG_BLOBS = "wrong-blobs"
    """No peer has sent a corrupt blob."""

    REGISTRY = "registry"
    """Registries respond to the probes that pulls trigger."""

    IMAGE = "image"
    """Pulls complete."""

    def ok(self, summary: str) -> Finding:
        return Finding(check=self, level=Level.OK, summary=summary)

    def warn(self, summary: str, remedy: str, *, age: float | None = None, cause: str = "") -> Finding:
        return Finding(check=self, level=Level.WARN, summary=summary, remedy=remedy, age=age, cause=cause)

    def fail(self, summary: str, remedy: str, *, age: float | None = None, cause: str = "") -> Finding:
        return Finding(check=self, level=Level.FAIL, summary=summary, remedy=remedy, age=age, cause=cause)


@dataclass(frozen=True, slots=True, kw_only=True)
class Finding:
    check: Check
    level: Level
    summary: str
    """One sentence without a full stop. It names the nodes, files and addresses involved."""

    remedy: str = ""
    """What to do, in the imperative. Required for warnings and failures."""

    age: float | None = None
    """Seconds since the condition began, if known."""

    cause: str = ""
    """The summary without node-specific details, for grouping across nodes. Empty if they are the same."""

    diff: str = ""
    """The remedy as a unified diff, if it is an edit to a file."""

    def __post_init__(self) -> None:
        if self.level is not Level.OK and not self.remedy:
            raise ValueError(f"{self.check}: {self.summary!r} needs a remedy")


FindingSource = Callable[[], Iterable[Finding]]
"""Returns the current findings without blocking."""

_WORST_FIRST = (Level.FAIL, Level.WARN, Level.OK)
_ORDER = list(Check)


class Diagnosis:
    """Collects the findings of all components."""

    def __init__(self) -> None:
        self._sources: list[FindingSource] = []
        self._refreshers: list[Callable[[], Awaitable[None]]] = []

    def add(self, source: FindingSource, *, refresh: Callable[[], Awaitable[None]] | None = None) -> None:
        """Add a source. `refresh` updates its cached results, quickly and without contacting other nodes."""
        self._sources.append(source)
        if refresh is not None:
            self._refreshers.append(refresh)

    async def refresh(self) -> None:
        """Rerun the local checks whose results are cached."""
        for refresh in self._refreshers:
            await refresh()

    def findings(self) -> list[Finding]:
        """Return the current findings, most severe first."""
        return in_order(finding for source in self._sources for finding in source())


def in_order(findings: Iterable[Finding]) -> list[Finding]:
    """Sort by severity, then by check. A check keeps one OK finding, and only if it has no others."""
    ordered = sorted(findings, key=lambda one: (_WORST_FIRST.index(one.level), _ORDER.index(one.check)))
    kept: list[Finding] = []
    for finding in ordered:
        if finding.level is not Level.OK or finding.check not in {one.check for one in kept}:
            kept.append(finding)
    return kept


def some_of(names: Sequence[str], *, shown: int = 3) -> str:
    """Join names for a sentence, abbreviating a long list."""
    if len(names) <= shown + 1:
        return " and ".join([", ".join(names[:-1]), names[-1]] if len(names) > 1 else names)
    return f"{', '.join(names[:shown])} and {len(names) - shown} more"
