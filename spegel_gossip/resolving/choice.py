"""Looks up the images that a name could mean, and chooses the one that the cluster may serve."""

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, replace

import trio

from spegel_gossip.admission.names import Origin, is_reserved, may_pass_for_pulled
from spegel_gossip.interfaces.declines import DeclineReason
from spegel_gossip.oci.reference import Reference, pinned
from spegel_gossip.oci.resolve_policy import ResolvePolicy
from spegel_gossip.resolving import metrics
from spegel_gossip.resolving.candidates import Candidate
from spegel_gossip.resolving.catalog import Catalog
from spegel_gossip.resolving.config import RegistryConfig
from spegel_gossip.resolving.decision import NameDecision, Situation, effective_policy
from spegel_gossip.resolving.outages.access import Access


@dataclass(frozen=True, slots=True)
class Choice:
    known: Sequence[Candidate]
    """The images that the name could mean, best first."""

    candidate: Candidate | None = None

    refusal: DeclineReason | None = None
    """Why there is no candidate, although the cluster may have an image of that name."""

    detail: str = ""
    """The tag policy's message about the image's age."""

    def explain(self, decision: NameDecision) -> NameDecision:
        """Add this choice's reason and message to a decision that depends on them."""
        is_relevant = self.refusal is not None or decision.action.is_served
        return replace(decision, reason=self.refusal, detail=self.detail) if is_relevant else decision


@dataclass(frozen=True, slots=True)
class Chooser:
    catalog: Catalog
    access: Access
    config: RegistryConfig

    refresh: Callable[[str], Awaitable[None]] | None = None
    """Is called with the registry while the images are looked up, if the name may need an outage."""

    async def choose(self, name: Reference) -> Choice:
        match effective_policy(name, self.config):
            case ResolvePolicy.REGISTRY:
                is_configured = self.config.resolve_policies.policy_of(name) is ResolvePolicy.REGISTRY
                return Choice([], refusal=None if is_configured else DeclineReason.TAG_NEVER)
            case ResolvePolicy.CLUSTER:
                return await self._by_tag_policy(name, await self.catalog.find(name))
            case ResolvePolicy.PUBLIC | ResolvePolicy.LOGIN | ResolvePolicy.FALLBACK:
                return await self._for_an_outage(name)

    def situation(self, name: Reference, candidate: Candidate | None) -> Situation:
        """Return what the name and its image alone say about a pull."""
        return Situation(
            policy=effective_policy(name, self.config),
            origin=Origin.ABSENT if candidate is None else candidate.origin,
            has_reserved_name=is_reserved(name),
        )

    def count_refusal(self, name: Reference, choice: Choice) -> None:
        if choice.refusal not in {None, DeclineReason.CONTRADICTED} and (tag := name.tag_name) is not None:
            policy = self.config.tag_policies.policy_of(tag)
            if policy.is_never or (choice.known and policy.max_age is not None):
                metrics.TAGS_REFUSED.labels(policy.kind).inc()

    async def _for_an_outage(self, name: Reference) -> Choice:
        known: list[Candidate] = []

        async def find() -> None:
            known.extend(await self.catalog.find(name))

        async with trio.open_nursery() as nursery:
            if self.refresh is not None:
                nursery.start_soon(self.refresh, name.registry)
            nursery.start_soon(find)
            is_in_scope = name.digest is None or await self.catalog.scope.allows(name, name.digest)
        if known and known[0].origin.is_local and (pulled := await self._public_twin(name, known)):
            known.insert(0, pulled)
        if known and known[0].contradicted_at_ms and not (known[0].origin.is_local and is_reserved(name)):
            return Choice(known, refusal=DeclineReason.CONTRADICTED)
        return Choice(known, next(iter(known), None) if is_in_scope else None)

    async def _public_twin(self, name: Reference, known: Sequence[Candidate]) -> Candidate | None:
        """Return the public image that equals an import, so that a preloaded copy does not end its cover."""
        if not may_pass_for_pulled(effective_policy(name, self.config), name):
            return None
        digest = known[0].digest
        twins = (one for one in known if one.origin is Origin.PULLED and one.digest == digest)
        twin = next(twins, None if name.digest is None else Candidate(digest))
        return twin if twin and await self.access.is_public_image(pinned(name, digest)) else None

    async def _by_tag_policy(self, name: Reference, known: Sequence[Candidate]) -> Choice:
        """Choose the best image that a node holds, unless the tag policy refuses a better image."""
        if (tag := name.tag_name) is None:
            return Choice(known, known[0])
        policy = self.config.tag_policies.policy_of(tag)
        now = self.catalog.cluster_ms() / 1000
        for candidate in known:
            # An estimated time does not make an image fresh.
            confirmed_at = 0.0 if candidate.is_presumed else candidate.confirmed_at
            detail = policy.reason(confirmed_at, now)
            if not candidate.is_accepted(policy, now) or not policy.accepts(confirmed_at, now):
                return Choice(known, refusal=DeclineReason.TAG_TOO_OLD, detail=detail)
            if await self.catalog.is_held(tag, candidate.digest):
                return Choice(known, candidate, detail=detail)
        return Choice(known, refusal=DeclineReason.TAG_INCOMPLETE)
