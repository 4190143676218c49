"""Tracks name conflicts: other processes that use the local member's name."""

from typing import Final

from spegel_gossip.swim.address import Address
from spegel_gossip.swim.introspection import NameConflict

MAX_CONFLICTS: Final = 16

CONFLICT_AGE: Final = 900.0
"""Seconds after which a name conflict expires unless it is seen again.

A conflict that still exists is seen again whenever nodes exchange membership tables. This period is long
enough for three such exchanges, even in a cluster of 5,000 members.
"""


class Conflicts:
    """The conflicts are keyed by address, so a process that restarts is not counted twice."""

    def __init__(self) -> None:
        self._by_address: dict[Address, tuple[int, float]] = {}

    def shown(self) -> tuple[NameConflict, ...]:
        return tuple(NameConflict(address, boot) for address, (boot, _) in self._by_address.items())

    def hear(self, conflict: NameConflict, now: float) -> bool:
        """Record that another process uses this member's name, and return whether the conflict is new.

        Only a new address counts as a new conflict, so that forged restarts cannot flood the log with
        warnings. Once `MAX_CONFLICTS` are recorded, new ones are ignored.
        """
        is_known = conflict.address in self._by_address
        if not is_known and len(self._by_address) >= MAX_CONFLICTS:
            return False
        self._by_address[conflict.address] = (conflict.boot, now)
        return not is_known

    def ended(self, address: Address) -> None:
        """Forget the name conflict with the process at `address`, because that process died or left."""
        self._by_address.pop(address, None)

    def next_timer_at(self) -> float | None:
        return min((seen_at + CONFLICT_AGE for _, seen_at in self._by_address.values()), default=None)

    def handle_timer(self, now: float) -> None:
        self._by_address = {
            address: (boot, seen_at)
            for address, (boot, seen_at) in self._by_address.items()
            if seen_at + CONFLICT_AGE > now
        }
