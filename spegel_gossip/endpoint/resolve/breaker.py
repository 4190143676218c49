"""The circuit breaker that decides whether the cluster resolves a registry's names. This module does no I/O.

The two errors are not equal. A false outage serves a stale tag or skips a login, while a missed outage costs
one retry. So in doubt containerd tries first, and the cluster steps in only after a probe has failed.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from enum import Enum, IntEnum, auto
from typing import Final

MEMORY: Final = 600.0
"""Seconds after which evidence about a registry expires. The kubelet retries a pull within 300 s."""


class BreakerState(IntEnum):
    """The values are the columns of the table below."""

    CLOSED = 0

    OPEN = 1
    """The latest probe failed. Each pull sends a probe of its own, and falls back if that fails too."""

    STALLED = 2
    """Like `OPEN`, but the probe took longer to fail than a pull waits."""


class Event(Enum):
    PULL = auto()

    RETRY = auto()
    """A pull of a name that containerd has tried and failed to resolve."""

    RESPONSE = auto()
    """A check or a probe did not fail, or the registry resolved a pull."""

    CHECK_FAILED = auto()

    PENDING = auto()
    """The probe has not ended in the time that a pull waits."""

    FAILURE = auto()
    LATE_FAILURE = auto()


class Step(Enum):
    """What the mirror does next with a pull."""

    CHECK = auto()
    """Test cheaply whether the registry is there, without a manifest request."""

    PROBE = auto()
    """Resolve the name anonymously, as patiently as containerd."""

    DEFER = auto()
    FALL_BACK = auto()


_CLOSED, _OPEN, _STALLED = BreakerState
_CHECK, _PROBE, _DEFER, _FALL_BACK = Step

# fmt: off
_TABLE: Final = {
    #                    CLOSED                  OPEN                    STALLED
    Event.PULL:         ((_CLOSED, _CHECK),      (_OPEN, _PROBE),        (_STALLED, _PROBE)),
    Event.RETRY:        ((_CLOSED, _PROBE),      (_OPEN, _PROBE),        (_STALLED, _PROBE)),
    Event.CHECK_FAILED: ((_CLOSED, _PROBE),      (_OPEN, _PROBE),        (_STALLED, _PROBE)),
    Event.RESPONSE:     ((_CLOSED, _DEFER),      (_CLOSED, _DEFER),      (_CLOSED, _DEFER)),
    Event.PENDING:      ((_CLOSED, _DEFER),      (_OPEN, _DEFER),        (_STALLED, _FALL_BACK)),
    Event.FAILURE:      ((_OPEN, _FALL_BACK),    (_OPEN, _FALL_BACK),    (_OPEN, _FALL_BACK)),
    Event.LATE_FAILURE: ((_STALLED, _FALL_BACK), (_STALLED, _FALL_BACK), (_STALLED, _FALL_BACK)),
}
# fmt: on

_EVIDENCE: Final = frozenset({Event.RESPONSE, Event.FAILURE, Event.LATE_FAILURE})


@dataclass(slots=True)
class Breaker:
    _state: BreakerState = BreakerState.CLOSED
    _observed_at: float = -math.inf

    def state(self, now: float) -> BreakerState:
        return self._state if now - self._observed_at < MEMORY else BreakerState.CLOSED

    def handle(self, event: Event, at: float) -> Step:
        """Apply an event, and return the next step of the pull that it belongs to.

        For the result of a request, `at` is the time at which the request began. A result that arrives after
        newer evidence does not change the state.
        """
        state, step = _TABLE[event][self.state(at)]
        if event in _EVIDENCE and at >= self._observed_at:
            self._state, self._observed_at = state, at
        return step


class Progress(IntEnum):
    """How far a probe got. The values are shared between nodes and saved."""

    NO_SERVER = -1
    """hosts.toml lists only this mirror."""

    NONE = 0
    CONNECTED = 1

    RESPONDED = 2
    """The server responded as a registry does."""

    COMPLETED = 3
    """The registry, and its token service if any, answered a manifest request."""


class Trust(Enum):
    """Whether the failure of a probe means that containerd would fail too."""

    FULL = auto()

    AFTER_RETRY = auto()
    """containerd once reached the registry while a probe could not connect, so it always tries first."""

    NONE = auto()
    """containerd has recently reached the registry while a probe could not connect."""


def trust(*, reached_at: float, blocked_at: float, now: float) -> Trust:
    """Compare when probes last reached the registry, and when only containerd did. 0 means never."""
    if blocked_at <= reached_at:
        return Trust.FULL
    return Trust.NONE if now - blocked_at < MEMORY else Trust.AFTER_RETRY


def is_outage(failed_at: Progress, best: Progress) -> bool:
    """Return whether a probe failed at a step that the cluster's probes have passed before.

    Any other failure may be due to the mirror's own network, proxy or certificates.
    """
    return failed_at < best
