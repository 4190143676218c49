"""The cluster's clock: the median of the members' wall clocks.

Nodes compare the times that they publish, so a node whose own clock is wrong must not use it. Gossip measures
how far each member's clock is from the local one, and every node arrives at the same median.
"""

import math
import statistics
from collections.abc import Callable, Sequence
from typing import Final

import trio

from spegel_gossip.swim.introspection import MemberDetail

REFRESH_INTERVAL: Final = 0.5
"""Seconds for which the median is reused, because it takes a pass over all members."""


class ClusterClock:
    def __init__(
        self, wall_clock: Callable[[], float], members: Callable[[], Sequence[MemberDetail]]
    ) -> None:
        """`members` includes this node."""
        self.local = wall_clock
        self._members = members
        self._offset = 0
        self._refreshed_at = -math.inf

    def now(self) -> float:
        """Return the cluster's Unix time."""
        return self.local() + self.offset()

    def offset(self) -> int:
        """Return the seconds to add to a time on this node's wall clock."""
        if (now := trio.current_time()) - self._refreshed_at >= REFRESH_INTERVAL:
            self._offset, self._refreshed_at = _median_offset(self._members()), now
        return self._offset


def _median_offset(members: Sequence[MemberDetail]) -> int:
    members = [one for one in members if one.member.is_live]
    measured = [one.clock_offset for one in members if one.clock_offset is not None]
    # This node has no measurement either. All other such members share one vote for the local clock, so that
    # the first member to be measured does not decide alone.
    unmeasured = sum(one.clock_offset is None for one in members)
    # Of two clocks the earlier wins: a correction then makes ages grow. Rounding hides measurement noise.
    return round(statistics.median_low([*measured, *[0.0] * (2 if unmeasured > 1 else 1)]))
