"""The directory's state machine: advertises local content, stores peers' records and answers lookups.

It does no I/O. The caller passes in messages and the current time, and sends the resulting messages. The
caller also builds each new hash ring, so that it can do this slow step in a worker thread.
"""

import random
from collections.abc import Mapping
from typing import Final

from spegel_gossip.interfaces.keys import PackedKey, token_of
from spegel_gossip.interfaces.routing import PurgeOf
from spegel_gossip.ring.ring import Ring
from spegel_gossip.routing.directory.advertisement import SPREAD_INTERVAL, Advertisement
from spegel_gossip.routing.directory.codec import decode_untrusted, encode, encode_response_within
from spegel_gossip.routing.directory.hedged_lookup import view_of
from spegel_gossip.routing.directory.key_owner import DescribeSwarm, KeyOwner, OnHolder
from spegel_gossip.routing.directory.membership import RING_CHANGE_INTERVAL, RingChange, RingHistory, Roster
from spegel_gossip.routing.directory.messages import (
    Advertise,
    EngineCounts,
    KeyResult,
    LookupKey,
    LookupPurpose,
    LookupRequest,
    LookupResponse,
    Outgoing,
    Receipt,
    Record,
    RecordKind,
    Resync,
    decode_note_untrusted,
)
from spegel_gossip.util.bounded import BoundedTable

MAX_DEFERRED: Final = 1_024
"""Maximum number of blobs whose advertisement can be delayed.

At the limit, the oldest is advertised at once.
"""


class Directory:
    """One member's part of the distributed table that maps digests and tags to the nodes that hold them.

    Any call that changes state may make `next_timer_at` earlier, so wake the timer loop afterwards.
    """

    def __init__(
        self,
        name: str,
        boot: int,
        zone: str,
        *,
        max_datagram: int,
        rng: random.Random,
        spread_interval: float = SPREAD_INTERVAL,
        purge_of: PurgeOf = lambda _tag: None,
    ) -> None:
        self.name = name
        self._max_datagram = max_datagram
        self._roster = Roster(name, boot, zone)
        self._advertisement = Advertisement(
            name, boot, max_datagram=max_datagram, rng=rng, spread_interval=spread_interval
        )
        self._deferred: BoundedTable[PackedKey, float] = BoundedTable(MAX_DEFERRED)
        self._rings = RingHistory()
        self._key_owner = KeyOwner(self._roster, self._rings, purge_of, rng=rng)
        self._shard = self._key_owner.shard
        self._ring = Ring()
        self._ring_change_at: float | None = None
        self._ring_changed_at = -RING_CHANGE_INTERVAL
        self._outbox: list[Outgoing] = []
        self._responses: list[tuple[str, int, KeyResult]] = []
        self._next_id = rng.getrandbits(32)
        self._resyncs_requested = 0

    def start(self, now: float) -> None:
        """Initialize the hash ring with the local node as its only member."""
        self._shard.member_alive(self.name, self._roster.own_boot, self.members[self.name], now)
        self.change_ring(Ring.of(self.members), now)
        # Let the first ring change apply at once. Until then every remote key looks like a miss.
        self._ring_changed_at = now - RING_CHANGE_INTERVAL

    def boot_raised(self, boot: int, now: float) -> None:
        """Handle an increase of this node's boot ID by advertising all local content again."""
        self._roster.raise_boot(boot)
        self._shard.member_alive(self.name, boot, self.members[self.name], now)
        self._advertisement.boot_raised(boot, now)

    # Membership.

    def member_alive(self, name: str, boot: int, zone: str, now: float) -> None:
        """Add a live member, or record that it restarted or changed zone. Idempotent."""
        if name == self.name:
            return
        is_new_boot, changes_ring = self._roster.put(name, boot, zone)
        self._key_owner.member_alive(name, boot, zone, now, is_new_boot=is_new_boot)
        if changes_ring:
            self._schedule_ring_change(now)

    def member_gone(self, name: str, now: float) -> None:
        """Remove a member that died or left, and exclude it from lookup results."""
        if not self._roster.remove(name):
            return
        self._key_owner.member_gone(name, now)
        self._schedule_ring_change(now)

    @property
    def members(self) -> Mapping[str, str]:
        """Maps the name of each live member, including the local node, to its zone. Not a copy."""
        return self._roster.zones

    @property
    def ring(self) -> Ring:
        """The current consistent-hash ring. Callers must not modify it."""
        return self._ring

    def ring_change_at(self) -> float | None:
        """Return the monotonic time at which to rebuild the hash ring, or None if it is up to date."""
        return self._ring_change_at

    def change_to(self, ring: Ring) -> RingChange:
        """Return the `RingChange` from the current hash ring to `ring`, to be passed to `apply`."""
        keys = [*self._advertisement.records, *self._shard.keys]
        return RingChange(self._ring, ring, keys)

    def apply(self, change: RingChange, now: float) -> None:
        """Switch to the new hash ring in `change`.

        If the membership changed while that ring was being built, schedule another rebuild.
        """
        before = change.before.zones
        self._rings.replaced(change.before, now)
        self._ring = change.after
        self._key_owner.ring_changed(change, now)
        self._advertisement.ring_changed(change, now)
        self._advertisement.restarted([name for name in self._roster.take_restarted() if name in before], now)
        self._ring_changed_at = now
        self._ring_change_at = None
        if self._ring.zones != self.members:
            self._schedule_ring_change(now)

    def change_ring(self, ring: Ring, now: float) -> None:
        """Prepare and apply a ring change in one step."""
        self.apply(self.change_to(ring), now)

    # Holder.

    def put(
        self,
        key: PackedKey,
        now: float,
        *,
        size: int = 0,
        digest: PackedKey | None = None,
        observed_at_ms: int = 0,
    ) -> None:
        """Advertise that this node has a blob or tag.

        For a tag, also pass its digest and the Unix time at which the upstream registry returned that digest.
        """
        send_at = max(now, self._deferred.pop(key, now))
        self._advertisement.put(key, send_at, size=size, digest=digest, observed_at_ms=observed_at_ms)

    def defer(self, key: PackedKey, until: float) -> None:
        """Delay the advertisement of a blob that is about to arrive, because a herd keeps its owners busy."""
        self._deferred[key] = until

    def withdraw(self, key: PackedKey, now: float) -> None:
        self._advertisement.withdraw(key, now)

    def has_advertised(self, key: PackedKey) -> bool:
        """Return whether this node advertises that it has the blob or tag `key`."""
        return self.advertised(key) is not None

    def advertised(self, key: PackedKey) -> Record | None:
        return self._advertisement.held_record(key)

    def counts(self) -> EngineCounts:
        sent = self._advertisement
        refused = self._shard.refused + sent.refused
        return EngineCounts(self._shard.counts(), sent.held, sent.moved, refused, self._resyncs_requested)

    # Requester.

    def owners(self, key: PackedKey) -> tuple[str, ...]:
        """Return the members that the ring makes responsible for a key, in order of preference."""
        return self._ring.preference_list(token_of(key))

    def live_owners(self, key: PackedKey) -> tuple[str, ...]:
        """Return a key's ring owners, without those that died after the ring was built."""
        return tuple(name for name in self.owners(key) if name in self.members)

    def former_owner(self, key: PackedKey, now: float) -> str | None:
        """Return the member that owned `key` on the hash ring a minute ago, skipping dead members.

        Nodes agree on this member even while a membership change makes them disagree on the current owner.
        """
        return next(
            (name for name in self._rings.owners_a_minute_ago(key, now) if name in self.members), None
        )

    def lookup_request(self, key: PackedKey, purpose: LookupPurpose) -> tuple[int, bytes]:
        """Return the message ID and the encoded bytes of a new lookup request for `key`."""
        queried = LookupKey(key, view_of(self.owners(key)))
        self._next_id += 1
        return self._next_id, encode(LookupRequest(self._next_id, purpose, (queried,)))

    def lookup_locally(
        self, key: PackedKey, now: float, purpose: LookupPurpose = LookupPurpose.READ
    ) -> KeyResult:
        """Answer a lookup from the records stored on this node, without sending a request."""
        queried = LookupKey(key, view_of(self.owners(key)))
        return self._answer_key(queried, purpose, self.name, now)

    def holders_of(self, key: PackedKey) -> list[str]:
        """Return the live members that have a blob, according to this node's records."""
        records = self._shard.live_records(key)
        names = [holder.name for holder, record in records if record.kind == RecordKind.COMPLETE]
        own = [self.name] if self.has_advertised(key) else []
        return [name for name in dict.fromkeys(own + names) if name in self.members]

    def is_young(self, key: PackedKey, now: float) -> bool:
        return self._key_owner.is_young(key, now)

    def attach_swarm(self, describe: DescribeSwarm, on_holder: OnHolder) -> None:
        """Register the callbacks of the swarm, the component that coordinates blob downloads."""
        self._key_owner.describe_swarm, self._key_owner.on_holder = describe, on_holder

    def name_of(self, hashed: int) -> str | None:
        return self._roster.name_of(hashed)

    # Input, timers and output.

    def receive(self, data: bytes, sender: str, now: float) -> bytes | None:
        """Process a member's message and return the reply, if any.

        Raises:
            DecodeError: the message is malformed.
        """
        message = decode_untrusted(data)
        match message:
            case None:
                pass
            case Advertise():
                return encode(Receipt(message.id, self._key_owner.advertised(sender, message, now)))
            case Receipt(id_, status):
                self._advertisement.acknowledged(sender, id_, status, now)
            case Resync(_, boot):
                if boot == self._roster.own_boot:
                    self._advertisement.resync(sender, now)
            case LookupRequest():
                return self._answer(message, sender, now)
            case LookupResponse(id_, _, answers):
                self._responses += [(sender, id_, answer) for answer in answers[:1]]
        return None

    def receive_note(self, sender: str, data: bytes) -> bool:
        """Request a resync and return True if a ping's note differs from the sender's stored records."""
        summary = decode_note_untrusted(data, self._ring.epoch)
        boot = self._roster.boot_of(sender)
        if summary is None or boot is None or summary == self._shard.summary_of(sender, boot):
            return False
        self._resyncs_requested += 1
        self._next_id += 1
        self._outbox.append(
            Outgoing(sender, self._next_id, encode(Resync(self._next_id, boot)), by_stream=False)
        )
        return True

    def failed(self, to: str, id_: int, now: float) -> None:
        self._advertisement.failed(to, id_, now)

    def next_timer_at(self) -> float | None:
        """Return the monotonic time at which to call `handle_timer` next, or None if no timer is set."""
        timers = self._advertisement.next_timer_at(), self._shard.next_timer_at()
        return min((at for at in timers if at is not None), default=None)

    def handle_timer(self, now: float) -> None:
        self._shard.handle_timer(now)
        for advert in self._advertisement.handle_timer(now):
            if advert.owner == self.name:
                status = self._key_owner.advertised(self.name, advert.message, now)
                self._advertisement.acknowledged(self.name, advert.message.id, status, now)
            else:
                body = encode(advert.message)
                self._outbox.append(Outgoing(advert.owner, advert.message.id, body, advert.by_stream))

    def messages_to_send(self) -> list[Outgoing]:
        """Drain the queue of outgoing messages."""
        outbox, self._outbox = self._outbox, []
        return outbox

    def responses_received(self) -> list[tuple[str, int, KeyResult]]:
        """Return and clear the responses to this node's lookups: the responder, request ID and result."""
        responses, self._responses = self._responses, []
        return responses

    def notes_to_set(self) -> list[tuple[str, bytes]]:
        """Return the changed payloads to piggyback on SWIM pings. See `Advertisement.notes`."""
        return self._advertisement.notes()

    def _answer(self, request: LookupRequest, requester: str, now: float) -> bytes:
        answers = tuple(
            self._answer_key(queried, request.purpose, requester, now) for queried in request.keys
        )
        return encode_response_within(
            LookupResponse(request.id, self._ring.epoch, answers), self._max_datagram
        )

    def _answer_key(self, queried: LookupKey, purpose: int, requester: str, now: float) -> KeyResult:
        own = None if requester == self.name else self._advertisement.held_record(queried.key)
        return self._key_owner.answer(queried, purpose, requester, self.owners(queried.key), own, now)

    def _schedule_ring_change(self, now: float) -> None:
        if self._ring_change_at is None:
            self._ring_change_at = max(now, self._ring_changed_at + RING_CHANGE_INTERVAL)
