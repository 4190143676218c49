"""Says how to close each gap in outage cover.

A setting's new value replaces all its rules, so a remedy repeats the operator's rules beside the one it adds.
"""

import re
from collections.abc import Iterable, Sequence
from typing import Final, Protocol

from spegel_gossip.diagnostics.cover import CoverGap
from spegel_gossip.oci.outage_scope import start_command
from spegel_gossip.oci.reference import Reference, repository_of
from spegel_gossip.oci.resolve_policy import ResolvePolicies, ResolvePolicy
from spegel_gossip.oci.tag_policy import TagPolicies
from spegel_gossip.util.chart_values import how_to_set

MAX_IMPORTS: Final = 5
"""Imports for which one remedy has rules. At the limit, the next remedy has the rules for the others."""


class PolicySettings(Protocol):
    @property
    def resolve_policies(self) -> ResolvePolicies: ...

    @property
    def tag_policies(self) -> TagPolicies: ...


_EARN: Final = "`kubectl spegel-gossip cover -A`"
_ALLOW_TAG: Final = "{tag}; except under the policy `login`, nobody then checks a secret for this tag"
_PREFETCH: Final = "while the registry is up, run `spegel-gossip prefetch {image}`"
_LIST_AGAIN: Final = "list the images again in a minute"
_ASK_DOCTOR: Final = "run `spegel-gossip doctor --cluster`, and follow its check "

_REMEDIES: Final = {
    CoverGap.OLD_RELEASE: "upgrade the mirror to the same release on all nodes",
    CoverGap.UNASSESSED: "run `spegel-gossip explain {image}` on a node that lacks the image",
    CoverGap.PUBLISHING: _LIST_AGAIN,
    CoverGap.UNOFFERED: _PREFETCH,
    CoverGap.INCOMPLETE: (
        f"{_PREFETCH}, so that a node that lacks the image pulls it; if no node lacks it, {{fetch}}"
    ),
    CoverGap.WITHHELD: (
        "if the image shares a layer with an image that your filters exclude, `prefetch` it on a node "
        "without the excluded image"
    ),
    CoverGap.LAYOUT_TAG: _ALLOW_TAG,
    CoverGap.PODS_ONLY: _ALLOW_TAG,
    CoverGap.LAYOUT_ONLY: "only image layouts hold the image, so pull it on a node that runs containerd",
    CoverGap.KNOWN_LOGINS: f"after you rotate a secret, run {_EARN}",
    CoverGap.SURVEY_PENDING: _LIST_AGAIN,
    CoverGap.UNANSWERED: "run `spegel-gossip doctor --cluster` to find the nodes that do not respond",
    CoverGap.UNREACHABLE: (
        "start the mirror on any nodes named, or open the peer port for TCP and UDP between all nodes; "
        "`spegel-gossip doctor --cluster` has the details; a node that is gone counts while it is a seed, "
        "and without discovery for a day after its last response"
    ),
    CoverGap.PLATFORM: _PREFETCH,
    CoverGap.NO_KEY: f"{_ASK_DOCTOR}`access`; or, to check no secret, {{fallback}}",
    CoverGap.UNDETECTED: f"{_ASK_DOCTOR}`registry`; in an outage, run {{declare}}",
    CoverGap.BYPASS: f"{_ASK_DOCTOR}`hosts-read`; your list of mirrored registries may also lack this one",
    CoverGap.NEVER_REACHED: (
        "allow outbound connections from the mirror to the registry; in an outage, run {declare}"
    ),
    CoverGap.UNSURVEYED: (
        "the mirror must reach the registry once to learn that the image is public; for cover that works at "
        "once but checks no secret, {fallback}"
    ),
    CoverGap.NO_LOGIN: (
        f"while the registry is up, run {_EARN}, or pull the image with the pod's secret; credentials that "
        "rotate need `=fallback` in place of `=login` in your rule, which checks no secret"
    ),
    CoverGap.SANDBOX: (
        "pull secrets do not apply to the sandbox image, so put it on your nodes' disk image; or, to check "
        "no login for it, {fallback}"
    ),
    CoverGap.PRIVATE: (
        f"to cover private images, {{login}}, and then run {_EARN}; `=fallback` in place of `=login` works "
        "at once and with credentials that rotate, but for every pod"
    ),
    CoverGap.BLOCKED: "lift the block in the registry, and pull the image again",
    CoverGap.TAG_POLICY: _ALLOW_TAG,
    CoverGap.POLICY_REGISTRY: f"if the image should have cover, {{login}}, and then run {_EARN}",
    CoverGap.CONTRADICTED: _PREFETCH,
    CoverGap.MOVED: _PREFETCH,
    CoverGap.PAUSED: "run `spegel-gossip resume`",
}


def remedy_for(gap: CoverGap, name: Reference, settings: PolicySettings, digest: str = "") -> str:
    if gap is CoverGap.IMPORT:
        return import_remedy([name], settings)
    remedy = _REMEDIES.get(gap, "")
    if "{" not in remedy:
        return remedy
    return remedy.format(
        login=how_to_set({"--resolve-policy": _with_policy(name, ResolvePolicy.LOGIN, settings)}),
        fallback=how_to_set({"--resolve-policy": _with_policy(name, ResolvePolicy.FALLBACK, settings)}),
        tag=how_to_set({"--tag-policy": _with_tags([name], settings)}),
        image=name,
        fetch=fetch_remedy(f"{repository_of(name)}@{digest}" if digest else str(name)),
        declare=start_command(name.registry),
    )


def fetch_remedy(image: str) -> str:
    """Return what restores the layers that containerd has discarded."""
    return (
        f"download the layers again on one node, with `ctr -n k8s.io content fetch {image}` "
        "(add --user NAME for a private image); pulling the image again does not restore them"
    )


def import_remedy(imports: Iterable[Reference], settings: PolicySettings) -> str:
    """Return what lets other nodes pull imported images."""
    names = sorted(imports, key=str)[:MAX_IMPORTS]
    rules = dict.fromkeys(_repository_rule(name, ResolvePolicy.CLUSTER) for name in names)
    lists = {"--resolve-policy": [*rules, *_resolve_rules(settings)]}
    if latest := [name for name in names if name.tag == "latest"]:
        lists["--tag-policy"] = _with_tags(latest, settings)
    return (
        f"to share an import with every pod, {how_to_set(lists)}; in an air gap, the rule `.*=cluster` "
        "shares them all; or import the image under a name such as cluster.invalid/app:v1"
    )


def _with_policy(name: Reference, policy: ResolvePolicy, settings: PolicySettings) -> list[str]:
    """Give the policy to the registry's images that have no rule, or else only to this repository."""
    if settings.resolve_policies.has_rule_for(name):
        return [_repository_rule(name, policy), *_resolve_rules(settings)]
    return [*_resolve_rules(settings), f"^{re.escape(name.registry)}/={policy}"]


def _repository_rule(name: Reference, policy: ResolvePolicy) -> str:
    return f"^{re.escape(repository_of(name))}$={policy}"


def _resolve_rules(settings: PolicySettings) -> list[str]:
    return [f"{pattern.pattern}={policy}" for pattern, policy in settings.resolve_policies.rules]


def _with_tags(names: Sequence[Reference], settings: PolicySettings) -> list[str]:
    own = settings.tag_policies.rules[:-1]  # The last rule is the default.
    return [
        *(f"^{re.escape(str(name))}$=cluster" for name in names),
        *(f"{pattern.pattern}={policy}" for pattern, policy in own),
    ]
