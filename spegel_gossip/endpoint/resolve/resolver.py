"""Resolves image names for the container runtime."""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import Final

import structlog
import trio

from spegel_gossip.endpoint import metrics
from spegel_gossip.endpoint.manifests import Manifests, VerifiedManifest
from spegel_gossip.endpoint.resolve.candidates import Candidate
from spegel_gossip.endpoint.resolve.catalog import Catalog, PullSources
from spegel_gossip.endpoint.resolve.decision import (
    ONLY_THE_REGISTRY,
    REGISTRY_DECIDES,
    UNKNOWN_LOGIN,
    Action,
    NameDecision,
    Origin,
    RegistryState,
    Situation,
    covers_outages,
    decide,
    effective_policy,
    registry_state,
)
from spegel_gossip.endpoint.resolve.grants import Grants
from spegel_gossip.endpoint.resolve.local_images import LocalImages
from spegel_gossip.endpoint.resolve.login import NO_LOGIN, LoginIdentity
from spegel_gossip.endpoint.resolve.probe import (
    EndpointsOf,
    LoginTester,
    OnProgress,
    Probe,
    ProbeKind,
    ProbeOutcome,
    ProbeResult,
    SecondOpinion,
)
from spegel_gossip.endpoint.resolve.probe_runner import ProbeRunner
from spegel_gossip.endpoint.resolve.report import RegistryReporter
from spegel_gossip.endpoint.resolve.scope import ManifestScope
from spegel_gossip.endpoint.resolve.upstreams import Upstreams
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
from spegel_gossip.ledger.attempts import Attempts, AttemptState, Cover, Probed, PullAttempt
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
"""At the limit, the oldest requested blob may be left to the registry, even in an outage."""

_NOT_ASSESSED: Final = Situation(policy=ResolvePolicy.REGISTRY, origin=Origin.ABSENT)


@dataclass(frozen=True, slots=True)
class Preview:
    candidate: Candidate | None
    situation: Situation
    decision: NameDecision

    was_refused: bool
    """Whether the policy `login` has kept the image from the latest pull."""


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
        logins: LoginTester | None = None,
        is_paused: Callable[[], bool] = lambda: False,
    ) -> None:
        self._logins = logins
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
        self._attempts = Attempts(
            sees_manifests=pull_sources is not None, is_writing=lambda digest: digest in store.partials()
        )
        self._probes = ProbeRunner(probe, endpoints_of, facts, self.catalog.cluster_ms, logins)
        self.upstreams = Upstreams(self._probes, is_declared_down, second_opinion, is_paused)
        self.report = RegistryReporter(self._probes, self.upstreams, self._attempts, self._unix_ms)
        self._requested_as: BoundedTable[Digest, Reference] = BoundedTable(MAX_TRACKED_BLOBS)
        self._probe = probe
        self.grants = Grants(facts, self.catalog.cluster_ms)
        self._local = LocalImages(
            self.catalog, self.upstreams, self._attempts, filters=filters, config=config
        )

    def handles(self, name: Reference) -> bool:
        """Return whether the registry checks credentials for a name, so that manifests must stay in scope."""
        return effective_policy(name, self._config) is not ResolvePolicy.CLUSTER

    def checks_login(self, name: Reference) -> bool:
        return effective_policy(name, self._config) is ResolvePolicy.LOGIN and self._filters.allows_image(
            name
        )

    def lacks_login(self, name: Reference, digest: Digest) -> bool:
        """Return whether the policy `login` refuses every pod an image of this node."""
        return self.checks_login(name) and not self.grants.knows_any(pinned(name, digest))

    async def resolve(
        self, name: Reference, manifests: Manifests, *, may_hang: bool, login: LoginIdentity | None = None
    ) -> tuple[VerifiedManifest, str]:
        """Resolve an image name to a manifest that is stored in the cluster.

        Return the manifest, and a message that says why the cluster answered instead of the registry.
        `may_hang` is whether the runtime would wait forever for a silent registry. `login` is the pull's
        secret or `NO_LOGIN`, if the mirror has asked for that.

        Raises:
            DeferredToRegistryError: the upstream registry must resolve the name.
            RegistryDownError: the same, but a probe has failed, and its error explains a failed pull.
        """
        policy, began_at = effective_policy(name, self._config), trio.current_time()
        login = await self._effective_login(name, login) if login else None
        failed = self._attempts.take_failed(name, self._unix_ms(), login.key if login else None)
        known, candidate, why = await self._choose(name, policy)
        if login and candidate:
            self.grants.used(pinned(name, candidate.digest), login)
        if policy is ResolvePolicy.CLUSTER and candidate is None and name.tag_name is not None:
            self._count_refusal(name.tag_name, known)
        is_held = covers_outages(policy) and _is_pulled(name, next(iter(known), None))
        if is_held:
            self.upstreams.note_pulled_image(name, is_local=False)
        situation, decision, manifest = await self._assess(
            name,
            candidate,
            replace(self._situation(name, candidate, failed), may_hang=may_hang),
            lambda digest: manifests.get(digest, may_lease=False),
            login=login,
            began_at=began_at,
        )
        if candidate and manifest and decision.action.is_served:
            await self._begin_cluster_pull(name, candidate, manifest, decision.action)
            self._report(name, candidate.digest, decision.action, situation.detail)
            return manifest, why or decision.why
        if situation.has_grant is False:
            log.warning("not resolved without the registry", image=str(name), reason=UNKNOWN_LOGIN)
        self._defer(name, known, situation, is_held=is_held, login=login)
        if decision.action is Action.REPORT_OUTAGE:
            raise RegistryDownError(_describe(name.registry, situation, is_held=is_held))
        why = why if why and candidate is None else decision.why
        raise DeferredToRegistryError(why, None if candidate is None else candidate.digest)

    async def _effective_login(self, name: Reference, seen: LoginIdentity) -> LoginIdentity:
        own = await self._logins.own_login(name.registry) if self._logins else NO_LOGIN
        return own if seen == NO_LOGIN else replace(seen, host_key=own.host_key)

    async def _login_to_test(
        self, name: Reference, candidate: Candidate | None, login: LoginIdentity | None
    ) -> LoginIdentity:
        """Return the login whose failure would let the cluster serve a pull, or `NO_LOGIN`."""
        if not self.checks_login(name):
            return await self._effective_login(name, NO_LOGIN)
        if not (self._logins and login and candidate):
            return NO_LOGIN
        may_have = self.grants.allows if login.is_own else self.grants.has_grant
        return login if await may_have(pinned(name, candidate.digest), login) else NO_LOGIN

    async def _choose(
        self, name: Reference, policy: ResolvePolicy
    ) -> tuple[list[Candidate], Candidate | None, str]:
        """Return the images that a name could mean, and the one that may be served. A tag policy says why."""
        if policy is ResolvePolicy.REGISTRY:
            return [], None, ""
        if policy is ResolvePolicy.CLUSTER:
            known = await self.catalog.find(name)
            return known, *await self._choose_by_policy(name, known)
        known, is_in_scope = await self._look_up(name)
        return known, next(iter(known), None) if is_in_scope else None, ""

    def _situation(
        self, name: Reference, candidate: Candidate | None, failed: PullAttempt | None
    ) -> Situation:
        """Return what is known about a pull without a request. `failed` is the attempt before it."""
        now_ms = self._unix_ms()
        # After an answered probe, a rate limit may have given the probe the pull's turn. If the next attempt
        # were probed as a retry, each would fail in the same way.
        is_retry = failed is not None and failed.probed is not Probed.ANSWER
        situation = Situation(
            policy=effective_policy(name, self._config),
            origin=Origin.ABSENT if candidate is None else candidate.origin,
            failed_ago=(now_ms - failed.decided_at_ms) / 1000 if failed and is_retry else None,
            has_failed=failed is not None,
            is_under_way=any(one.is_resolved for one in self._attempts.unfinished(name, now_ms)),
            is_suspect=self._attempts.has_latest_failed(name.registry, now_ms),
        )
        return self.upstreams.recall(name, situation) if covers_outages(situation.policy) else situation

    async def _assess(
        self,
        name: Reference,
        candidate: Candidate | None,
        situation: Situation,
        load: Callable[[Digest], Awaitable[VerifiedManifest]],
        *,
        login: LoginIdentity | None,
        began_at: float,
    ) -> tuple[Situation, NameDecision, VerifiedManifest | None]:
        manifest: VerifiedManifest | None = None

        async def has_grant() -> bool:
            if candidate is None:
                return False
            image = pinned(name, candidate.digest)
            # An import is considered while the registry is up too, so it must not cost a needless hash.
            if candidate.origin is Origin.IMPORTED and not await self.grants.has_any(image):
                return False
            return await self.grants.allows(image, login)

        async def has_manifest() -> bool:
            nonlocal manifest
            with suppress(RoutingError, NotAManifestError):
                manifest = None if candidate is None else await load(candidate.digest)
            return manifest is not None

        situation, decision = await self.upstreams.assess(
            name,
            situation,
            began_at=began_at,
            has_grant=has_grant,
            has_manifest=has_manifest,
            login_to_test=partial(self._login_to_test, name, candidate, login),
        )
        return situation, decision, manifest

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

    async def _choose_by_policy(
        self, name: Reference, known: Sequence[Candidate]
    ) -> tuple[Candidate | None, str]:
        """Apply the policy `cluster`: return the best held image that the tag policy accepts, and why."""
        if (tag := name.tag_name) is None:
            return known[0], ""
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
            self._defer(name, await self.catalog.find(name), _NOT_ASSESSED)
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
            raise DeferredToRegistryError(ONLY_THE_REGISTRY)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.upstreams.refresh, name.registry)
            known = await self.catalog.find(name)
        version, began_at = self.catalog.next_version(name, known), trio.current_time()
        probe = await self.upstreams.probe(name)

        async def load_in_scope(digest: Digest) -> VerifiedManifest:
            if not await self.scope.allows(name, digest):
                raise ForeignManifestError(pinned(name, digest))
            return await load(digest)

        if probe.proves_public and (digest := name.digest or probe.digest):
            self.catalog.confirm(name, digest, version)
            manifest = await load_in_scope(digest)
            await self._require_unsigned(name, manifest)
            return manifest, "the registry confirmed this public image"
        candidate = next(iter(known), None)
        is_covered = covers_outages(policy) and candidate is not None and candidate.origin is Origin.PULLED
        if candidate and is_covered and await self._probes.access.is_public(name):
            # Such a client does not come back after a failure, so it counts as a retry.
            situation = replace(self._situation(name, candidate, None), failed_ago=0.0)
            if not probe.outcome.is_failure:
                situation = replace(situation, probe=probe, is_public=True)
            situation, decision, served = await self._assess(
                name, candidate, situation, load_in_scope, login=None, began_at=began_at
            )
            if served and decision.action.is_served:
                self._report(name, candidate.digest, decision.action, situation.detail)
                return served, decision.why
        raise DeferredToRegistryError(f"{name} is not known to be public ({probe.detail})")

    async def _require_unsigned(self, name: Reference, manifest: VerifiedManifest) -> None:
        """Leave an image to the registry unless the registry says that it has no cosign signature.

        podman and its relatives look for signatures only on the host that served the manifest.
        """
        entries = parse_manifest_untrusted(manifest.content).manifests[:MAX_MANIFESTS_VISITED]
        outcomes: set[ProbeOutcome] = set()

        async def look_up(digest: Digest) -> None:
            if digest == manifest.digest or await self.scope.allows(name, digest):
                signature = Reference(name.registry, name.repository, f"{digest}.sig".replace(":", "-"), None)
                outcomes.add((await self.upstreams.probe(signature)).outcome)

        async with trio.open_nursery() as nursery:
            for digest in {manifest.digest, *(entry.descriptor.digest for entry in entries)}:
                nursery.start_soon(look_up, digest)
        if outcomes != {ProbeOutcome.NOT_FOUND}:
            raise DeferredToRegistryError(f"{name} may have a signature, which only the registry has")

    async def preview(self, name: Reference) -> Preview:
        """Predict the result of `resolve` from the latest evidence, without contacting the registry."""
        policy, now_ms = effective_policy(name, self._config), self._unix_ms()
        known, chosen, why = await self._choose(name, policy)
        known = known or await self.catalog.find(name)
        latest = next(reversed(self._attempts.unfinished(name, now_ms)), None)
        failed = self._attempts.failed(name, now_ms, latest.login if latest else None)
        situation = self.upstreams.assume(name, self._situation(name, chosen, failed))
        was_refused = latest is not None and latest.cover is Cover.NO_GRANT
        if chosen and policy is ResolvePolicy.LOGIN:
            has_grant = not was_refused and await self.grants.has_any(pinned(name, chosen.digest))
            situation = replace(situation, has_grant=has_grant)
        decision = decide(situation)
        assert isinstance(decision, NameDecision)  # noqa: S101 - every input has been assumed
        decision = replace(decision, why=why or decision.why)
        return Preview(chosen or next(iter(known), None), situation, decision, was_refused)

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
        cover = Cover.BY_CHOICE if is_by_choice else Cover.HELD
        self._attempts.add(PullAttempt(name, self._unix_ms(), AttemptState.SERVED, cover, digests=digests))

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

    async def fetch_manifest(
        self, name: Reference, digest: Digest, manifests: Manifests, *, login: LoginIdentity | None = None
    ) -> VerifiedManifest:
        """Return a manifest that the runtime requests by digest after it has resolved an image name.

        Raises:
            ForeignManifestError: no node holds the manifest for this repository.
            RoutingError: no node holds the manifest at all.
        """
        self._attempts.manifest_requested(name, digest, self._unix_ms())
        self._requested_as[digest] = name
        if login is not None and not self.lacks_registry(digest):
            self.grants.requested(name, await self._effective_login(name, login))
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
        # containerd requests a name's own digest as a blob if a web page has resolved that name.
        if self.handles(name) and (is_head or self._attempts.unfinished(name, self._unix_ms())):
            raise DeferredToRegistryError(REGISTRY_DECIDES)
        self._attempts.blob_requested(name, digest, self._unix_ms())
        self._requested_as[digest] = name

    def requested_as(self, digest: Digest) -> Reference | None:
        """Return the name under which the runtime last requested a blob or manifest."""
        return self._requested_as.get(digest)

    async def probe_blob(
        self, digest: Digest, kind: ProbeKind, on_progress: OnProgress | None = None
    ) -> ProbeResult | None:
        """Probe the registry for a requested blob. Return None if its name may not be probed."""
        name = self._requested_as.get(digest)
        if name is None or not self._may_probe(name):
            return None
        return await self._probe(name, kind, on_progress=on_progress)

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
        if name is not None and all(pull.cover is Cover.BY_CHOICE for pull in self._cluster_pulls(digest)):
            with trio.move_on_after(BLOB_PROBE_TIMEOUT):
                return (await self._probe(name, ProbeKind.BLOB)).outcome <= ProbeOutcome.DENIED
        return False

    def _cluster_pulls(self, digest: Digest) -> list[PullAttempt]:
        name = self._requested_as.get(digest)
        return [] if name is None else self._attempts.served(name, digest, self._unix_ms())

    def _may_probe(self, name: Reference) -> bool:
        is_strict = effective_policy(name, self._config) is ResolvePolicy.REGISTRY
        return self._filters.allows_image(name) and not is_strict

    def _defer(
        self,
        name: Reference,
        known: Sequence[Candidate],
        situation: Situation,
        *,
        is_held: bool = False,
        login: LoginIdentity | None = None,
    ) -> None:
        state = registry_state(situation)
        is_down = state is RegistryState.DOWN or (state is RegistryState.NEVER_REACHED and not is_held)
        cover = Cover.HELD if is_held else Cover.NONE
        self._attempts.add(
            PullAttempt(
                name,
                self._unix_ms(),
                AttemptState.DOOMED if is_down else AttemptState.DEFERRED,
                Cover.NO_GRANT if situation.has_grant is False else cover,
                situation.probed,
                version=self.catalog.next_version(name, known),
                login=login.key if login else None,
            )
        )

    async def run(self) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._probes.run)
            nursery.start_soon(self.grants.run)
            await self._local.run()

    async def on_content(self, event: ContentEvent) -> None:
        self.grants.on_content(event)
        await self._local.on_content(event)

    @property
    def is_publishing(self) -> bool:
        """Whether images that existed at startup are still being published."""
        return self._local.is_publishing


def _describe(registry: str, situation: Situation, *, is_held: bool) -> str:
    """Return the error that containerd shows if its own attempt fails too."""
    state, detail = registry_state(situation), situation.detail
    if situation.has_grant is False:
        return f"Registry error: {detail}, and {UNKNOWN_LOGIN}"
    if state is RegistryState.SUSPECT:
        return f"Registry error: {detail}"
    if state is RegistryState.NEVER_REACHED:
        advice = (
            ": in an outage, see spegel-gossip outage start" if is_held else " and no node has this image"
        )
        return f"No probe has ever reached {registry} ({detail}){advice}"
    return f"Registry outage: {registry} is unreachable ({detail}) and no node has this image"


def _is_pulled(name: Reference, candidate: Candidate | None) -> bool:
    """Return whether the cluster is known to hold an image that was pulled under this name."""
    if candidate is None or candidate.origin is not Origin.PULLED:
        return False
    return name.tag is not None or candidate.confirmed_at_ms > 0
