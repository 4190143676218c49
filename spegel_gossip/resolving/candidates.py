"""Chooses among the images that a name could resolve to, under any policy. This module does no I/O.

Candidates come from facts, which say how and when an image entered the cluster. Tag records repeat the time
for the images that are complete on a node.
"""

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final, Self

from spegel_gossip.admission.names import Origin
from spegel_gossip.interfaces.facts import Fact, FactKind
from spegel_gossip.interfaces.routing import MAX_CLOCK_LEAD_MS
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.tag_policy import CLUSTER, TagPolicy

# Ranks order the images that the registry has not confirmed; the highest rank wins. The rank of an imported
# image is its import time in Unix milliseconds, so it exceeds both of these.
RETAGGED_RANK: Final = 1
PULLED_RANK: Final = 2


@dataclass(frozen=True, slots=True)
class Candidate:
    """An image in the cluster that a requested name could resolve to."""

    digest: Digest

    confirmed_at_ms: int = 0
    """The Unix time at which the registry resolved the name to `digest`, or 0 if unknown."""

    rank: int = PULLED_RANK

    is_presumed: bool = False
    """Whether `confirmed_at_ms` is an estimate, because the mirror did not see the image being pulled."""

    contradicted_at_ms: int = 0
    """When a probe saw the tag point to another image, if no pull has confirmed this image since."""

    @classmethod
    def of_fact(cls, kind: FactKind, fact: Fact) -> Self | None:
        if kind in {FactKind.HELD, FactKind.LOCAL}:
            return cls(fact.digest, rank=fact.version)
        return cls(fact.digest, fact.version, is_presumed=kind is FactKind.PRESUMED) if fact.version else None

    @classmethod
    def of_tag_record(cls, digest: Digest, observed_at: float) -> Self:
        at_ms = round(observed_at * 1000)
        return cls(digest, at_ms, PULLED_RANK if at_ms else RETAGGED_RANK, is_presumed=True)

    @property
    def confirmed_at(self) -> float:
        return self.confirmed_at_ms / 1000

    @property
    def version(self) -> int:
        """The time that a later pull or import of the name must exceed to replace this image."""
        return max(self.confirmed_at_ms, self.rank, self.contradicted_at_ms)

    def is_accepted(self, policy: TagPolicy, now: float) -> bool:
        """Return whether a tag policy allows this image. A time in the future says nothing about its age."""
        is_dated = self.confirmed_at_ms <= now * 1000 + MAX_CLOCK_LEAD_MS
        return policy.accepts(self.confirmed_at if is_dated else 0.0, now)

    @property
    def origin(self) -> Origin:
        if self.rank == RETAGGED_RANK:
            return Origin.RETAGGED
        return Origin.PULLED if self.rank == PULLED_RANK else Origin.IMPORTED


def choose(candidates: Iterable[Candidate], policy: TagPolicy = CLUSTER, now: float = 0.0) -> list[Candidate]:
    """Return the candidates that `policy` accepts at Unix time `now`, best first. Ties keep their order.

    Normally the most recently pulled image wins. However, a copy of an imported image can be mistaken for a
    pulled image. So if no node saw the registry resolve the name, the latest import wins if it is newer than
    the pull, or has the same digest.
    """
    accepted = [image for image in candidates if image.is_accepted(policy, now)]
    ranked = sorted(accepted, key=lambda image: (image.confirmed_at_ms, image.rank), reverse=True)
    imports = (image for image in accepted if image.origin is Origin.IMPORTED)
    imported = max(imports, key=lambda image: image.rank, default=None)
    if imported is None or any(image.confirmed_at_ms and not image.is_presumed for image in ranked):
        return ranked
    if imported.digest == ranked[0].digest or imported.rank > ranked[0].confirmed_at_ms:
        return [imported, *(image for image in ranked if image is not imported)]
    return ranked
