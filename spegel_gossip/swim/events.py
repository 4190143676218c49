"""The membership events that `Swim` reports to the application."""

from dataclasses import dataclass

from spegel_gossip.swim.address import Address
from spegel_gossip.swim.member import Member


@dataclass(frozen=True, slots=True)
class MemberJoined:
    """A member joined the cluster, restarted, or came back after it died or left."""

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
    """The local member raised its boot number, the ID of this process run, to `boot`.

    The number must increase with every restart. It is raised if peers remember a higher one, typically
    because the clock was set back.
    """

    boot: int


@dataclass(frozen=True, slots=True)
class UdpBlocked:
    """A member answers over TCP only, so UDP is blocked in at least one direction."""

    member: Member


@dataclass(frozen=True, slots=True)
class ClockDiffers:
    """The measured offset between a member's clock and the local clock changed by 5 seconds or more."""

    member: Member
    seconds: float
    """Seconds by which the member's clock is ahead of the local clock. Negative if it is behind."""


type MembershipEvent = (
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
