"""What the operator decides about this mirror: the mirror goes by it, `explain` quotes it."""

from __future__ import annotations

from dataclasses import dataclass, field

from spegel_gossip.errors import ConfigError, SpegelGossipError
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.errors import InvalidReferenceError
from spegel_gossip.oci.filters import ContentFilter
from spegel_gossip.oci.reach import Reach
from spegel_gossip.oci.reference import DOCKER_HUB, TagName, normalize_registry
from spegel_gossip.oci.resolve_policy import ResolvePolicies
from spegel_gossip.oci.tag_policy import TagPolicies


class KeptOutError(SpegelGossipError):
    """A setting keeps what was asked for out of this mirror."""

    remedy = ""
    """What to change if that is not wanted."""


class FilteredError(KeptOutError):
    """The operator keeps this name out."""

    remedy = "change that setting on all nodes if the image is to be shared"

    def __init__(self, name: str, obstacle: str) -> None:
        """Keep the name, `registry/repository[:tag]`; `obstacle` says which setting it is."""
        self.name = name
        super().__init__(f"{obstacle}: {name}")


class OutOfScopeError(KeptOutError):
    """No image of the repository that is here reaches the digest."""

    remedy = "pull the image by its tag, or take --repository-scope away"

    def __init__(self, repository: str, digest: Digest) -> None:
        """Keep what was asked for."""
        self.repository = repository
        self.digest = digest
        super().__init__(f"--repository-scope: no image of {repository} on this node reaches {digest}")


def check_name(
    registry: str,
    repository: str,
    reference: Digest | TagName,
    *,
    filters: ContentFilter,
    scope: Reach | None,
) -> None:
    """Refuse what this mirror does not serve.

    Args:
        registry: by its normal name
        repository: where the content is asked for
        reference: the tag or the digest that is asked for
        filters: what is kept out by name
        scope: with `--repository-scope`, what each repository reaches here

    Raises:
        FilteredError: its name is kept out.
        OutOfScopeError: nothing of its repository has led to the digest here.
    """
    tag = reference.tag if isinstance(reference, TagName) else None
    name = f"{registry}/{repository}"
    obstacle = filters.obstacle(registry, repository, tag)
    if obstacle is not None:
        raise FilteredError(name if tag is None else f"{name}:{tag}", obstacle)
    if (
        scope is not None
        and isinstance(reference, Digest)
        and not scope.reaches(registry, repository, reference)
    ):
        raise OutOfScopeError(name, reference)


@dataclass(frozen=True, slots=True, kw_only=True)
class RegistryConfig:
    """How requests are read and which tags are answered."""

    default_registry: str = DOCKER_HUB
    """The registry meant by a request without `ns`: containerd always sends it, people often do not."""

    tag_policies: TagPolicies = field(default_factory=TagPolicies)
    """Which tags the cluster may answer for."""

    resolve_policies: ResolvePolicies = field(default_factory=ResolvePolicies)

    repository_scope: bool = False
    """Whether a digest is served only under a repository an image of which, here, reaches it."""

    def __post_init__(self) -> None:
        """Refuse what no request could ever name.

        Raises:
            ConfigError: if the default registry is not one, by its normal name.
        """
        try:
            normal = normalize_registry(self.default_registry)
        except InvalidReferenceError as exc:
            raise ConfigError(
                f"--default-registry {self.default_registry!r} is not a registry ({exc.reason}): "
                "give a host, such as docker.io"
            ) from exc
        object.__setattr__(self, "default_registry", normal)
