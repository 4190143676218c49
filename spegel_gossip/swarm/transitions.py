"""The states of a pull, and the reasons for which it changes them.

A pull starts in `READING`. `TRANSITIONS` lists every change of state. docs/internals/late-pulls.md explains
the design.
"""

from enum import StrEnum, auto
from typing import Final, NamedTuple

from spegel_gossip.oci.digest import Digest


class State(StrEnum):
    READING = auto()
    """The pull reads from its peers. It goes on doing so in every state but `LEFT`."""

    ASKING = auto()
    """The pull asks the registry's ring owner for a turn."""

    PROBING = auto()
    """The pull probes the registry, because containerd does not return to the mirror after a failure."""

    TRYING = auto()
    """containerd downloads one blob, the trial, from the registry."""

    LEFT = auto()
    """All of the pull's requests go to the registry."""


class Reason(StrEnum):
    """Why a pull changes its state. The values are metric labels."""

    LATE = auto()
    STALLED = auto()
    UNMEASURED = auto()
    RECOVERED = auto()
    TURN_GRANTED = auto()
    PROBE_LOST = auto()
    TRIAL_STARTED = auto()
    REGISTRY_FAILED = auto()
    TRIAL_LOST = auto()
    TRIAL_WON = auto()
    MEASURED = auto()
    """The registry is faster, but its rate gives a deadline that lets the pull stay with its peers.

    This can undo `TRIAL_WON`, because a manifest can win a trial before the image's size is known.
    """

    LAST_RESORT = auto()
    """The peers have stopped sending, so the pull uses a registry at which it will probably fail."""

    STOPPING = auto()


class Transition(NamedTuple):
    sources: tuple[State, ...]
    target: State
    meaning: str


_READING: Final = State.READING
_ASKING: Final = State.ASKING
_PROBING: Final = State.PROBING
_TRYING: Final = State.TRYING
_LEFT: Final = State.LEFT
_WITH_PEERS: Final = _READING, _ASKING, _PROBING, _TRYING

TRANSITIONS: Final = {
    Reason.LATE: Transition((_READING,), _ASKING, "the pull could not afford to wait for its peers"),
    Reason.STALLED: Transition((_READING,), _ASKING, "the peers stopped sending"),
    Reason.UNMEASURED: Transition((_READING,), _ASKING, "the registry's rate was unknown"),
    Reason.RECOVERED: Transition((_ASKING, _PROBING), _READING, "the pull no longer needed a trial"),
    Reason.TURN_GRANTED: Transition((_ASKING,), _PROBING, "the registry's ring owner granted a turn"),
    Reason.PROBE_LOST: Transition((_PROBING,), _READING, "a timed probe showed that a trial would lose"),
    Reason.TRIAL_STARTED: Transition((_PROBING,), _TRYING, "one blob went to the registry"),
    Reason.REGISTRY_FAILED: Transition((_PROBING, _TRYING), _READING, "the registry failed to send a blob"),
    Reason.TRIAL_LOST: Transition((_TRYING,), _READING, "the registry was less than twice as fast"),
    Reason.TRIAL_WON: Transition((_TRYING,), _LEFT, "the registry was at least twice as fast"),
    Reason.MEASURED: Transition(
        (_TRYING, _LEFT), _READING, "the registry was faster, but the pull could wait"
    ),
    Reason.LAST_RESORT: Transition(_WITH_PEERS, _LEFT, "only a registry that may fail was left"),
    Reason.STOPPING: Transition(_WITH_PEERS, _LEFT, "the mirror was shutting down"),
}


class Decision(NamedTuple):
    """A transition that a pull has made. Rates are bytes per second for one blob, or None if unknown."""

    reason: Reason
    cause: Reason
    """Why the pull considered leaving its peers."""

    repository: str
    digest: Digest
    """The trial's blob, or else the pull's latest blob."""

    peer_rate: float
    expected_rate: float | None
    trial_rate: float | None

    @property
    def is_verdict(self) -> bool:
        """Whether the transition is a trial's verdict, which decides whether the pull leaves its peers."""
        return State.TRYING in TRANSITIONS[self.reason].sources

    def __str__(self) -> str:
        rates = {"peers": self.peer_rate, "registry": self.trial_rate, "expected": self.expected_rate}
        compared = ", ".join(f"{name} {rate / 1e6:.1f}" for name, rate in rates.items() if rate is not None)
        cause, outcome = TRANSITIONS[self.cause].meaning, TRANSITIONS[self.reason].meaning
        return f"{cause}, and {outcome} (MB/s per blob: {compared})"
