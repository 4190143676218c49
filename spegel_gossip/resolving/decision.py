"""Decides whether an image name is resolved to a digest by the upstream registry or by the cluster.

`decide` takes a `Situation`, which holds everything that the decision depends on. Some inputs cost a
request, so `decide` returns a `Need` for such an input only when the input matters. `upstreams` then gathers
the input. This module does no I/O.

Under the policies `public`, `login` and `fallback`, the cluster resolves a pulled image's name in three
cases:

1. The registry is down. The pull's own probe fails at a step that probes have passed before
   (`_state_of_failure`), and `outages/proof.py` proves that the failure is part of an outage. A first attempt
   is enough, unless pods may be spared, as when only anonymous tokens fail or the mirror's probes are
   blocked. The pull must then be the retry of a failed attempt (`Situation.retry_age`).
2. The registry is rate limiting a public repository, and the pull is a retry (`_is_rate_limited`).
3. An operator has declared an outage.

In each case a node must supply the manifest. In the first two, the registry must not tell other nodes
otherwise (`outages/witnesses.py`). `admission/names.py` says what else the policy demands, and has the rules
for imported and retagged images.
"""

import math
from dataclasses import dataclass, replace
from enum import Enum, auto
from typing import Final

from spegel_gossip.admission.names import (
    Action,
    Entitlement,
    Origin,
    RegistryState,
    action_for,
    entitlement_for,
    policy_for,
)
from spegel_gossip.interfaces.declines import DeclineReason
from spegel_gossip.ledger.attempts import Probed
from spegel_gossip.oci.reference import Reference
from spegel_gossip.oci.resolve_policy import ResolvePolicy
from spegel_gossip.probes.results import NO_RESULT, Contact, ProbeOutcome, ProbeResult
from spegel_gossip.resolving.config import RegistryConfig
from spegel_gossip.resolving.outages.evidence import MEMORY, TEST_INTERVAL


class Need(Enum):
    """An input that `decide` still needs. Each member fills the `Situation` field with a similar name."""

    CHECK = auto()
    PROBE = auto()
    LOGIN = auto()
    ENTITLEMENT = auto()
    MANIFEST = auto()
    PROOF = auto()
    WITNESSES = auto()


@dataclass(frozen=True, slots=True)
class NameDecision:
    action: Action

    reason: DeclineReason | None = None
    """None if the cluster responds."""

    detail: str = ""

    @property
    def why(self) -> str:
        if self.reason:
            return self.reason.words(self.detail)
        return self.detail or _WHY_SERVED[self.action]


@dataclass(frozen=True, slots=True, kw_only=True)
class Situation:
    # -- the pull
    policy: ResolvePolicy
    origin: Origin
    has_reserved_name: bool = False

    failed_ago: float | None = None
    """Seconds since the pod's last attempt, if that attempt failed."""

    failed_beside: Probed = Probed.UNKNOWN
    """The result of the mirror's check or probe just before the failed attempt."""

    is_only_attempt: bool = False
    """Whether the client never retries a failed pull, as with podman."""

    may_hang: bool = False
    """Whether containerd would wait forever for a silent registry, so that no retry would follow."""

    is_under_way: bool = False
    """Whether the registry has resolved another pull of the name that is still running."""

    # -- what the node knew before
    is_declared_down: bool = False

    is_suspect: bool = False
    """Whether a recent probe or the latest pull from the registry has failed."""

    earlier: ProbeResult | None = None
    """The latest probe, if it has failed in a way that concerns this name."""

    earlier_age: float = 0.0
    are_probes_blocked: bool = False

    furthest: Contact = Contact.NONE
    """The furthest stage that any node's probe of the registry has ever reached."""

    # -- what is gathered on demand
    check: ProbeResult | None = None
    probe: ProbeResult | None = None

    recovered_ago: float = math.inf
    """Seconds since the registry was last seen to recover. Gathered with the probe."""

    is_login_tested: bool = False
    """Whether `probe` has been repeated with the pull's login, or that login may not be tested."""

    is_public_repository: bool = False
    """Whether the repository is known to be public. Gathered only if the probe's result depends on that."""

    is_entitled: bool | None = None
    """Whether the pull has the entitlement that `required_entitlement` names."""

    has_manifest: bool | None = None
    is_proved: bool | None = None
    is_contradicted: bool | None = None

    @property
    def may_have_cover(self) -> bool:
        """Whether the cluster has an image that an outage could let it serve."""
        return _action(self, RegistryState.DOWN).is_served

    @property
    def has_failed(self) -> bool:
        return self.failed_ago is not None

    @property
    def retry_age(self) -> float | None:
        """Seconds since the failure that makes this pull a retry, or None if it counts as a first attempt."""
        if self.is_only_attempt:
            return 0.0
        # An answered probe may have used up the rate limit, and so have failed the attempt after it. If the
        # next attempt were probed as a retry, every attempt would fail in the same way.
        if self.failed_ago is None or self.failed_beside is Probed.ANSWER:
            return None
        # A failure from before a recovery says nothing about the present. The ledger counts milliseconds.
        return None if self.failed_ago - 0.001 > self.recovered_ago else self.failed_ago

    @property
    def is_retry(self) -> bool:
        return self.retry_age is not None

    @property
    def result(self) -> ProbeResult:
        """The result from which the registry's state is derived."""
        return self.probe or self.check or self.earlier or NO_RESULT

    @property
    def detail(self) -> str:
        return "an operator has declared an outage" if self.is_declared_down else self.result.detail

    @property
    def probed(self) -> Probed:
        if self.probe is not None and self.probe.outcome.is_answer:
            return Probed.ANSWER
        is_unconnected = self.result.outcome.is_failure and self.result.contact is Contact.NONE
        return Probed.NO_CONNECTION if is_unconnected else Probed.UNKNOWN

    def describe(self) -> dict[str, str]:
        """Describe the inputs for `explain`. Inputs that are absent or unremarkable are left out."""
        attempt = "first" if self.retry_age is None else f"retry of one {self.retry_age:.0f} s ago"
        inputs = {
            "policy": self.policy.value,
            "image": self.origin.name.lower(),
            "attempt": attempt,
            "registry": f"{registry_state(self).name.lower().replace('_', ' ')} ({self.detail})",
        }
        if self.are_probes_blocked:
            inputs["probes"] = "blocked"
        if self.is_entitled is not None and required_entitlement(self) is Entitlement.GRANT:
            inputs["login"] = "known" if self.is_entitled else "unknown"
        elif self.is_entitled is not None:
            inputs["public"] = "yes" if self.is_entitled else "not known"
        if self.is_proved is False:
            inputs["outage"] = "not confirmed by a test pull"
        return inputs


_WHY_SERVED: Final = {
    Action.SERVE_IMPORT: "the image was imported on a node, under a name that no registry can have",
    Action.SERVE_OUTAGE: "the registry is down",
    Action.SERVE_RATE_LIMIT: "the registry is rate limiting a public repository",
    Action.SERVE_POLICY: "--resolve-policy lets the cluster resolve this image",
}

REFUSALS: Final = {
    Entitlement.PUBLIC_IMAGE: DeclineReason.NOT_PUBLIC_IMAGE,
    Entitlement.GRANT: DeclineReason.UNKNOWN_LOGIN,
}


def decide(situation: Situation) -> NameDecision | Need:
    if situation.policy is ResolvePolicy.REGISTRY:
        return NameDecision(Action.DEFER, DeclineReason.ONLY_THE_REGISTRY)
    if request := _next_request(situation):
        return request
    action = _action(situation)
    if not action.is_served:
        reason = DeclineReason.IMPORTED if situation.origin.is_local else DeclineReason.REGISTRY_DECIDES
        return NameDecision(action, reason)
    refusal = _action(replace(situation, origin=Origin.ABSENT))
    if (entitlement := required_entitlement(situation)) and not situation.is_entitled:
        if situation.is_entitled is None:
            return Need.ENTITLEMENT
        return NameDecision(refusal, REFUSALS[entitlement])
    if situation.has_manifest is None:
        return Need.MANIFEST
    if not situation.has_manifest:
        return NameDecision(refusal, DeclineReason.NO_MANIFEST)
    # A proof is the most expensive input, so it comes last, and only if the decision turns on it.
    if situation.is_proved is None and _action(replace(situation, is_proved=False)) is not action:
        return Need.PROOF
    if action in {Action.SERVE_OUTAGE, Action.SERVE_RATE_LIMIT} and not situation.is_declared_down:
        if situation.is_contradicted is None:
            return Need.WITNESSES
        if situation.is_contradicted:
            return NameDecision(refusal, DeclineReason.CONTRADICTED)
    return NameDecision(action)


def _next_request(situation: Situation) -> Need | None:
    """Return the request that the pull must wait for. A healthy registry normally gets only checks."""
    if situation.is_declared_down or _action(situation, RegistryState.PRESUMED_UP).is_served:
        return None
    if situation.policy is ResolvePolicy.CLUSTER:
        return None
    if situation.probe:
        # A registry that answers guests may still fail behind the login, also if it has only just recovered.
        is_unexplained = situation.has_failed and situation.probe.has_answer_of_server
        is_due = is_unexplained and situation.origin is Origin.PULLED and not situation.is_login_tested
        return Need.LOGIN if is_due else None
    is_held = situation.may_have_cover
    earlier = situation.earlier
    check = situation.check
    if is_held and situation.is_retry:
        return Need.PROBE
    if situation.are_probes_blocked:
        return None
    if check is None:
        if is_held or earlier is None:
            return Need.PROBE if is_held and situation.is_suspect else Need.CHECK
        # For a name that the cluster lacks, a probe only improves the error, and a recent probe will do.
        return None if earlier.status and situation.earlier_age < TEST_INTERVAL else Need.PROBE
    if check.is_pending:
        has_responded = situation.furthest >= Contact.RESPONDED
        return Need.PROBE if is_held and situation.may_hang and has_responded else None
    # containerd never requests /v2/, so its error proves nothing. A connection timeout need not be repeated.
    return Need.PROBE if check.outcome is ProbeOutcome.FAILED else None


def _action(situation: Situation, state: RegistryState | None = None) -> Action:
    return action_for(
        situation.policy,
        state or registry_state(situation),
        situation.origin,
        has_reserved_name=situation.has_reserved_name,
    )


def required_entitlement(situation: Situation) -> Entitlement | None:
    return entitlement_for(situation.policy, situation.origin)


def registry_state(situation: Situation) -> RegistryState:
    """Derive the registry's state from its responses. An outage is assumed until its proof has failed."""
    if situation.is_declared_down:
        return RegistryState.DOWN
    outcome = situation.probe.outcome if situation.probe else None
    if outcome in {ProbeOutcome.FOUND, ProbeOutcome.NOT_FOUND}:
        return RegistryState.PRESUMED_UP
    is_limited = outcome is ProbeOutcome.THROTTLED and _is_rate_limited(situation)
    return RegistryState.RATE_LIMITED if is_limited else _state_of_failure(situation)


def _is_rate_limited(situation: Situation) -> bool:
    """The limit may apply only to anonymous requests, so containerd's recent attempt must have failed too."""
    has_failed = situation.retry_age is not None and situation.retry_age < MEMORY
    is_usable = situation.is_public_repository and not situation.result.has_unknown_hosts
    return is_usable and has_failed and not situation.is_under_way


def _state_of_failure(situation: Situation) -> RegistryState:
    """Each comment gives the case that fails without its line. See tests/unit/resolving."""
    result = situation.result
    is_failure = result.outcome.is_failure
    # A firewall that stops only the mirror, at a step that no probe has passed, would look like an outage.
    is_outage = is_failure and result.contact < situation.furthest
    # containerd may succeed at a host that the mirror does not know, or where only probes are blocked.
    # The retry of a failed pull still needs cover if its probe fails earlier than blocked probes have.
    if result.has_unknown_hosts or (situation.are_probes_blocked and not (situation.is_retry and is_outage)):
        return RegistryState.PRESUMED_UP
    # In an air gap, the pod's error would not say that the operator must declare the outage.
    if is_failure and not is_outage and result.contact is Contact.NONE:
        return RegistryState.NEVER_REACHED
    # A token service that fails only for guests would cover a first attempt whose login works.
    may_spare_pod = not situation.is_retry and any(host.may_spare_pods for host in result.failures)
    # A slow check would start a proof, and a slow probe for a new image would report an outage.
    is_mere_delay = result.is_pending and (situation.probe is None or not situation.may_have_cover)
    if is_outage and not (may_spare_pod or is_mere_delay):
        # One error would count as an outage, although a test pull has then succeeded.
        return RegistryState.PRESUMED_UP if situation.is_proved is False else RegistryState.DOWN
    # Without this state, the pod's error would not name a token service's error or a bad certificate.
    # A probe that is only slow has no error to name.
    has_error = (is_failure and not result.is_pending) or result.has_bad_certificate
    return RegistryState.SUSPECT if has_error else RegistryState.PRESUMED_UP


def effective_policy(name: Reference, config: RegistryConfig) -> ResolvePolicy:
    """Return the policy that applies to an image name, from `--resolve-policy` and `--tag-policy`."""
    return policy_for(config.resolve_policies.policy_of(name), config.tag_policies.rule_for(name.tag_name))
