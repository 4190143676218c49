"""Encodes and decodes SWIM datagrams.

A datagram body is a sequence of msgpack arrays, one per message, each starting with its kind. Kinds and
fields are append-only, and unknown ones are skipped, because two releases share a cluster during a rolling
update.
"""

from collections.abc import Iterator
from typing import Final

import msgpack
import msgspec

from spegel_gossip.errors import DecodeError
from spegel_gossip.swim.claim_codec import (
    DECODE_FAILURES,
    MAX_ITEMS,
    PackedAddresses,
    PackedClaim,
    address_untrusted,
    array_header,
    claim_of_fields,
    claim_untrusted,
    encode_address,
    pack,
    pack_claim,
    unpack,
)
from spegel_gossip.swim.claims import Claim
from spegel_gossip.swim.messages import Ack, Message, MessageKind, Nack, Ping, PingReq, Seq
from spegel_gossip.swim.names import MAX_NAME_BYTES, Name, check_text

MAX_BODY_BYTES: Final = 65_507
"""Maximum size of a UDP payload."""
MAX_MESSAGES: Final = 512
"""Number of messages at which a received datagram is rejected as too long."""


class _WirePingReq(msgspec.Struct, array_like=True, tag=MessageKind.PING_REQ.value):
    seq: Seq
    target: Name
    addresses: PackedAddresses

    def __post_init__(self) -> None:
        check_text(self.target, max_bytes=MAX_NAME_BYTES)


_PROBE_DECODER: msgspec.msgpack.Decoder[Ping | Ack | Nack] = msgspec.msgpack.Decoder(Ping | Ack | Nack)
_PING_REQ_DECODER = msgspec.msgpack.Decoder(_WirePingReq)
_CLAIM_KIND = pack(MessageKind.CLAIM.value)
_SHORT_ARRAY, _SHORT_ARRAY_LIMIT = 0x90, 0xA0


def encode(message: Message) -> bytes:
    match message:
        case Ping(seq, incarnation, note):
            return pack([MessageKind.PING.value, seq, incarnation, note])
        case Ack(seq, incarnation, note, 0):
            return pack([MessageKind.ACK.value, seq, incarnation, note])
        case Ack(seq, incarnation, note, time_ms):
            return pack([MessageKind.ACK.value, seq, incarnation, note, time_ms])
        case Nack(seq):
            return pack([MessageKind.NACK.value, seq])
        case PingReq(seq, target, addresses):
            return pack(
                [MessageKind.PING_REQ.value, seq, target, [encode_address(address) for address in addresses]]
            )
        case Claim():
            return encode_packed_claim(pack_claim(message), message.age)


def encode_packed_claim(claim: PackedClaim, age: float) -> bytes:
    """Build a datagram message from a pre-encoded membership update.

    If the update says that a member died or left, `age` is the number of seconds since that happened.
    """
    return array_header(1 + claim.count) + _CLAIM_KIND + claim.fields(age)


def decode_datagram_untrusted(data: bytes) -> Iterator[Message]:
    """Yield the messages in a datagram, skipping unknown kinds.

    Raises:
        DecodeError: the input is malformed. Messages before the error have already been yielded.
    """
    if not data or len(data) > MAX_BODY_BYTES:
        raise DecodeError(f"a gossip datagram body must have 1 to {MAX_BODY_BYTES} bytes, got {len(data)}")
    unpacker = msgpack.Unpacker(
        max_buffer_size=MAX_BODY_BYTES, max_array_len=MAX_ITEMS, max_map_len=MAX_ITEMS
    )
    unpacker.feed(data)
    end = 0
    for _ in range(MAX_MESSAGES):
        start = end
        try:
            unpacker.skip()
        except msgpack.exceptions.OutOfData:
            if end != len(data):
                raise DecodeError("the gossip datagram ends in the middle of a message") from None
            return
        except DECODE_FAILURES as exc:
            raise DecodeError(f"malformed gossip datagram: {exc}") from exc
        end = unpacker.tell()
        message = _message_untrusted(data[start:end])
        if message is not None:
            yield message
    raise DecodeError(f"too many messages in a gossip datagram: expected fewer than {MAX_MESSAGES}")


def _message_untrusted(data: bytes) -> Message | None:
    if _SHORT_ARRAY < data[0] < _SHORT_ARRAY_LIMIT and data[1] == MessageKind.CLAIM:
        # Gossip delivers many copies of each claim, so use the cached decoder.
        return claim_untrusted(array_header((data[0] & 0x0F) - 1) + data[2:])
    try:
        match unpack(data):
            case [MessageKind.PING | MessageKind.ACK | MessageKind.NACK, *_]:
                return _PROBE_DECODER.decode(data)
            case [MessageKind.PING_REQ, *_]:
                wire = _PING_REQ_DECODER.decode(data)
                return PingReq(wire.seq, wire.target, tuple(map(address_untrusted, wire.addresses)))
            case [MessageKind.CLAIM, *fields]:
                return claim_of_fields(fields)
            case list([_, *_]):
                return None
            case _:
                raise DecodeError("a gossip message must be an array that starts with its kind")
    except DECODE_FAILURES as exc:
        raise DecodeError(f"malformed gossip message: {exc}") from exc
