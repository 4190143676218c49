"""Decides which outcomes a pull may have. This module does no I/O.

A pull must end as it would without a mirror, except that it can succeed while the registry is down. An
outcome is an image ID or `FAILED`. Times are seconds since the start of the run.
"""

from dataclasses import dataclass, field
from math import inf

from chaos.plan import OUTAGES, REGISTRY, Fault, Kind

FAILED = None

CONTROL = "control"
"""The node without a mirror. Its pulls check the oracle itself."""

SETTLE_TIME = 5.0
"""Seconds until all nodes know of a new holder, or of a node's return."""

PROBE_MEMORY = 8.5
"""Seconds for which a mirror may still consider the registry down after a probe timed out."""

MAX_STALL = 20.0
MIN_REQUIRED_SHARE = 0.5


@dataclass
class Version:
    """The time during which a name may have resolved to an image. Versions overlap during a push."""

    image_id: str | None
    began_at: float
    ended_at: float = inf


@dataclass(frozen=True)
class Holding:
    node: str
    image_id: str
    since: float


@dataclass(frozen=True)
class Pull:
    node: str
    name: str
    is_authorized: bool
    began_at: float
    ended_at: float
    outcome: str | None
    error: str = ""
    holdings: frozenset[Holding] = frozenset()
    """Other nodes that had a complete image of this name throughout the pull."""

    longest_stall: float = 0.0


@dataclass
class Oracle:
    faults: list[Fault] = field(default_factory=list)
    versions: dict[str, list[Version]] = field(default_factory=dict)

    def has_fault(self, subject, began_at, ended_at, kinds=frozenset(Kind)):
        return any(
            one.subject == subject and one.kind in kinds and _overlaps(one, began_at, ended_at)
            for one in self.faults
        )

    def allowed(self, pull):
        """Return the outcomes that a pull may have."""
        span = pull.began_at, pull.ended_at
        current = self._images(pull.name, *span)
        without_mirror = current if pull.is_authorized else {FAILED}
        fallbacks = set() if pull.node == CONTROL else self._images(pull.name, -inf, pull.ended_at) - {FAILED}
        if self.has_fault(pull.node, *span, OUTAGES):
            return without_mirror | fallbacks | {FAILED}
        allowed = set(without_mirror)
        if self.has_fault(REGISTRY, *span, {Kind.REGISTRY}):
            allowed |= current if self._cluster_has(pull, current) else fallbacks | {FAILED}
        if self.has_fault(REGISTRY, *span, {Kind.FLAP, Kind.LIMIT}):
            allowed.add(FAILED)
        if self.has_fault(REGISTRY, *span, {Kind.LIMIT}) and "/public/" in pull.name:
            allowed |= fallbacks
        # A probe that failed slowly is believed until the next one ends.
        memory = inf if self.has_fault(REGISTRY, *span, {Kind.SLOW}) else PROBE_MEMORY
        if self.has_fault(pull.node, pull.began_at - memory, pull.ended_at, {Kind.CUT}):
            allowed |= fallbacks
        return allowed

    def must_succeed(self, pull):
        return FAILED not in self.allowed(pull)

    def violations(self, pulls):
        for pull in pulls:
            what = f"{pull.node}'s pull of {pull.name} at {pull.began_at:.1f} s"
            if pull.outcome not in (allowed := self.allowed(pull)):
                expected = " or ".join(sorted(one or "a failure" for one in allowed))
                yield f"{what}: expected {expected}, got {pull.outcome or pull.error}"
            if pull.longest_stall > MAX_STALL:
                yield f"{what} made no progress for {pull.longest_stall:.1f} s"
        if (share := self.required_share(pulls)) <= MIN_REQUIRED_SHARE:
            yield f"the run proves too little: only {share:.0%} of the pulls had to succeed"

    def required_share(self, pulls):
        mirrored = [pull for pull in pulls if pull.node != CONTROL]
        return sum(map(self.must_succeed, mirrored)) / max(len(mirrored), 1)

    def _images(self, name, began_at, ended_at):
        return {one.image_id for one in self.versions[name] if _overlaps(one, began_at, ended_at)}

    def _cluster_has(self, pull, current):
        """Whether the registry was already down, and a healthy peer was known to hold the current image."""
        settled_at = pull.began_at - SETTLE_TIME
        return (
            pull.node != CONTROL
            and self.has_fault(REGISTRY, pull.began_at, pull.began_at, {Kind.REGISTRY})
            and not self.has_fault(pull.node, settled_at, pull.ended_at)
            and any(
                {one.image_id} == current
                and one.since <= settled_at
                and not self.has_fault(one.node, settled_at, pull.ended_at)
                for one in pull.holdings
            )
        )


def _overlaps(span, began_at, ended_at):
    return span.began_at <= ended_at and span.ended_at >= began_at
