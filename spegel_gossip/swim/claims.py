"""Defines claims, the gossiped statements about a member's state, and decides which of two claims wins.

Every claim carries the member's full record. That costs about 70 bytes and makes merging commutative and
idempotent: members that receive the same claims end up with the same table.
"""

from dataclasses import dataclass

from spegel_gossip.swim.member import Member, MemberRecord, MemberState

INCARNATION_LIMIT = 1 << 62
"""Exclusive upper bound of a member's incarnation (state version) and boot number (process run ID).

A member refutes a false report of its death by sending a higher number than the report's. Without this bound,
a report with the highest encodable number could never be refuted.
"""


@dataclass(frozen=True, slots=True)
class Claim:
    """A gossiped statement that a member is alive, suspect, dead or has left, versioned by `incarnation`."""

    record: MemberRecord
    incarnation: int
    state: MemberState
    accuser: str = ""
    """The member that raised the suspicion or declared the death. Empty for ALIVE and LEFT."""

    age: float = 0.0
    """Seconds since the member died or left. This is sent so that all members expire the entry together."""

    @property
    def name(self) -> str:
        return self.record.name


def supersedes(new: Claim | Member, old: Claim | Member) -> bool:
    """Return whether `new` replaces `old` in the membership table.

    The higher incarnation (the version number of a member's state) wins. At equal incarnations, the more
    severe state wins. Only a member can raise its own incarnation, so no other member can refute a suspicion
    about it or change its record. Further tie-breakers matter only when two processes share a name.

    In the SWIM paper (section 4.2), a death is final. Here a higher incarnation overrides it, because a
    DaemonSet pod restarts under its old name and must be able to rejoin.
    """
    if new.incarnation != old.incarnation:
        return new.incarnation > old.incarnation
    if new.state is not old.state:
        return new.state > old.state
    if new.record is old.record or new.record == old.record:
        return False
    return _record_order(new.record) > _record_order(old.record)


def _record_order(record: MemberRecord) -> tuple[object, ...]:
    return (
        record.boot, record.addresses, record.zone, record.version, record.wire_min, record.wire_max,
        record.appended,
    )  # fmt: skip
