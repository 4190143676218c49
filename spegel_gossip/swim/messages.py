"""SWIM message types."""

from dataclasses import dataclass
from enum import IntEnum
from typing import Annotated, Final

from msgspec import Meta, Struct

from spegel_gossip.swim.address import Address
from spegel_gossip.swim.claims import INCARNATION_LIMIT, Claim

MAX_NOTE_BYTES = 24
"""Maximum size of the application data in a ping or ack."""
SEQ_LIMIT: Final = 1 << 32
"""Ping sequence numbers wrap around at this value."""
TIME_LIMIT: Final = 1 << 53
"""Upper bound of millisecond timestamps. A float represents every smaller integer exactly."""

Seq = Annotated[int, Meta(ge=0, lt=SEQ_LIMIT)]
Incarnation = Annotated[int, Meta(ge=0, lt=INCARNATION_LIMIT)]
_Note = Annotated[bytes, Meta(max_length=MAX_NOTE_BYTES)]


class MessageKind(IntEnum):
    """The type tag at the start of every datagram message. Existing values must not change."""

    PING = 1
    ACK = 2
    NACK = 3
    PING_REQ = 4
    CLAIM = 5


class Ping(Struct, array_like=True, frozen=True, tag=MessageKind.PING.value):
    """A direct probe of a member. The target's name is in the enclosing datagram, not in this message."""

    seq: Seq
    incarnation: Incarnation
    """The sender's SWIM incarnation number, which is the version of its membership entry.

    If the recipient has a different version of that entry, the two synchronise their membership tables.
    """

    note: _Note = b""


class Ack(Struct, array_like=True, frozen=True, tag=MessageKind.ACK.value):
    """The reply to the ping with the same `seq`.

    If another member relays the ack for an indirect probe, the other fields describe the relaying member.
    """

    seq: Seq
    incarnation: Incarnation
    note: _Note = b""
    time_ms: Annotated[int, Meta(ge=0, lt=TIME_LIMIT)] = 0
    """The sender's Unix time in milliseconds, or 0 if not sent."""


class Nack(Struct, array_like=True, frozen=True, tag=MessageKind.NACK.value):
    """The reply to a `PingReq` whose target has not acked. It shows that the requester's network works."""

    seq: Seq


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
