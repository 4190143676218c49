"""This node's facts about images and registries: publishes them in the directory, and saves them."""

from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Final, NamedTuple

import msgspec
import trio

from spegel_gossip.interfaces.facts import Fact, FactKey, FactKind, is_shared_topic
from spegel_gossip.interfaces.keys import PackedKey, pack_key
from spegel_gossip.interfaces.messages import MAX_UNSIGNED, capped, decode_saved
from spegel_gossip.interfaces.routing import PurgeOf
from spegel_gossip.oci.digest import Digest
from spegel_gossip.routing.directory.engine import Directory
from spegel_gossip.routing.directory.messages import KeyResult
from spegel_gossip.routing.lookup import metrics
from spegel_gossip.routing.lookup.grant_expiry import GrantExpiry
from spegel_gossip.routing.lookup.views import digest_of
from spegel_gossip.util.multimap import MultiMap
from spegel_gossip.util.saved_table import SavedTable

FILE_NAME: Final = "facts.json"

MAX_DURABLE_FACTS: Final = 4_096
"""Maximum number of facts of each `FactKind` about topics that are not held. The oldest topic is evicted.

Facts about held topics are bounded by the number of images in the store.
"""

MAX_UNHELD_FACTS: Final = 6_144
"""Maximum number of such facts of all kinds together. A fact and its directory records take up to 4 kB.

At the limit, the kind with the most facts loses its oldest topic, so that no kind can displace the others.
"""

MAX_FACTS_PER_TOPIC: Final = 64
"""Facts about one topic. At the limit, the oldest that concerns a single host or login is forgotten."""

_TAG_KINDS: Final = (FactKind.CONFIRMED, FactKind.PRESUMED, FactKind.HELD)

type Entries = Sequence[tuple[FactKey, Fact]]


class _SavedFacts(NamedTuple):
    own: Entries = ()
    copies: Entries = ()


class _Row(msgspec.Struct, array_like=True):
    kind: str
    subject: str
    version: int
    digest: str


class _File(msgspec.Struct):
    facts: list[_Row]
    copies: list[_Row] = []


class FactTable:
    """Implements `Facts`."""

    def __init__(
        self,
        directory: Directory,
        state_dir: Path | None,
        *,
        query: Callable[[PackedKey], Awaitable[tuple[KeyResult, object]]],
        purge_of: PurgeOf,
        grant_expiry: GrantExpiry,
        wake_driver: Callable[[], None],
        on_confirmation: Callable[[str], None],
        on_topic_changed: Callable[[str], None],
    ) -> None:
        """Restore the saved facts. No listener is called for them.

        `on_confirmation` is called with an image name whose `CONFIRMED` fact has changed on this node.
        `on_topic_changed` is called when `is_followed` or `shared` may have changed for a topic.
        """
        self._directory = directory
        self._query = query
        self._purge_of = purge_of
        self._grant_expiry = grant_expiry
        self._wake_driver = wake_driver
        # The listeners are built after this table.
        self._on_confirmation: Callable[[str], None] = lambda _name: None
        self._on_topic_changed: Callable[[str], None] = lambda _topic: None
        self._own: dict[FactKey, Fact] = {}
        self._copies: dict[FactKey, Fact] = {}
        """Other nodes' facts. They are kept apart, because an own fact also says what this node has done."""
        self._durable_keys: MultiMap[str, FactKey] = MultiMap()
        """By topic."""
        self._holds: Counter[str] = Counter()
        self._evictable: dict[FactKind, dict[FactKey, None]] = {kind: {} for kind in FactKind}
        """The keys of the topics that are not held, oldest first."""
        self.state_file = SavedTable(
            state_dir and state_dir / FILE_NAME,
            snapshot=self._snapshot,
            to_json=_to_json,
            loss="after a restart, this node must ask its peers which digest each tag last resolved to",
        )
        self._restored = self._restore(self.state_file.read(_parse_untrusted) or _SavedFacts())
        self._on_confirmation, self._on_topic_changed = on_confirmation, on_topic_changed

    # The `Facts` interface, which documents these methods.

    def own(self, key: FactKey) -> Fact | None:
        return self._own.get(key)

    def known(self, key: FactKey) -> Fact | None:
        return _newest(self._own.get(key), self._copies.get(key))

    def publish(self, key: FactKey, fact: Fact) -> None:
        fact = replace(fact, version=max(0, capped(fact.version)))
        if self.is_purged(key, fact):
            self._remember_purge(key, fact)
            self.withdraw(key)
        elif self._own.get(key) != fact:
            self._own.pop(key, None)
            self._own[key] = fact
            if self.known(key) == fact:
                self._copies.pop(key, None)
            self._changed(key)

    def withdraw(self, key: FactKey) -> None:
        if self._own.pop(key, None) is not None:
            self._changed(key)

    async def lookup(self, key: FactKey) -> Fact | None:
        answer, _ = await self._query(key.packed())
        digest = digest_of(answer.digest)
        found = None if digest is None else Fact(answer.observed_at_ms, digest)
        if found is not None:
            self.keep_copy(key, found)
        # The owners may not have received this node's latest fact yet.
        valid = (fact for fact in (found, self.known(key)) if fact and not self.is_purged(key, fact))
        return max(valid, key=lambda fact: fact.version, default=None)

    def hold(self, topic: str) -> None:
        self._holds[topic] += 1
        if self._holds[topic] == 1:
            self._requeue(topic)
            self._on_topic_changed(topic)

    def release(self, topic: str) -> None:
        self._holds[topic] -= 1
        if not self._holds[topic]:
            del self._holds[topic]
            self._requeue(topic)
            self._on_topic_changed(topic)

    def release_restored(self) -> None:
        restored, self._restored = self._restored, []
        for topic in restored:
            self.release(topic)

    async def advertisers(self, key: PackedKey) -> frozenset[str]:
        """Return the names of all live nodes that advertise `key`, including the local node."""
        answer, _ = await self._query(key)
        names = [self._directory.name_of(hashed) for hashed in answer.holders]
        if self._directory.has_advertised(key):
            names.append(self._directory.name)
        return frozenset(filter(None, names))

    # For `FactSharing`.

    def topics(self) -> list[str]:
        return list(dict.fromkeys([*self._holds, *self._durable_keys.keys()]))

    def is_followed(self, topic: str) -> bool:
        """Return whether this node must hear news about a topic: it has an image, or a fact that may age."""
        has_facts = any(key.is_shared for key in self._durable_keys.get(topic))
        return is_shared_topic(topic) and (has_facts or topic in self._holds)

    def shared(self, topic: str) -> Entries:
        """Return the shared facts that this node knows about a topic, lowest version first."""
        keys = sorted(self._durable_keys.get(topic), key=lambda key: (key.kind, key.subject))
        entries = [(key, fact) for key in keys if key.is_shared and (fact := self.known(key))]
        return sorted(entries, key=lambda entry: entry[1].version)

    def keep_copy(self, key: FactKey, fact: Fact) -> None:
        """Store another node's fact if it is news about a topic that this node follows."""
        known = self.known(key)
        is_news = key.is_shared and fact != known and _newest(known, fact) == fact
        if is_news and self.is_followed(key.topic) and not self._is_obsolete(key, fact):
            self._copies[key] = fact
            self._changed(key)

    # Purges.

    def is_purged(self, key: FactKey, fact: Fact) -> bool:
        if key.kind not in _TAG_KINDS:
            return False
        if (purge := self._purge_of(key.subject)) is not None:
            return purge.covers(fact.version)
        purged = self._own.get(FactKey(FactKind.PURGED, key.subject))
        return purged is not None and fact.digest == purged.digest and fact.version <= purged.version

    def withdraw_purged(self, tag: str) -> None:
        for table in (self._own, self._copies):
            for key, fact in [entry for entry in table.items() if entry[0].subject == tag]:
                if self.is_purged(key, fact):
                    self._remember_purge(key, fact)
                    table.pop(key, None)
                    self._changed(key)

    def _remember_purge(self, key: FactKey, fact: Fact) -> None:
        """A purge expires, but a restart must not offer the purged image under its tag again."""
        if key.kind is FactKind.HELD and (purge := self._purge_of(key.subject)) is not None:
            self.publish(FactKey(FactKind.PURGED, key.subject), Fact(purge.local_ms, fact.digest))

    # Helpers.

    def _is_obsolete(self, key: FactKey, fact: Fact) -> bool:
        return self.is_purged(key, fact) or self._grant_expiry.has_expired(key)

    def _restore(self, saved: _SavedFacts) -> list[str]:
        """Load saved facts, and return their topics. These are held until the store has listed its images."""
        entries = [*saved.own, *saved.copies]
        topics = list(dict.fromkeys(key.topic for key, _ in entries))
        self._holds.update(topics)
        for key, _ in entries:
            self._record_tag(key)
        for key, fact in saved.own:
            if not self._grant_expiry.has_expired(key):
                self.publish(key, fact)
        for key, fact in saved.copies:
            self.keep_copy(key, fact)
        self.state_file.mark_saved()
        if any(self._is_obsolete(key, fact) for key, fact in entries):
            self.state_file.changed()
        return topics

    def _record_tag(self, key: FactKey) -> None:
        if key.kind in _TAG_KINDS:
            self._grant_expiry.record_tag(key.subject)

    def _snapshot(self) -> _SavedFacts:
        own = [(key, fact) for key, fact in self._own.items() if key.kind.is_durable]
        return _SavedFacts(own, list(self._copies.items()))

    def _changed(self, key: FactKey) -> None:
        self._record_tag(key)
        self._advertise(key)
        if key.kind.is_durable:
            self._trim(key.topic)
            self._requeue(key.topic)
        if key.is_shared:
            self._on_topic_changed(key.topic)

    def _advertise(self, key: FactKey) -> None:
        now, fact = trio.current_time(), self.known(key)
        if fact is None:
            self._directory.withdraw(key.packed(), now)
            self._durable_keys.discard(key.topic, key)
            self._evictable[key.kind].pop(key, None)
        else:
            self._directory.put(key.packed(), now, digest=pack_key(fact.digest), observed_at_ms=fact.version)
            if key.kind.is_durable:
                self._durable_keys.add(key.topic, key)
        if key.kind is FactKind.CONFIRMED:
            self._on_confirmation(key.subject)
        if key.kind.is_durable:
            self.state_file.changed()
        self._wake_driver()

    def _requeue(self, topic: str) -> None:
        """Put a topic's facts at the end of the eviction order, or take them out of it if it is held."""
        keys = list(self._durable_keys.get(topic))
        for key in keys:
            self._evictable[key.kind].pop(key, None)
            if topic not in self._holds:
                self._evictable[key.kind][key] = None
        for queue in (self._evictable[key.kind] for key in keys):
            while len(queue) > MAX_DURABLE_FACTS:
                self._evict(next(iter(queue)).topic)
        while sum(map(len, self._evictable.values())) > MAX_UNHELD_FACTS:
            longest = max(self._evictable.values(), key=len)
            self._evict(next(iter(longest)).topic)

    def _trim(self, topic: str) -> None:
        """Every node forgets the same fact, so that the followers of a full topic still come to agree."""
        if len(self._durable_keys.get(topic)) > MAX_FACTS_PER_TOPIC:
            for key in [key for key, _ in self.shared(topic) if key.subject != topic][:1]:
                self._forget(key)

    def _forget(self, key: FactKey) -> None:
        self._own.pop(key, None)
        self._copies.pop(key, None)
        self._advertise(key)

    def _evict(self, topic: str) -> None:
        """Forget all facts about a topic at once, because a remaining one might be the one they overruled."""
        for key in list(self._durable_keys.get(topic)):
            self._forget(key)
            metrics.FACTS_EVICTED.inc()
        self._on_topic_changed(topic)


def _newest(*facts: Fact | None) -> Fact | None:
    """Return the fact with the highest version. Every node breaks a tie in the same way."""
    return max(filter(None, facts), key=lambda fact: (fact.version, fact.digest), default=None)


def _to_json(saved: _SavedFacts) -> object:
    def rows(entries: Entries) -> list[object]:
        return [[key.kind, key.subject, fact.version, str(fact.digest)] for key, fact in entries]

    return {"facts": rows(saved.own), "copies": rows(saved.copies)}


def _parse_untrusted(data: bytes) -> _SavedFacts:
    """Parse `facts.json`, ignoring entry kinds and fields that newer releases have added.

    Raises:
        ValueError: the file is damaged.
    """

    def entries(rows: Iterable[_Row]) -> Entries:
        return [
            (FactKey(FactKind(row.kind), row.subject), Fact(row.version, Digest.parse(row.digest)))
            for row in rows
            if row.kind in list(FactKind) and row.subject.isascii() and 0 <= row.version < MAX_UNSIGNED
        ]

    file = decode_saved(data, _File, what=FILE_NAME)
    return _SavedFacts(entries(file.facts), entries(file.copies))
