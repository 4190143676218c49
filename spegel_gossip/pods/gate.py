"""Finds out what the registry gives to a client without a login. `admission/pods.py` has the rules."""

import math
from collections import Counter
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Final

import trio

from spegel_gossip.admission.names import Origin
from spegel_gossip.admission.pods import PartAccess, is_the_blob, may_read_part, may_record_name
from spegel_gossip.endpoint.keyless import PUBLIC_INTERVAL
from spegel_gossip.interfaces.declines import DeclineReason, DeferredToRegistryError
from spegel_gossip.interfaces.manifests import VerifiedManifest
from spegel_gossip.interfaces.routing import NoHolderError, Repositories
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.reference import Reference, pinned, repository_of
from spegel_gossip.oci.resolve_policy import ResolvePolicy
from spegel_gossip.pods.public_registry import PublicRegistry
from spegel_gossip.pods.sources import Part
from spegel_gossip.probes.results import NO_RESULT, ProbeKind, ProbeResult
from spegel_gossip.resolving.candidates import Candidate
from spegel_gossip.resolving.catalog import Catalog
from spegel_gossip.resolving.config import RegistryConfig
from spegel_gossip.resolving.decision import effective_policy
from spegel_gossip.resolving.resolver import Resolver
from spegel_gossip.resolving.upstreams import Upstreams
from spegel_gossip.util.bounded import BoundedTable

PART_INTERVAL: Final = 3_600.0
"""Seconds for which the registry is not asked about a part again, as long as its repository stays public."""

MAX_PARTS: Final = 16_384
"""At the limit, the registry is asked about the oldest part or repository again."""

MAX_RESOLVING: Final = 32
"""Names that are resolved at once, which leaves most probes to pulls. At the limit, another is declined."""

type Load = Callable[[Part], Awaitable[VerifiedManifest]]


@dataclass(frozen=True, slots=True)
class _Answer:
    access: PartAccess
    at: float = -math.inf
    size: int | None = None


_NO_ANSWER: Final = _Answer(PartAccess.UNKNOWN)


class Gate:
    def __init__(
        self,
        *,
        resolver: Resolver,
        catalog: Catalog,
        upstreams: Upstreams,
        config: RegistryConfig,
        registry: PublicRegistry,
        repositories: Repositories,
    ) -> None:
        self._resolver = resolver
        self._catalog = catalog
        self._upstreams = upstreams
        self._access = upstreams.probes.access
        self._config = config
        self._registry = registry
        self._repositories = repositories
        self._answers: BoundedTable[tuple[Reference, bool], _Answer] = BoundedTable(MAX_PARTS)
        """By the name and by whether it was requested as a blob. A registry lacks a manifest as a blob."""

        self._meanings: BoundedTable[Reference, Digest] = BoundedTable(MAX_PARTS)
        """The digest under which each tag may be stored, by the registry's latest answer."""

        self._public_at: BoundedTable[str, float] = BoundedTable(MAX_PARTS)
        self._covered_at: BoundedTable[str, float] = BoundedTable(MAX_PARTS)
        self._resolving: Counter[Reference] = Counter()
        self.failures: dict[str, tuple[str, float]] = {}
        """For each listed registry whose latest request has had no answer, the error and its time."""

    def policy_of(self, name: Reference) -> ResolvePolicy:
        return effective_policy(name, self._config)

    def is_just_resolved(self, name: Reference) -> bool:
        """Return whether a name in the repository has been served within `PUBLIC_INTERVAL`."""
        return _is_recent(self._public_at, name) or _is_recent(self._covered_at, name)

    async def resolve(self, name: Reference, load: Load) -> tuple[Part, VerifiedManifest]:
        """Return what the registry means by a name now, or in an outage what it has meant before.

        Raises:
            SpegelGossipError: the client must ask the registry.
        """
        if name not in self._resolving and len(self._resolving) >= MAX_RESOLVING:
            raise DeferredToRegistryError(DeclineReason.BUSY)
        self._resolving += Counter([name])
        try:
            return await self._resolve(name, load)
        finally:
            self._resolving -= Counter([name])

    async def admit(
        self, part: Part, *, is_blob: bool, root: Digest | None, size: int | None = None
    ) -> PartAccess:
        """Raise `DeferredToRegistryError` unless a pod may read a part, which `root` lists with `size`."""
        access = (await self._answer_for(part, is_blob=is_blob, listed_size=size)).access
        is_listed = False
        if access is PartAccess.UNKNOWN and root is not None:
            is_listed = await self._access.is_public_image(pinned(part.image, root))
        if not may_read_part(access, is_listed_by_public_image=is_listed):
            raise DeferredToRegistryError(DeclineReason.NOT_PUBLIC)
        if access is PartAccess.SHOWN and part.digest in self._catalog.store.blobs():
            self._repositories.received(part.key.repository, part.digest)
        return access

    def size_of(self, blob: Part) -> int | None:
        """Return the size that the registry has stated for a blob."""
        return self._answers.get((blob.name, True), _NO_ANSWER).size

    def stored_name(self, name: Reference, root: Digest) -> Reference:
        """Return the name for a base. Under its tag, it would hide the node's other image of that tag."""
        return name if self._meanings.get(name) == root else pinned(name, root)

    async def _resolve(self, name: Reference, load: Load) -> tuple[Part, VerifiedManifest]:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._upstreams.refresh, name.registry)
            known = await self._catalog.find(name)
        if not known and self._upstreams.is_slow_to_fail(name):
            self._upstreams.probes.start(name, ProbeKind.RESOLVE)  # to learn when the registry is back
            raise DeferredToRegistryError(DeclineReason.NO_SOURCE, "the registry has not responded lately")
        version, began_at = self._catalog.next_version(name, known), trio.current_time()
        probe = await self._upstreams.probe(name)
        own = await self._registrys_own(name, probe)
        access = self._record(name, own).access
        if own is probe.server:
            self._registry.reuse(name, own, began_at)
        if access is PartAccess.SHOWN and (digest := name.digest or own.digest):
            part = Part(name, digest)
            self._record(part.name, own)
            return part, await self._load_current(part, load, known, version)
        if known and access is PartAccess.UNKNOWN:
            part = Part(name, known[0].digest, is_in_outage=True)
            if (manifest := await self._cover(part, load, known[0], probe, began_at)) is not None:
                self._covered_at[repository_of(name)] = trio.current_time()
                return part, manifest
        raise DeferredToRegistryError(DeclineReason.NOT_PUBLIC, own.detail)

    async def _registrys_own(self, name: Reference, probe: ProbeResult) -> ProbeResult:
        """A probe ends at a cache that has the image, but only the registry can show that it is public."""
        if probe.server is not None or not probe.has_cache:
            return probe.server or probe
        own = await self._registry.find_manifest(name)
        await self._access.record(name, own, self._upstreams.probes.unix_ms())
        return own

    async def _load_current(
        self, part: Part, load: Load, known: list[Candidate], version: int
    ) -> VerifiedManifest:
        """Load the manifest that the registry has named, and let an outage serve that one from now on."""
        name, best = part.image, next(iter(known), None)
        may_record = may_record_name(self.policy_of(name), best.origin if best else Origin.ABSENT)
        self._meanings.pop(name, None)
        if may_record or best is None or (best.digest == part.digest and not best.origin.is_local):
            self._meanings[name] = part.digest
        if may_record and best and best.digest != part.digest:
            self._catalog.contradict(name, part.digest, known)
        manifest = await load(part)
        is_known = (
            best and best.digest == part.digest and best.confirmed_at_ms and not best.contradicted_at_ms
        )
        if may_record and not is_known:
            self._catalog.confirm(name, part.digest, version)
        return manifest

    async def _cover(
        self, part: Part, load: Load, candidate: Candidate, probe: ProbeResult, began_at: float
    ) -> VerifiedManifest | None:
        # A policy such as `fallback` covers private images too.
        if not await self._access.is_public_image(part.name):
            return None
        if self.policy_of(part.image) is ResolvePolicy.CLUSTER:  # It needs no proof of an outage.
            return await load(part) if candidate.origin is Origin.PULLED else None

        async def load_held(_digest: Digest) -> VerifiedManifest:
            try:
                return await load(part)
            except DeferredToRegistryError as exc:
                raise NoHolderError(part.key) from exc

        served = await self._resolver.cover_only_attempt(part.image, candidate, load_held, probe, began_at)
        return None if served is None else served[0]

    async def _answer_for(self, part: Part, *, is_blob: bool, listed_size: int | None) -> _Answer:
        def has_size(stated: int | None) -> bool:
            return is_the_blob(stated, (listed_size, self._catalog.store.blobs().get(part.digest)))

        name = part.name
        earlier = self._answers.get((name, is_blob), _NO_ANSWER)
        is_current = _is_recent(self._public_at, name) and trio.current_time() < earlier.at + PART_INTERVAL
        if earlier.access is PartAccess.SHOWN and is_current and (not is_blob or has_size(earlier.size)):
            return earlier
        if _is_recent(self._covered_at, name) or self._upstreams.is_declared_down(name):
            return self._record(name, NO_RESULT, is_blob=is_blob)
        if not is_blob:
            return self._record(name, await self._registry.find_manifest(name))
        result, size = await self._registry.find_blob(name)
        is_other_content = result.shows_public_repository and not has_size(size)
        return self._record(name, NO_RESULT if is_other_content else result, is_blob=True, size=size)

    def _record(
        self, name: Reference, result: ProbeResult, *, is_blob: bool = False, size: int | None = None
    ) -> _Answer:
        """Return the registry's latest word on a name. A failure does not lift a refusal."""
        now, repository, key = trio.current_time(), repository_of(name), (name, is_blob)
        if result.shows_public_repository or result.is_refusal:
            self.failures.pop(name.registry, None)
        elif result is not NO_RESULT:
            self.failures[name.registry] = result.detail, now
        if result.shows_public_repository:
            self._answers[key] = _Answer(PartAccess.SHOWN, now, size)
            self._public_at[repository] = now
            self._covered_at.pop(repository, None)
            return self._answers[key]
        if result.is_refusal:
            self._answers[key] = _Answer(PartAccess.REFUSED, now)
            self._public_at.pop(repository, None)
            self._covered_at.pop(repository, None)
        earlier = self._answers.get(key, _NO_ANSWER)
        return earlier if earlier.access is PartAccess.REFUSED else _NO_ANSWER


def _is_recent(times: BoundedTable[str, float], name: Reference) -> bool:
    return trio.current_time() < times.get(repository_of(name), -math.inf) + PUBLIC_INTERVAL
