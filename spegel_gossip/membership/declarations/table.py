"""The table of declarations: one last-writer-wins register for each topic.

A new declaration's version exceeds the one it replaces, so a wrong clock cannot make a command lose against
one that its node had seen. Only commands on two sides of a partition are ordered by their timestamps.

Expiry does not depend on wall clocks either. A declaration travels with its age, and each node counts on with
its monotonic clock. An ended declaration stays in the table, to overrule nodes that missed its end.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Annotated, Final, NamedTuple

import msgspec

from spegel_gossip.errors import DecodeError, SpegelGossipError
from spegel_gossip.interfaces.messages import Unsigned, WireStruct, decode_untrusted

MAX_TOPICS: Final = 256
"""Maximum number of topics in the table. The oldest ended outage is evicted first."""

_Text = Annotated[str, msgspec.Meta(max_length=300)]
_Seconds = Annotated[float, msgspec.Meta(ge=0, le=1e10)]


class TooManyDeclarationsError(SpegelGossipError, ValueError):
    """The table is full of declarations that are in effect."""


class Topic(NamedTuple):
    kind: _Text
    """Kinds from newer releases are stored and passed on."""

    subject: _Text = ""


PAUSE: Final = Topic("pause")
OUTAGE: Final = "outage"


def outage_of(registry: str) -> Topic:
    """Return the topic for a normalised registry name. The default port makes no difference."""
    return Topic(OUTAGE, registry.removesuffix(":443"))


class Declaration(WireStruct, frozen=True):
    """An operator's latest command on a topic."""

    topic: Topic
    version: Unsigned
    issuer: _Text
    """The node on which the command ran."""

    duration: _Seconds | None
    """Seconds for which the declaration holds. None is until further notice, and 0 ends the previous one."""

    age: _Seconds = 0.0

    @property
    def is_in_effect(self) -> bool:
        return self.duration is None or self.age < self.duration

    @property
    def precedence(self) -> tuple[int, str]:
        return self.version, self.issuer

    def aged(self, seconds: float) -> Declaration:
        return msgspec.structs.replace(self, age=self.age + max(0.0, seconds))


Snapshot = list[Declaration]


def decode_snapshot_untrusted(data: bytes) -> Snapshot:
    snapshot = decode_untrusted(data, Snapshot, what="declarations")
    if len(snapshot) > MAX_TOPICS:
        raise DecodeError(f"more than {MAX_TOPICS} declarations")
    return snapshot


class DeclarationTable:
    def __init__(self) -> None:
        self._entries: dict[Topic, tuple[Declaration, float]] = {}
        """Each declaration, and the time at which its age was right."""
        self._estimated: set[Topic] = set()

    def __len__(self) -> int:
        return len(self._entries)

    def get(self, topic: Topic, now: float) -> Declaration | None:
        """Return the topic's declaration if it is in effect."""
        if topic in self._entries and (declaration := self._aged(topic, now)).is_in_effect:
            return declaration
        return None

    def snapshot(self, now: float) -> Snapshot:
        return [self._aged(topic, now) for topic in sorted(self._entries)]

    def declare(self, topic: Topic, duration: float | None, *, issuer: str, unix_ms: int, now: float) -> None:
        """Replace the topic's declaration.

        Raises:
            TooManyDeclarationsError: there is no room for another topic.
        """
        known = self._entries.get(topic)
        version = max(unix_ms, 0 if known is None else known[0].version + 1)
        in_effect = sum(other.is_in_effect and other.topic != PAUSE for other in self.snapshot(now))
        if duration and self.get(topic, now) is None and in_effect >= MAX_TOPICS - 1:
            raise TooManyDeclarationsError(
                f"{in_effect} outages are already declared: end one with `spegel-gossip outage stop`"
            )
        self.merge([Declaration(topic, version, issuer, duration)], now)

    def restore(self, declarations: Iterable[Declaration], *, downtime: float, now: float) -> None:
        """Load a saved snapshot. `downtime` comes from the wall clock, so a peer's ages replace these."""
        self.merge((declaration.aged(downtime) for declaration in declarations), now)
        self._estimated = set(self._entries)

    def merge(self, declarations: Iterable[Declaration], now: float) -> list[Declaration]:
        """Merge another node's snapshot, and return the declarations that were new."""
        new: dict[Topic, Declaration] = {}
        for theirs in declarations:
            topic, known = theirs.topic, self._entries.get(theirs.topic)
            if known is None or theirs.precedence > known[0].precedence:
                new[topic] = theirs
            elif theirs.precedence < known[0].precedence or topic not in self._estimated:
                continue
            self._entries[topic] = theirs, now
            self._estimated.discard(topic)
        if (excess := len(self._entries) - MAX_TOPICS) > 0:
            for evicted in sorted(self.snapshot(now), key=_importance)[:excess]:
                del self._entries[evicted.topic]
        return [declaration for topic, declaration in new.items() if topic in self._entries]

    def _aged(self, topic: Topic, now: float) -> Declaration:
        declaration, stored_at = self._entries[topic]
        return declaration.aged(now - stored_at)


def _importance(declaration: Declaration) -> tuple[bool, bool, int]:
    return declaration.topic == PAUSE, declaration.is_in_effect, declaration.version
