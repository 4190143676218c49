"""Builds member records and claims with defaults for tests."""

from spegel_gossip.swim.address import Address
from spegel_gossip.swim.claims import Claim
from spegel_gossip.swim.introspection import MemberDetail
from spegel_gossip.swim.member import Member, MemberRecord, MemberState

BOOT = 1_700_000_000_000
"""The boot, and so the first incarnation, of every record made here."""

PORT = 29501


def address_of(name: str) -> Address:
    """Return a member's test address, which is derived from the number at the end of its name."""
    number = int("".join(filter(str.isdigit, name)) or 0)
    return Address(f"10.1.{number >> 8 & 255}.{number & 255}", PORT)


def make_record(
    name: str, *, boot: int = BOOT, address: Address | None = None, zone: str = ""
) -> MemberRecord:
    return MemberRecord(name, boot, (address or address_of(name),), zone)


def make_claim(
    name: str,
    state: MemberState = MemberState.ALIVE,
    *,
    incarnation: int = BOOT,
    accuser: str = "",
    age: float = 0.0,
    record: MemberRecord | None = None,
) -> Claim:
    return Claim(record or make_record(name), incarnation, state, accuser, age)


def make_detail(member: Member, *, state_age: float = 0.0) -> MemberDetail:
    """Describe a member that has never been probed."""
    return MemberDetail(
        member=member,
        address=member.record.addresses[0],
        state_age=state_age,
        round_trip_time=None,
        last_probe_age=None,
        last_ack_age=None,
        accusers=(),
        suspicion_left=None,
        is_udp_blocked=False,
        clock_offset=None,
    )
