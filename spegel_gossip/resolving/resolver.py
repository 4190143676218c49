"""Resolves image names for the container runtime.

In `Resolver.resolve`, `choice` finds the image, and `upstreams` gathers the inputs that `decision` asks for.
The name is then served or left to the registry. Either way, the attempt is recorded in the ledger.
"""

import math
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import Final

import structlog
import trio

from spegel_gossip.admission import names
from spegel_gossip.admission.names import (
    Action,
    DownloadCover,
    Entitlement,
    Origin,
    RegistryState,
    covers_outages,
    needs_public_images,
)
from spegel_gossip.interfaces.content import (
    ContentEvent,
    walk_local,
)
from spegel_gossip.interfaces.declines import (
    DeclineReason,
    DeferredToRegistryError,
    ForeignManifestError,
    NotAManifestError,
    RegistryDownError,
)
from spegel_gossip.interfaces.manifests import ManifestSource, VerifiedManifest
from spegel_gossip.interfaces.routing import RoutingError
from spegel_gossip.ledger.attempts import RETRY_AFTER, Attempts, AttemptState, Cover, Probed, PullAttempt
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.filters import ContentFilter
from spegel_gossip.oci.reference import Reference, pinned
from spegel_gossip.oci.resolve_policy import ResolvePolicy
from spegel_gossip.probes.login import NO_LOGIN, LoginIdentity
from spegel_gossip.probes.results import (
    ProbeResult,
)
from spegel_gossip.resolving import metrics
from spegel_gossip.resolving.candidates import Candidate
from spegel_gossip.resolving.catalog import Catalog
from spegel_gossip.resolving.choice import Chooser
from spegel_gossip.resolving.config import RegistryConfig
from spegel_gossip.resolving.decision import (
    NameDecision,
    Situation,
    effective_policy,
    registry_state,
    required_entitlement,
)
from spegel_gossip.resolving.entitlements import Entitlements
from spegel_gossip.resolving.grants import Grants
from spegel_gossip.resolving.local_images import LocalImages
from spegel_gossip.resolving.new_logins import NewLogins
from spegel_gossip.resolving.outages.witnesses import AskWitnesses
from spegel_gossip.resolving.prediction import Predictor
from spegel_gossip.resolving.requested import RequestedBlobs
from spegel_gossip.resolving.upstreams import Upstreams

log = structlog.get_logger(__name__)

SCOPE_TIMEOUT: Final = 1.0
"""Seconds after which a manifest whose repository is still unknown is left to the registry."""

_NOT_ASSESSED: Final = Situation(policy=ResolvePolicy.REGISTRY, origin=Origin.ABSENT)


@dataclass(frozen=True, slots=True)
class Preview:
    candidate: Candidate | None
    situation: Situation
    decision: NameDecision

    was_refused: bool
    """Whether the latest pull of the image lacked the entitlement or the policy that it needs."""


class Resolver:
    """Decides whether the upstream registry or the cluster resolves an image name to a digest.

    Every name passed to it must have either a tag or a digest, not both.
    """

    def __init__(
        self,
        *,
        catalog: Catalog,
        upstreams: Upstreams,
        chooser: Chooser,
        predictor: Predictor,
        entitlements: Entitlements,
        grants: Grants,
        attempts: Attempts,
        requested: RequestedBlobs,
        ask_witnesses: AskWitnesses,
        filters: ContentFilter,
        config: RegistryConfig,
    ) -> None:
        self._catalog = catalog
        self._upstreams = upstreams
        self._chooser = chooser
        self._predictor = predictor
        self._entitlements = entitlements
        self._grants = grants
        self._attempts = attempts
        self._requested = requested
        self._ask_witnesses = ask_witnesses
        self._filters = filters
        self._config = config
        self._store = catalog.store
        self._probes = upstreams.probes
        self._logins = upstreams.probes.logins
        self._new_logins = NewLogins(self._probes, grants)
        self._local = LocalImages(
            catalog, upstreams, attempts, self._new_logins, filters=filters, config=config
        )

    async def resolve(
        self,
        name: Reference,
        manifests: ManifestSource,
        *,
        may_hang: bool,
        waited: float = 0.0,
        login: LoginIdentity | None = None,
    ) -> tuple[VerifiedManifest, str]:
        """Resolve an image name to a manifest that is stored in the cluster.

        Return the manifest, and a message that says why the cluster answered instead of the registry.
        `may_hang` is whether the runtime would wait forever for a silent registry, and `waited` how many
        seconds it has waited already. `login` is the pull's secret or `NO_LOGIN`, if the mirror has asked.

        Raises:
            DeferredToRegistryError: the upstream registry must resolve the name.
            RegistryDownError: the same, but a probe has failed, and its error explains a failed pull.
        """
        policy = effective_policy(name, self._config)
        began_at = trio.current_time() - (0.0 if may_hang else waited)
        if login:
            login = await self.effective_login(name, login)
        arrived_at_ms = self._catalog.unix_ms() - round(waited * 1000)
        failed = self._attempts.take_failed(name, arrived_at_ms, login.key if login else None)

        choice = await self._chooser.choose(name)
        self._chooser.count_refusal(name, choice)
        candidate = choice.candidate
        if login and candidate:
            self._grants.used(pinned(name, candidate.digest), login)
        if is_held := covers_outages(policy) and _is_pulled(name, next(iter(choice.known), None)):
            self._upstreams.note_pulled_image(name)

        situation, decision, manifest = await self._assess(
            name,
            candidate,
            replace(self._situation(name, candidate, failed), may_hang=may_hang),
            lambda digest: manifests.get(digest, may_lease=False),
            login=login,
            began_at=began_at,
        )
        decision = choice.explain(decision)

        if candidate and manifest and decision.action.is_served:
            await self._begin_cluster_pull(name, candidate, manifest, decision.action)
            self._report(name, candidate.digest, decision.action, situation.detail)
            return manifest, decision.why
        reason = decision.reason or DeclineReason.REGISTRY_DECIDES
        if situation.is_entitled is False or situation.is_contradicted:
            log.warning("not resolved without the registry", image=str(name), reason=reason.words())
        if login and candidate:
            image = pinned(name, candidate.digest)
            self._new_logins.pull_began(image, login, partial(self._local.has, image))
        self._defer(name, choice.known, situation, is_held=is_held, login=login)
        if decision.action is Action.REPORT_OUTAGE:
            raise RegistryDownError(reason, _describe(name.registry, situation, reason, is_held=is_held))
        raise DeferredToRegistryError(reason, decision.detail)

    async def record_download(self, name: Reference, digest: Digest, login: LoginIdentity | None) -> None:
        """Record that the runtime requests a manifest by digest, and so has resolved an image name."""
        self._requested.manifest_requested(name, digest)
        if login is None or self._requested.lacks_registry(digest):
            return
        effective = await self.effective_login(name, login)
        self._grants.requested(name, effective)
        self._new_logins.download_requested(name, effective)

    async def fetch_manifest(
        self, name: Reference, digest: Digest, manifests: ManifestSource
    ) -> VerifiedManifest:
        """Return the manifest for a download that has been recorded.

        Raises:
            ForeignManifestError: no node holds the manifest for this repository.
            RoutingError: no node holds the manifest at all.
        """
        manifest = await manifests.get(digest, may_lease=True)
        for pull in self._requested.cluster_pulls(digest):
            pull.digests.update(manifest.children)
        if not self.handles(name):
            return manifest
        with trio.move_on_after(math.inf if self._requested.lacks_registry(digest) else SCOPE_TIMEOUT):
            if await self._catalog.scope.allows_with_retries(name, digest):
                return manifest
        raise ForeignManifestError(name)

    def admit_blob(
        self, name: Reference, digest: Digest, manifests: ManifestSource, *, is_head: bool
    ) -> Callable[[], Awaitable[None]] | None:
        """Record the runtime's request for a blob. Return a check to run if the blob may be a manifest.

        Raises:
            DeferredToRegistryError: containerd could use the response to resolve a name.
        """
        self._requested.admit(name, digest, is_head=is_head)
        if not self.handles(name):
            return None
        return partial(self._catalog.scope.guard_blob, name, digest, manifests)

    async def cover_only_attempt(
        self,
        name: Reference,
        candidate: Candidate,
        load: Callable[[Digest], Awaitable[VerifiedManifest]],
        probe: ProbeResult,
        began_at: float,
    ) -> tuple[VerifiedManifest, str] | None:
        """Serve a public image in an outage to a client that never retries.

        `probe` is the result of a probe for `name`.
        """
        policy, is_public_repository = (
            effective_policy(name, self._config),
            await self._probes.access.is_public_repository(name),
        )
        if candidate.contradicted_at_ms or not names.covers_only_attempt(
            policy, candidate.origin, is_public_repository=is_public_repository
        ):
            return None
        situation = replace(self._situation(name, candidate, None), is_only_attempt=True)
        if not probe.outcome.is_failure:
            situation = replace(situation, probe=probe, is_public_repository=True)
        situation, decision, manifest = await self._assess(
            name, candidate, situation, load, login=None, began_at=began_at
        )
        if not (manifest and decision.action.is_served):
            return None
        self._report(name, candidate.digest, decision.action, situation.detail)
        return manifest, decision.why

    async def record_other_pull(self, name: Reference, served: Candidate | None) -> None:
        """Record the response to a program that pulls a tag into this node's image layout."""
        if served is None:
            self._defer(name, await self._catalog.find(name), _NOT_ASSESSED)
        elif served.confirmed_at_ms:
            self._catalog.confirm(name, served.digest, served.confirmed_at_ms)

    async def preview(self, name: Reference) -> Preview:
        """Predict the result of `resolve` from the latest evidence, without contacting the registry."""
        now_ms = self._catalog.unix_ms()
        latest = next(reversed(self._attempts.unfinished(name, now_ms)), None)
        failed = self._attempts.failed(name, now_ms, latest.login if latest else None)
        was_refused = latest is not None and latest.cover in {Cover.NO_GRANT, Cover.IMPORT}
        prediction = await self._predictor.predict(
            name,
            lambda situation: self._upstreams.assume(name, self._with_history(name, situation, failed)),
            has_known_login=not was_refused,
        )
        choice, situation, decision = prediction.choice, prediction.situation, prediction.decision
        if latest is not None and latest.cover is Cover.CONTRADICTED and not situation.is_declared_down:
            decision = choice.explain(NameDecision(Action.DEFER, DeclineReason.CONTRADICTED))
        # Under the policy `registry`, the chooser has not looked the name up.
        known = await self._catalog.find(name) if situation.policy is ResolvePolicy.REGISTRY else choice.known
        return Preview(choice.candidate or next(iter(known), None), situation, decision, was_refused)

    def handles(self, name: Reference) -> bool:
        """Return whether the registry checks credentials for a name, so that manifests must stay in scope."""
        return effective_policy(name, self._config) is not ResolvePolicy.CLUSTER

    def download_cover(self, name: Reference) -> DownloadCover:
        pulls = name, *self.names_at_registry(name)
        return names.download_cover({effective_policy(one, self._config) for one in pulls})

    def is_resolved_by_choice(self, digest: Digest) -> bool:
        """Return whether a manifest belongs to a pull that the cluster resolves even without an outage."""
        return any(not self.handles(pull.name) for pull in self._requested.cluster_pulls(digest))

    def names_at_registry(self, name: Reference) -> list[Reference]:
        """Return the names of the pulls that a manifest's download may belong to, the latest first."""
        return self._attempts.names_at_registry(name, self._catalog.unix_ms())

    def checks_login(self, name: Reference) -> bool:
        return effective_policy(name, self._config) is ResolvePolicy.LOGIN and self._filters.allows_image(
            name
        )

    def has_published(self, name: Reference, digest: Digest) -> bool:
        """Return whether this node has told the cluster about an image, and follows the facts about it."""
        return self._local.has_published(name, digest)

    def is_import(self, name: Reference) -> bool:
        """Return whether this node's image of that name was imported or retagged."""
        return name in self._local.imports()

    def unshared_imports(self) -> dict[Reference, bool]:
        """Return the imports that need a policy, each with whether this node has tried to pull it.

        Those are this node's imports and copies of imports, and the imports of pulls that have failed here.
        """
        found = {name: is_copy for name, is_copy in self._local.imports().items() if self._needs_policy(name)}
        return found | dict.fromkeys(self._attempts.failed_imports(self._catalog.unix_ms()), True)

    def _needs_policy(self, name: Reference) -> bool:
        policy = effective_policy(name, self._config)
        return covers_outages(policy) and not names.shares_import(policy, name)

    async def run(self) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._probes.run)
            nursery.start_soon(self._grants.run)
            await self._local.run()

    async def on_content(self, event: ContentEvent) -> None:
        self._grants.on_content(event)
        await self._local.on_content(event)

    @property
    def is_publishing(self) -> bool:
        """Whether images that existed at startup are still being published."""
        return self._local.is_publishing

    def _situation(
        self, name: Reference, candidate: Candidate | None, failed: PullAttempt | None
    ) -> Situation:
        """Return what is known about a pull without sending a request. `failed` is the previous attempt."""
        return self._with_history(name, self._chooser.situation(name, candidate), failed)

    def _with_history(self, name: Reference, situation: Situation, failed: PullAttempt | None) -> Situation:
        now_ms = self._catalog.unix_ms()
        situation = replace(
            situation,
            failed_ago=(now_ms - failed.decided_at_ms) / 1000 if failed else None,
            failed_beside=failed.probed if failed else Probed.UNKNOWN,
            is_under_way=any(self._is_under_way(one) for one in self._attempts.unfinished(name, now_ms)),
            is_suspect=self._attempts.has_latest_failed(name.registry, now_ms),
        )
        return self._upstreams.recall(name, situation) if covers_outages(situation.policy) else situation

    def _is_under_way(self, attempt: PullAttempt) -> bool:
        """Return whether the registry has resolved an attempt, and has not failed to send its manifest."""
        is_new = self._catalog.unix_ms() - attempt.decided_at_ms < RETRY_AFTER * 1000
        has_manifest = any(digest in self._store.blobs() for digest in attempt.digests)
        return attempt.is_resolved and (is_new or has_manifest)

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

        async def is_entitled(now: Situation) -> bool:
            if candidate is None or (entitlement := required_entitlement(now)) is None:
                return False
            return await self._entitlements.has(entitlement, pinned(name, candidate.digest), login)

        async def has_manifest() -> bool:
            nonlocal manifest
            with suppress(RoutingError, NotAManifestError):
                manifest = None if candidate is None else await load(candidate.digest)
            return manifest is not None

        async def is_contradicted() -> bool:
            if candidate is None or not (responses := await self._ask_witnesses(name, candidate.digest)):
                return False
            entitlement, image = required_entitlement(situation), pinned(name, candidate.digest)
            rests_on_guests = entitlement is not None and not await self._entitlements.has_grant(
                entitlement, image, login
            )
            return names.is_contradicted(candidate.digest, responses, rests_on_guests=rests_on_guests)

        situation, decision = await self._upstreams.assess(
            name,
            situation,
            began_at=began_at,
            is_entitled=is_entitled,
            has_manifest=has_manifest,
            is_contradicted=is_contradicted,
            login_to_test=partial(self._login_to_test, name, candidate, login),
        )
        return situation, decision, manifest

    async def effective_login(self, name: Reference, seen: LoginIdentity) -> LoginIdentity:
        if self._logins is None:
            return seen
        if seen == NO_LOGIN:
            return await self._logins.own_login(name.registry)
        return replace(seen, host_key=await self._logins.host_key(name))

    async def has_login_cover(self, image: Reference, login: LoginIdentity) -> bool:
        """Return whether a pull with this login has the entitlement that the policy `login` demands."""
        return await self._entitlements.has(Entitlement.GRANT, image, login)

    async def _login_to_test(
        self, name: Reference, candidate: Candidate | None, login: LoginIdentity | None
    ) -> LoginIdentity:
        """Return the login whose failure would let the cluster serve a pull, or `NO_LOGIN`."""
        if candidate is None:
            return NO_LOGIN
        image, policy = pinned(name, candidate.digest), effective_policy(name, self._config)
        if not self.checks_login(name):
            login, is_own, has_grant = await self.effective_login(name, NO_LOGIN), True, False
        elif self._logins and login:
            is_own, has_grant = login.is_own, await self._grants.has_grant(image, login)
        else:
            return NO_LOGIN
        is_public_image = (
            is_own and needs_public_images(policy) and await self._probes.access.is_public_image(image)
        )
        may_test = names.may_test_login(
            policy, is_own_login=is_own, is_public_image=is_public_image, has_grant=has_grant
        )
        return login if may_test else NO_LOGIN

    async def _begin_cluster_pull(
        self, name: Reference, candidate: Candidate, manifest: VerifiedManifest, action: Action
    ) -> None:
        self._catalog.adopt(name, candidate)
        digests = {manifest.digest, *manifest.children}
        if manifest.is_index:
            # containerd does not request the manifests that it already has.
            for child in digests & self._store.blobs().keys():
                for visit in await walk_local(self._store, child):
                    if visit.manifest:
                        digests.update(part.digest for part in visit.manifest.children)
        is_by_choice = action is Action.SERVE_POLICY and candidate.origin is Origin.PULLED
        cover = Cover.BY_CHOICE if is_by_choice else Cover.HELD
        self._attempts.add(
            PullAttempt(name, self._catalog.unix_ms(), AttemptState.SERVED, cover, digests=digests)
        )

    def _report(self, name: Reference, digest: Digest, action: Action, detail: str) -> None:
        """Record, count and log that the cluster resolved an image name instead of the registry."""
        self._catalog.publish_estimate(name, digest, 0)
        metrics.FALLBACKS.labels(action.value).inc()
        log.info(
            "resolved without the registry",
            image=str(name),
            digest=str(digest),
            reason=action.value,
            detail=detail,
        )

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
        if situation.is_entitled is False:
            cover = Cover.NO_GRANT
        elif situation.origin.is_local and not names.shares_import(situation.policy, name):
            cover = Cover.IMPORT
        elif situation.is_contradicted:
            cover = Cover.CONTRADICTED
        elif is_held:
            cover = Cover.HELD
        else:
            cover = Cover.NONE
        self._attempts.add(
            PullAttempt(
                name,
                self._catalog.unix_ms(),
                AttemptState.DOOMED if is_down else AttemptState.DEFERRED,
                cover,
                situation.probed,
                version=self._catalog.next_version(name, known),
                login=login.key if login else None,
            ),
            expected={candidate.digest for candidate in known},
        )


def _describe(registry: str, situation: Situation, reason: DeclineReason, *, is_held: bool) -> str:
    """Return the error that containerd shows if its own attempt fails too."""
    state = registry_state(situation)
    detail = situation.detail
    if situation.is_entitled is False or reason in {DeclineReason.IMPORTED, DeclineReason.CONTRADICTED}:
        return f"Registry error: {detail}, and {reason.words()}"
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
