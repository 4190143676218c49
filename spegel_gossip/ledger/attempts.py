"""Keeps one record for each attempt to pull an image, and infers from containerd's requests how it went.

When the mirror declines to resolve an image name, containerd asks the registry directly, and the mirror never
sees the response. It does see the manifest requests that follow, and finally the image in the store. This
module matches those events to the attempt. Unlike `pulls`, it keeps pods apart, and uses the node's Unix
time, as the store does. It is the only source of the confirmations that the cluster shares.
"""

from collections.abc import Callable, Iterator, Set
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import Final

from spegel_gossip.ledger.pulls import PULL_TTL, STALL_TIMEOUT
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
"""Unresolved attempts of one name at which they are reported as failing."""

MAX_REPOSITORIES: Final = 1_024
"""At the limit, the unfinished pulls of the least recent repository are forgotten."""
MAX_MANIFESTS: Final = 4_096
"""At the limit, the oldest requested manifest is shared only when its pull ends."""

MAX_UNFINISHED_PULLS: Final = 256
"""Maximum number of unfinished pulls tracked per repository. The largest nodes run 250 pods.

At the limit, a repeated attempt is forgotten, or else the oldest pull. That one then counts as a pull that
bypassed the mirror, whose time is estimated.
"""


class AttemptState(Enum):
    DEFERRED = auto()
    """Left to the registry. Only such an attempt can explain an image that is stored without a download."""

    DOOMED = auto()
    """Left to a registry that seems down, so that `ctr images tag` explains such an image better."""

    RETRIED = auto()
    """Failed, and its pod has tried again or is gone."""

    COVERABLE = auto()
    """Left to the registry, and the cluster has since served another pod. This pod has yet to retry."""

    OVERTAKEN = auto()
    """Another attempt has got the image. This one is no sign of a failure, but may still get an image too."""

    SUPERSEDED = auto()
    """A later attempt has stored another image. This one can store only what it has already requested."""

    SERVED = auto()
    """Resolved by the cluster, so that the registry may be unable to finish it."""

    ENDED = auto()


class _Event(Enum):
    RETRY = auto()
    """The pod's next attempt has begun, or is overdue."""

    OTHER_SERVED = auto()
    """The cluster has resolved the name for another attempt."""

    EARLIER_STORED = auto()
    """An earlier attempt has stored the image that the registry named."""

    LATER_STORED = auto()


_TRANSITIONS: Final = {
    _Event.RETRY: {
        AttemptState.DEFERRED: AttemptState.RETRIED,
        AttemptState.DOOMED: AttemptState.RETRIED,
        AttemptState.COVERABLE: AttemptState.OVERTAKEN,
    },
    _Event.OTHER_SERVED: {
        AttemptState.DEFERRED: AttemptState.COVERABLE,
        AttemptState.DOOMED: AttemptState.COVERABLE,
        AttemptState.RETRIED: AttemptState.OVERTAKEN,
    },
    _Event.EARLIER_STORED: {
        AttemptState.DEFERRED: AttemptState.OVERTAKEN,
        AttemptState.DOOMED: AttemptState.OVERTAKEN,
        AttemptState.RETRIED: AttemptState.OVERTAKEN,
        AttemptState.COVERABLE: AttemptState.OVERTAKEN,
    },
    _Event.LATER_STORED: {
        AttemptState.DEFERRED: AttemptState.SUPERSEDED,
        AttemptState.DOOMED: AttemptState.SUPERSEDED,
        AttemptState.RETRIED: AttemptState.SUPERSEDED,
        AttemptState.COVERABLE: AttemptState.SUPERSEDED,
        AttemptState.OVERTAKEN: AttemptState.SUPERSEDED,
    },
}
"""What other attempts of its name mean for an attempt. A state that is not listed stays as it is.

An attempt ends only when it has nothing left to store.
"""

_AWAITING_RETRY: Final = frozenset({AttemptState.DEFERRED, AttemptState.DOOMED, AttemptState.COVERABLE})
_UNFINISHED: Final = frozenset({AttemptState.DEFERRED, AttemptState.DOOMED, AttemptState.RETRIED})
_AT_REGISTRY: Final = _UNFINISHED | {AttemptState.COVERABLE, AttemptState.OVERTAKEN}


class Cover(Enum):
    """What the cluster could do for an attempt."""

    NONE = auto()
    HELD = auto()

    NO_GRANT = auto()
    """It would have resolved the name for another login."""

    IMPORT = auto()
    """A node has imported the name, which the policy does not share."""

    CONTRADICTED = auto()
    """The registry has told another node something else about the name."""

    BY_CHOICE = auto()
    """Only a policy has bypassed the registry, which is not known to be down or to lack the image."""


class Probed(Enum):
    """What the mirror's own request met just before an attempt."""

    UNKNOWN = auto()
    ANSWER = auto()
    NO_CONNECTION = auto()


@dataclass(slots=True, eq=False)
class PullAttempt:
    name: Reference
    decided_at_ms: int
    state: AttemptState = AttemptState.DEFERRED
    cover: Cover = Cover.NONE
    probed: Probed = Probed.UNKNOWN

    version: int = 0
    """The time to publish if the registry resolves the name: see `Catalog.next_version`."""

    login: str | None = field(default=None, repr=False)
    """Stands for the pull's login, where the mirror sees that."""

    digests: set[Digest] = field(default_factory=set)
    """The repository's manifests that containerd has requested since, or the parts of a served image."""

    accounted_for: set[Digest] = field(default_factory=set)
    """Those of `digests` that belong to an image that another attempt has stored. A request names no tag."""

    requested_at_ms: int = 0
    """When containerd last requested a part of a served image."""

    @property
    def is_resolved(self) -> bool:
        return bool(self.digests - self.accounted_for)

    def has_failed(self, now_ms: int) -> bool:
        """Return whether the attempt is unresolved, and old enough for the kubelet to retry it."""
        return not self.is_resolved and now_ms - self.decided_at_ms >= RETRY_AFTER * 1000

    def is_recent(self, now_ms: int) -> bool:
        return now_ms - self.decided_at_ms < PULL_TTL * 1000

    def apply(self, event: _Event) -> None:
        self.state = _TRANSITIONS[event].get(self.state, self.state)
        if self.state is AttemptState.SUPERSEDED and not self.digests:
            self.state = AttemptState.ENDED


@dataclass(slots=True)
class _RegistryQueue:
    moved_at_ms: int
    latest_held: PullAttempt | None = None

    drained_at_ms: int = 0
    """When no failing pulls were last seen to hold back a retry."""


class Attempts:
    def __init__(
        self, *, sees_manifests: bool = True, is_writing: Callable[[Digest], bool] = lambda _: False
    ) -> None:
        """`sees_manifests` is whether the client requests from the mirror each manifest that it downloads."""
        self.sees_manifests = sees_manifests
        self._is_writing = is_writing
        self._attempts: BoundedTable[str, list[PullAttempt]] = BoundedTable(MAX_REPOSITORIES)
        """By repository, oldest first."""
        self._queues: BoundedTable[str, _RegistryQueue] = BoundedTable(MAX_REPOSITORIES)
        self._manifests: BoundedTable[Digest, tuple[Reference, int]] = BoundedTable(MAX_MANIFESTS)

    # -- events ---------------------------------------------------------------------------------

    def take_failed(self, name: Reference, now_ms: int, login: str | None = None) -> PullAttempt | None:
        """Like `failed`, for a pull that begins now. No other pull is then taken for that retry."""
        if (attempt := self.failed(name, now_ms, login)) is not None:
            attempt.apply(_Event.RETRY)
        return attempt

    def add(self, attempt: PullAttempt, expected: Set[Digest] = frozenset()) -> None:
        """Record a new attempt. `expected` has the digests that its name is known to have had."""
        name = attempt.name
        now_ms = attempt.decided_at_ms
        for other in self._beside(name):
            is_same_image = other.name == name or not expected.isdisjoint(other.digests)
            if other.state is AttemptState.SERVED and is_same_image and self._is_abandoned(other, now_ms):
                other.state = AttemptState.ENDED
        for other in self._named(name):
            if other.state is not AttemptState.SERVED and attempt.state is AttemptState.SERVED:
                if other.is_resolved:
                    other.apply(_Event.RETRY)
                other.digests -= attempt.digests  # The served image must not pass for the registry's.
                other.apply(_Event.OTHER_SERVED)
        kept = [one for one in self._beside(name) if now_ms - one.decided_at_ms <= MAX_PULL_MS]
        self._attempts[repository_of(name)] = _trimmed([*kept, attempt])
        queue = self._queues[name.registry] = self._queues.get(name.registry) or _RegistryQueue(now_ms)
        queue.drained_at_ms = self._drained_at_ms(name.registry, now_ms)
        queue.moved_at_ms = now_ms
        if attempt.cover is Cover.HELD and attempt.state is not AttemptState.SERVED:
            queue.latest_held = attempt
        self._forget_idle_repositories(now_ms)

    def blob_requested(self, name: Reference, digest: Digest, now_ms: int) -> None:
        for attempt in self.served(name, digest, now_ms):
            attempt.requested_at_ms = now_ms

    def manifest_requested(self, name: Reference, digest: Digest, now_ms: int) -> None:
        self._manifests[digest] = name, now_ms
        while now_ms - next(iter(self._manifests.values()))[1] >= MAX_COMMIT_MS:
            self._manifests.popitem(last=False)  # `manifest_stored` would ignore so old a request.
        self.blob_requested(name, digest, now_ms)
        if self.served(name, digest, now_ms):
            return
        for attempt in self._beside(name):
            # Each pull of the repository requests an index and a manifest.
            if attempt.state in _AT_REGISTRY and len(attempt.digests) < 2 * MAX_UNFINISHED_PULLS:
                attempt.digests.add(digest)

    def manifest_stored(self, digest: Digest, now_ms: int) -> Reference | None:
        """Return the name under which containerd requested a new blob, if it requested it as a manifest.

        containerd never fetches one digest twice in parallel, so its latest request is the right one.
        """
        name, requested_at_ms = self._manifests.pop(digest, (None, 0))
        return name if now_ms - requested_at_ms < MAX_COMMIT_MS else None

    def finish_served(self, name: Reference, digest: Digest) -> None:
        """End the attempts that the cluster resolved to an image that is now in the store."""
        attempts = self._named(name)
        if served := [one for one in attempts if one.state is AttemptState.SERVED and digest in one.digests]:
            for attempt in attempts:
                attempt.apply(_Event.OTHER_SERVED)
            for attempt in served:
                attempt.state = AttemptState.ENDED

    def finish_foreign(self, name: Reference) -> None:
        """Record that another namespace has stored a name, which explains one of its attempts.

        That attempt is kept, because it may be a pod's after all, which can still store its image.
        """
        unfinished = [one for one in self._named(name) if one.state in _UNFINISHED]
        if unfinished:
            unfinished[-1].state = AttemptState.OVERTAKEN

    def finish_deferred(
        self, name: Reference, digest: Digest, stored_at_ms: int, *, children: Set[Digest] = frozenset()
    ) -> PullAttempt | None:
        """End and return the attempt that the registry resolved to a stored image, if there is one.

        `children` are the digests that the image's root lists. An earlier attempt that has requested other
        manifests stays, because it may still store an older image, which must not be dated by its end.
        """
        matching = self._matching(name, digest, stored_at_ms)
        best = max(matching, key=lambda one: (digest in one.digests, one.decided_at_ms), default=None)
        if best is None:
            return None
        best.state = AttemptState.ENDED
        for other in (one for one in self._beside(name) if one.state is not AttemptState.SERVED):
            if other.name == name and other.decided_at_ms <= best.decided_at_ms:
                other.digests -= best.digests
                other.apply(_Event.LATER_STORED)
            elif other.name == name and other.decided_at_ms <= stored_at_ms:
                other.apply(_Event.EARLIER_STORED)
            other.accounted_for |= other.digests & {digest, *children}
        if queue := self._queues.get(name.registry):
            queue.drained_at_ms = max(queue.drained_at_ms, best.decided_at_ms)
        return best

    # -- queries --------------------------------------------------------------------------------

    def served(self, name: Reference, digest: Digest, now_ms: int) -> list[PullAttempt]:
        """Return the repository's running attempts that need `digest` and that the cluster resolved."""
        return [
            one
            for one in self._beside(name)
            if one.state is AttemptState.SERVED
            and digest in one.digests
            and now_ms - one.decided_at_ms <= MAX_PULL_MS
        ]

    def failed(self, name: Reference, now_ms: int, login: str | None = None) -> PullAttempt | None:
        """Return the failed attempt that a pull of `name` would be the kubelet's retry of.

        A retry comes within `PULL_TTL`, unless it waits in a queue of pods that fail slowly. Of several
        attempts, this is the latest, because the pods of the others may be gone.
        """
        drained_at_ms = self._drained_at_ms(name.registry, now_ms)
        for attempt in reversed(self._named(name)):
            is_due = attempt.state in _AWAITING_RETRY and attempt.is_recent(drained_at_ms)
            if is_due and attempt.login == login and attempt.has_failed(now_ms):
                return attempt
        return None

    def has_latest_failed(self, registry: str, now_ms: int) -> bool:
        """Return whether the latest held name that was left to a registry without a probe has failed."""
        attempt = queue.latest_held if (queue := self._queues.get(registry)) else None
        if attempt is None or attempt.probed is Probed.ANSWER or attempt.state not in _UNFINISHED:
            return False
        return attempt.has_failed(now_ms) and attempt.is_recent(now_ms)

    def unfinished(self, name: Reference, now_ms: int) -> list[PullAttempt]:
        """Return the recent attempts that were left to the registry, and that no success has followed."""
        return [one for one in self._named(name) if one.state in _UNFINISHED and one.is_recent(now_ms)]

    def names_at_registry(self, name: Reference, now_ms: int) -> list[Reference]:
        """Return the repository's names that the registry may still be serving, the latest first."""
        attempts = (one for one in reversed(self._beside(name)) if one.state in _AT_REGISTRY)
        return [*dict.fromkeys(one.name for one in attempts if one.is_recent(now_ms))]

    def failing(self, now_ms: int) -> Iterator[PullAttempt]:
        """Yield the latest attempt of each held name that containerd keeps failing to resolve."""
        for attempts in self._attempts.values():
            for name in dict.fromkeys(one.name for one in attempts if one.cover is Cover.HELD):
                unfinished = self.unfinished(name, now_ms)
                failed = [one for one in unfinished if one.has_failed(now_ms)]
                if len(failed) >= FAILING_AFTER:
                    yield unfinished[-1]

    def failed_imports(self, now_ms: int) -> Iterator[Reference]:
        """Yield the names of unshared imports that the registry has failed to resolve."""
        for attempts in self._attempts.values():
            for name in dict.fromkeys(one.name for one in attempts if one.cover is Cover.IMPORT):
                if any(one.has_failed(now_ms) for one in self.unfinished(name, now_ms)):
                    yield name

    def expects(self, name: Reference, digest: Digest, stored_at_ms: int) -> bool:
        """Return whether `finish_deferred` would find an attempt."""
        return bool(self._matching(name, digest, stored_at_ms))

    def _matching(self, name: Reference, digest: Digest, stored_at_ms: int) -> list[PullAttempt]:
        def may_have_stored(attempt: PullAttempt) -> bool:
            age_ms = stored_at_ms - attempt.decided_at_ms
            if digest in attempt.digests or not self.sees_manifests:
                return attempt.state is not AttemptState.SERVED and 0 <= age_ms <= MAX_PULL_MS
            return attempt.state is AttemptState.DEFERRED and 0 <= age_ms <= MAX_UNCHANGED_PULL_MS

        return [*filter(may_have_stored, self._named(name))]

    def _forget_idle_repositories(self, now_ms: int) -> None:
        """Drop the repositories whose attempts can no longer store an image or be retried."""
        while self._attempts:
            latest = next(iter(self._attempts.values()))[-1]
            may_be_retried = latest.is_recent(self._drained_at_ms(latest.name.registry, now_ms))
            if may_be_retried or now_ms - latest.decided_at_ms <= MAX_PULL_MS:
                return
            self._attempts.popitem(last=False)

    def _is_abandoned(self, served: PullAttempt, now_ms: int) -> bool:
        """No event says that a pull has failed, or has found its image already in the store."""
        idle_ms = now_ms - max(served.decided_at_ms, served.requested_at_ms)
        return idle_ms >= STALL_TIMEOUT * 1000 and not any(map(self._is_writing, served.digests))

    def _drained_at_ms(self, registry: str, now_ms: int) -> int:
        queue = self._queues.get(registry)
        return queue.drained_at_ms if queue and now_ms - queue.moved_at_ms < PULL_TTL * 1000 else now_ms

    def _beside(self, name: Reference) -> list[PullAttempt]:
        return [
            one for one in self._attempts.get(repository_of(name), ()) if one.state is not AttemptState.ENDED
        ]

    def _named(self, name: Reference) -> list[PullAttempt]:
        return [one for one in self._beside(name) if one.name == name]


def _trimmed(attempts: list[PullAttempt]) -> list[PullAttempt]:
    """At the limit, forget the oldest attempt that a later one repeats, or else the oldest.

    Pods that keep retrying then cannot displace a slow pull, whose image would be dated by its end.
    """
    if len(attempts) > MAX_UNFINISHED_PULLS:
        latest = {*{(one.name, frozenset(one.digests)): one for one in attempts}.values()}
        attempts.remove(next((one for one in attempts if one not in latest), attempts[0]))
    return attempts
