"""Decides when a pull is late, and whether its trial at the registry has won.

A schedule is a token bucket of seconds. It compares quantities, and never asks why a pull is slow.

| event                        | effect                                                                  |
|------------------------------|-------------------------------------------------------------------------|
| a request waits for a second | the pull falls a second behind                                          |
| a byte or a blob arrives     | it catches up by `FACTOR` times what the registry would have needed     |
| it is its whole slack behind | it is *late*                                                            |
| it will take over `BOUND`    | it is *in doubt*, unless the cluster has measured the registry          |
| a trial's bytes arrive       | the trial *wins* at `FACTOR` times the peers' rate since the delay began |

A pull cannot get ahead of its schedule, so a stall makes it late however well it began. Its slack is
`SLACK`, the registry's latency, and as much time for the bytes in transit as the bound allows.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Final, NamedTuple

from spegel_gossip.swarm.pieces import MIN_PIECE

FACTOR: Final = 2.0
BOUND: Final = 3.0
"""A pull takes at most `FACTOR` times its time with no mirror, plus this many seconds."""

SLACK: Final = BOUND / 2
"""Seconds by which a pull may fall behind. The other half of the bound pays for the switch."""


class Pace(NamedTuple):
    """What a pull is measured against."""

    rate: float
    """Bytes per second."""

    per_blob: float
    """Seconds that each blob takes besides its bytes."""

    slack: float
    in_transit: int = 0
    """Bytes by which healthy peers can trail the registry."""

    size: int = 0

    @classmethod
    def of_any_progress(cls, patience: float) -> Pace:
        """Return the pace that only a pull without a piece or a blob for `patience` seconds misses."""
        return cls(MIN_PIECE / patience, patience, patience)


class Progress(NamedTuple):
    seconds: float = 0.0
    """The time for which requests have waited."""

    received: int = 0

    def since(self, earlier: Progress) -> Progress:
        return Progress(self.seconds - earlier.seconds, self.received - earlier.received)


class Schedule:
    def __init__(self, behind: float = 0.0) -> None:
        self.behind, self._slack = behind, math.inf
        self.progress = Progress(behind)
        self.delay_began = Progress()
        """The progress when the pull was last on time."""

    def advance(self, pace: Pace, *, seconds: float, received: int, blobs: int) -> None:
        earned = FACTOR * (received / pace.rate + blobs * pace.per_blob)
        # A pull that leaves after the registry's time for all bytes, and for those received, keeps the bound.
        spare = (pace.size + self.progress.received) / pace.rate - (self.progress.seconds - self.behind)
        self._slack = pace.slack + max(0.0, min(spare, FACTOR * pace.in_transit / pace.rate))
        self.behind = min(self._slack, max(0.0, self.behind + seconds - earned))
        self.progress = Progress(self.progress.seconds + seconds, self.progress.received + received)
        if not self.behind:
            self.delay_began = self.progress

    @property
    def is_slipping(self) -> bool:
        """Whether half of the slack is gone."""
        return self.behind >= self._slack / 2

    @property
    def is_late(self) -> bool:
        return self.behind >= self._slack

    def exceeds_bound(self, remaining: int) -> bool:
        """Return whether the pull would be too slow if the registry needed no time at all."""
        seconds, received = self.progress
        return seconds >= SLACK and seconds * (received + remaining) >= BOUND * received


@dataclass(frozen=True, slots=True)
class Trial:
    """One blob of a late pull that goes to the registry, to find out whether the others should."""

    began: Progress
    compared_from: Progress
    in_transit: int
    """The bytes that the peers may have been just about to deliver."""

    def is_urgent(self, schedule: Schedule) -> bool:
        """Return whether the pull cannot afford to wait until this trial gets a download slot."""
        return schedule.is_late or schedule.progress.received == self.began.received

    def wins(self, trial: Progress, schedule: Schedule) -> bool:
        """Return whether the trial's own progress beats that of the rest of the pull."""
        seconds, received = schedule.progress.since(self.compared_from)
        from_peers = max(0, received - trial.received) + self.in_transit
        return trial.received > 0 and trial.received * seconds >= FACTOR * from_peers * trial.seconds
