"""Advertises the local image tags, and tracks when the upstream registry last resolved each one.

`TagAdvertiser` is the entry point. `TagObservations` infers the timestamps, and `TagStateFile` saves them.

The `purge` command invalidates the digests that a tag resolved to before a cutoff time. `ClockOffsets`
estimates clock skew, so that all nodes agree on that time.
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

from spegel_gossip.interfaces.content import TagChanged
from spegel_gossip.interfaces.keys import pack_key, unpack_key_untrusted
from spegel_gossip.ledger.resolutions import MAX_PULL_MS
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.errors import InvalidDigestError, InvalidReferenceError
from spegel_gossip.oci.reference import TagName
from spegel_gossip.routing.directory.engine import Directory
from spegel_gossip.routing.directory.messages import PurgeItem
from spegel_gossip.routing.lookup import metrics
from spegel_gossip.routing.lookup.queries import unix_ms
from spegel_gossip.routing.lookup.views import PurgeView
from spegel_gossip.util.bounded import BoundedTable
from spegel_gossip.util.durable import StateFile

log = structlog.get_logger(__name__)

MAX_CLOCK_LEAD: Final = 300.0
"""Maximum seconds by which a tag's timestamp may be in the future before it is treated as unknown."""

MAX_RESPONSES: Final = 4_096
"""Maximum number of tag responses to remember, and of invalidated tags to load from `tags.json`."""

MAX_OBSERVED: Final = 50_000
"""Maximum number of local tags whose digest and timestamp are tracked, sized for the largest stores."""

FILE_NAME: Final = "tags.json"

MAX_FILE_BYTES: Final = 64 * 1024 * 1024
"""Maximum size of a state file. It fits the maximum number of tags, even with the longest names."""

SAVE_INTERVAL: Final = 2.0
"""Seconds to batch changes before writing a state file."""

MAX_CLOCKS: Final = 16_384
"""Maximum number of members whose clock offset is tracked."""

PURGE_ACK_TIMEOUT: Final = 2.0
"""Seconds that the `purge` command waits for members to acknowledge. Retries continue afterwards."""

PURGE_POLL_INTERVAL: Final = 0.02


class TagAdvertiser:
    """Advertises the local image tags to the cluster, and implements the `purge` command."""

    def __init__(
        self, directory: Directory, state_dir: Path | None, *, wake_driver: Callable[[], None]
    ) -> None:
        """Load the saved tag timestamps and purges from `state_dir`. The purges take effect in `run`."""
        self._directory = directory
        self._wake_driver = wake_driver
        self._tags = TagObservations()
        self._clocks = ClockOffsets()
        self._state_file = TagStateFile(state_dir, self._tags)

    def answered(self, name: TagName, observed_at: float | None) -> None:
        self._tags.answered(name, observed_at, unix_ms() / 1000)

    def observed_at(self, name: TagName, digest: Digest) -> float | None:
        """Return the Unix time at which the upstream registry last resolved the tag to `digest`.

        Return 0 if the time is unknown, or None if an operator has purged the tag since then.
        """
        observed_at = self._tags.observed_at(name, digest, unix_ms() / 1000)
        purges = self._directory.purges
        is_purged = purges.covers(pack_key(name), int(observed_at * 1000), trio.current_time())
        return None if is_purged else observed_at

    def changed(self, event: TagChanged, now: float) -> None:
        """Advertise a tag's current digest."""
        observed_at = self._tags.observe(event.name, event.target.digest, unix_ms() / 1000)
        self._state_file.changed()
        self._directory.put(
            pack_key(event.name),
            now,
            size=event.target.size,
            digest=pack_key(event.target.digest),
            observed_at_ms=int(observed_at * 1000),
        )

    def removed(self, name: TagName, now: float) -> None:
        """Stop advertising a tag that was removed from the local store."""
        self._tags.forget(name)
        self._state_file.changed()
        self._directory.withdraw(pack_key(name), now)

    async def purge(self, name: TagName) -> PurgeView:
        """Make all members forget a tag's known digests, and report how many acknowledge in time."""
        key, at_ms = pack_key(name), unix_ms() - self._compare_clocks()
        self._directory.purge(key, at_ms, trio.current_time())
        self._wake_driver()
        with trio.move_on_after(PURGE_ACK_TIMEOUT):
            # Polling is good enough for an interactive command.
            while self._directory.purges.unacknowledged(key):  # noqa: ASYNC110
                await trio.sleep(PURGE_POLL_INTERVAL)
        members = len(self._directory.members)
        return PurgeView(name, at_ms / 1000, members, members - self._directory.purges.unacknowledged(key))

    def clock_differs(self, member: str, seconds: float) -> None:
        """Record how many seconds a member's clock is ahead of the local clock, and re-estimate the skew."""
        self._clocks.differs(member, seconds)
        self._compare_clocks()

    def purged(self, item: PurgeItem) -> None:
        """Clear the timestamp of a purged tag, unless the tag was pulled again after the purge."""
        name = unpack_key_untrusted(item.key)
        if isinstance(name, TagName):
            self._tags.purge(name, self._directory.purges.to_local_time(item.at_ms) / 1000)
            self._state_file.changed()
            metrics.PURGES.inc()
            log.info(
                "tag purged: discarded the digests previously known for the tag",
                tag=str(name),
                until_ms=item.at_ms,
            )

    async def run(self) -> None:
        """Reapply the purges saved in `tags.json`, then keep that file up to date until cancelled."""
        for name, at_ms in self._state_file.purged.items():
            self._directory.restore_purge(pack_key(name), at_ms, trio.current_time(), unix_ms())
        try:
            await self._state_file.run(self._active_purges)
        finally:
            self._state_file.save(self._active_purges())

    def _compare_clocks(self) -> int:
        """Recompute and return how many milliseconds the local clock is ahead of the cluster median."""
        lead_ms = self._clocks.lead_ms(self._directory.members)
        self._directory.purges.clock_lead_ms = lead_ms
        return lead_ms

    def _active_purges(self) -> dict[TagName, int]:
        known = self._directory.purges.known(trio.current_time())
        named = ((unpack_key_untrusted(key), at_ms) for key, at_ms in known.items())
        return {name: at_ms for name, at_ms in named if isinstance(name, TagName)}


class TagObservations:
    """Infers the Unix time at which the upstream registry last resolved each local tag.

    containerd does not report where it resolved a tag, but it always asks the mirror first. If the mirror
    returned 404, the registry resolved the tag at that moment. If the mirror served a digest, the pulled
    image inherits that digest's timestamp. The time is unknown for images that were imported, tagged locally
    or found at startup.
    """

    def __init__(self) -> None:
        self._responses: BoundedTable[TagName, _TagResponse] = BoundedTable(MAX_RESPONSES)
        self._observed: BoundedTable[TagName, tuple[Digest, float]] = BoundedTable(MAX_OBSERVED)

    def answered(self, name: TagName, observed_at: float | None, now: float) -> None:
        """Record the mirror's response to a tag request. See `Router.tag_answered`."""
        self._responses[name] = _TagResponse(now, observed_at)

    def observe(self, name: TagName, digest: Digest, now: float) -> float:
        """Record that a local tag now points to `digest`.

        Return the Unix time at which the upstream registry resolved the tag to that digest, or 0 if unknown.
        """
        observed_at = self._take_timestamp(name, now)
        known, known_at = self._observed.get(name, (digest, 0.0))
        if known == digest:
            observed_at = max(observed_at, known_at)
        self._observed[name] = (digest, observed_at)
        return observed_at

    def observed_at(self, name: TagName, digest: Digest, now: float) -> float:
        """Return the Unix time at which the upstream registry resolved the tag to `digest`, or 0 if unknown.

        A digest that `observe` has recorded keeps its timestamp, because later requests for the tag may be
        for a newer image. For a new digest, the timestamp comes from the latest request for the tag.
        """
        known, known_at = self._observed.get(name, (None, 0.0))
        return known_at if known == digest else self._timestamp_of(self._responses.get(name), now)

    def restore(self, name: TagName, digest: Digest, observed_at: float) -> None:
        """Restore a tag's digest and timestamp from the state saved before a restart."""
        self._observed[name] = (digest, observed_at)

    def purge(self, name: TagName, until: float) -> None:
        """Delete the record of a tag's upstream resolution, if it dates from Unix time `until` or earlier."""
        known = self._observed.get(name)
        if known is not None and known[1] <= until:
            # Keep the digest, or the next resolve request would be credited to this old image.
            self._observed[name] = (known[0], 0.0)
        response = self._responses.get(name)
        if response is not None and self._timestamp_of(response, response.sent_at) <= until:
            del self._responses[name]

    @property
    def observed(self) -> Mapping[TagName, tuple[Digest, float]]:
        """Maps each local tag to its digest and the Unix time at which the registry returned that digest."""
        return self._observed

    def forget(self, name: TagName) -> None:
        """Forget the digest and timestamp of a removed tag."""
        self._observed.pop(name, None)

    def _take_timestamp(self, name: TagName, now: float) -> float:
        return self._timestamp_of(self._responses.pop(name, None), now)

    def _timestamp_of(self, response: _TagResponse | None, now: float) -> float:
        if response is None or now - response.sent_at > MAX_PULL_MS / 1000:
            return 0.0
        observed_at = response.sent_at if response.observed_at is None else response.observed_at
        return 0.0 if observed_at > now + MAX_CLOCK_LEAD else observed_at


@dataclass(frozen=True, slots=True)
class _TagResponse:
    """Records when and how the mirror responded to containerd's request for a tag."""

    sent_at: float
    observed_at: float | None
    """The Unix time at which the upstream registry last resolved the tag to the digest in this response.

    None if the mirror responded with 404.
    """


class TagStateFile:
    """Saves tag timestamps and invalidations (purges) in `tags.json`. File errors are logged, not raised.

    With `--tag-policy fresh:...`, the mirror serves only recently resolved tags. If a restart lost the
    timestamps, every node would have to query the upstream registry again after each upgrade.
    """

    def __init__(self, state_dir: Path | None, tags: TagObservations) -> None:
        """Load `tags.json` from `state_dir`, if it exists, and restore its entries into `tags`."""
        self._file: StateFile | None = None
        self._tags = tags
        self._changed = trio.Event()
        self.purged: dict[TagName, int] = {}
        """The purged tags loaded from the file, each with its purge time in Unix milliseconds."""
        if state_dir is not None:
            self._file = StateFile(
                state_dir / FILE_NAME,
                max_bytes=MAX_FILE_BYTES,
                loss="after a restart, this node will not know when its tags were pulled",
            )
            observed, self.purged = self._file.read(_parse_untrusted) or ([], {})
            for name, digest, at in observed:
                tags.restore(name, digest, at)

    def changed(self) -> None:
        """Schedule a write of `tags.json`."""
        self._changed.set()

    async def run(self, purges: Callable[[], Mapping[TagName, int]]) -> None:
        """Write `tags.json` after each batch of changes, until cancelled."""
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
    """Parse `tags.json` into a list of (tag, digest, timestamp) and a map of tags to purge times.

    Raises:
        ValueError: the file is corrupt or has an unknown format.
    """
    try:
        content: Any = json.loads(data)
        observed = [
            (TagName.parse(name), Digest.parse(digest), float(at))
            for name, digest, at in content["observed"][:MAX_OBSERVED]
        ]
        purged = {TagName.parse(name): int(at_ms) for name, at_ms in content["purged"][:MAX_RESPONSES]}
    except (KeyError, TypeError, AttributeError, RecursionError, OverflowError) as exc:
        raise ValueError(f"malformed tags.json: {exc!r}") from exc
    except (InvalidReferenceError, InvalidDigestError) as exc:
        raise ValueError(f"malformed tags.json: {exc}") from exc
    return observed, purged


class ClockOffsets:
    """The clock offsets of members whose clocks differ from the local one."""

    def __init__(self) -> None:
        self._ahead: BoundedTable[str, float] = BoundedTable(MAX_CLOCKS)

    def differs(self, name: str, seconds: float) -> None:
        """Record how many seconds a member's clock is ahead of the local clock."""
        self._ahead.pop(name, None)
        if round(seconds):
            self._ahead[name] = seconds

    def lead_ms(self, members: Collection[str]) -> int:
        """Return how many milliseconds the local clock is ahead of the median clock of `members`.

        `members` includes the local node. Using the median tolerates one wrong clock.

        The `purge` command discards tags that were resolved before the median time. Discarding too much is
        safer than keeping a stale tag, so the later clock is used if there are two in the middle.
        """
        offsets = [seconds for name, seconds in self._ahead.items() if name in members]
        if 2 * len(offsets) < len(members):
            return 0  # the common case, without sorting thousands of offsets
        return -int(1000 * median_high(offsets + [0.0] * (len(members) - len(offsets))))
