"""SWIM message types."""

from __future__ import annotations

from dataclasses import dataclass
from enum import IntEnum

from spegel_gossip.swim.address import Address
from spegel_gossip.swim.claims import Claim

MAX_NOTE_BYTES = 24
"""Maximum size of the application data in a ping or ack (departure 5)."""


class MessageKind(IntEnum):
    """The first field of every datagram message. Values are append-only."""

    PING = 1
    ACK = 2
    NACK = 3
    PING_REQ = 4
    CLAIM = 5


@dataclass(frozen=True, slots=True)
class Ping:
    """A direct probe. The datagram's envelope names the target."""

    seq: int
    incarnation: int
    """The sender's incarnation, so that the receiver can detect a missed claim."""

    note: bytes = b""


@dataclass(frozen=True, slots=True)
class Ack:
    """The reply to the ping with the same `seq`. In a relayed ack, the other fields are the relay's."""

    seq: int
    incarnation: int
    note: bytes = b""
    time_ms: int = 0
    """The sender's Unix time in milliseconds, or 0 if not sent."""


@dataclass(frozen=True, slots=True)
class Nack:
    """A relay's report that the target has not acked. It shows that the prober's network works."""

    seq: int


@dataclass(frozen=True, slots=True)
class PingReq:
    """Asks a relay to ping the target and forward its ack with this `seq`."""

    seq: int
    target: str
    addresses: tuple[Address, ...]
    """The target's addresses, used if the relay does not know the target."""


Message = Ping | Ack | Nack | PingReq | Claim


class PushPullKind(IntEnum):
    """The first field of a push-pull body. Values are append-only."""

    HASHES = 1
    CLAIMS = 2


@dataclass(frozen=True, slots=True)
class BucketHashes:
    """The first request of a push-pull: one hash per bucket of the sender's table."""

    hashes: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class BucketClaims:
    """The sender's claims in the buckets that differ."""

    name: str
    """The sender's name. This is how a joining member learns a seed's name."""

    bucket_count: int
    """Number of buckets in the initiator's table. 0 in the second request."""

    buckets: tuple[int, ...]
    """The buckets that differ."""

    claims: tuple[Claim, ...]
