"""This node's tags: when upstream said what each of them names, and what was purged.

`Tagging` advertises and purges. `TagObservations` knows how old an observation is, `TagMemory` keeps them
over a restart, and `Clocks` has a purge mean one moment to all members.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass
from pathlib import Path
from statistics import median_high
from typing import Any, Final

import structlog
import trio

from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.errors import InvalidDigestError, InvalidReferenceError
from spegel_gossip.oci.reference import TagName
from spegel_gossip.routing.directory.engine import Directory
from spegel_gossip.routing.directory.keys import pack_key, unpack_key_untrusted
from spegel_gossip.routing.directory.messages import PurgeItem
from spegel_gossip.routing.lookup import metrics
from spegel_gossip.routing.lookup.queries import unix_ms
from spegel_gossip.routing.lookup.views import PurgeView
from spegel_gossip.stores.content import TagChanged
from spegel_gossip.util.bounded import BoundedTable
from spegel_gossip.util.durable import Memory

log = structlog.get_logger(__name__)

ANSWER_INTERVAL: Final = 1_800.0
"""Seconds from the mirror's answer to the image event: as long as a slow pull of a large image."""

MAX_CLOCK_LEAD: Final = 300.0
"""Seconds an observation may lie in the future before its clock is taken to be wrong."""

MAX_ANSWERS: Final = 4_096
"""Answers remembered, and purges; the oldest is forgotten first."""

MAX_OBSERVED: Final = 50_000
"""Tags whose ages are remembered: as many images as a store can have."""

FILE_NAME: Final = "tags.json"

MAX_FILE_BYTES: Final = 64 * 1024 * 1024
"""All observations and purges, with the longest names there are."""

SAVE_INTERVAL: Final = 2.0
"""Seconds a change waits for others before it is written."""

MAX_CLOCKS: Final = 16_384
"""Clocks that are remembered as off; as many as members. The one told of first goes first."""

PURGE_PATIENCE: Final = 2.0
"""Seconds whoever purges a tag waits for all members to acknowledge; they are told on after that."""

PURGE_POLL: Final = 0.02


class Tagging:
    """What this node says of tags, and no longer says."""

    def __init__(
        self, directory: Directory, state_dir: Path | None, *, wake_driver: Callable[[], None]
    ) -> None:
        """Read what is remembered; `run` hands it to the engine."""
        self._directory = directory
        self._wake_driver = wake_driver
        self._tags = TagObservations()
        self._clocks = Clocks()
        self._memory = TagMemory(state_dir, self._tags)

    def answered(self, name: TagName, observed_at: float | None) -> None:
        """Remember what this node's mirror just told its containerd."""
        self._tags.answered(name, observed_at, unix_ms() / 1000)

    def observed_at(self, name: TagName, digest: Digest) -> float | None:
        """Return when upstream said that a tag names a digest; 0: nobody knows, None: it was purged."""
        observed_at = self._tags.observed_at(name, digest, unix_ms() / 1000)
        purges = self._directory.purges
        is_purged = purges.covers(pack_key(name), int(observed_at * 1000), trio.current_time())
        return None if is_purged else observed_at

    def changed(self, event: TagChanged, now: float) -> None:
        """Advertise what a tag names here now."""
        observed_at = self._tags.observe(event.name, event.target.digest, unix_ms() / 1000)
        self._memory.changed()
        self._directory.put(
            pack_key(event.name),
            now,
            size=event.target.size,
            digest=pack_key(event.target.digest),
            observed_at_ms=int(observed_at * 1000),
        )

    def removed(self, name: TagName, now: float) -> None:
        """Advertise a tag no more."""
        self._tags.forget(name)
        self._memory.changed()
        self._directory.withdraw(pack_key(name), now)

    async def purge(self, name: TagName) -> PurgeView:
        """Have the whole cluster forget what it knows of a tag; return how many were told within 2 s."""
        key, at_ms = pack_key(name), unix_ms() - self._compare_clocks()
        self._directory.purge(key, at_ms, trio.current_time())
        self._wake_driver()
        with trio.move_on_after(PURGE_PATIENCE):
            # A person waits, and 20 ms more are nothing to him.
            while self._directory.purges.owed(key):  # noqa: ASYNC110
                await trio.sleep(PURGE_POLL)
        members = len(self._directory.members)
        return PurgeView(name, at_ms / 1000, members, members - self._directory.purges.owed(key))

    def clock_differs(self, member: str, seconds: float) -> None:
        """Take in by how much a member's clock is ahead of ours: purges are told by the cluster's."""
        self._clocks.differs(member, seconds)
        self._compare_clocks()

    def purged(self, item: PurgeItem) -> None:
        """Drop what was observed before a purge."""
        name = unpack_key_untrusted(item.key)
        if isinstance(name, TagName):
            self._tags.purge(name, self._directory.purges.by_own_clock(item.at_ms) / 1000)
            self._memory.changed()
            metrics.PURGES.inc()
            log.info("tag purged", tag=str(name), until_ms=item.at_ms)

    async def run(self) -> None:
        """Keep what is remembered on disk until cancelled, and once more at the end."""
        for name, at_ms in self._memory.purged.items():
            self._directory.recall_purge(pack_key(name), at_ms, trio.current_time(), unix_ms())
        try:
            await self._memory.run(self._in_force)
        finally:
            self._memory.save(self._in_force())

    def _compare_clocks(self) -> int:
        """Have the directory know by how much our clock is ahead of the cluster's now, and return it."""
        lead_ms = self._clocks.lead_ms(self._directory.members)
        self._directory.purges.clock_lead_ms = lead_ms
        return lead_ms

    def _in_force(self) -> dict[TagName, int]:
        known = self._directory.purges.known(trio.current_time())
        named = ((unpack_key_untrusted(key), at_ms) for key, at_ms in known.items())
        return {name: at_ms for name, at_ms in named if isinstance(name, TagName)}


class TagObservations:
    """When upstream last said what a tag names, as far as this node can know. All times are unix seconds.

    containerd does not say from whom it has an image, but it asks our mirror first. After a 404 upstream was
    asked; after an answer the pull is as old as the observation that it was answered with. Anything else (an
    import, a local tag, an image found at the start) is no observation.
    """

    def __init__(self) -> None:
        self._answers: BoundedTable[TagName, _MirrorAnswer] = BoundedTable(MAX_ANSWERS)
        self._observed: BoundedTable[TagName, tuple[Digest, float]] = BoundedTable(MAX_OBSERVED)

    def answered(self, name: TagName, observed_at: float | None, now: float) -> None:
        """Remember what the mirror just answered."""
        self._answers[name] = _MirrorAnswer(now, observed_at)

    def observe(self, name: TagName, digest: Digest, now: float) -> float:
        """Return when upstream said that the tag names this digest; 0 if nobody knows."""
        observed_at = self._from_answer(name, now)
        known, known_at = self._observed.get(name, (digest, 0.0))
        if known == digest:
            observed_at = max(observed_at, known_at)
        self._observed[name] = (digest, observed_at)
        return observed_at

    def observed_at(self, name: TagName, digest: Digest, now: float) -> float:
        """Return when upstream said that the tag names this digest; 0 if nobody knows.

        An image whose event is still to come counts by the answer that led to it. One that was here before
        that answer does not: upstream may have named another, which is still being pulled.
        """
        known, known_at = self._observed.get(name, (None, 0.0))
        return known_at if known == digest else self._answered_at(self._answers.get(name), now)

    def recall(self, name: TagName, digest: Digest, observed_at: float) -> None:
        """Know an observation made before a restart."""
        self._observed[name] = (digest, observed_at)

    def purge(self, name: TagName, until: float) -> None:
        """Drop what was observed, or answered, until then."""
        known = self._observed.get(name)
        if known is not None and known[1] <= until:
            # The image stays known as an old one, or the next answer would count for it.
            self._observed[name] = (known[0], 0.0)
        answer = self._answers.get(name)
        if answer is not None and self._answered_at(answer, answer.answered_at) <= until:
            del self._answers[name]

    @property
    def observed(self) -> Mapping[TagName, tuple[Digest, float]]:
        """What each tag was seen to name, and when; a live view."""
        return self._observed

    def forget(self, name: TagName) -> None:
        """Drop the observation of a tag that is here no more."""
        self._observed.pop(name, None)

    def _from_answer(self, name: TagName, now: float) -> float:
        return self._answered_at(self._answers.pop(name, None), now)

    def _answered_at(self, answer: _MirrorAnswer | None, now: float) -> float:
        if answer is None or now - answer.answered_at > ANSWER_INTERVAL:
            return 0.0
        observed_at = answer.answered_at if answer.observed_at is None else answer.observed_at
        return 0.0 if observed_at > now + MAX_CLOCK_LEAD else observed_at


@dataclass(frozen=True, slots=True)
class _MirrorAnswer:
    """What the mirror told containerd about a tag."""

    answered_at: float
    observed_at: float | None
    """The observation passed on; None for a 404."""


class TagMemory:
    """What of the tags survives a restart: one small JSON file.

    Without it, every image found at the start would be of unknown age, and a policy of `fresh:` would send
    the whole cluster to the registry after each roll-out of this program. One that is missing, damaged or
    cannot be written costs a warning.
    """

    def __init__(self, state_dir: Path | None, tags: TagObservations) -> None:
        """Read the file, if there is one, into `tags`."""
        self._file: Memory | None = None
        self._tags = tags
        self._changed = trio.Event()
        self.purged: dict[TagName, int] = {}
        """The purges that were in force when it was written, and up to when each, in milliseconds."""
        if state_dir is not None:
            self._file = Memory(
                state_dir / FILE_NAME,
                max_bytes=MAX_FILE_BYTES,
                loss="after a restart nobody knows how old this node's tags are",
            )
            observed, self.purged = self._file.read(_parse_untrusted) or ([], {})
            for name, digest, at in observed:
                tags.recall(name, digest, at)

    def changed(self) -> None:
        """Have the file written soon."""
        self._changed.set()

    async def run(self, purges: Callable[[], Mapping[TagName, int]]) -> None:
        """Write the file whenever something changed, until cancelled."""
        while self._file is not None:
            await self._changed.wait()
            await trio.sleep(SAVE_INTERVAL)
            self._changed = trio.Event()
            await trio.to_thread.run_sync(_write, self._file, dict(self._tags.observed), purges())

    def save(self, purges: Mapping[TagName, int]) -> None:
        """Write the file now, if anything changed; blocks for the disk, at the very end."""
        if self._file is not None and self._changed.is_set():
            _write(self._file, self._tags.observed, purges)


def _write(
    file: Memory, observed: Mapping[TagName, tuple[Digest, float]], purges: Mapping[TagName, int]
) -> None:
    content = {
        "observed": [[str(name), str(digest), at] for name, (digest, at) in observed.items()],
        "purged": [[str(name), at_ms] for name, at_ms in purges.items()],
    }
    file.write(json.dumps(content).encode())


def _parse_untrusted(data: bytes) -> tuple[list[tuple[TagName, Digest, float]], dict[TagName, int]]:
    """Return observations and purges.

    Raises:
        ValueError: the file is not one of ours, or damaged.
    """
    try:
        content: Any = json.loads(data)
        observed = [
            (TagName.parse(name), Digest.parse(digest), float(at))
            for name, digest, at in content["observed"][:MAX_OBSERVED]
        ]
        purged = {TagName.parse(name): int(at_ms) for name, at_ms in content["purged"][:MAX_ANSWERS]}
    except (KeyError, TypeError, AttributeError, RecursionError, OverflowError) as exc:
        raise ValueError(f"not a file of remembered tags: {exc!r}") from exc
    except (InvalidReferenceError, InvalidDigestError) as exc:
        raise ValueError(f"not a file of remembered tags: {exc}") from exc
    return observed, purged


class Clocks:
    """The members whose clocks membership found to be off from ours, and by how much."""

    def __init__(self) -> None:
        self._ahead: BoundedTable[str, float] = BoundedTable(MAX_CLOCKS)

    def differs(self, name: str, seconds: float) -> None:
        """Take in by how much a member's clock is ahead of ours."""
        self._ahead.pop(name, None)
        if round(seconds):
            self._ahead[name] = seconds

    def lead_ms(self, members: Collection[str]) -> int:
        """Return by how much our clock is ahead of the median of all, which no single one moves.

        Of two it is the later: what is purged a moment too late is asked of the registry
        once more, and what is purged too early is served on.

        Args:
            members: all that are live, this one among them
        """
        off = [seconds for name, seconds in self._ahead.items() if name in members]
        if 2 * len(off) < len(members):
            return 0  # as nearly always, without looking at thousands
        return -int(1000 * median_high(off + [0.0] * (len(members) - len(off))))
