"""Infers from containerd's requests which digest the upstream registry returned for a pull.

When the mirror declines to resolve an image name, containerd asks the registry directly, and the mirror never
sees the response. It does see the manifest requests that follow, and finally the image in the store. This
module matches those events to the request. Unlike `pulls`, it keeps each request apart, and uses the node's
Unix time, as the store does. It is the only source of the confirmations that the cluster shares.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Set
from dataclasses import dataclass, field
from typing import Final

from spegel_gossip.ledger.pulls import PULL_TTL
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.reference import Reference, repository_of
from spegel_gossip.util.bounded import BoundedTable

MAX_PULL_MS: Final = 2 * 3_600_000
"""The longest that an image pull is assumed to take, from its first request until the image is stored."""

MAX_UNCHANGED_PULL_MS: Final = 30_000
"""The longest that a pull is assumed to take if the node already has the image and downloads nothing."""

MAX_COMMIT_MS: Final = 60_000
"""The longest that containerd is assumed to take to store a manifest that it has requested."""

RETRY_AFTER: Final = 10.0
"""Seconds that the kubelet waits at least before it retries. An earlier attempt is another pod's pull."""

FAILING_AFTER: Final = 3
"""Unresolved pulls of one name at which they are reported as failing."""

MAX_REPOSITORIES: Final = 1_024
"""At the limit, the unfinished pulls of the least recent repository are forgotten."""
MAX_MANIFESTS: Final = 4_096
"""At the limit, the oldest requested manifest is shared only when its pull ends."""

MAX_UNFINISHED_PULLS: Final = 256
"""Maximum number of unfinished pulls tracked per repository. The largest nodes run 250 pods.

At the limit, a repeated attempt is forgotten, or else the oldest pull. That one then counts as a pull that
bypassed the mirror, whose time is estimated.
"""


@dataclass(slots=True, eq=False)
class DeferredPull:
    name: Reference
    resolved_at_ms: int

    version: int = 0
    """The time to publish if the pull succeeds: see `Catalog.next_version`."""

    is_watched: bool = True
    """Whether the client requests from the mirror every manifest that it downloads."""

    login: str | None = field(default=None, repr=False)
    """Stands for the pull's login, where the mirror sees that."""

    lacks_grant: bool = False
    """Whether the cluster would have resolved the name for another login."""

    is_registry_down: bool = False
    could_connect: bool = True

    is_held: bool = False
    """Whether the cluster could have resolved the name."""

    was_probed: bool = False
    """Whether the registry answered a probe of this name just before the pull."""

    is_overtaken: bool = False
    """Whether another pull of the name has succeeded since this one began."""

    is_superseded: bool = False
    """Whether a later pull of the name got another image. This one can store only what it fetched."""

    fetched: set[Digest] = field(default_factory=set)
    """The digests of the repository's manifests that the runtime has requested since this pull began."""

    accounted_for: set[Digest] = field(default_factory=set)
    """Those of `fetched` that belong to an image that another pull has stored. A request names no tag."""

    @property
    def is_resolved(self) -> bool:
        """Whether the registry seems to have returned a digest for this pull."""
        return bool(self.fetched - self.accounted_for)

    def has_failed(self, now_ms: int) -> bool:
        """Return whether the pull is unresolved, and old enough for the kubelet to retry it."""
        return not self.is_resolved and now_ms - self.resolved_at_ms >= RETRY_AFTER * 1000

    def may_have_stored(self, digest: Digest, stored_at_ms: int) -> bool:
        age_ms = stored_at_ms - self.resolved_at_ms
        if digest in self.fetched or not self.is_watched:
            return 0 <= age_ms <= MAX_PULL_MS
        # While the registry seems down, an operator's `ctr images tag` is more likely than a pull. So is a
        # second event for the image of the pull that overtook this one.
        return 0 <= age_ms <= MAX_UNCHANGED_PULL_MS and not (self.is_registry_down or self.is_overtaken)


@dataclass(slots=True, eq=False)
class ClusterPull:
    """A running pull whose name the cluster resolved, so that the registry may be unable to finish it."""

    resolved_at_ms: int

    is_by_choice: bool
    """Whether only a policy bypassed the registry, which is not known to be down or to lack the image."""

    digests: set[Digest]
    """The image's manifests and blobs, as far as the mirror has read the manifests."""


@dataclass(slots=True)
class _Repository:
    pulls: list[DeferredPull] = field(default_factory=list)
    cluster_pulls: BoundedTable[Reference, ClusterPull] = field(
        default_factory=lambda: BoundedTable(MAX_UNFINISHED_PULLS)
    )

    awaiting_retry: list[DeferredPull] = field(default_factory=list)
    """The pulls that no later attempt has been matched to. Each stands for one pod, if it has failed."""

    def add(self, pull: DeferredPull) -> None:
        """Track a pull. At the limit, forget the oldest one that a later pull repeats, or else the oldest.

        Pods that keep retrying then cannot displace a slow pull, whose image would be dated by its end.
        """
        self.pulls = [one for one in self.pulls if pull.resolved_at_ms - one.resolved_at_ms <= MAX_PULL_MS]
        self.pulls.append(pull)
        self.awaiting_retry = [*self.awaiting_retry, pull][-MAX_UNFINISHED_PULLS:]
        if len(self.pulls) > MAX_UNFINISHED_PULLS:
            latest = {(one.name, frozenset(one.fetched)): one for one in self.pulls}.values()
            self.pulls.remove(next((one for one in self.pulls if one not in latest), self.pulls[0]))

    def supersede(self, name: Reference, until_ms: float, digests: set[Digest]) -> None:
        """Forget the pulls of `name` up to a time, except those that fetched manifests other than `digests`.

        Such a pull may still store an older image, which must not be dated by its end.
        """
        self.awaiting_retry = [one for one in self.awaiting_retry if one.name != name or not one.is_resolved]
        for pull in self.pulls:
            if pull.name == name and pull.resolved_at_ms <= until_ms:
                pull.fetched, pull.is_superseded, pull.is_overtaken = pull.fetched - digests, True, True
        self.pulls = [pull for pull in self.pulls if pull.fetched or not pull.is_superseded]


class Resolutions:
    def __init__(self) -> None:
        self._repositories: BoundedTable[str, _Repository] = BoundedTable(MAX_REPOSITORIES)
        self._manifests: BoundedTable[Digest, tuple[Reference, int]] = BoundedTable(MAX_MANIFESTS)
        self._latest_held: BoundedTable[str, DeferredPull] = BoundedTable(MAX_REPOSITORIES)
        """By registry."""

    def deferred(self, pull: DeferredPull) -> None:
        repository = self._repositories[repository_of(pull.name)] = self._get(pull.name)
        repository.add(pull)
        repository.cluster_pulls.pop(pull.name, None)
        if pull.is_held:
            self._latest_held[pull.name.registry] = pull

    def resolved_by_cluster(self, name: Reference, pull: ClusterPull) -> None:
        repository = self._repositories[repository_of(name)] = self._get(name)
        repository.supersede(name, math.inf, pull.digests)
        repository.cluster_pulls[name] = pull

    def cluster_pulls(self, name: Reference, digest: Digest, now_ms: int) -> list[ClusterPull]:
        """Return the repository's running pulls that need `digest` and that the cluster resolved."""
        pulls = self._get(name).cluster_pulls.values()
        return [one for one in pulls if digest in one.digests and now_ms - one.resolved_at_ms <= MAX_PULL_MS]

    def failed_attempt(self, name: Reference, now_ms: int, login: str | None = None) -> DeferredPull | None:
        """Return the failed attempt that a pull of `name` would be the kubelet's retry of.

        Behind a queue of pods that fail slowly, a retry comes much later than the kubelet's back-off says.
        """
        for pull in self._get(name).awaiting_retry:
            is_recent = now_ms - pull.resolved_at_ms <= MAX_PULL_MS
            if (pull.name, pull.login) == (name, login) and is_recent and pull.has_failed(now_ms):
                return pull
        return None

    def take_failed_attempt(
        self, name: Reference, now_ms: int, login: str | None = None
    ) -> DeferredPull | None:
        """Like `failed_attempt`, for a pull that begins now. No other pull is then taken for that retry."""
        if (pull := self.failed_attempt(name, now_ms, login)) is not None:
            self._get(name).awaiting_retry.remove(pull)
        return pull

    def has_latest_pull_failed(self, registry: str, now_ms: int) -> bool:
        """Return whether the latest held name that was left to a registry without a probe has failed."""
        pull = self._latest_held.get(registry)
        if pull is None or pull.was_probed or pull.is_overtaken:
            return False
        return pull.has_failed(now_ms) and now_ms - pull.resolved_at_ms < PULL_TTL * 1000

    def latest_unfinished(self, name: Reference, now_ms: int) -> DeferredPull | None:
        return next(reversed(self._recent(name, now_ms)), None)

    def is_under_way(self, name: Reference, now_ms: int) -> bool:
        """Return whether the registry has recently resolved a pull of `name` that has not finished."""
        return any(pull.is_resolved for pull in self._recent(name, now_ms))

    def failing(self, now_ms: int) -> Iterator[Reference]:
        """Yield the names that the cluster holds, and that containerd keeps failing to resolve."""
        for repository in self._repositories.values():
            for name in dict.fromkeys(pull.name for pull in repository.pulls if pull.is_held):
                if sum(pull.has_failed(now_ms) for pull in self._recent(name, now_ms)) >= FAILING_AFTER:
                    yield name

    def last_attempt_at_ms(self, name: Reference) -> int:
        return max((pull.resolved_at_ms for pull in self._get(name).pulls if pull.name == name), default=0)

    def _recent(self, name: Reference, now_ms: int) -> list[DeferredPull]:
        return [
            pull
            for pull in self._get(name).pulls
            if pull.name == name and not pull.is_overtaken and now_ms - pull.resolved_at_ms < PULL_TTL * 1000
        ]

    def manifest_stored(self, digest: Digest, now_ms: int) -> Reference | None:
        """Return the name under which containerd requested a new blob, if it requested it as a manifest.

        containerd never fetches one digest twice in parallel, so its latest request is the right one.
        """
        name, requested_at_ms = self._manifests.pop(digest, (None, 0))
        return name if now_ms - requested_at_ms < MAX_COMMIT_MS else None

    def manifest_requested(self, name: Reference, digest: Digest, now_ms: int) -> None:
        self._manifests[digest] = name, now_ms
        if not self.cluster_pulls(name, digest, now_ms):
            for pull in self._get(name).pulls:
                # Each pull of the repository requests an index and a manifest.
                if len(pull.fetched) < 2 * MAX_UNFINISHED_PULLS and not pull.is_superseded:
                    pull.fetched.add(digest)

    def stored(self, name: Reference, digest: Digest) -> None:
        """End the cluster's pull of `name`, if it was a pull of the image that is now in the store."""
        pulls = self._get(name).cluster_pulls
        if name in pulls and digest in pulls[name].digests:
            del pulls[name]

    def expects(self, name: Reference, digest: Digest, stored_at_ms: int) -> bool:
        """Return whether `finish` would find a pull."""
        return bool(self._matching(name, digest, stored_at_ms))

    def _matching(self, name: Reference, digest: Digest, stored_at_ms: int) -> list[DeferredPull]:
        pulls = self._get(name).pulls
        return [pull for pull in pulls if pull.name == name and pull.may_have_stored(digest, stored_at_ms)]

    def finish(
        self, name: Reference, digest: Digest, stored_at_ms: int, *, children: Set[Digest] = frozenset()
    ) -> DeferredPull | None:
        """Return the pull that stored the image `name` with this digest, or None if no such pull is tracked.

        Only pulls for which the upstream registry resolved `name` are considered. The returned pull is then
        forgotten, and supersedes the earlier ones. `children` are the digests that the image's root lists.
        """
        repository = self._get(name)
        matching = self._matching(name, digest, stored_at_ms)
        best = max(matching, key=lambda pull: (digest in pull.fetched, pull.resolved_at_ms), default=None)
        if best is not None:
            repository.supersede(name, best.resolved_at_ms, best.fetched)
            repository.awaiting_retry = [
                one
                for one in repository.awaiting_retry
                if one.name != name or one.resolved_at_ms > stored_at_ms
            ]
            parts = {digest, *children}
            for pull in repository.pulls:
                pull.is_overtaken |= pull.name == name and pull.resolved_at_ms <= stored_at_ms
                pull.accounted_for |= pull.fetched & parts
        return best

    def _get(self, name: Reference) -> _Repository:
        return self._repositories.get(repository_of(name)) or _Repository()
