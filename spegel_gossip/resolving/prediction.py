"""Predicts who would resolve a name, with the steps of a real pull but without a request to the registry.

`explain` predicts from this node's latest evidence, and `images` for an outage on another node.
"""

from collections.abc import Callable
from dataclasses import dataclass, replace

from spegel_gossip.admission.names import Entitlement
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.reference import Reference, pinned
from spegel_gossip.oci.resolve_policy import ResolvePolicy
from spegel_gossip.resolving.choice import Choice, Chooser
from spegel_gossip.resolving.decision import (
    NameDecision,
    Situation,
    decide,
    effective_policy,
    required_entitlement,
)
from spegel_gossip.resolving.entitlements import Entitlements


@dataclass(frozen=True, slots=True)
class PredictedPull:
    choice: Choice
    situation: Situation
    decision: NameDecision

    needs_login: bool
    """Whether only the logins that have a grant are entitled to the image."""


@dataclass(frozen=True, slots=True)
class Predictor:
    chooser: Chooser
    entitlements: Entitlements

    async def predict(
        self, name: Reference, assume: Callable[[Situation], Situation], *, has_known_login: bool = True
    ) -> PredictedPull:
        """`assume` adds every input that would cost a request.

        With `has_known_login`, the pull has one of the logins with a grant, if there are any.
        """
        choice = await self.chooser.choose(name)
        situation, needs_login = assume(self.chooser.situation(name, choice.candidate)), False
        # The entitlement that an outage would demand also tells whether the image has cover.
        if choice.candidate and (entitlement := required_entitlement(situation)):
            image = pinned(name, choice.candidate.digest)
            is_entitled = await self.entitlements.has(entitlement, image, None)
            if entitlement is Entitlement.GRANT and has_known_login and not is_entitled:
                is_entitled = needs_login = await self.entitlements.has_any_grant(image)
            situation = replace(situation, is_entitled=is_entitled)
        decision = decide(situation)
        assert isinstance(decision, NameDecision)  # noqa: S101 - every input has been assumed
        return PredictedPull(choice, situation, choice.explain(decision), needs_login)

    async def is_blocked(self, name: Reference, manifest: Digest) -> bool:
        """Return whether the registry's block would keep a manifest from a pull that the cluster resolves."""
        if effective_policy(name, self.chooser.config) is ResolvePolicy.CLUSTER:
            return False
        return await self.chooser.access.is_blocked(pinned(name, manifest))
