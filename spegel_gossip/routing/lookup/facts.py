"""Shares small metadata entries ("facts") about images and registries between nodes, and saves them."""

from __future__ import annotations

import json
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Final

import trio

from spegel_gossip.interfaces.facts import Fact, FactKey, FactKind
from spegel_gossip.interfaces.keys import PackedKey, pack_key
from spegel_gossip.interfaces.routing import PurgeOf
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.errors import InvalidDigestError
from spegel_gossip.routing.directory.engine import Directory
from spegel_gossip.routing.directory.messages import MAX_U64, KeyResult
from spegel_gossip.routing.lookup.views import digest_of
from spegel_gossip.util.saved_table import SavedTable

FILE_NAME: Final = "facts.json"

MAX_DURABLE_FACTS: Final = 4_096
"""Maximum number of metadata entries saved to disk per `FactKind`. The least recently updated is evicted."""


class FactTable:
    """Implements `Facts`."""

    def __init__(
        self,
        directory: Directory,
        state_dir: Path | None,
        *,
        query: Callable[[PackedKey], Awaitable[tuple[KeyResult, object]]],
        purge_of: PurgeOf,
        wake_driver: Callable[[], None],
        on_confirmation: Callable[[str], None],
    ) -> None:
        """`on_confirmation` is called with an image name whose `CONFIRMED` fact has changed on this node."""
        self._directory = directory
        self._query = query
        self._purge_of = purge_of
        self._wake_driver = wake_driver
        # Restoring the saved facts changes nothing, and the listener is built after this table.
        self._on_confirmation: Callable[[str], None] = lambda _name: None
        self._own: dict[FactKind, dict[FactKey, Fact]] = {kind: {} for kind in FactKind}
        self.state_file = SavedTable(
            state_dir and state_dir / FILE_NAME,
            snapshot=self._durable,
            to_json=_to_json,
            loss="after a restart, this node must ask its peers which digest each tag last resolved to",
        )
        saved = self.state_file.read(_parse_untrusted) or []
        for key, fact in saved:
            self.publish(key, fact)
        self._on_confirmation = on_confirmation
        self.state_file.mark_saved()
        if any(self._is_purged(key, fact) for key, fact in saved):
            self.state_file.changed()

    def own(self, key: FactKey) -> Fact | None:
        return self._own[key.kind].get(key)

    def publish(self, key: FactKey, fact: Fact) -> None:
        if self._is_purged(key, fact):
            self.withdraw(key)
            return
        fact = replace(fact, version=max(0, min(fact.version, MAX_U64)))
        table = self._own[key.kind]
        if table.get(key) == fact:
            return
        table.pop(key, None)
        table[key] = fact
        now = trio.current_time()
        self._directory.put(key.packed(), now, digest=pack_key(fact.digest), observed_at_ms=fact.version)
        self._note_change(key)
        if key.kind.is_durable and len(table) > MAX_DURABLE_FACTS:
            self.withdraw(next(iter(table)))

    def withdraw(self, key: FactKey) -> None:
        if self._own[key.kind].pop(key, None) is not None:
            self._directory.withdraw(key.packed(), trio.current_time())
            self._note_change(key)

    async def lookup(self, key: FactKey) -> Fact | None:
        answer, _ = await self._query(key.packed())
        digest = digest_of(answer.digest)
        shared = None if digest is None else Fact(answer.observed_at_ms, digest)
        # The owners may not have received this node's latest fact yet.
        known = (
            fact for fact in (shared, self.own(key)) if fact is not None and not self._is_purged(key, fact)
        )
        return max(known, key=lambda fact: fact.version, default=None)

    async def advertisers(self, key: PackedKey) -> frozenset[str]:
        """Return the names of all live nodes that advertise `key`, including the local node."""
        answer, _ = await self._query(key)
        names = [self._directory.name_of(hashed) for hashed in answer.holders]
        if self._directory.has_advertised(key):
            names.append(self._directory.name)
        return frozenset(filter(None, names))

    def withdraw_purged(self, tag: str) -> None:
        kinds = FactKind.CONFIRMED, FactKind.PRESUMED, FactKind.HELD
        for key, fact in [item for kind in kinds for item in self._own[kind].items()]:
            if key.subject == tag and self._is_purged(key, fact):
                self.withdraw(key)

    def _durable(self) -> list[tuple[FactKey, Fact]]:
        return [item for kind, table in self._own.items() if kind.is_durable for item in table.items()]

    def _note_change(self, key: FactKey) -> None:
        if key.kind is FactKind.CONFIRMED:
            self._on_confirmation(key.subject)
        self._wake_driver()
        if key.kind.is_durable:
            self.state_file.changed()

    def _is_purged(self, key: FactKey, fact: Fact) -> bool:
        purge = self._purge_of(key.subject)
        return purge is not None and purge.covers(fact.version)


def _to_json(facts: Sequence[tuple[FactKey, Fact]]) -> object:
    return {"facts": [[key.kind, key.subject, fact.version, str(fact.digest)] for key, fact in facts]}


def _parse_untrusted(data: bytes) -> list[tuple[FactKey, Fact]]:
    """Parse `facts.json`, ignoring entry kinds and fields that newer releases have added.

    Raises:
        ValueError: the file is damaged.
    """
    try:
        return [
            (FactKey(FactKind(kind), subject), Fact(int(version), Digest.parse(digest)))
            for kind, subject, version, digest, *_ in json.loads(data)["facts"]
            if kind in list(FactKind) and subject.isascii() and 0 <= version <= MAX_U64
        ]
    except (KeyError, TypeError, AttributeError, RecursionError, InvalidDigestError) as exc:
        raise ValueError(f"malformed facts.json: {exc!r}") from exc
