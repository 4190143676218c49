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
    """A live member changed its addresses, zone or version without restarting."""

    member: Member


@dataclass(frozen=True, slots=True)
class MemberSuspected:
    """A member is suspected of having failed. It counts as live until it is declared dead."""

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
    """Another process, at a different address, uses this member's name."""

    name: str
    address: Address
    boot: int


@dataclass(frozen=True, slots=True)
class BootRaised:
    """The local boot number, which must increase with every restart, was raised.

    This happens when the clock went backwards and the cluster remembers a higher number from an earlier run.
    """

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
