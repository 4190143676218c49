"""A member's self-reported record and its state in the cluster."""

from dataclasses import dataclass
from enum import IntEnum
from typing import Final

from spegel_gossip.swim.address import Address

WIRE_VERSION: Final = 2
"""This release's version of the peer protocol, which a node announces as its `wire_max`."""


class MemberState(IntEnum):
    """The state of a cluster member.

    If two reports about a member have the same incarnation (version number), the higher state wins. The
    values are part of the wire format, so existing ones must not change.
    """

    ALIVE = 0
    SUSPECT = 1
    DEAD = 2
    LEFT = 3


@dataclass(frozen=True, slots=True)
class MemberRecord:
    """A member's identity and addresses. Only the member itself changes its record."""

    name: str
    """The member's name, which must be unique in the cluster. On Kubernetes it is the node name."""

    boot: int
    """A number that identifies one run of the member's process, and increases with every restart.

    When it changes, peers forget which content the member had advertised.
    """

    addresses: tuple[Address, ...]
    """IPv4 and IPv6 addresses of the peer port, for both UDP and TCP."""

    zone: str = ""
    """Topology zone; empty if unknown."""

    version: str = ""
    """The software version that the member runs, for display only."""

    wire_min: int = 1
    """The oldest version of the peer protocol that the member understands."""

    wire_max: int = WIRE_VERSION
    """The newest version of the peer protocol that the member understands."""

    appended: tuple[bytes, ...] = ()
    """Encoded fields that a newer release added to the record. They are forwarded to peers unchanged."""


@dataclass(frozen=True, slots=True)
class Member:
    """An entry of the membership table."""

    record: MemberRecord
    state: MemberState
    incarnation: int
    """Version number of the member's state. Only the member raises it, for example to refute a suspicion."""

    @property
    def name(self) -> str:
        return self.record.name

    @property
    def is_live(self) -> bool:
        """Whether the member is ALIVE or SUSPECT. Only live members are on the hash ring."""
        return self.state in {MemberState.ALIVE, MemberState.SUSPECT}
