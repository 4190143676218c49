"""Advertises and purges this node's tags, and tracks when the registry last confirmed each one.

`Tagging` is the entry point. `TagObservations` dates the tags, `TagMemory` persists them, and `Clocks`
corrects purge times for clock skew.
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
from spegel_gossip.util.durable import StateFile

log = structlog.get_logger(__name__)

ANSWER_INTERVAL: Final = 1_800.0
"""Maximum seconds between a resolve request and the resulting image event. It covers a slow, large pull."""

MAX_CLOCK_LEAD: Final = 300.0
"""Maximum seconds by which a tag's confirmation time may be in the future. Later times count as unknown."""

MAX_ANSWERS: Final = 4_096
"""Maximum number of remembered resolve responses, and of restored purges."""

MAX_OBSERVED: Final = 50_000
"""Maximum number of tags whose registry confirmation time is kept, sized for the largest stores."""

FILE_NAME: Final = "tags.json"

MAX_FILE_BYTES: Final = 64 * 1024 * 1024
"""Maximum size of the state file. It fits all tags and purges, even with names of maximum length."""

SAVE_INTERVAL: Final = 2.0
"""Seconds to batch changes before writing the file."""

MAX_CLOCKS: Final = 16_384
"""Maximum number of clock offsets kept, one per possible member."""

PURGE_PATIENCE: Final = 2.0
"""Seconds that `purge` waits for acknowledgements. Delivery continues afterwards."""

PURGE_POLL: Final = 0.02


class Tagging:
    """Advertises, withdraws and purges this node's tags."""

    def __init__(
        self, directory: Directory, state_dir: Path | None, *, wake_driver: Callable[[], None]
    ) -> None:
        """Load the saved state. `run` passes the saved purges to the directory."""
        self._directory = directory
        self._wake_driver = wake_driver
        self._tags = TagObservations()
        self._clocks = Clocks()
        self._memory = TagMemory(state_dir, self._tags)

    def answered(self, name: TagName, observed_at: float | None) -> None:
        """Record the mirror's response to a resolve request. `observed_at` is None for a 404."""
        self._tags.answered(name, observed_at, unix_ms() / 1000)

    def observed_at(self, name: TagName, digest: Digest) -> float | None:
        """Return when the registry confirmed this digest for the tag: 0 if unknown, None if purged."""
        observed_at = self._tags.observed_at(name, digest, unix_ms() / 1000)
        purges = self._directory.purges
        is_purged = purges.covers(pack_key(name), int(observed_at * 1000), trio.current_time())
        return None if is_purged else observed_at

    def changed(self, event: TagChanged, now: float) -> None:
        """Advertise a tag's current digest."""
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
        """Withdraw a tag."""
        self._tags.forget(name)
        self._memory.changed()
        self._directory.withdraw(pack_key(name), now)

    async def purge(self, name: TagName) -> PurgeView:
        """Purge a tag on all members, and report how many acknowledge within `PURGE_PATIENCE`."""
        key, at_ms = pack_key(name), unix_ms() - self._compare_clocks()
        self._directory.purge(key, at_ms, trio.current_time())
        self._wake_driver()
        with trio.move_on_after(PURGE_PATIENCE):
            # Polling is good enough for an interactive command.
            while self._directory.purges.unacknowledged(key):  # noqa: ASYNC110
                await trio.sleep(PURGE_POLL)
        members = len(self._directory.members)
        return PurgeView(name, at_ms / 1000, members, members - self._directory.purges.unacknowledged(key))

    def clock_differs(self, member: str, seconds: float) -> None:
        """Record how far a member's clock is ahead of ours, and update the estimate of cluster time."""
        self._clocks.differs(member, seconds)
        self._compare_clocks()

    def purged(self, item: PurgeItem) -> None:
        """Apply a tag purge: forget that the registry confirmed the tag, unless it did so after the purge."""
        name = unpack_key_untrusted(item.key)
        if isinstance(name, TagName):
            self._tags.purge(name, self._directory.purges.to_local_time(item.at_ms) / 1000)
            self._memory.changed()
            metrics.PURGES.inc()
            log.info("tag purged", tag=str(name), until_ms=item.at_ms)

    async def run(self) -> None:
        """Save tag confirmation times and purges to disk after changes, and once more on cancellation."""
        for name, at_ms in self._memory.purged.items():
            self._directory.restore_purge(pack_key(name), at_ms, trio.current_time(), unix_ms())
        try:
            await self._memory.run(self._in_force)
        finally:
            self._memory.save(self._in_force())

    def _compare_clocks(self) -> int:
        """Update and return how far the local clock is ahead of the cluster's, in milliseconds."""
        lead_ms = self._clocks.lead_ms(self._directory.members)
        self._directory.purges.clock_lead_ms = lead_ms
        return lead_ms

    def _in_force(self) -> dict[TagName, int]:
        known = self._directory.purges.known(trio.current_time())
        named = ((unpack_key_untrusted(key), at_ms) for key, at_ms in known.items())
        return {name: at_ms for name, at_ms in named if isinstance(name, TagName)}


class TagObservations:
    """Infers when the registry last confirmed each local tag. All times are Unix seconds.

    containerd does not report where it resolved a tag, but it asks the mirror first. If the mirror responded
    with 404, the registry resolved the tag at that time. If the mirror resolved the tag, the image inherits
    the confirmation time of the digest that was served. The time is unknown for imports, local tags and
    images found at startup.
    """

    def __init__(self) -> None:
        self._answers: BoundedTable[TagName, _MirrorAnswer] = BoundedTable(MAX_ANSWERS)
        self._observed: BoundedTable[TagName, tuple[Digest, float]] = BoundedTable(MAX_OBSERVED)

    def answered(self, name: TagName, observed_at: float | None, now: float) -> None:
        """Record the mirror's response to a resolve request."""
        self._answers[name] = _MirrorAnswer(now, observed_at)

    def observe(self, name: TagName, digest: Digest, now: float) -> float:
        """Record that a tag points to `digest`. Return when the registry confirmed that, or 0 if unknown."""
        observed_at = self._from_answer(name, now)
        known, known_at = self._observed.get(name, (digest, 0.0))
        if known == digest:
            observed_at = max(observed_at, known_at)
        self._observed[name] = (digest, observed_at)
        return observed_at

    def observed_at(self, name: TagName, digest: Digest, now: float) -> float:
        """Return when the registry confirmed this digest for the tag, or 0 if unknown.

        An image whose event has not arrived yet is dated by the latest resolve request. An image that
        predates that request is not, because the registry may have returned another digest that is still
        being pulled.
        """
        known, known_at = self._observed.get(name, (None, 0.0))
        return known_at if known == digest else self._answered_at(self._answers.get(name), now)

    def recall(self, name: TagName, digest: Digest, observed_at: float) -> None:
        """Restore a tag's digest and confirmation time, which were saved before a restart."""
        self._observed[name] = (digest, observed_at)

    def purge(self, name: TagName, until: float) -> None:
        """Discard a tag's confirmation time and resolve response if they are no later than `until`."""
        known = self._observed.get(name)
        if known is not None and known[1] <= until:
            # Keep the digest, or the next resolve request would be credited to this old image.
            self._observed[name] = (known[0], 0.0)
        answer = self._answers.get(name)
        if answer is not None and self._answered_at(answer, answer.answered_at) <= until:
            del self._answers[name]

    @property
    def observed(self) -> Mapping[TagName, tuple[Digest, float]]:
        """A live mapping of each tag to its digest and the time at which the registry confirmed it."""
        return self._observed

    def forget(self, name: TagName) -> None:
        """Forget the digest and confirmation time of a removed tag."""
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
    """The mirror's response to a resolve request."""

    answered_at: float
    observed_at: float | None
    """When the registry confirmed the digest that the mirror served, or None for a 404."""


class TagMemory:
    """Saves tag confirmation times and purges in a JSON file. File errors only log a warning.

    Without the file, every image would be of unknown age after a restart, and a `fresh:` policy would send
    the whole cluster to the registry after each upgrade.
    """

    def __init__(self, state_dir: Path | None, tags: TagObservations) -> None:
        """Restore the digests and confirmation times in `tags` from `state_dir/tags.json`, if any."""
        self._file: StateFile | None = None
        self._tags = tags
        self._changed = trio.Event()
        self.purged: dict[TagName, int] = {}
        """The saved purges, with their times in Unix milliseconds."""
        if state_dir is not None:
            self._file = StateFile(
                state_dir / FILE_NAME,
                max_bytes=MAX_FILE_BYTES,
                loss="the age of this node's tags is unknown after a restart",
            )
            observed, self.purged = self._file.read(_parse_untrusted) or ([], {})
            for name, digest, at in observed:
                tags.recall(name, digest, at)

    def changed(self) -> None:
        """Schedule a save."""
        self._changed.set()

    async def run(self, purges: Callable[[], Mapping[TagName, int]]) -> None:
        """Write `tags.json` whenever tag confirmation times or purges change, until cancelled."""
        while self._file is not None:
            await self._changed.wait()
            await trio.sleep(SAVE_INTERVAL)
            self._changed = trio.Event()
            await trio.to_thread.run_sync(_write, self._file, dict(self._tags.observed), purges())

    def save(self, purges: Mapping[TagName, int]) -> None:
        """Write unsaved changes now. This blocks, and is meant for shutdown."""
        if self._file is not None and self._changed.is_set():
            _write(self._file, self._tags.observed, purges)


def _write(
    file: StateFile, observed: Mapping[TagName, tuple[Digest, float]], purges: Mapping[TagName, int]
) -> None:
    content = {
        "observed": [[str(name), str(digest), at] for name, (digest, at) in observed.items()],
        "purged": [[str(name), at_ms] for name, at_ms in purges.items()],
    }
    file.write(json.dumps(content).encode())


def _parse_untrusted(data: bytes) -> tuple[list[tuple[TagName, Digest, float]], dict[TagName, int]]:
    """Parse `tags.json`, and return each tag's digest and confirmation time, and the purge times.

    Raises:
        ValueError: the file is corrupt or has an unknown format.
    """
    try:
        content: Any = json.loads(data)
        observed = [
            (TagName.parse(name), Digest.parse(digest), float(at))
            for name, digest, at in content["observed"][:MAX_OBSERVED]
        ]
        purged = {TagName.parse(name): int(at_ms) for name, at_ms in content["purged"][:MAX_ANSWERS]}
    except (KeyError, TypeError, AttributeError, RecursionError, OverflowError) as exc:
        raise ValueError(f"malformed tags file: {exc!r}") from exc
    except (InvalidReferenceError, InvalidDigestError) as exc:
        raise ValueError(f"malformed tags file: {exc}") from exc
    return observed, purged


class Clocks:
    """The clock offsets of members whose clocks differ from the local one."""

    def __init__(self) -> None:
        self._ahead: BoundedTable[str, float] = BoundedTable(MAX_CLOCKS)

    def differs(self, name: str, seconds: float) -> None:
        """Record how far a member's clock is ahead of ours."""
        self._ahead.pop(name, None)
        if round(seconds):
            self._ahead[name] = seconds

    def lead_ms(self, members: Collection[str]) -> int:
        """Return how far the local clock is ahead of the median of `members`, which includes this node.

        One wrong clock cannot move the median. Of two middle values the later is used: a late purge costs an
        extra registry request, while an early one leaves a stale tag in use.
        """
        off = [seconds for name, seconds in self._ahead.items() if name in members]
        if 2 * len(off) < len(members):
            return 0  # the common case, without sorting thousands of offsets
        return -int(1000 * median_high(off + [0.0] * (len(members) - len(off))))
