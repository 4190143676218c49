"""Encodes and decodes claims, the gossiped statements that a member is alive, suspect, dead or has left.

Fields added by a newer release are forwarded unchanged, because a claim may travel between two upgraded
members through a member that runs this release.
"""

import ipaddress
import struct
from functools import lru_cache
from typing import Annotated, Any, Final

import msgpack
import msgspec
from msgspec import Meta, Struct

from spegel_gossip.errors import ConfigError, DecodeError
from spegel_gossip.swim.address import Address
from spegel_gossip.swim.claims import Claim
from spegel_gossip.swim.member import MemberRecord, MemberState
from spegel_gossip.swim.messages import Incarnation
from spegel_gossip.swim.names import MAX_NAME_BYTES, Name, check_text

MAX_TEXT_BYTES: Final = 128
"""Maximum length of a zone or version string. A Kubernetes label value has at most 63 bytes."""
MAX_ADDRESSES: Final = 8
"""Maximum number of addresses per member."""
MAX_AGE: Final = 1 << 32
"""Exclusive upper bound of the encoded number of seconds since a member died or left."""
MAX_APPENDED_FIELDS: Final = 16
MAX_APPENDED_BYTES: Final = 256
"""Maximum total size of the fields that a newer release may add to a member's record.

Up to this size, the unknown fields are forwarded to other members. Above it, they are dropped.
"""
DECODE_FAILURES: Final = (ValueError, TypeError, RecursionError, msgpack.UnpackException, msgspec.DecodeError)
MAX_ITEMS: Final = 64
"""Maximum length of an array or map in a message, including unknown fields."""

CACHED_CLAIMS: Final = 2048
"""Number of decoded membership updates to cache, because gossip delivers each about ten times."""
CACHED_CLAIM_BYTES: Final = 512
"""Maximum encoded size of a membership update that the decoder caches. A typical update has 100 bytes."""
CACHED_ADDRESSES: Final = 4096

_PORT = struct.Struct("!H")
_ADDRESS_SIZES = {6, 18}
_SHORT_ARRAY = 0x90
_SHORT_ARRAY_LIMIT = 16

PackedAddresses = Annotated[tuple[bytes, ...], Meta(min_length=1, max_length=MAX_ADDRESSES)]
_WireVersion = Annotated[int, Meta(ge=0, lt=1 << 16)]


class _WireClaim(Struct, array_like=True):
    name: Name
    incarnation: Incarnation
    state: Annotated[int, Meta(ge=0, lt=1 << 8)]
    boot: Incarnation
    addresses: PackedAddresses
    zone: str
    version: str
    wire_min: _WireVersion
    wire_max: _WireVersion
    accuser: str
    age: Annotated[int, Meta(ge=0, lt=MAX_AGE)]

    def __post_init__(self) -> None:
        check_text(self.name, self.accuser, max_bytes=MAX_NAME_BYTES)
        check_text(self.zone, self.version, max_bytes=MAX_TEXT_BYTES)


CLAIM_FIELDS: Final = len(_WireClaim.__struct_fields__)


def check_record(record: MemberRecord) -> None:
    """Validate the local member's record with the same rules that peers apply when they receive it.

    Raises:
        ConfigError: peers would reject the record.
    """
    try:
        packed = pack_claim(Claim(record, record.boot, MemberState.ALIVE))
        claim_untrusted(array_header(packed.count) + packed.fields(age=0))
    except DecodeError as exc:
        raise ConfigError(
            f"the name, zone, version or addresses of member {record.name!r} are invalid: {exc}"
        ) from exc


class PackedClaim:
    """A membership update (claim) that is encoded once and sent many times.

    The age field (seconds since the member died or left) changes, so it is encoded on each send.
    """

    __slots__ = ("count", "head", "tail")

    def __init__(self, head: bytes, tail: bytes, count: int) -> None:
        self.head = head
        self.tail = tail
        self.count = count
        """Number of msgpack fields in the encoded membership update, including the age field."""

    def fields(self, age: float) -> bytes:
        """Return the membership update's encoded fields, without the msgpack array header.

        `age` is the number of seconds since the member died or left.
        """
        return b"".join((self.head, pack(min(int(age), MAX_AGE - 1)), self.tail))


def pack_claim(claim: Claim) -> PackedClaim:
    record = claim.record
    head = (
        record.name, claim.incarnation, claim.state.value, record.boot,
        [encode_address(address) for address in record.addresses],
        record.zone, record.version, record.wire_min, record.wire_max, claim.accuser,
    )  # fmt: skip
    # Packing one array and stripping its header is three times faster than packing ten fields.
    return PackedClaim(pack(head)[1:], b"".join(record.appended), CLAIM_FIELDS + len(record.appended))


def array_header(count: int) -> bytes:
    """Return the msgpack header of an array of `count` items."""
    if count < _SHORT_ARRAY_LIMIT:
        return bytes((_SHORT_ARRAY | count,))
    return b"\xdc" + count.to_bytes(2, "big") if count < 1 << 16 else b"\xdd" + count.to_bytes(4, "big")


def claim_untrusted(data: bytes) -> Claim | None:
    """Decode a membership update from msgpack. Return None if this release does not know its member state."""
    return _cached_claim(data) if len(data) <= CACHED_CLAIM_BYTES else _parse_claim(data)


def _parse_claim(data: bytes) -> Claim | None:
    try:
        return claim_of_fields(unpack(data))
    except DECODE_FAILURES as exc:
        raise DecodeError(f"malformed membership update: {exc}") from exc


_cached_claim = lru_cache(maxsize=CACHED_CLAIMS)(_parse_claim)


def claim_of_fields(fields: list[object]) -> Claim | None:
    """Like `claim_untrusted`, for fields that are already unpacked. It raises one of `DECODE_FAILURES`."""
    wire = msgspec.convert(fields, _WireClaim, builtin_types=[bytes])
    if wire.state >= len(MemberState):
        return None
    record = MemberRecord(
        name=wire.name,
        boot=wire.boot,
        addresses=tuple(map(address_untrusted, wire.addresses)),
        zone=wire.zone,
        version=wire.version,
        wire_min=wire.wire_min,
        wire_max=wire.wire_max,
        appended=_appended(fields[CLAIM_FIELDS:]),
    )
    return Claim(record, wire.incarnation, MemberState(wire.state), wire.accuser, float(wire.age))


def _appended(fields: list[object]) -> tuple[bytes, ...]:
    try:
        packed = tuple(pack(value) for value in fields[:MAX_APPENDED_FIELDS])
    except ValueError, RecursionError:
        # Some msgpack versions read deeper nesting than they write. Such fields exceed the size limit anyway.
        return ()
    return packed if sum(map(len, packed)) <= MAX_APPENDED_BYTES else ()


@lru_cache(maxsize=CACHED_ADDRESSES)
def encode_address(address: Address) -> bytes:
    return ipaddress.ip_address(address.host).packed + _PORT.pack(address.port)


@lru_cache(maxsize=CACHED_ADDRESSES)
def address_untrusted(packed: bytes) -> Address:
    if len(packed) not in _ADDRESS_SIZES:
        raise DecodeError(
            f"an encoded member address must have 6 bytes (IPv4) or 18 bytes (IPv6), got {len(packed)}"
        )
    (port,) = _PORT.unpack(packed[-_PORT.size :])
    host = ipaddress.ip_address(packed[: -_PORT.size])
    if port == 0 or getattr(host, "ipv4_mapped", None) is not None:
        # An IPv4-mapped address would be a second table key for the same host.
        raise DecodeError(
            f"invalid member address {host} port {port}: port 0 and IPv4-mapped addresses are not allowed"
        )
    return Address(str(host), port)


def pack(value: object) -> bytes:
    packed: bytes = msgpack.packb(value)
    return packed


def unpack(data: bytes) -> Any:  # noqa: ANN401 - the caller converts it to a struct
    return msgpack.unpackb(data, max_array_len=MAX_ITEMS, max_map_len=MAX_ITEMS)
