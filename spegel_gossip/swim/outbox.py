"""Queues the SWIM protocol's output (datagrams, TCP requests and events) for the I/O layer."""

from dataclasses import dataclass, field

from spegel_gossip.swim.address import Address
from spegel_gossip.swim.events import MembershipEvent

MAX_DATAGRAMS = 8192
"""Capacity of the datagram queue. Overflow is dropped, like any other packet loss."""


@dataclass(frozen=True, slots=True)
class Datagram:
    """A datagram body to send."""

    data: bytes
    to: Address
    target: str
    """The recipient's name. Any other member that receives the datagram drops it."""


@dataclass(frozen=True, slots=True)
class PushPull:
    """Instructs the I/O layer to exchange membership tables with a peer over TCP.

    The I/O layer posts the result of `Swim.push_pull_hashes` to the peer, and passes the response to
    `Swim.push_pull_claims`. If that returns a body, the I/O layer posts it too. It must always finish by
    calling `Swim.push_pull_done` or `Swim.push_pull_failed`.
    """

    peer: str
    """The peer's name. Empty when joining through a seed address, where the name is not known yet."""

    addresses: tuple[Address, ...]


@dataclass(frozen=True, slots=True)
class TcpPing:
    """Instructs the I/O layer to ping a member over TCP, because a UDP ping got no ack.

    The I/O layer reports success with `Swim.tcp_ping_answered`. Failure need not be reported.
    """

    peer: str
    addresses: tuple[Address, ...]
    seq: int


type Stream = PushPull | TcpPing


@dataclass(slots=True)
class Outbox:
    _datagrams: list[Datagram] = field(default_factory=list)
    _streams: list[Stream] = field(default_factory=list)
    _events: list[MembershipEvent] = field(default_factory=list)

    def send(self, datagram: Datagram) -> None:
        if len(self._datagrams) < MAX_DATAGRAMS:
            self._datagrams.append(datagram)

    def open(self, stream: Stream) -> None:
        """Queue a TCP exchange for the I/O layer to start. The caller must limit the number of exchanges."""
        self._streams.append(stream)

    def tell(self, event: MembershipEvent) -> None:
        self._events.append(event)

    def take_datagrams(self) -> list[Datagram]:
        taken, self._datagrams = self._datagrams, []
        return taken

    def take_streams(self) -> list[Stream]:
        taken, self._streams = self._streams, []
        return taken

    def take_events(self) -> list[MembershipEvent]:
        taken, self._events = self._events, []
        return taken
