"""`--resolve-policy`: when the cluster may resolve an image name in place of the registry."""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass
from enum import StrEnum
from typing import Self

from spegel_gossip.errors import ConfigError
from spegel_gossip.oci.reference import Reference


class ResolvePolicy(StrEnum):
    FALLBACK = "fallback"
    """Use the registry while it responds.

    The cluster resolves imported images, and all names in an outage.
    """

    REGISTRY = "registry"
    """Only the registry resolves names, so every pull needs the registry's authorisation."""

    CLUSTER = "cluster"
    """The cluster resolves its stored images without contacting the registry, subject to the tag policies."""


@dataclass(frozen=True, slots=True)
class ResolvePolicies:
    """An ordered list of rules that map image name patterns to resolve policies. The first match wins."""

    rules: tuple[tuple[re.Pattern[str], ResolvePolicy], ...] = ()

    @classmethod
    def parse(cls, rules: Sequence[str]) -> Self:
        """Parse `REGEX=POLICY` rules.

        Raises:
            ConfigError: a rule is malformed.
        """
        return cls(tuple(_parse_rule(rule) for rule in rules))

    def policy_of(self, name: Reference) -> ResolvePolicy:
        """Return the policy of the first rule that matches the repository or the full name."""
        texts = f"{name.registry}/{name.repository}", str(name)
        matching = (policy for pattern, policy in self.rules if any(map(pattern.search, texts)))
        return next(matching, ResolvePolicy.FALLBACK)


def _parse_rule(rule: str) -> tuple[re.Pattern[str], ResolvePolicy]:
    expression, _, policy = rule.rpartition("=")
    if not expression:
        raise ConfigError(f"{rule!r} is not REGEX=POLICY: write for example '^registry.example/=registry'")
    try:
        pattern = re.compile(expression)
    except (re.error, OverflowError, RecursionError, ValueError) as exc:
        raise ConfigError(
            f"{expression!r} is not a regular expression ({exc}): use '.*' to match all images"
        ) from exc
    try:
        return pattern, ResolvePolicy(policy.strip().lower())
    except ValueError:
        raise ConfigError(f"{policy!r} is not a policy: use fallback, registry or cluster") from None
