"""Advertises the tags whose images are complete on this node.

A tag's record carries the time of this node's `CONFIRMED` fact, if that names the same digest.
"""

from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

import msgspec
import trio

from spegel_gossip.interfaces.facts import Fact, FactKey, FactKind
from spegel_gossip.interfaces.keys import pack_key
from spegel_gossip.interfaces.messages import decode_saved
from spegel_gossip.oci.descriptor import Descriptor
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.reference import TagName
from spegel_gossip.routing.directory.engine import Directory
from spegel_gossip.routing.lookup.facts import FactTable
from spegel_gossip.util.durable import StateFile
from spegel_gossip.util.saved_table import MAX_TABLE_BYTES

FILE_NAME: Final = "tags.json"


class TagAdvertiser:
    """Advertises the local image tags to the cluster, except those that an operator has purged."""

    def __init__(self, directory: Directory, facts: FactTable) -> None:
        self._directory = directory
        self._facts = facts
        # Bounded by the number of tags in the store.
        self._held: dict[str, tuple[TagName, Descriptor]] = {}

    def confirmed_at_ms(self, name: TagName, digest: Digest) -> int | None:
        """See `Router.tag_observed_at`."""
        fact = self._facts.own(key := FactKey(FactKind.CONFIRMED, str(name)))
        at_ms = fact.version if fact is not None and fact.digest == digest else 0
        return None if self._facts.is_purged(key, Fact(at_ms, digest)) else at_ms

    def changed(self, name: TagName, target: Descriptor) -> None:
        self._held[str(name)] = name, target
        self.refresh(str(name))

    def removed(self, name: TagName) -> None:
        self._held.pop(str(name), None)
        self._directory.withdraw(pack_key(name), trio.current_time())

    def refresh(self, tag: str) -> None:
        """Update a tag's record after a confirmation or a purge."""
        if tag not in self._held:
            return
        (name, target), now = self._held[tag], trio.current_time()
        if (at_ms := self.confirmed_at_ms(name, target.digest)) is None:
            self._directory.withdraw(pack_key(name), now)
        else:
            digest = pack_key(target.digest)
            self._directory.put(pack_key(name), now, size=target.size, digest=digest, observed_at_ms=at_ms)


@dataclass(frozen=True, slots=True)
class SavedTags:
    """The content of `tags.json`, which releases before 0.5.0 wrote. Times are Unix ms."""

    resolved: dict[tuple[TagName, Digest], int] = field(default_factory=dict)
    purged: dict[str, int] = field(default_factory=dict)


class _File(msgspec.Struct):
    observed: list[tuple[str, str, float]]
    purged: list[tuple[str, float]]


def read_saved_tags(state_dir: Path | None) -> SavedTags:
    if state_dir is None:
        return SavedTags()
    loss = "this node does not know when an earlier release pulled its tags"
    file = StateFile(state_dir / FILE_NAME, max_bytes=MAX_TABLE_BYTES, loss=loss)
    return file.read(_parse_untrusted) or SavedTags()


def _parse_untrusted(data: bytes) -> SavedTags:
    """Raises `ValueError` if the file is corrupt or has an unknown format."""
    file = decode_saved(data, _File, what=FILE_NAME)
    return SavedTags(
        {
            (TagName.parse(name), Digest.parse(digest)): round(1000 * at)
            for name, digest, at in file.observed
            if 0 < at < 2**40
        },
        {str(TagName.parse(name)): int(at_ms) for name, at_ms in file.purged},
    )
