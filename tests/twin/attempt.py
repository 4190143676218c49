"""What one pull did on both twins, and the situation in which it ran."""

import re
from dataclasses import dataclass

from twin.registry import Request
from twin.scenario import Move, Pull, Setup, Story

HANGS = "the pull hangs"

_CAUSES = {
    "expired": r"certificate has expired",
    "hidden": r'"registry-error|the mirror left this download',
    "the mirror's port": r"dial tcp 127\.0\.0\.1:29500",
    "hangs": HANGS,
    "no login": r"pull access denied|no basic auth credentials",
    "web page": r"text/html|invalid character '<'|unexpected commit (digest|size)|short read|failed size",
    "proxy": r'": Bad Gateway',
    "certificate": r"x509:",
    "wrong protocol": r"HTTP response to HTTPS client|does not look like a TLS",
    "no such host": r"no such host",
    "refused": r"connection refused",
    "timeout": r"timeout|deadline exceeded",
    "closed": r"EOF|connection reset|closed idle connection",
}
_STATUS = re.compile(r"\b([45]\d\d) [A-Z]")


@dataclass(frozen=True)
class Result:
    """One twin's side of an attempt."""

    image: str | None
    error: str
    seconds: float
    requests: tuple[Request, ...] = ()

    contents: frozenset = frozenset()
    """The images and unfinished downloads on the node afterwards."""

    @property
    def cause(self):
        """Return the cause that the error names, without the words that depend on the URL or the step."""
        if named := next((name for name, words in _CAUSES.items() if re.search(words, self.error)), None):
            return named
        if status := _STATUS.search(self.error):
            return status[1]
        return "404" if "not found" in self.error else self.error

    @property
    def is_resolved(self):
        """Whether the registry or its cache has accepted the login, and said which image the name means."""
        return any(request.resolves for request in self.requests) and "failed to resolve" not in self.error


@dataclass(frozen=True)
class Situation:
    current: str
    """The ID of the image that the name means at the registry."""

    at_peer: str | None = None

    confirmed: str | None = None
    """The ID of the image that the name meant when the cluster last pulled it."""

    may_be_local: bool = False
    """Whether the twin with the mirror has pulled an image of the repository."""

    mirror: str = "up"
    """"up", or the change that has taken it out of the path: "mirror dies", "pause" or "loopback dropped"."""

    changed_at: float = 0.0
    """When `mirror` last changed."""

    began_at: float = 0.0

    ended_at: float = 0.0
    """When the previous attempt ended."""

    unseen_moves: tuple[Move, ...] = ()
    """The hosts that have moved in /etc/hosts, of which a pod has only an old copy."""

    has_failed_before: bool = False
    """Whether the story has had a fault or a failed pull."""

    secrets: frozenset = frozenset()
    """Where the plain twin's credentials have gone so far: the kind, the host's role and the scheme."""


@dataclass(frozen=True)
class Attempt:
    version: str
    setup: Setup
    story: Story
    pull: Pull
    situation: Situation
    plain: Result
    mirrored: Result

    retry: int = 0
    findings: tuple = ()
    """`doctor`'s warnings and failures afterwards, except those about other stories' registries."""

    @property
    def is_old(self):
        return self.version.startswith("1.")

    @property
    def lasting_faults(self):
        return [one for one in self.pull.faults if not one.is_once and one.response != "slow"]

    @property
    def are_probes_blocked(self):
        return self.setup.proxy == "required" or bool(self.situation.unseen_moves)

    @property
    def are_probes_inconclusive(self):
        """Whether probes lack the node's CA, or use HTTPS where containerd 1.6 does not."""
        is_plain = self.is_old and (self.story.name, self.story.speaks) == ("localhost", "HTTP")
        return self.story.trust == "node's store" or (is_plain and self.story.hosts_file == "none")
