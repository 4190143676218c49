"""Builds outgoing datagrams."""

from collections.abc import Sequence

from spegel_gossip.swim import codec
from spegel_gossip.swim.address import Address
from spegel_gossip.swim.claims import Claim
from spegel_gossip.swim.config import SwimConfig
from spegel_gossip.swim.dissemination import transmit_limit
from spegel_gossip.swim.introspection import SwimCounters
from spegel_gossip.swim.member import MemberState
from spegel_gossip.swim.messages import SEQ_LIMIT, TIME_LIMIT, Ack, Message, Ping
from spegel_gossip.swim.outbox import Datagram, Outbox
from spegel_gossip.swim.view import View


class Courier:
    """Sends SWIM messages, and fills the rest of each datagram with queued membership updates."""

    def __init__(self, view: View, config: SwimConfig, outbox: Outbox, counters: SwimCounters) -> None:
        self._view = view
        self._config = config
        self._outbox = outbox
        self._counters = counters
        self._seq = 0
        self.clock_ahead: float | None = None
        """Seconds to add to a monotonic time to get Unix time. None until `Swim.set_clock` is called."""

    def ping(self, target: str, *, to: Address, now: float) -> int:
        """Send a ping and return its sequence number."""
        self._seq = (self._seq + 1) % SEQ_LIMIT
        ping = Ping(self._seq, self._view.own.member.incarnation, self._note_for(target))
        self.send(ping, to=to, target=target, now=now)
        return self._seq

    def ack(self, seq: int, *, to: Address, target: str, now: float) -> None:
        """Send an ack that carries the local wall-clock time, so that the peer can measure clock skew."""
        time_ms = 0 if self.clock_ahead is None else max(0, round(1000 * (now + self.clock_ahead)))
        own = self._view.own.member
        ack = Ack(seq, own.incarnation, self._note_for(target), time_ms % TIME_LIMIT)
        self.send(ack, to=to, target=target, now=now)

    def send(self, message: Message | None, *, to: Address, target: str, now: float) -> None:
        """Send a message, and fill the rest of the datagram with queued membership updates.

        If `message` is None, only the updates are sent. An empty datagram is never sent.
        """
        parts = [] if message is None else [codec.encode(message)]
        room = self._config.max_datagram_bytes - sum(map(len, parts))
        priority = self._priority_claim(target, now)
        if priority is not None and len(priority) <= room:
            parts.append(priority)
            room -= len(priority)
        limit = transmit_limit(self._config.transmit_multiplier, self._view.table.n)
        claims = self._view.queue.take(room, limit=limit, omit=target if priority is not None else "")
        self._counters.claims_sent += len(claims)
        parts.extend(claims)
        self._queue_datagram(parts, to=to, target=target)

    def _queue_datagram(self, parts: list[bytes], *, to: Address, target: str) -> None:
        if not parts:
            return
        data = b"".join(parts)
        self._counters.datagrams_sent += 1
        self._counters.datagram_bytes_sent += len(data)
        self._outbox.send(Datagram(data, to, target))

    def correct(self, claims: Sequence[Claim], *, to: Address, target: str) -> None:
        """Send newer membership updates to a member that gossiped outdated ones, in at most one datagram."""
        room = self._config.max_datagram_bytes
        parts: list[bytes] = []
        for claim in claims:
            data = codec.encode(claim)
            if len(data) <= room:
                parts.append(data)
                room -= len(data)
        self._queue_datagram(parts, to=to, target=target)

    def _note_for(self, name: str) -> bytes:
        entry = self._view.table.get(name)
        return b"" if entry is None else entry.note

    def _priority_claim(self, target: str, now: float) -> bytes | None:
        """Return the encoded membership update to put first in a datagram to `target`, or None.

        If this node lists `target` as suspect, dead or departed, the update tells `target` so. It can then
        announce at once that it is alive (Lifeguard's buddy system). The update is sent however old it is, so
        that the cluster merges again after a network partition.

        If this node has left the cluster, the update announces that instead, unless the announcement is still
        in the gossip queue.
        """
        own = self._view.own
        if own.state is MemberState.LEFT and own.name not in self._view.queue:
            return codec.encode_packed_claim(own.packed, own.age(now))
        entry = self._view.table.get(target)
        if entry is None or entry.state is MemberState.ALIVE or not self._config.has_buddy_system:
            return None
        return codec.encode_packed_claim(entry.packed, entry.age(now))
