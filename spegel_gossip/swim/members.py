"""The membership table, including the local member and members that died or left."""

import random
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from itertools import islice

from spegel_gossip.swim.address import Address
from spegel_gossip.swim.buckets import hash_of_claim
from spegel_gossip.swim.claim_codec import PackedClaim, pack_claim
from spegel_gossip.swim.claims import Claim
from spegel_gossip.swim.member import Member, MemberRecord, MemberState
from spegel_gossip.swim.names import name_hash

OTHER_FAMILY_AFTER = 2
"""Number of consecutive missed acks after which both the IPv4 and IPv6 addresses of a member are tried.

Until then, this node prefers addresses with the same IP version as one of its own advertised addresses.
"""

_ROUND_TRIP_WEIGHT = 0.125  # weight of a new sample in the moving average, as in TCP (RFC 6298)


@dataclass(slots=True)
class Entry:
    """One member's entry in the membership table: its gossiped state and the local probe statistics."""

    member: Member
    since_at: float
    """The monotonic time, in seconds, at which the member entered its current state.

    If a peer reported that the member died or left, this is the time of the event and not of the report.
    """

    address: Address
    """The address used to reach the member.

    If the member advertises several addresses, the source address of its latest datagram is preferred.
    """

    packed: PackedClaim
    """This entry in wire format. Caching it saves 20 ms per table exchange at 5,000 members."""

    claim_hash: int
    """The hash of the entry's state, which peers compare to find differences between their tables."""

    name_hash: int
    """Selects the entry's hash bucket."""

    accuser: str = ""
    note: bytes = b""
    """Application data to attach to the pings and acks that are sent to the member."""

    round_trip_time: float | None = None
    last_probe_at: float | None = None
    last_ack_at: float | None = None
    missed_acks: int = 0
    """Number of consecutive probes without a direct ack, even if an indirect or TCP probe succeeded."""

    is_udp_blocked: bool = False

    clock_offset: float | None = None
    """Seconds that the member's clock is ahead of the local clock, or None if not measured yet."""

    clock_told: float = 0.0
    """The member's clock offset in seconds, as last reported in a `ClockDiffers` event."""

    @property
    def name(self) -> str:
        return self.member.record.name

    @property
    def state(self) -> MemberState:
        return self.member.state

    def claim(self, now: float) -> Claim:
        return Claim(
            self.member.record, self.member.incarnation, self.member.state, self.accuser, self.age(now)
        )

    def age(self, now: float) -> float:
        """Return the seconds since the member died or left, or 0 if it is live."""
        return 0.0 if self.member.is_live else max(0.0, now - self.since_at)

    def acked_directly(self, round_trip_time: float) -> None:
        """Record a direct ack and update the smoothed round-trip time."""
        self.missed_acks, self.is_udp_blocked = 0, False
        old = self.round_trip_time
        self.round_trip_time = (
            round_trip_time if old is None else old + _ROUND_TRIP_WEIGHT * (round_trip_time - old)
        )

    def spoke_from(self, address: Address) -> None:
        """Send future messages to the source address of a datagram, if the member advertises it."""
        if address != self.address and address in self.member.record.addresses:
            self.address = address


class MemberTable:
    """All members by name, with an index of live peers for random sampling.

    The caller must check `is_full` before adding a member.
    """

    def __init__(self, own: Claim, *, max_members: int) -> None:
        self._families = _families(own.record)
        self._max_members = max_members
        member = Member(own.record, own.state, own.incarnation)
        self.own = Entry(
            member, 0.0, own.record.addresses[0], pack_claim(own), hash_of_claim(own), name_hash(own.name)
        )
        self._entries = {own.name: self.own}
        self._live: list[str] = []
        self._live_at: dict[str, int] = {}
        self._ex_members: dict[str, None] = {}
        self._by_address: dict[Address, str] = {}

    def __iter__(self) -> Iterator[Entry]:
        return iter(self._entries.values())

    def __getitem__(self, name: str) -> Entry:
        return self._entries[name]

    def get(self, name: str) -> Entry | None:
        return self._entries.get(name)

    @property
    def n(self) -> int:
        """Number of ALIVE or SUSPECT members, including this one."""
        return 1 + len(self._live)

    def told(self, now: float, *, silent_age: float) -> list[Entry]:
        """Return the entries to share with peers: all but the tombstones of `silent_age` seconds or more."""
        entries = self._entries
        live = [self.own, *(entries[name] for name in self._live)]
        return live + [entry for entry in self.ex_members if now - entry.since_at < silent_age]

    @property
    def ex_members(self) -> list[Entry]:
        """The members that died or left, in the order in which their entries were last updated."""
        return [self._entries[name] for name in self._ex_members]

    def latest_ex_members(self, count: int) -> list[Entry]:
        """Return the `count` members most recently recorded as dead or departed, without a table scan."""
        return [self._entries[name] for name in islice(reversed(self._ex_members), count)]

    @property
    def has_ex_members(self) -> bool:
        return bool(self._ex_members)

    def at_address(self, address: Address) -> Entry | None:
        """Return the live peer with this address."""
        name = self._by_address.get(address)
        return None if name is None else self._entries[name]

    def is_live_other(self, name: str) -> bool:
        return name in self._live_at

    @property
    def is_full(self) -> bool:
        return len(self._entries) >= self._max_members

    def put(self, claim: Claim, now: float) -> Entry:
        """Create or overwrite a member's entry. The caller must check that `claim` is not outdated."""
        entry = self._entries.get(claim.name)
        member = Member(claim.record, claim.state, claim.incarnation)
        since_at = now if member.is_live else now - claim.age
        if entry is None:
            address = self.best_address(claim.record.addresses)
            packed, hashed = pack_claim(claim), hash_of_claim(claim)
            entry = Entry(member, since_at, address, packed, hashed, name_hash(claim.name), claim.accuser)
            self._entries[claim.name] = entry
        else:
            self._unindex(entry)
            if _restarts_state_timer(entry.member, member):
                entry.since_at = since_at
            if entry.member.record.addresses != claim.record.addresses:
                if entry is self.own:
                    self._reselect_addresses(claim.record)
                entry.address = self.best_address(claim.record.addresses)
                entry.is_udp_blocked = False
            entry.member, entry.accuser = member, claim.accuser
            entry.packed, entry.claim_hash = pack_claim(claim), hash_of_claim(claim)
        self._index(entry)
        return entry

    def remove(self, name: str) -> None:
        self._unindex(self._entries.pop(name))

    def sample(
        self, count: int, rng: random.Random, *, excluding: Callable[[Entry], bool] | None = None
    ) -> list[Entry]:
        """Return up to `count` distinct live peers, chosen at random."""
        names = rng.sample(self._live, min(len(self._live), count + 8 if excluding else count))
        chosen = [self._entries[name] for name in names]
        if excluding is not None:
            chosen = [entry for entry in chosen if not excluding(entry)]
        return chosen[:count]

    def try_next_address(self, entry: Entry) -> None:
        """Switch to the member's next address after a missed ack.

        An address family (IPv4 or IPv6) that this node does not advertise is tried only after repeated
        misses, because it is unlikely to work.
        """
        addresses: Sequence[Address] = entry.member.record.addresses
        if entry.member.is_live and entry.missed_acks < OTHER_FAMILY_AFTER:
            addresses = self._reachable(addresses)
        at = addresses.index(entry.address) if entry.address in addresses else -1
        entry.address = addresses[(at + 1) % len(addresses)]

    def best_address(self, addresses: Sequence[Address]) -> Address:
        """Return the first address whose IP version this node also uses, or else the first address."""
        return self._reachable(addresses)[0]

    def _reachable(self, addresses: Sequence[Address]) -> Sequence[Address]:
        return [address for address in addresses if _family(address) in self._families] or addresses

    def _reselect_addresses(self, record: MemberRecord) -> None:
        """Choose each peer's address again, because the local member may have gained or lost IPv4 or IPv6."""
        self._families = _families(record)
        for entry in self._entries.values():
            if _family(entry.address) not in self._families:
                entry.address = self.best_address(entry.member.record.addresses)

    def _index(self, entry: Entry) -> None:
        name = entry.name
        if entry is self.own:
            return
        if not entry.member.is_live:
            self._ex_members[name] = None
            return
        self._live_at[name] = len(self._live)
        self._live.append(name)
        for address in entry.member.record.addresses:
            self._by_address[address] = name

    def _unindex(self, entry: Entry) -> None:
        name = entry.name
        self._ex_members.pop(name, None)
        at = self._live_at.pop(name, None)
        if at is None:
            return
        last = self._live.pop()
        if last != name:
            self._live[at] = last
            self._live_at[last] = at
        for address in entry.member.record.addresses:
            if self._by_address.get(address) == name:
                del self._by_address[address]


def _restarts_state_timer(old: Member, new: Member) -> bool:
    """Return whether an update resets `Entry.since_at`, the time at which a member entered its state.

    It does if the state changed, a live member restarted, or a dead or departed member has a new incarnation.
    """
    if old.state is not new.state:
        return True
    return old.record.boot != new.record.boot if new.is_live else old.incarnation != new.incarnation


def _families(record: MemberRecord) -> set[bool]:
    return {_family(address) for address in record.addresses}


def _family(address: Address) -> bool:
    return ":" in address.host
