"""One member as an owner: what it answers of a key, and whether its "nobody" counts.

An owner is young for a key while holders may exist who have not told it: those who
joined and have not closed their telling, and all of them where the ring gave it the
key a moment ago. Only a few seconds matter, and being young costs an asker one more
question, so what cannot be known exactly is called young.
"""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import Final

from spegel_gossip.routing.directory.hedged_lookup import view_of
from spegel_gossip.routing.directory.keys import PackedKey, is_tag, token_of
from spegel_gossip.routing.directory.membership import RingChange, RingHistory, Roster
from spegel_gossip.routing.directory.messages import (
    MAX_HOLDERS_ANSWERED,
    MAX_NAMING_HOLDERS,
    MAX_NAMINGS,
    Advertise,
    AskedFor,
    KeyAnswer,
    Naming,
    QuestionKey,
    ReceiptStatus,
    Record,
    RecordKind,
    Spreading,
)
from spegel_gossip.routing.directory.purges import MAX_CLOCK_LEAD_MS, Purges
from spegel_gossip.routing.directory.shard import Holder, Shard
from spegel_gossip.swim.names import name_hash

YOUNG_INTERVAL: Final = 30.0
"""Seconds after which an owner counts as told, whoever is still silent."""

Found = Sequence[tuple[Holder, Record]]
Named = Sequence[tuple[Holder, Record, PackedKey]]

DescribeSpread = Callable[[PackedKey, str, float, int], Spreading | None]
"""Says how a blob spreads, and what a member would be told about it; takes both, the time and unix_ms."""

NoteHolder = Callable[[PackedKey, str, float], None]
"""Takes in that the record of a member that has all of a key is here, perhaps not for the first time."""


class KeyOwner:
    """The records of one member's part of the ring, and what may be concluded from them."""

    def __init__(self, roster: Roster, rings: RingHistory, purges: Purges, *, rng: random.Random) -> None:
        self._roster = roster
        self._purges = purges
        self.shard = Shard(roster.name)
        self._rng = rng
        self._awaited = AwaitedHolders(roster.name, rings)
        self.describe_spread: DescribeSpread = lambda *_: None
        """Asked for whoever wants a key explained: leases are not the directory's own affair."""
        self.note_holder: NoteHolder = lambda _key, _name, _now: None
        """Told of records that are taken in: who has a blob needs no source for it any more."""

    def member_alive(self, name: str, boot: int, zone: str, now: float, *, is_new_life: bool) -> None:
        """Name a member in answers, and wait for what it has to tell if this life of it is news."""
        self.shard.member_alive(name, boot, zone, now)
        if is_new_life and not self.shard.has_closed(name, boot):
            self._awaited.member_joined(name, now)

    def member_gone(self, name: str, now: float) -> None:
        """Name a member in no answer from now on."""
        self.shard.member_gone(name, now)
        self._awaited.member_gone(name)

    def ring_changed(self, change: RingChange, now: float) -> None:
        """Own by another ring from now on."""
        self._awaited.ring_changed(change.after.epoch)
        self.shard.ring_changed(change, now)

    def advertised(self, sender: str, message: Advertise, now: float) -> ReceiptStatus:
        """Take in what a holder says of itself."""
        status = self.shard.advertised(sender, message, now)
        for record in message.records:
            if record.kind == RecordKind.COMPLETE and self.shard.has_record(sender, record.key):
                self.note_holder(record.key, sender, now)
        if message.closing is not None and self._roster.boot_of(sender) in {None, message.boot}:
            self._awaited.member_closed(sender, message.closing.epoch)
        return status

    def answer(
        self,
        asked: QuestionKey,
        purpose: int,
        asker: str,
        owners: Sequence[str],
        own: Record | None,
        now: float,
        unix_ms: int,
    ) -> KeyAnswer:
        """Return what is known of a key whose owners, by the ring here, are these.

        One that is asked although it is no owner (by a ring that differs, or as the owners
        are silent) names itself if it holds the key: `own` is its record of that.
        """
        key, is_explained = asked.key, purpose == AskedFor.EXPLAIN
        purged_at_ms = self._purges.purged_at_ms(key, now)
        found: Found = list(self.shard.live_records(key, now))
        digest, observed_at_ms, spreading = None, 0, None
        namings: tuple[Naming, ...] = ()
        if is_tag(key):
            named = _credible(found, unix_ms, purged_at_ms)
            namings = _namings(named) if is_explained else ()
            digest, observed_at_ms, found = _newest(named)
        elif is_explained:
            spreading = self.describe_spread(key, asker, now, unix_ms)
        found = [(holder, record) for holder, record in found if holder.name != asker]
        zone = self._roster.zones.get(asker, "")
        answer = KeyAnswer(
            is_young=self._awaited.is_young(token_of(key), now),
            has_same_view=self._roster.name in owners and view_of(owners) == asked.view,
            holders=self._some(found, zone),
            size=max((record.size for _, record in found), default=0),
            digest=digest,
            observed_at_ms=observed_at_ms,
            namings=namings,
            hidden=self._hidden(key, now) if is_explained else (),
            purged_at_ms=purged_at_ms if is_explained else 0,
            spreading=spreading,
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

    def _hidden(self, key: PackedKey, now: float) -> tuple[int, ...]:
        holders = self.shard.hidden_holders(key, now)
        return tuple(name_hash(holder.name) for holder in holders[:MAX_HOLDERS_ANSWERED])

    def _some(self, found: Found, zone: str) -> tuple[int, ...]:
        """Return some of the holders, those of the asker's zone in front."""
        # Random within a zone, so that a thousand askers do not all go to the same 64.
        holders = [holder for holder, record in found if record.kind == RecordKind.COMPLETE]
        names = self._sample([one.name for one in holders if one.zone == zone], MAX_HOLDERS_ANSWERED)
        far = [one.name for one in holders if one.zone != zone]
        names += self._sample(far, MAX_HOLDERS_ANSWERED - len(names))
        return tuple(name_hash(name) for name in names)

    def _sample(self, names: list[str], count: int) -> list[str]:
        return self._rng.sample(names, min(count, len(names)))


@dataclass(slots=True)
class _Awaited:
    """A member that may have more to tell."""

    until: float
    closed_epoch: int | None = None
    """The ring by which it told all, if it has."""


class AwaitedHolders:
    """The members from which one owner may have more to hear."""

    def __init__(self, name: str, rings: RingHistory) -> None:
        self._name = name
        self._rings = rings
        self._unclosed: dict[str, _Awaited] = {}
        self._epoch = 0

    def member_joined(self, name: str, now: float) -> None:
        """Wait for what a member has to tell."""
        self._unclosed.pop(name, None)
        self._unclosed[name] = _Awaited(now + YOUNG_INTERVAL)

    def member_closed(self, name: str, epoch: int) -> None:
        """Wait no longer for a member that has told all, once we see the ring it told it by.

        By another ring, it told what we own there: less, perhaps, than we own here.
        """
        awaited = self._unclosed.get(name)
        if awaited is not None:
            awaited.closed_epoch = epoch
            self._drop_closed()

    def member_gone(self, name: str) -> None:
        """Wait no longer for a member that is dead or left."""
        self._unclosed.pop(name, None)

    def ring_changed(self, epoch: int) -> None:
        """Wait no longer for those who told all by the ring that is worked by from now on."""
        self._epoch = epoch
        self._drop_closed()

    def is_young(self, token: int, now: float) -> bool:
        """Return whether a holder of the key at `token` may be unknown here."""
        while self._unclosed:
            # In the order of joining, so the first runs out first.
            name, awaited = next(iter(self._unclosed.items()))
            if awaited.until > now:
                return True
            del self._unclosed[name]
        return self._rings.has_gained(self._name, token, now - YOUNG_INTERVAL)

    def _drop_closed(self) -> None:
        for name in [name for name, one in self._unclosed.items() if one.closed_epoch == self._epoch]:
            del self._unclosed[name]


def _credible(found: Found, unix_ms: int, purged_at_ms: int) -> Named:
    """Return the records of a tag that may be believed: not from the future, and not purged."""
    return [
        (holder, record, record.digest)
        for holder, record in found
        if record.digest is not None
        and record.kind == RecordKind.COMPLETE
        and record.observed_at_ms <= unix_ms + MAX_CLOCK_LEAD_MS
        and (record.observed_at_ms > purged_at_ms or not purged_at_ms)
    ]


def _namings(named: Named) -> tuple[Naming, ...]:
    """Return all that a tag is said to name, newest first."""
    by_digest: dict[PackedKey, list[tuple[int, str]]] = {}
    for holder, record, digest in named:
        by_digest.setdefault(digest, []).append((record.observed_at_ms, holder.name))
    namings = [
        Naming(
            digest,
            max(said)[0],
            tuple(name_hash(name) for _, name in sorted(said, reverse=True)[:MAX_NAMING_HOLDERS]),
        )
        for digest, said in by_digest.items()
    ]
    namings.sort(key=lambda one: (-one.observed_at_ms, one.digest))
    return tuple(namings[:MAX_NAMINGS])


def _newest(named: Named) -> tuple[PackedKey | None, int, Found]:
    """Return what the newest observation says the tag names, when it was made, and who agrees.

    Where nobody knows when (0), the digest with most holders is the tag's; the
    smaller digest where they are as many, so that all owners say the same.
    """
    if not named:
        return None, 0, []
    observed_at_ms = max(record.observed_at_ms for _, record, _ in named)
    votes = Counter(digest for _, record, digest in named if record.observed_at_ms == observed_at_ms)
    newest = min(votes, key=lambda digest: (-votes[digest], digest))
    return newest, observed_at_ms, [(holder, record) for holder, record, digest in named if digest == newest]
