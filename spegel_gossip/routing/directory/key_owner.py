"""Responds to lookups for the keys that the hash ring assigns to this node.

Shortly after a member joins or the ring changes, this node may still be missing records. Its responses then
carry the `is_young` flag: a requester that finds nothing should also ask another ring owner. The extra
request is cheap, so the flag is set whenever records might be missing.
"""

import random
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import Final

from spegel_gossip.interfaces.keys import PackedKey, is_tag, tag_text, token_of
from spegel_gossip.interfaces.routing import PurgeOf
from spegel_gossip.routing.directory.hedged_lookup import view_of
from spegel_gossip.routing.directory.membership import RingChange, RingHistory, Roster
from spegel_gossip.routing.directory.messages import (
    MAX_HOLDERS_ANSWERED,
    MAX_TAG_VERSIONS,
    MAX_VERSION_HOLDERS,
    Advertise,
    KeyResult,
    LookupKey,
    LookupPurpose,
    ReceiptStatus,
    Record,
    RecordKind,
    SwarmState,
    TagVersion,
)
from spegel_gossip.routing.directory.shard import Holder, Shard
from spegel_gossip.swim.names import name_hash

YOUNG_INTERVAL: Final = 30.0
"""Maximum seconds to wait for members to advertise their content after a join or a ring change.

During the wait, this node marks its lookup results as possibly incomplete.
"""

type HolderRecords = Sequence[tuple[Holder, Record]]
type TagRecords = Sequence[tuple[Holder, Record, PackedKey]]

type DescribeSwarm = Callable[[PackedKey, str, float], SwarmState | None]
"""A callback that reports which nodes are downloading a blob.

It takes the blob's key, the requesting node's name and the time.
"""

type OnHolder = Callable[[PackedKey, str, float], None]
"""A callback that receives (key, member name, now) each time a member advertises a blob or tag."""


class KeyOwner:
    def __init__(self, roster: Roster, rings: RingHistory, purge_of: PurgeOf, *, rng: random.Random) -> None:
        self._roster = roster
        self._purge_of = purge_of
        self.shard = Shard(roster.name)
        self._rng = rng
        self._awaited = AwaitedHolders(roster.name, rings)
        self.describe_swarm: DescribeSwarm = lambda *_: None
        """The callback that lists a blob's running downloads for the `explain` command."""
        self.on_holder: OnHolder = lambda _key, _name, _now: None
        """Called when a member advertises a complete blob, so that waiting nodes can download it."""

    def member_alive(self, name: str, boot: int, zone: str, now: float, *, is_new_boot: bool) -> None:
        """Include a live member in lookup results. If it has just started, wait for its advertisements."""
        self.shard.member_alive(name, boot, zone, now)
        if is_new_boot and not self.shard.has_synced(name, boot):
            self._awaited.member_joined(name, now)

    def member_gone(self, name: str, now: float) -> None:
        self.shard.member_gone(name, now)
        self._awaited.member_gone(name)

    def ring_changed(self, change: RingChange, now: float) -> None:
        self._awaited.ring_changed(change.after.epoch)
        self.shard.ring_changed(change, now)

    def advertised(self, sender: str, message: Advertise, now: float) -> ReceiptStatus:
        """Store the records that a member advertises, and return the status for the acknowledgement."""
        status = self.shard.advertised(sender, message, now)
        for record in message.records:
            if record.kind == RecordKind.COMPLETE and self.shard.has_record(sender, record.key):
                self.on_holder(record.key, sender, now)
        if message.end_of_sync is not None and self._roster.boot_of(sender) in {None, message.boot}:
            self._awaited.member_synced(sender, message.end_of_sync.epoch)
        return status

    def answer(
        self,
        queried: LookupKey,
        purpose: int,
        requester: str,
        owners: Sequence[str],
        own: Record | None,
        now: float,
    ) -> KeyResult:
        """Build the lookup result for one key, listing the nodes that have the content.

        `owners` are the key's ring owners. `own` describes this node's copy of the content, if any.

        A node outside `owners` can be queried when the owners do not respond or the ring is changing. Such a
        node lists itself if it has a copy.
        """
        key, is_explained = queried.key, purpose == LookupPurpose.EXPLAIN
        found: HolderRecords = list(self.shard.live_records(key))
        digest, observed_at_ms, purged_at_ms, swarm = None, 0, 0, None
        versions: tuple[TagVersion, ...] = ()
        if is_tag(key):
            if (purge := self._purge_of(tag_text(key))) is not None:
                purged_at_ms = purge.at_ms
            records = _valid_tag_records(found, purged_at_ms)
            versions = _tag_versions(records) if is_explained else ()
            digest, observed_at_ms, found = _newest(records)
        elif is_explained:
            swarm = self.describe_swarm(key, requester, now)
        found = [(holder, record) for holder, record in found if holder.name != requester]
        zone = self._roster.zones.get(requester, "")
        complete = [holder for holder, record in found if record.kind == RecordKind.COMPLETE]
        answer = KeyResult(
            is_young=self.is_young(key, now),
            has_same_view=self._roster.name in owners and view_of(owners) == queried.view,
            holders=self._sample_holders(complete, zone),
            omitted=max(0, len(complete) - MAX_HOLDERS_ANSWERED),
            size=max((record.size for _, record in found), default=0),
            digest=digest,
            observed_at_ms=observed_at_ms,
            versions=versions,
            purged_at_ms=purged_at_ms if is_explained else 0,
            swarm=swarm,
        )
        if own is None or self._roster.name in owners:
            return answer
        if own.digest is not None and own.observed_at_ms < answer.observed_at_ms:
            return answer
        return replace(
            answer,
            holders=(name_hash(self._roster.name), *answer.holders[: MAX_HOLDERS_ANSWERED - 1]),
            size=own.size,
            digest=own.digest,
            observed_at_ms=own.observed_at_ms,
        )

    def is_young(self, key: PackedKey, now: float) -> bool:
        return self._awaited.is_young(token_of(key), now)

    def _sample_holders(self, holders: Sequence[Holder], zone: str) -> tuple[int, ...]:
        """Return the hashed names of a random sample of `holders`, those in `zone` first."""
        # Sample at random, so that a thousand requesters do not all get the same 64 holders.
        names = self._sample([holder.name for holder in holders if holder.zone == zone], MAX_HOLDERS_ANSWERED)
        far = [holder.name for holder in holders if holder.zone != zone]
        names += self._sample(far, MAX_HOLDERS_ANSWERED - len(names))
        return tuple(name_hash(name) for name in names)

    def _sample(self, names: list[str], count: int) -> list[str]:
        return self._rng.sample(names, min(count, len(names)))


@dataclass(slots=True)
class _Awaited:
    """A newly joined member that may not have finished telling this node which content it has."""

    until: float
    synced_epoch: int | None = None
    """The version of the hash ring for which the member has sent all of its records, or None."""


class AwaitedHolders:
    """Tracks the new members that have not finished advertising their content to this node."""

    def __init__(self, name: str, rings: RingHistory) -> None:
        self._name = name
        self._rings = rings
        self._unsynced: dict[str, _Awaited] = {}
        self._epoch = 0

    def member_joined(self, name: str, now: float) -> None:
        self._unsynced.pop(name, None)
        self._unsynced[name] = _Awaited(now + YOUNG_INTERVAL)

    def member_synced(self, name: str, epoch: int) -> None:
        """Record that a member has sent all of its records for version `epoch` of the hash ring.

        The ring determines which records a member sends here. The wait for the member therefore ends only
        when both nodes have the same ring version.
        """
        awaited = self._unsynced.get(name)
        if awaited is not None:
            awaited.synced_epoch = epoch
            self._drop_synced()

    def member_gone(self, name: str) -> None:
        self._unsynced.pop(name, None)

    def ring_changed(self, epoch: int) -> None:
        """Record the ring's new version, and stop waiting for members that sent all their records for it."""
        self._epoch = epoch
        self._drop_synced()

    def is_young(self, token: int, now: float) -> bool:
        """Return whether this node may still be missing records for the key at ring position `token`."""
        while self._unsynced:
            # Entries are in join order, so the first one expires first.
            name, awaited = next(iter(self._unsynced.items()))
            if awaited.until > now:
                return True
            del self._unsynced[name]
        return self._rings.has_gained(self._name, token, now - YOUNG_INTERVAL)

    def _drop_synced(self) -> None:
        for name in [name for name, awaited in self._unsynced.items() if awaited.synced_epoch == self._epoch]:
            del self._unsynced[name]


def _valid_tag_records(found: HolderRecords, purged_at_ms: int) -> TagRecords:
    """Return a tag's records, except purged ones."""
    return [
        (holder, record, record.digest)
        for holder, record in found
        if record.digest is not None
        and record.kind == RecordKind.COMPLETE
        and (record.observed_at_ms > purged_at_ms or not purged_at_ms)
    ]


def _tag_versions(records: TagRecords) -> tuple[TagVersion, ...]:
    """Return the digests that nodes advertise for a tag, newest first and at most `MAX_TAG_VERSIONS`."""
    by_digest: dict[PackedKey, list[tuple[int, str]]] = {}
    for holder, record, digest in records:
        by_digest.setdefault(digest, []).append((record.observed_at_ms, holder.name))
    versions = [
        TagVersion(
            digest,
            max(reports)[0],
            tuple(name_hash(name) for _, name in sorted(reports, reverse=True)[:MAX_VERSION_HOLDERS]),
        )
        for digest, reports in by_digest.items()
    ]
    versions.sort(key=lambda version: (-version.observed_at_ms, version.digest))
    return tuple(versions[:MAX_TAG_VERSIONS])


def _newest(records: TagRecords) -> tuple[PackedKey | None, int, HolderRecords]:
    """Return a tag's newest digest, its timestamp in Unix ms, and the records that have that digest.

    Ties go to the digest that the most nodes report and then to the smaller digest, so that every node
    computes the same result.
    """
    if not records:
        return None, 0, []
    observed_at_ms = max(record.observed_at_ms for _, record, _ in records)
    votes = Counter(digest for _, record, digest in records if record.observed_at_ms == observed_at_ms)
    newest = min(votes, key=lambda digest: (-votes[digest], digest))
    return (
        newest,
        observed_at_ms,
        [(holder, record) for holder, record, digest in records if digest == newest],
    )
