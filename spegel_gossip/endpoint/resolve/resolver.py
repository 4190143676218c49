"""Resolves image names for the container runtime."""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Final

import structlog
import trio

from spegel_gossip.endpoint import metrics
from spegel_gossip.endpoint.manifests import Manifests, VerifiedManifest
from spegel_gossip.endpoint.resolve.candidates import Candidate
from spegel_gossip.endpoint.resolve.catalog import Catalog, PullSources
from spegel_gossip.endpoint.resolve.decision import (
    Action,
    Origin,
    RegistryState,
    decide,
    decide_anonymous,
    effective_policy,
)
from spegel_gossip.endpoint.resolve.local_images import LocalImages
from spegel_gossip.endpoint.resolve.probe import (
    Depth,
    EndpointsOf,
    OnProgress,
    Probe,
    ProbeOutcome,
    ProbeResult,
    SecondOpinion,
)
from spegel_gossip.endpoint.resolve.probe_runner import ProbeRunner
from spegel_gossip.endpoint.resolve.report import RegistryReporter
from spegel_gossip.endpoint.resolve.scope import ManifestScope
from spegel_gossip.endpoint.resolve.upstreams import Assessment, Upstreams
from spegel_gossip.endpoint.responses import (
    DeferredToRegistryError,
    ForeignManifestError,
    NotAManifestError,
    RegistryDownError,
)
from spegel_gossip.endpoint.rules import RegistryConfig
from spegel_gossip.interfaces.content import (
    ContentEvent,
    ContentStore,
    walk_local,
)
from spegel_gossip.interfaces.routing import Facts, Router, RoutingError
from spegel_gossip.ledger.resolutions import ClusterPull, DeferredPull, Resolutions
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.filters import ContentFilter
from spegel_gossip.oci.manifest import Platform, parse_manifest_untrusted
from spegel_gossip.oci.reference import Reference, TagName, pinned
from spegel_gossip.oci.resolve_policy import ResolvePolicy
from spegel_gossip.oci.wholeness import MAX_MANIFESTS_VISITED
from spegel_gossip.util.bounded import BoundedTable

log = structlog.get_logger(__name__)

BLOB_PROBE_TIMEOUT: Final = 5.0

SCOPE_TIMEOUT: Final = 1.0
"""Seconds after which a manifest whose repository is still unknown is left to the registry."""

MAX_TRACKED_BLOBS: Final = 4_096

_REASONS: Final = {
    Action.SERVE_IMPORT: "the image was imported on a node, and the registry is not known to have it",
    Action.SERVE_OUTAGE: "the registry is down",
    Action.SERVE_RATE_LIMIT: "the registry is rate limiting a public repository",
}
_NOT_PROBED: Final = Assessment(RegistryState.UNDISCLOSED, "the registry was not probed")
_STRICT: Final = "--resolve-policy allows only the registry to resolve this image"
_REGISTRY_DECIDES: Final = (
    "the upstream registry resolves image names and checks credentials unless it is down"
)


class Resolver:
    """Decides whether the upstream registry or the cluster resolves an image name to a digest.

    Every name passed to it must have either a tag or a digest, not both.
    """

    def __init__(
        self,
        *,
        store: ContentStore,
        router: Router,
        facts: Facts,
        probe: Probe,
        endpoints_of: EndpointsOf,
        is_declared_down: Callable[[Reference], bool],
        pull_sources: PullSources | None,
        platform: Platform,
        filters: ContentFilter,
        config: RegistryConfig,
        wall_clock: Callable[[], float],
        clock_offset: Callable[[], float],
        saved_times: Mapping[tuple[TagName, Digest], int],
        second_opinion: SecondOpinion | None = None,
    ) -> None:
        self._store = store
        self._filters = filters
        self._config = config
        self._unix_ms: Callable[[], int] = lambda: int(wall_clock() * 1000)
        self.scope = ManifestScope(facts)
        self.catalog = Catalog(
            store=store,
            router=router,
            facts=facts,
            scope=self.scope,
            platform=platform,
            wall_clock=wall_clock,
            clock_offset=clock_offset,
            started_at=wall_clock(),
            saved_times=saved_times,
            pull_sources=pull_sources,
        )
        self._pulls = Resolutions()
        self._probes = ProbeRunner(probe, endpoints_of, facts, self.catalog.cluster_ms)
        self.upstreams = Upstreams(self._probes, is_declared_down, second_opinion)
        self.report = RegistryReporter(self._probes, self.upstreams, self._pulls, self._unix_ms)
        self._requested_as: BoundedTable[Digest, Reference] = BoundedTable(MAX_TRACKED_BLOBS)
        self._probe = probe
        self._local = LocalImages(self.catalog, self.upstreams, self._pulls, filters=filters, config=config)

    def handles(self, name: Reference) -> bool:
        """Return whether the registry checks credentials for a name, so that manifests must stay in scope."""
        return effective_policy(name, self._config) is not ResolvePolicy.CLUSTER

    def covers_outages_of(self, name: Reference) -> bool:
        """Return whether an outage changes who resolves a name."""
        return effective_policy(name, self._config) is ResolvePolicy.FALLBACK

    async def resolve(
        self, name: Reference, manifests: Manifests, *, may_hang: bool
    ) -> tuple[VerifiedManifest, str]:
        """Resolve an image name to a manifest that is stored in the cluster.

        Return the manifest, and a message that says why the cluster answered instead of the registry.
        `may_hang` is whether the runtime would wait forever for a silent registry.

        Raises:
            DeferredToRegistryError: the upstream registry must resolve the name.
            RegistryDownError: the same, but a probe has failed, and its error explains a failed pull.
        """
        policy = effective_policy(name, self._config)
        if policy is ResolvePolicy.REGISTRY:
            self._defer(name, [], _NOT_PROBED)
            raise DeferredToRegistryError(_STRICT)
        if policy is ResolvePolicy.CLUSTER:
            known, is_in_scope = await self.catalog.find(name), True
            registry, (candidate, why) = _NOT_PROBED, await self._choose_by_policy(name, known)
            action = Action.DEFER if candidate is None else Action.SERVE_POLICY
            if candidate is None and name.tag_name is not None:
                self._count_refusal(name.tag_name, known)
        else:
            known, is_in_scope = await self._look_up(name)
            candidate = next(iter(known), None)
            registry = await self._assess(name, candidate, is_in_scope=is_in_scope, may_hang=may_hang)
            action = decide(registry.state, _origin_of(candidate))
            why = _REASONS.get(action, _REGISTRY_DECIDES)
        is_held = policy is ResolvePolicy.FALLBACK and _is_pulled(name, candidate)
        if is_held:
            self.upstreams.note_pulled_image(name, is_local=False)
        if candidate is not None and action not in {Action.DEFER, Action.REPORT_OUTAGE}:
            why_not = "no node could supply the manifest"
            with suppress(RoutingError, NotAManifestError):
                if is_in_scope:
                    manifest = await manifests.get(candidate.digest, may_lease=False)
                    registry, why_not = await self._confirm(name, candidate, registry), _REGISTRY_DECIDES
                    if policy is ResolvePolicy.CLUSTER or decide(registry.state, candidate.origin) is action:
                        await self._begin_cluster_pull(name, candidate, manifest, action)
                        self._report(name, candidate.digest, action, registry.detail)
                        return manifest, why
            action, why = decide(registry.state, Origin.ABSENT), why_not
        self._defer(name, known, registry, is_held=is_held)
        if action is Action.REPORT_OUTAGE:
            raise RegistryDownError(_describe(name.registry, registry, is_held=is_held))
        raise DeferredToRegistryError(why, None if candidate is None else candidate.digest)

    async def _look_up(self, name: Reference) -> tuple[list[Candidate], bool]:
        """Return the images that a name could mean, and whether the cluster may serve them under it."""
        known: list[Candidate] = []

        async def find() -> None:
            known.extend(await self.catalog.find(name))

        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.upstreams.refresh, name.registry)
            nursery.start_soon(find)
            is_in_scope = name.digest is None or await self.scope.allows(name, name.digest)
        return known, is_in_scope

    async def _confirm(self, name: Reference, candidate: Candidate, registry: Assessment) -> Assessment:
        """Have containerd confirm an outage, unless the cluster would resolve the name anyway."""
        is_needed = decide(RegistryState.UNDISCLOSED, candidate.origin) is Action.DEFER
        return await self.upstreams.confirm(name, registry) if is_needed else registry

    async def _choose_by_policy(
        self, name: Reference, known: Sequence[Candidate]
    ) -> tuple[Candidate | None, str]:
        """Apply the policy `cluster`: return the best held image that the tag policy accepts, and why."""
        if (tag := name.tag_name) is None:
            return known[0], "--resolve-policy lets the cluster resolve this image"
        policy, now = self._config.tag_policies.policy_of(tag), self.catalog.cluster_ms() / 1000
        if policy.is_never:
            return None, "the policy for this tag is `never`"
        for candidate in known:
            # An estimated time does not make an image fresh.
            confirmed_at = 0.0 if candidate.is_presumed else candidate.confirmed_at
            why = policy.reason(confirmed_at, now)
            if not candidate.is_accepted(policy, now) or not policy.accepts(confirmed_at, now):
                return None, f"the digest that the cluster has for the tag is too old ({why})"
            if await self.catalog.is_held(tag, candidate.digest):
                return candidate, why
        return None, "no node has a complete image with this tag"

    def _count_refusal(self, tag: TagName, known: Sequence[Candidate]) -> None:
        policy = self._config.tag_policies.policy_of(tag)
        if policy.is_never or (known and policy.max_age is not None):
            metrics.TAGS_REFUSED.labels(policy.kind).inc()

    async def record_other_pull(self, name: Reference, served: Candidate | None) -> None:
        """Record the response to a program that pulls a tag into this node's image layout."""
        if served is None:
            self._defer(name, await self.catalog.find(name), _NOT_PROBED)
        elif served.confirmed_at_ms:
            self.catalog.confirm(name, served.digest, served.confirmed_at_ms)

    async def resolve_anonymously(
        self, name: Reference, load: Callable[[Digest], Awaitable[VerifiedManifest]]
    ) -> tuple[VerifiedManifest, str]:
        """Resolve an image name for a client such as podman, but only if the image is public.

        Such a client pulls the whole image from the host that serves the manifest, so the registry would
        never check its credentials. The mirror tests whether the image is public with an anonymous request to
        the registry.

        Raises:
            DeferredToRegistryError: the image is not known to be public.
            ForeignManifestError: no node holds the manifest for this repository.
        """
        policy = effective_policy(name, self._config)
        if policy is ResolvePolicy.REGISTRY:
            raise DeferredToRegistryError(_STRICT)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.upstreams.refresh, name.registry)
            known = await self.catalog.find(name)
        version = self.catalog.next_version(name, known)
        registry = await self.upstreams.assess_exactly(name)

        async def load_in_scope(digest: Digest) -> VerifiedManifest:
            if not await self.scope.allows(name, digest):
                raise ForeignManifestError(pinned(name, digest))
            return await load(digest)

        if registry.probe and registry.probe.proves_public and (digest := name.digest or registry.digest):
            self.catalog.confirm(name, digest, version)
            manifest = await load_in_scope(digest)
            await self._require_unsigned(name, manifest)
            return manifest, "the registry confirmed this public image"
        if policy is ResolvePolicy.FALLBACK and known:
            candidate = known[0]
            is_public = await self._probes.access.is_public(name)
            action = decide_anonymous(registry.state, candidate.origin, is_public=is_public)
            if action in _REASONS:
                manifest = await load_in_scope(candidate.digest)
                if (await self._confirm(name, candidate, registry)).state is registry.state:
                    self._report(name, candidate.digest, action, registry.detail)
                    return manifest, _REASONS[action]
        raise DeferredToRegistryError(f"{name} is not known to be public ({registry.detail})")

    async def _require_unsigned(self, name: Reference, manifest: VerifiedManifest) -> None:
        """Leave an image to the registry unless the registry says that it has no cosign signature.

        podman and its relatives look for signatures only on the host that served the manifest.
        """
        entries = parse_manifest_untrusted(manifest.content).manifests[:MAX_MANIFESTS_VISITED]
        states: set[RegistryState] = set()

        async def look_up(digest: Digest) -> None:
            if digest == manifest.digest or await self.scope.allows(name, digest):
                signature = Reference(name.registry, name.repository, f"{digest}.sig".replace(":", "-"), None)
                states.add((await self.upstreams.assess_exactly(signature)).state)

        async with trio.open_nursery() as nursery:
            for digest in {manifest.digest, *(entry.descriptor.digest for entry in entries)}:
                nursery.start_soon(look_up, digest)
        if states != {RegistryState.LACKS_IMAGE}:
            raise DeferredToRegistryError(f"{name} may have a signature, which only the registry has")

    async def preview(self, name: Reference) -> tuple[Candidate | None, bool, str]:
        """Predict the result of `resolve` without contacting the registry.

        Return a tuple: the matching image that the cluster has (or None), whether the mirror would serve that
        image, and the reason for the decision.
        """
        known, policy = await self.catalog.find(name), effective_policy(name, self._config)
        candidate = next(iter(known), None)
        if policy is ResolvePolicy.REGISTRY:
            return candidate, False, _STRICT
        if policy is ResolvePolicy.CLUSTER:
            chosen, why = await self._choose_by_policy(name, known)
            return chosen or candidate, chosen is not None, why
        action = decide(self.upstreams.last_assessment(name).state, _origin_of(candidate))
        return candidate, action in _REASONS, _REASONS.get(action, _REGISTRY_DECIDES)

    async def _begin_cluster_pull(
        self, name: Reference, candidate: Candidate, manifest: VerifiedManifest, action: Action
    ) -> None:
        self.catalog.adopt(name, candidate)
        digests = {manifest.digest, *manifest.children}
        # containerd does not request the manifests that it already has.
        for child in digests & self._store.blobs().keys() if manifest.is_index else ():
            for visit in await walk_local(self._store, child):
                digests.update(part.digest for part in (visit.manifest.children if visit.manifest else ()))
        is_by_choice = action is Action.SERVE_POLICY and candidate.origin is Origin.PULLED
        self._pulls.resolved_by_cluster(name, ClusterPull(self._unix_ms(), is_by_choice, digests))

    def _report(self, name: Reference, digest: Digest, action: Action, detail: str) -> None:
        """Record, count and log that the cluster resolved an image name instead of the registry."""
        self.catalog.publish_estimate(name, digest, 0)
        metrics.FALLBACKS.labels(action.value).inc()
        log.info(
            "resolved without the registry",
            image=str(name),
            digest=str(digest),
            reason=action.value,
            detail=detail,
        )

    async def fetch_manifest(self, name: Reference, digest: Digest, manifests: Manifests) -> VerifiedManifest:
        """Return a manifest that the runtime requests by digest after it has resolved an image name.

        Raises:
            ForeignManifestError: no node holds the manifest for this repository.
            RoutingError: no node holds the manifest at all.
        """
        self._pulls.manifest_requested(name, digest, self._unix_ms())
        self._requested_as[digest] = name
        manifest = await manifests.get(digest, may_lease=True)
        for pull in self._cluster_pulls(digest):
            pull.digests.update(manifest.children)
        if not self.handles(name):
            return manifest
        with trio.move_on_after(math.inf if self.lacks_registry(digest) else SCOPE_TIMEOUT):
            if await self.scope.allows_with_retries(name, digest):
                return manifest
        raise ForeignManifestError(name)

    def admit_blob(self, name: Reference, digest: Digest, *, is_head: bool) -> None:
        """Record a runtime's request for a blob.

        Raises:
            DeferredToRegistryError: the request is a `HEAD`, which containerd can use to resolve an image
                name.
        """
        if is_head and self.handles(name):
            raise DeferredToRegistryError(_REGISTRY_DECIDES)
        self._requested_as[digest] = name

    def requested_as(self, digest: Digest) -> Reference | None:
        """Return the name under which the runtime last requested a blob or manifest."""
        return self._requested_as.get(digest)

    async def probe_blob(self, digest: Digest, depth: Depth, on_progress: OnProgress) -> ProbeResult | None:
        """Probe the registry for a requested blob. Return None if its name may not be probed."""
        name = self._requested_as.get(digest)
        if name is None or not self._may_probe(name):
            return None
        return await self._probe(name, depth, on_progress=on_progress)

    def lacks_registry(self, digest: Digest) -> bool:
        """Return whether a requested blob or manifest belongs to a running pull that the cluster resolved.

        The registry may then be down, lack the image or refuse the pod, so the blob should come from peers.
        """
        return bool(self._cluster_pulls(digest))

    async def serves_blob(self, digest: Digest) -> bool:
        """Return whether the registry serves a requested blob now, as far as a probe can tell.

        Blobs often come from another host than manifests. A demand for credentials counts as serving. After
        an outage or an import, the answer is False without a probe.
        """
        name = self._requested_as.get(digest)
        if name is not None and all(pull.is_by_choice for pull in self._cluster_pulls(digest)):
            with trio.move_on_after(BLOB_PROBE_TIMEOUT):
                return (await self._probe(name, Depth.BLOB)).outcome <= ProbeOutcome.DENIED
        return False

    def _cluster_pulls(self, digest: Digest) -> list[ClusterPull]:
        name = self._requested_as.get(digest)
        return [] if name is None else self._pulls.cluster_pulls(name, digest, self._unix_ms())

    async def _assess(
        self, name: Reference, candidate: Candidate | None, *, is_in_scope: bool, may_hang: bool
    ) -> Assessment:
        origin = _origin_of(candidate)
        if origin in {Origin.IMPORTED, Origin.RETAGGED}:
            # An import is served in doubt, so it never waits at a silent registry.
            return await self.upstreams.assess_for_import(
                name, may_hang=may_hang and origin is Origin.RETAGGED
            )
        # Probing and waiting help only if the cluster can step in.
        if candidate is None or not is_in_scope:
            return await self.upstreams.assess_briefly(name)
        is_retry = self._pulls.is_retry(name, self._unix_ms())
        registry = await self.upstreams.assess(name, is_retry=is_retry, may_hang=may_hang)
        if registry.state is RegistryState.RATE_LIMITED and self._pulls.is_under_way(name, self._unix_ms()):
            # Another pull has just got through, so the limit does not apply to containerd.
            return replace(registry, state=RegistryState.UNDISCLOSED)
        return registry

    def _may_probe(self, name: Reference) -> bool:
        is_strict = effective_policy(name, self._config) is ResolvePolicy.REGISTRY
        return self._filters.allows_image(name) and not is_strict

    def _defer(
        self, name: Reference, known: Sequence[Candidate], registry: Assessment, *, is_held: bool = False
    ) -> None:
        state = registry.state
        self._pulls.deferred(
            DeferredPull(
                name,
                self._unix_ms(),
                version=self.catalog.next_version(name, known),
                is_watched=self.catalog.pull_sources is not None,
                is_registry_down=state is RegistryState.DOWN
                or (state is RegistryState.NEVER_REACHED and not is_held),
                could_connect=not registry.cannot_connect,
                is_held=is_held,
                was_probed=registry.is_probed,
            )
        )

    async def run(self) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._probes.run)
            await self._local.run()

    async def on_content(self, event: ContentEvent) -> None:
        await self._local.on_content(event)

    @property
    def is_publishing(self) -> bool:
        """Whether images that existed at startup are still being published."""
        return self._local.is_publishing


def _describe(registry: str, assessment: Assessment, *, is_held: bool) -> str:
    """Return the error that containerd shows if its own attempt fails too."""
    if assessment.state is RegistryState.SUSPECT:
        return f"Registry error: {assessment.detail}"
    if assessment.state is RegistryState.NEVER_REACHED:
        advice = (
            ": in an outage, see spegel-gossip outage start" if is_held else " and no node has this image"
        )
        return f"No probe has ever reached {registry} ({assessment.detail}){advice}"
    return f"Registry outage: {registry} is unreachable ({assessment.detail}) and no node has this image"


def _origin_of(candidate: Candidate | None) -> Origin:
    return Origin.ABSENT if candidate is None else candidate.origin


def _is_pulled(name: Reference, candidate: Candidate | None) -> bool:
    """Return whether the cluster is known to hold an image that was pulled under this name."""
    if candidate is None or candidate.origin is not Origin.PULLED:
        return False
    return name.tag is not None or candidate.confirmed_at_ms > 0
