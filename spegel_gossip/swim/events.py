"""Membership events emitted by the engine."""

from __future__ import annotations

from dataclasses import dataclass

from spegel_gossip.swim.address import Address
from spegel_gossip.swim.member import Member


@dataclass(frozen=True, slots=True)
class MemberJoined:
    """A new, dead or departed member became ALIVE, or a member restarted."""

    member: Member


@dataclass(frozen=True, slots=True)
class MemberUpdated:
    """A live member changed its record (address, zone, version) within one boot."""

    member: Member


@dataclass(frozen=True, slots=True)
class MemberSuspected:
    """A member is SUSPECT; it stays on the ring."""

    member: Member
    accuser: str


@dataclass(frozen=True, slots=True)
class MemberRefuted:
    """A suspected member is ALIVE again."""

    member: Member


@dataclass(frozen=True, slots=True)
class MemberDied:
    """A member was declared dead, by this node or another."""

    member: Member


@dataclass(frozen=True, slots=True)
class MemberLeft:
    """A member left the cluster gracefully."""

    member: Member


@dataclass(frozen=True, slots=True)
class NoteReceived:
    """A ping or ack carried application data (at most 24 opaque bytes)."""

    name: str
    note: bytes


@dataclass(frozen=True, slots=True)
class NameConflicted:
    """A process with a different address and boot number uses this member's name."""

    name: str
    address: Address
    boot: int


@dataclass(frozen=True, slots=True)
class BootRaised:
    """The local boot number was raised above an earlier run's, because the clock went backwards."""

    boot: int


@dataclass(frozen=True, slots=True)
class UdpBlocked:
    """A member answers over TCP only, so UDP is blocked in at least one direction."""

    member: Member


@dataclass(frozen=True, slots=True)
class ClockDiffers:
    """A member's clock skew appeared, changed or disappeared."""

    member: Member
    seconds: float
    """How far the member's clock is ahead of the local one."""


MembershipEvent = (
    MemberJoined
    | MemberUpdated
    | MemberSuspected
    | MemberRefuted
    | MemberDied
    | MemberLeft
    | NoteReceived
    | NameConflicted
    | BootRaised
    | UdpBlocked
    | ClockDiffers
)
