"""Decides which grants a node keeps. A grant is a hash of a secret, and only the policy `login` needs it."""

from typing import Final

from spegel_gossip.interfaces.facts import FactKey, FactKind
from spegel_gossip.oci.errors import InvalidReferenceError
from spegel_gossip.oci.reference import Reference, repository_of
from spegel_gossip.oci.resolve_policy import ResolvePolicies, ResolvePolicy
from spegel_gossip.util.bounded import BoundedTable

MAX_LOGIN_REPOSITORIES: Final = 4_096
"""Repositories with a tag under `login`. At the limit, the node stops copying the oldest one's grants."""


class GrantExpiry:
    def __init__(self, policies: ResolvePolicies) -> None:
        self._policies = policies
        self._has_login = any(policy is ResolvePolicy.LOGIN for _, policy in policies.rules)
        self._repositories: BoundedTable[str, None] = BoundedTable(MAX_LOGIN_REPOSITORIES)

    def record_tag(self, tag: str) -> None:
        """A rule may match only a tag, which a grant does not name."""
        if name := self._under_login(tag):
            self._repositories[repository_of(name)] = None

    def has_expired(self, key: FactKey) -> bool:
        """Return whether a fact is a grant for an image that has another policy on this node."""
        if key.kind is not FactKind.GRANTED:
            return False
        repository, _, digest = key.topic.partition(" logins ")
        return repository not in self._repositories and not self._under_login(f"{repository}@{digest}")

    def _under_login(self, image: str) -> Reference | None:
        if not self._has_login:
            return None
        try:
            name = Reference.parse(image)
        except InvalidReferenceError:
            return None
        return name if self._policies.policy_of(name) is ResolvePolicy.LOGIN else None
