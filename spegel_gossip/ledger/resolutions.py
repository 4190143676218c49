"""Infers from containerd's requests which digest the upstream registry returned for a pull.

When the mirror declines to resolve an image name, containerd asks the registry directly, and the mirror never
sees the response. It does see the manifest requests that follow, and finally the image in the store. This
module matches those events to the request. Unlike `pulls`, it keeps each request apart, and uses Unix time,
because the result is published to the cluster.
"""

from __future__ import annotations

from collections.abc import Iterator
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

FAILING_AFTER: Final = 3
"""Unresolved pulls of one name at which they are reported as failing."""

MAX_REPOSITORIES: Final = 1_024
MAX_MANIFESTS: Final = 4_096

MAX_PULLS: Final = 64
"""Maximum number of unfinished pulls tracked per repository, and of manifests tracked per pull."""


@dataclass(slots=True, eq=False)
class DeferredPull:
    name: Reference
    resolved_at_ms: int

    is_registry_down: bool = False
    could_connect: bool = True

    is_held: bool = False
    """Whether the cluster could have resolved the name."""

    was_probed: bool = False
    """Whether the registry answered a probe of this name just before the pull."""

    fetched: set[Digest] = field(default_factory=set)
    """The digests of the repository's manifests that the runtime has requested since this pull began."""

    def may_have_stored(self, digest: Digest, stored_at_ms: int) -> bool:
        age_ms = stored_at_ms - self.resolved_at_ms
        if digest in self.fetched:
            return 0 <= age_ms <= MAX_PULL_MS
        # While the registry seems down, an operator's `ctr images tag` is more likely than a pull.
        return 0 <= age_ms <= MAX_UNCHANGED_PULL_MS and not self.is_registry_down


@dataclass(slots=True)
class _Repository:
    pulls: list[DeferredPull] = field(default_factory=list)
    is_deferred: bool = False
    """Whether this repository's latest pull got its image digest from the registry, not from the cluster."""

    lacks_registry: bool = False
    """Whether the cluster resolved the latest pull because the registry is down or lacks the image."""

    fallbacks: BoundedTable[Reference, int] = field(default_factory=lambda: BoundedTable(MAX_PULLS))
    """The start times (Unix ms) of running pulls that got their digest from the cluster, not the registry."""


class Resolutions:
    def __init__(self) -> None:
        self._repositories: BoundedTable[str, _Repository] = BoundedTable(MAX_REPOSITORIES)
        self._manifests: BoundedTable[Digest, tuple[Reference, int]] = BoundedTable(MAX_MANIFESTS)

    def deferred(self, pull: DeferredPull) -> None:
        repository = self._repositories[repository_of(pull.name)] = self._get(pull.name)
        repository.pulls = [*repository.pulls, pull][-MAX_PULLS:]
        repository.is_deferred, repository.lacks_registry = True, False

    def resolved_by_cluster(self, name: Reference, now_ms: int, *, lacks_registry: bool = False) -> None:
        repository = self._repositories[repository_of(name)] = self._get(name)
        repository.pulls = [pull for pull in repository.pulls if pull.name != name]
        repository.fallbacks[name] = now_ms
        repository.is_deferred, repository.lacks_registry = False, lacks_registry

    def lacks_registry(self, name: Reference) -> bool:
        return self._get(name).lacks_registry

    def is_retry(self, name: Reference, now_ms: int) -> bool:
        """Return whether containerd's last attempt to resolve `name` shows no sign of success.

        An attempt that followed an answered probe does not count, because a rate limit may have given the
        probe its turn. Otherwise every retry would fail in the same way.
        """
        unresolved = self._unresolved(name, now_ms)
        return bool(unresolved) and not unresolved[-1].was_probed

    def failing(self, now_ms: int) -> Iterator[Reference]:
        """Yield the names that the cluster holds, and that containerd keeps failing to resolve."""
        for repository in self._repositories.values():
            for name in dict.fromkeys(pull.name for pull in repository.pulls if pull.is_held):
                if len(self._unresolved(name, now_ms)) >= FAILING_AFTER:
                    yield name

    def _unresolved(self, name: Reference, now_ms: int) -> list[DeferredPull]:
        return [
            pull
            for pull in self._get(name).pulls
            if pull.name == name and not pull.fetched and now_ms - pull.resolved_at_ms < PULL_TTL * 1000
        ]

    def are_all_confirmed(self, name: Reference, now_ms: int) -> bool:
        """Return whether all running pulls from `name`'s repository got their digest from the registry.

        A pull can get its image's digest from either the upstream registry or the cluster. All pulls are
        checked because a blob request does not say which pull it belongs to.
        """
        repository = self._get(name)
        return repository.is_deferred and all(
            now_ms - at > MAX_PULL_MS for at in repository.fallbacks.values()
        )

    def manifest_stored(self, digest: Digest, now_ms: int) -> Reference | None:
        """Return the name under which containerd requested a new blob, if it requested it as a manifest.

        containerd never fetches one digest twice in parallel, so its latest request is the right one.
        """
        name, requested_at_ms = self._manifests.pop(digest, (None, 0))
        return name if now_ms - requested_at_ms < MAX_COMMIT_MS else None

    def manifest_requested(self, name: Reference, digest: Digest, now_ms: int) -> None:
        self._manifests[digest] = name, now_ms
        if self._get(name).is_deferred:
            for pull in self._get(name).pulls:
                if len(pull.fetched) < MAX_PULLS:
                    pull.fetched.add(digest)

    def finish(self, name: Reference, digest: Digest, stored_at_ms: int) -> DeferredPull | None:
        """Return the pull that stored the image `name` with this digest, or None if no such pull is tracked.

        Only pulls for which the upstream registry resolved `name` are considered. The returned pull and all
        earlier pulls of `name` are then forgotten.
        """
        repository = self._get(name)
        repository.fallbacks.pop(name, None)
        matching = [
            pull
            for pull in repository.pulls
            if pull.name == name and pull.may_have_stored(digest, stored_at_ms)
        ]
        best = max(matching, key=lambda pull: (digest in pull.fetched, pull.resolved_at_ms), default=None)
        if best is not None:
            repository.pulls = [
                pull
                for pull in repository.pulls
                if pull.name != name or pull.resolved_at_ms > best.resolved_at_ms
            ]
        return best

    def _get(self, name: Reference) -> _Repository:
        return self._repositories.get(repository_of(name)) or _Repository()
