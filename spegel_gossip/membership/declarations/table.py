"""The table of declarations: one last-writer-wins register for each topic.

A new declaration's version exceeds the one it replaces, so a wrong clock cannot make a command lose against
one that its node had seen. Only commands on two sides of a partition are ordered by their timestamps.

Expiry does not depend on wall clocks either. A declaration travels with its age, and each node counts on with
its monotonic clock. An ended declaration stays in the table, to overrule nodes that missed its end. Purges
all last equally long, so an expired purge has nothing to overrule and is dropped.

Only the time for which a node was down must be estimated from its wall clock. An age that was counted
throughout replaces an estimate. Of two counted or two estimated ages the greater wins, so that a slow clock
revives nothing.
"""

import hashlib
from collections.abc import Iterable
from typing import Annotated, Final, NamedTuple

import msgspec

from spegel_gossip.errors import SpegelGossipError
from spegel_gossip.interfaces.keys import MAX_PACKED_KEY
from spegel_gossip.interfaces.messages import Unsigned, WireStruct, encode

MAX_TOPICS: Final = 256
"""Maximum number of topics in the table, apart from purges. The oldest ended outage is evicted first."""

MAX_PURGES: Final = 4_096
"""Maximum number of purged tags. The oldest purge is evicted first."""

PURGE_DURATION: Final = 86_400.0
"""Seconds for which a purge stays in effect. A node that is offline for longer misses it."""

AGE_TOLERANCE: Final = 1.0
"""Seconds within which two estimates of an age count as equal, because they travel with a delay."""

MAX_VERSION: Final = 10**17
"""Versions are Unix times in milliseconds, so only a damaged file or a faulty peer comes near this limit.

A higher version counts as 0, so that any command replaces it. Only the end of a declaration may have exactly
this version, which guarantees that every pause and outage can be ended.
"""

_Text = Annotated[str, msgspec.Meta(max_length=MAX_PACKED_KEY)]
_MAX_SECONDS: Final = 1e10
_Seconds = Annotated[float, msgspec.Meta(ge=0, le=_MAX_SECONDS)]


class TooManyDeclarationsError(SpegelGossipError, ValueError):
    """The table is full of declarations that are in effect, or a topic has no version left."""


class Topic(NamedTuple):
    kind: _Text
    """Kinds from newer releases are stored and passed on."""

    subject: _Text = ""


PAUSE: Final = Topic("pause")
OUTAGE: Final = "outage"
REPOSITORY_OUTAGE: Final = "repository-outage"

OUTAGE_KINDS: Final = frozenset({OUTAGE, REPOSITORY_OUTAGE})
PURGE: Final = "purge"


def outage_of(scope: str) -> Topic:
    """Return the topic for a registry or a repository, as `oci.outage_scope` normalises them."""
    return Topic(REPOSITORY_OUTAGE if "/" in scope else OUTAGE, scope)


class Declaration(WireStruct, frozen=True):
    """An operator's latest command on a topic."""

    topic: Topic
    version: Unsigned
    issuer: _Text
    """The node on which the command ran."""

    duration: _Seconds | None
    """Seconds for which the declaration holds. None is until further notice, and 0 ends the previous one."""

    age: _Seconds = 0.0

    estimated_by: _Text = ""
    """The node whose estimate of its downtime is part of `age`, if any."""

    @property
    def is_in_effect(self) -> bool:
        return self.duration is None or self.age < self.duration

    @property
    def precedence(self) -> tuple[int, str]:
        return self.version, self.issuer

    def with_valid_version(self) -> Declaration:
        highest = MAX_VERSION if self.duration == 0 else MAX_VERSION - 1
        return self if self.version <= highest else msgspec.structs.replace(self, version=0)

    def aged(self, seconds: float) -> Declaration:
        return msgspec.structs.replace(self, age=min(self.age + max(0.0, seconds), _MAX_SECONDS))


TableSnapshot = list[Declaration]


class TableExchange(WireStruct, frozen=True):
    """The request and the response with which two members compare their tables."""

    checksum: bytes
    declarations: Annotated[TableSnapshot, msgspec.Meta(max_length=MAX_TOPICS + MAX_PURGES)]


class DeclarationTable:
    def __init__(self) -> None:
        self._entries: dict[Topic, tuple[Declaration, float]] = {}
        """Each declaration, and the time at which its age was right."""
        self._checksum: bytes | None = None

    def __len__(self) -> int:
        return len(self._entries)

    @property
    def checksum(self) -> bytes:
        """Equal in two tables that have nothing to learn from each other."""
        if self._checksum is None:
            rows = [
                (one.topic, one.precedence, one.estimated_by or False) for one, _ in self._entries.values()
            ]
            self._checksum = hashlib.blake2b(encode(sorted(rows)), digest_size=16).digest()
        return self._checksum

    def get(self, topic: Topic, now: float) -> Declaration | None:
        """Return the topic's declaration if it is in effect."""
        if topic in self._entries and (declaration := self._aged(topic, now)).is_in_effect:
            return declaration
        return None

    def snapshot(self, now: float) -> TableSnapshot:
        return [self._aged(topic, now) for topic in sorted(self._entries)]

    def declare(
        self, topic: Topic, duration: float | None, *, issuer: str, unix_ms: int, now: float
    ) -> Declaration:
        """Replace the topic's declaration, and return the new one.

        Raises:
            TooManyDeclarationsError: there is no room for another topic or version.
        """
        known = self._entries.get(topic)
        version = max(unix_ms, 0 if known is None else known[0].version + 1)
        in_effect = sum(one.is_in_effect for one in self.snapshot(now) if one.topic.kind in OUTAGE_KINDS)
        is_new_outage = topic.kind in OUTAGE_KINDS and duration and self.get(topic, now) is None
        if is_new_outage and in_effect >= MAX_TOPICS - 1:
            raise TooManyDeclarationsError(
                f"{in_effect} outages are already declared: end one with `spegel-gossip outage stop`"
            )
        declaration = Declaration(topic, version, issuer, duration)
        if declaration != declaration.with_valid_version():
            raise TooManyDeclarationsError(
                f"the version of the last {topic.kind} command is damaged",
                remedy="stop all mirrors, and delete declarations.json in their state directories",
            )
        self.merge([declaration], now)
        return declaration

    def restore(self, declarations: Iterable[Declaration], *, downtime: float, node: str, now: float) -> None:
        """Load a snapshot that `node` saved `downtime` seconds ago, according to its wall clock."""
        estimates = (
            msgspec.structs.replace(one, estimated_by=node) if one.is_in_effect else one
            for one in declarations
        )
        self.merge((one.aged(downtime) for one in estimates), now)

    def receive(self, declarations: TableSnapshot, now: float) -> list[Declaration]:
        """Like `merge`, but end each outage whose end this table may have evicted.

        That is an unknown outage which is older than all the ended ones of a full table. A wrong guess costs
        cover, while a revived outage would skip logins.
        """
        known = [self._aged(topic, now) for topic in self._entries if topic.kind != PURGE]
        ended = [one.version for one in known if one.topic.kind in OUTAGE_KINDS and not one.is_in_effect]
        if len(known) < MAX_TOPICS or not ended:
            return self.merge(declarations, now)

        def checked(theirs: Declaration) -> Declaration:
            is_unknown = theirs.topic.kind in OUTAGE_KINDS and theirs.topic not in self._entries
            if is_unknown and theirs.is_in_effect and theirs.version < min(ended):
                return Declaration(theirs.topic, max(ended), theirs.issuer, duration=0)
            return theirs

        return self.merge(map(checked, declarations), now)

    def merge(self, declarations: Iterable[Declaration], now: float) -> list[Declaration]:
        """Merge a snapshot, and return the declarations that were new."""
        new: dict[Topic, Declaration] = {}
        for theirs in map(Declaration.with_valid_version, declarations):
            topic = theirs.topic
            ours = self._aged(topic, now) if topic in self._entries else None
            if ours is None or theirs.precedence > ours.precedence:
                if _is_obsolete(theirs):
                    continue
                new[topic] = theirs
                self._entries[topic] = theirs, now
            elif theirs.precedence == ours.precedence:
                self._entries[topic] = _better_age(ours, theirs), now
            self._checksum = None
        if new:
            self.prune(now)
        return [declaration for topic, declaration in new.items() if topic in self._entries]

    def prune(self, now: float) -> None:
        """Drop expired purges, and the least important declarations beyond the table's limits."""
        ranked = sorted(self.snapshot(now), key=_importance, reverse=True)
        purges = [one for one in ranked if one.topic.kind == PURGE]
        others = [one for one in ranked if one.topic.kind != PURGE]
        for dropped in {*filter(_is_obsolete, purges), *purges[MAX_PURGES:], *others[MAX_TOPICS:]}:
            del self._entries[dropped.topic]
            self._checksum = None

    def _aged(self, topic: Topic, now: float) -> Declaration:
        declaration, stored_at = self._entries[topic]
        return declaration.aged(now - stored_at)


def _better_age(ours: Declaration, theirs: Declaration) -> Declaration:
    """Choose between two copies of one declaration, in the same way on every node."""
    if bool(ours.estimated_by) != bool(theirs.estimated_by):
        return theirs if ours.estimated_by else ours
    older = max(ours, theirs, key=lambda one: one.age)
    if abs(ours.age - theirs.age) > AGE_TOLERANCE:
        return older
    return msgspec.structs.replace(older, estimated_by=min(ours.estimated_by, theirs.estimated_by))


def _is_obsolete(declaration: Declaration) -> bool:
    return declaration.topic.kind == PURGE and not declaration.is_in_effect


def _importance(declaration: Declaration) -> tuple[bool, bool, int]:
    return declaration.topic == PAUSE, declaration.is_in_effect, declaration.version
