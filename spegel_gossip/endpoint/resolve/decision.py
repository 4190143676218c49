"""Decides whether an image name is resolved to a digest by the upstream registry or by the cluster.

This module does no I/O.
"""

from __future__ import annotations

import re
from enum import Enum, StrEnum, auto
from typing import Final

from spegel_gossip.endpoint.rules import RegistryConfig
from spegel_gossip.oci.reference import Reference
from spegel_gossip.oci.resolve_policy import ResolvePolicy

_RUNTIME: Final = re.compile(r"(?:^|[\s(])(?:containerd|docker|buildkit|nerdctl)[\w-]*/", re.IGNORECASE)


class RegistryState(Enum):
    """The state of an upstream registry, as determined by an anonymous request for an image."""

    HAS_IMAGE = auto()
    LACKS_IMAGE = auto()

    UNDISCLOSED = auto()
    """The registry is up, but the mirror cannot tell whether it has the image.

    Only containerd has the necessary credentials, CA certificate or network access.
    """

    RATE_LIMITED = auto()
    """The registry responded with HTTP 429 for a repository that is known to be public."""

    SUSPECT = auto()
    """A probe got an error that is no proof of an outage, but would explain a failed pull."""

    NEVER_REACHED = auto()
    """No probe has ever connected. The cluster is air-gapped, or only containerd can reach the registry."""

    DOWN = auto()


class Origin(Enum):
    """How an image entered the cluster. `ABSENT` means that no node has the image."""

    PULLED = auto()
    IMPORTED = auto()

    RETAGGED = auto()
    """The image was pulled under another repository name and retagged locally, or its origin is unknown."""

    ABSENT = auto()


class Action(StrEnum):
    DEFER = "defer"
    """Decline. containerd then asks the registry, with the pod's credentials."""

    REPORT_OUTAGE = "report_outage"
    """Decline with the probe's error, which containerd may show if the registry fails for it too."""

    # The cluster responds. These values label the fallback metric.
    SERVE_IMPORT = "import"
    SERVE_OUTAGE = "outage"
    SERVE_RATE_LIMIT = "rate_limit"
    SERVE_POLICY = "policy"


_DEFER, _REPORT, _IMPORT, _OUTAGE, _LIMIT, _ = Action

# fmt: off
_TABLE: Final = {
    #                             PULLED   IMPORTED RETAGGED ABSENT
    RegistryState.HAS_IMAGE:     (_DEFER,  _DEFER,  _DEFER,  _DEFER),
    RegistryState.LACKS_IMAGE:   (_DEFER,  _IMPORT, _IMPORT, _DEFER),
    RegistryState.UNDISCLOSED:   (_DEFER,  _IMPORT, _DEFER,  _DEFER),
    RegistryState.RATE_LIMITED:  (_LIMIT,  _IMPORT, _DEFER,  _DEFER),
    RegistryState.SUSPECT:       (_REPORT, _IMPORT, _REPORT, _REPORT),
    RegistryState.NEVER_REACHED: (_REPORT, _IMPORT, _IMPORT, _REPORT),
    RegistryState.DOWN:          (_OUTAGE, _IMPORT, _IMPORT, _REPORT),
}
# fmt: on


def decide(state: RegistryState, origin: Origin) -> Action:
    """Apply the default `--resolve-policy`."""
    return _TABLE[state][list(Origin).index(origin)]


def decide_anonymous(state: RegistryState, origin: Origin, *, is_public: bool) -> Action:
    """Decide whether the cluster serves an image to a client whose credentials cannot be checked.

    Only the registry can check credentials, but clients such as podman skip the registry if the mirror
    responds. Such clients are therefore served only images that were pulled from a public repository.
    """
    return decide(state, origin) if is_public and origin is Origin.PULLED else Action.DEFER


def effective_policy(name: Reference, config: RegistryConfig) -> ResolvePolicy:
    """Return the `--resolve-policy` that applies to an image name.

    This is the configured policy, with one exception. For a tag that matches a `--tag-policy` rule,
    `fallback` (ask the registry first) becomes `cluster` (ask the cluster first).
    """
    policy, tag = config.resolve_policies.policy_of(name), name.tag_name
    if policy is ResolvePolicy.FALLBACK and tag is not None and config.tag_policies.has_rule_for(tag):
        return ResolvePolicy.CLUSTER
    return policy


def is_runtime(user_agent: str) -> bool:
    """Return whether a User-Agent header identifies containerd, Docker, BuildKit or nerdctl."""
    return _RUNTIME.search(user_agent) is not None
