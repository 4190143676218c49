"""The settings that decide which registry a name belongs to, and who resolves it."""

from dataclasses import dataclass, field

from spegel_gossip.oci.reference import DOCKER_HUB
from spegel_gossip.oci.resolve_policy import ResolvePolicies
from spegel_gossip.oci.tag_policy import TagPolicies


@dataclass(frozen=True, slots=True, kw_only=True)
class RegistryConfig:
    default_registry: str = DOCKER_HUB
    """The normalized registry to assume if a request has no `ns` parameter. containerd always sends `ns`."""

    tag_policies: TagPolicies = field(default_factory=TagPolicies)

    resolve_policies: ResolvePolicies = field(default_factory=ResolvePolicies)
