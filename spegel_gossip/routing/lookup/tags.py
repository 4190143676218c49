"""Advertises the local image tags, and tracks when the upstream registry last resolved each one.

`TagAdvertiser` is the entry point. `TagObservations` infers the timestamps, and `tag_file` saves them.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from spegel_gossip.interfaces.content import TagChanged
from spegel_gossip.interfaces.keys import pack_key
from spegel_gossip.interfaces.routing import MAX_CLOCK_LEAD_MS, PurgeOf
from spegel_gossip.ledger.resolutions import MAX_PULL_MS
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.errors import InvalidDigestError, InvalidReferenceError
from spegel_gossip.oci.reference import TagName
from spegel_gossip.routing.directory.engine import Directory
from spegel_gossip.routing.lookup.saved import SavedTable
from spegel_gossip.util.bounded import BoundedTable

MAX_RESPONSES: Final = 4_096
"""Maximum number of tag responses to remember."""

MAX_OBSERVED: Final = 50_000
"""Maximum number of local tags whose digest and timestamp are tracked, sized for the largest stores."""

FILE_NAME: Final = "tags.json"

Observed = Mapping[TagName, tuple[Digest, float]]


class TagAdvertiser:
    """Advertises the local image tags to the cluster, except those that an operator has purged."""

    def __init__(
        self,
        directory: Directory,
        state_dir: Path | None,
        *,
        purge_of: PurgeOf,
        wall_clock: Callable[[], float],
    ) -> None:
        self._wall_clock = wall_clock
        self._directory = directory
        self._purge_of = purge_of
        self._tags = TagObservations()
        self.state_file, self.saved_purges = tag_file(state_dir, self._tags)

    def answered(self, name: TagName, observed_at: float | None) -> None:
        self._tags.answered(name, observed_at, self._wall_clock())

    def observed_at(self, name: TagName, digest: Digest) -> float | None:
        """See `Router.tag_observed_at`."""
        observed_at = self._tags.observed_at(name, digest, self._wall_clock())
        return None if self._is_purged(name, observed_at) else observed_at

    def changed(self, event: TagChanged, now: float) -> None:
        """Advertise a tag's current digest."""
        observed_at = self._tags.observe(event.name, event.target.digest, self._wall_clock())
        self.state_file.changed()
        if self._is_purged(event.name, observed_at):
            self._directory.withdraw(pack_key(event.name), now)
            return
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
        self.state_file.changed()
        self._directory.withdraw(pack_key(name), now)

    def purged(self, name: TagName, until_ms: int, now: float) -> None:
        """Withdraw a tag and clear its timestamp, unless it was pulled after the Unix time `until_ms`."""
        if self._tags.purge(name, (until_ms + 1) / 1000):
            self.state_file.changed()
            self._directory.withdraw(pack_key(name), now)

    def _is_purged(self, name: TagName, observed_at: float) -> bool:
        purge = self._purge_of(str(name))
        return purge is not None and purge.covers(int(observed_at * 1000))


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

    def purge(self, name: TagName, until: float) -> bool:
        """Forget a tag's resolutions up to Unix time `until`. Return whether its image is affected."""
        response = self._responses.get(name)
        if response is not None and self._timestamp_of(response, response.sent_at) <= until:
            del self._responses[name]
        known = self._observed.get(name)
        if known is None or known[1] > until:
            return False
        # Keep the digest, or the next resolve request would be credited to this old image.
        self._observed[name] = (known[0], 0.0)
        return True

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
        return 0.0 if observed_at > now + MAX_CLOCK_LEAD_MS / 1000 else observed_at


@dataclass(frozen=True, slots=True)
class _TagResponse:
    """Records when and how the mirror responded to containerd's request for a tag."""

    sent_at: float
    observed_at: float | None
    """The Unix time at which the upstream registry last resolved the tag to the digest in this response.

    None if the mirror responded with 404.
    """


def tag_file(state_dir: Path | None, tags: TagObservations) -> tuple[SavedTable[Observed], dict[str, int]]:
    """Restore `tags` from `tags.json`. Return the file, and the purges that a release before 0.4.0 saved.

    With `--tag-policy fresh:...`, the mirror serves only recently resolved tags. If a restart lost the
    timestamps, every node would have to query the upstream registry again after each upgrade.
    """
    file: SavedTable[Observed] = SavedTable(
        state_dir and state_dir / FILE_NAME,
        snapshot=lambda: dict(tags.observed),
        to_json=_to_json,
        loss="after a restart, this node will not know when its tags were pulled",
    )
    observed, purged = file.read(_parse_untrusted) or ([], {})
    for name, digest, at in observed:
        tags.restore(name, digest, at)
    return file, purged


def _to_json(observed: Observed) -> object:
    rows = [[str(name), str(digest), at] for name, (digest, at) in observed.items()]
    return {"observed": rows, "purged": []}  # releases before 0.4.0 require `purged`


def _parse_untrusted(data: bytes) -> tuple[list[tuple[TagName, Digest, float]], dict[str, int]]:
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
        purged = {str(TagName.parse(name)): int(at_ms) for name, at_ms in content["purged"]}
    except (KeyError, TypeError, AttributeError, RecursionError, OverflowError) as exc:
        raise ValueError(f"malformed tags.json: {exc!r}") from exc
    except (InvalidReferenceError, InvalidDigestError) as exc:
        raise ValueError(f"malformed tags.json: {exc}") from exc
    return observed, purged
