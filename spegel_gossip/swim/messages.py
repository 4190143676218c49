"""SWIM message types."""

from __future__ import annotations

from dataclasses import dataclass
from enum import IntEnum

from spegel_gossip.swim.address import Address
from spegel_gossip.swim.claims import Claim

MAX_NOTE_BYTES = 24
"""Maximum size of the application data in a ping or ack."""


class MessageKind(IntEnum):
    """The type tag at the start of every datagram message. Existing values must not change."""

    PING = 1
    ACK = 2
    NACK = 3
    PING_REQ = 4
    CLAIM = 5


@dataclass(frozen=True, slots=True)
class Ping:
    """A direct probe of a member. The target's name is in the enclosing datagram, not in this message."""

    seq: int
    incarnation: int
    """The sender's SWIM incarnation number, which is the version of its membership entry.

    If the recipient has a different version of that entry, the two synchronise their membership tables.
    """

    note: bytes = b""


@dataclass(frozen=True, slots=True)
class Ack:
    """The reply to the ping with the same `seq`.

    If another member relays the ack for an indirect probe, the other fields describe the relaying member.
    """

    seq: int
    incarnation: int
    note: bytes = b""
    time_ms: int = 0
    """The sender's Unix time in milliseconds, or 0 if not sent."""


@dataclass(frozen=True, slots=True)
class Nack:
    """The reply to a `PingReq` whose target has not acked. It shows that the requester's network works."""

    seq: int


@dataclass(frozen=True, slots=True)
class PingReq:
    """Asks another member (the relay) to ping `target`, and to forward the ack with this `seq`."""

    seq: int
    target: str
    addresses: tuple[Address, ...]
    """The target's addresses, for a recipient that does not have the target in its membership table."""


Message = Ping | Ack | Nack | PingReq | Claim


class PushPullKind(IntEnum):
    """The type tag at the start of a membership table exchange body. Existing values must not change."""

    HASHES = 1
    CLAIMS = 2


@dataclass(frozen=True, slots=True)
class BucketHashes:
    """The first message of a push-pull: one hash for each bucket of the sender's table."""

    hashes: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class BucketClaims:
    """The sender's table entries in the buckets that differ between the two tables of a push-pull."""

    name: str
    """The sender's name. A joining member needs it, because it knows only the address that it contacted."""

    bucket_count: int
    """Number of hash buckets into which both members split their membership tables to compare them.

    The member that starts the comparison chooses the number. When that member later sends its own entries
    back, the field is not needed and is 0.
    """

    buckets: tuple[int, ...]
    """The indexes of the buckets whose hashes differ between the two members."""

    claims: tuple[Claim, ...]
