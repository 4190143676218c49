"""Decodes incoming SWIM datagrams and dispatches their messages."""

from spegel_gossip.swim import codec
from spegel_gossip.swim.address import Address
from spegel_gossip.swim.claims import Claim
from spegel_gossip.swim.courier import Courier
from spegel_gossip.swim.events import NoteReceived
from spegel_gossip.swim.exchanges import Exchanges
from spegel_gossip.swim.member import MemberState
from spegel_gossip.swim.messages import Ack, Message, Nack, Ping, PingReq
from spegel_gossip.swim.outbox import Outbox
from spegel_gossip.swim.prober import Prober
from spegel_gossip.swim.relays import Relays
from spegel_gossip.swim.view import View


class Receiver:
    def __init__(
        self, view: View, courier: Courier, prober: Prober, relays: Relays, exchanges: Exchanges,
        outbox: Outbox,
    ) -> None:  # fmt: skip
        self._view = view
        self._courier = courier
        self._prober = prober
        self._relays = relays
        self._exchanges = exchanges
        self._outbox = outbox

    def receive(self, data: bytes, sender: Address, sender_name: str, now: float) -> None:
        """Decode a datagram body and dispatch its messages.

        If the body is malformed, the messages before the error are dispatched before `DecodeError` is raised.
        """
        entry = self._view.table.get(sender_name)
        if entry is not None:
            entry.spoke_from(sender)
        messages: list[Message] = []
        try:
            messages.extend(codec.decode_datagram_untrusted(data))
        finally:
            # Process claims first, so that the ack can carry our refutation and a new sender is known before
            # we reply.
            replies = [self._view.hear(claim, now) for claim in messages if isinstance(claim, Claim)]
            corrections = [claim for claim in replies if claim is not None]
            self._courier.correct(corrections, to=sender, target=sender_name)
            for message in messages:
                self._dispatch(message, sender, sender_name, now)

    def receive_from_namesake(self, data: bytes, now: float) -> None:
        """Handle a datagram whose sender has the same name as this node, to detect a name conflict."""
        for message in codec.decode_datagram_untrusted(data):
            if isinstance(message, Claim):
                self._view.hear_namesake(message, now)

    def _dispatch(self, message: Message, sender: Address, sender_name: str, now: float) -> None:
        match message:
            case Ping(seq, incarnation, note):
                self._handle_direct_contact(sender_name, incarnation, note, sender, now)
                self._courier.ack(seq, to=sender, target=sender_name, now=now)
            case Ack(seq, incarnation, note, time_ms):
                self._handle_direct_contact(sender_name, incarnation, note, sender, now)
                self._prober.acked(seq, sender_name, time_ms, now)
                self._relays.acked(seq, sender_name, now)
            case Nack(seq):
                self._prober.nacked(seq)
            case PingReq():
                self._relays.asked(message, sender_name, sender, now)
            case Claim():
                pass  # claims were processed first

    def _handle_direct_contact(
        self, name: str, incarnation: int, note: bytes, address: Address, now: float
    ) -> None:
        entry = self._view.table.get(name)
        if entry is None or entry.state is MemberState.DEAD or entry.member.incarnation != incarnation:
            # Our entry for the sender is out of date, so other entries may be too.
            self._exchanges.meet(name, address, now)
        if note and self._view.table.is_live_other(name):
            self._outbox.tell(NoteReceived(name, note))
