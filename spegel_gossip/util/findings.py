"""What is wrong with a node and what to do about it, as values.

Whoever knows a fact says it as a `Finding`. A room offers a function without arguments that returns
the findings of this moment, such as `Gossip.findings`; `node` adds it to the one `Diagnosis`. The
`doctor` and `status` commands, the page, `/api` and the metrics all show what that says.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from enum import StrEnum


class Level(StrEnum):
    """How bad it is."""

    OK = "ok"
    WARN = "warn"
    """The mirror works, but less well than it could, or it will stop to."""

    FAIL = "fail"
    """The mirror does not do its work, or not with everybody."""


class Check(StrEnum):
    """What was looked at. The names are stable: alerts use them, and docs/operations.md has each.

    In the order in which they are shown: first what keeps a node from working at all.
    """

    SETTINGS = "settings"
    """The settings, and whether a node can start with them; own ports included."""

    NODE = "node"
    """The node's process runs, and was not held up."""

    CONTAINERD = "containerd"
    """Its socket, permissions, version, namespace and content directory."""

    HOSTS_READ = "hosts-read"
    """containerd reads our hosts.toml: images come through the mirror."""

    HOSTS_WRITTEN = "hosts-written"
    """Our lines stand in hosts.toml."""

    LAYERS_KEPT = "layers-kept"
    """containerd keeps layers after it has unpacked them."""

    STATE_DIR = "state-dir"
    """The state directory can be written and has room."""

    SEEDS = "seeds"
    """Seeds resolve and answer."""

    API_SERVER = "api-server"
    """Kubernetes tells the seeds; only where discovery uses it."""

    CLUSTER_KEY = "cluster-key"
    """Others have the same cluster key and the same cluster name."""

    PEER_UDP = "peer-udp"
    """Members answer over UDP."""

    PEER_TCP = "peer-tcp"
    """Members answer over TCP."""

    MEMBERS = "members"
    """Nobody is dead for long, and all see each other."""

    NODE_NAME = "node-name"
    """No other process bears this node's name."""

    CLOCK = "clock"
    """The clocks agree."""

    PLAINTEXT = "plaintext"
    """Peers are authenticated."""

    WRONG_BLOBS = "wrong-blobs"
    """Nobody sends bytes that are not what their digest says."""

    REGISTRY = "registry"
    """Registries respond to the probes that pulls trigger."""

    IMAGE = "image"
    """Images come; of one that was asked about, from whom."""

    def ok(self, summary: str) -> Finding:
        """Return that all is well with it."""
        return Finding(check=self, level=Level.OK, summary=summary)

    def warn(self, summary: str, remedy: str, *, age: float | None = None) -> Finding:
        """Return that it could be better, and how."""
        return Finding(check=self, level=Level.WARN, summary=summary, remedy=remedy, age=age)

    def fail(self, summary: str, remedy: str, *, age: float | None = None) -> Finding:
        """Return that it is wrong, and what to do."""
        return Finding(check=self, level=Level.FAIL, summary=summary, remedy=remedy, age=age)


@dataclass(frozen=True, slots=True, kw_only=True)
class Finding:
    """One fact, and what follows from it."""

    check: Check
    level: Level
    summary: str
    """One sentence without a full stop: what is so, with the names of nodes, files and addresses."""

    remedy: str = ""
    """What to do, as an imperative; never empty unless all is well."""

    age: float | None = None
    """Seconds for which it has been so; None if that is not known."""

    diff: str = ""
    """The remedy as a unified diff, if it is an edit to a file."""

    def __post_init__(self) -> None:
        """Refuse a complaint that leaves the reader alone."""
        if self.level is not Level.OK and not self.remedy:
            raise ValueError(f"{self.check}: {self.summary!r} needs a remedy")


FindingSource = Callable[[], Iterable[Finding]]
"""Tells what is so at this moment: from memory, without waiting for anything."""

_WORST_FIRST = (Level.FAIL, Level.WARN, Level.OK)
_ORDER = list(Check)


class Diagnosis:
    """Asks every source that `node` gave it."""

    def __init__(self) -> None:
        """Know no source yet."""
        self._sources: list[FindingSource] = []

    def add(self, source: FindingSource) -> None:
        """Ask this one too from now on."""
        self._sources.append(source)

    def findings(self) -> list[Finding]:
        """Return what all say now, worst first."""
        return in_order(finding for source in self._sources for finding in source())


def in_order(findings: Iterable[Finding]) -> list[Finding]:
    """Return them worst first, and among equals in the order of `Check`.

    All is well with a check only where nobody complains, and that is said once.
    """
    ordered = sorted(findings, key=lambda one: (_WORST_FIRST.index(one.level), _ORDER.index(one.check)))
    kept: list[Finding] = []
    for finding in ordered:
        if finding.level is not Level.OK or finding.check not in {one.check for one in kept}:
            kept.append(finding)
    return kept


def some_of(names: Sequence[str], *, shown: int = 3) -> str:
    """Return names for a sentence: a thousand members must not make it a page."""
    if len(names) <= shown + 1:
        return " and ".join([", ".join(names[:-1]), names[-1]] if len(names) > 1 else names)
    return f"{', '.join(names[:shown])} and {len(names) - shown} more"
