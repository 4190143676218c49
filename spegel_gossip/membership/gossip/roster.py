"""Tells a node that was removed from one that has failed.

Gossip cannot, because an autoscaler may switch a machine off without notice. Discovery can: the Service lists
the pod of a failed or partitioned node, and drops it once the Node is deleted.
"""

from collections.abc import Iterable, Sequence

from spegel_gossip.swim.address import Address
from spegel_gossip.swim.member import Member, MemberRecord, MemberState


class DiscoveryRoster:
    def __init__(self) -> None:
        self._was_listed: dict[MemberRecord, bool] = {}
        """False for a member that was seen alive and never listed, such as a mirror that systemd runs."""

        self._delisted: set[MemberRecord] = set()

    def update(self, listed: Sequence[Address], members: Iterable[Member]) -> None:
        """Compare the members with the result of a successful lookup of all nodes."""
        if not (addresses := set(listed)):
            return
        before, self._was_listed, self._delisted = self._was_listed, {}, set()
        for member in members:
            record = member.record
            if not addresses.isdisjoint(record.addresses):
                self._was_listed[record] = True
                continue
            if record in before or member.state is MemberState.ALIVE:
                self._was_listed[record] = before.get(record, False)
            if self._was_listed.get(record, True):
                self._delisted.add(record)

    def is_removed(self, member: Member) -> bool:
        return not member.is_live and member.record in self._delisted
