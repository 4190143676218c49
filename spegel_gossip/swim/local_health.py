"""Lifeguard's local health score, which estimates whether the local member is slow or overloaded."""


class LocalHealth:
    """Estimates how overloaded the local member is, as a bounded score where 0 is healthy.

    The score rises when peers ignore this member's probe requests, when peers suspect this member, or when
    the process is paused. It falls when a probe succeeds. A higher score slows down probing, so that an
    overloaded member suspects fewer healthy members (Lifeguard, LHA-Probe).
    """

    def __init__(self, *, max_multiplier: int) -> None:
        self._max_score = max_multiplier - 1
        self._score = 0

    @property
    def score(self) -> int:
        return self._score

    @property
    def multiplier(self) -> int:
        """The factor by which the probe interval is multiplied: 1 + score."""
        return 1 + self._score

    def change(self, delta: int) -> None:
        """Add `delta` to the score, within its bounds."""
        self._score = min(self._max_score, max(0, self._score + delta))
