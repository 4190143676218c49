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
    """The registry decides while it responds. The cluster resolves imports, and everything in an outage."""

    REGISTRY = "registry"
    """No pull succeeds without the registry's consent."""

    CLUSTER = "cluster"
    """The cluster resolves what it holds without asking the registry, subject to the tag policies."""


@dataclass(frozen=True, slots=True)
class ResolvePolicies:
    """Ordered rules; the first match wins."""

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
        raise ConfigError(f"{expression!r} is not a regular expression ({exc}): '.*' matches all") from exc
    try:
        return pattern, ResolvePolicy(policy.strip().lower())
    except ValueError:
        raise ConfigError(f"{policy!r} is not a policy: use fallback, registry or cluster") from None
