"""Resolves tags for programs that are not container runtimes, such as `curl` and `pull`, and for `serve`.

A tag resolves to the digest that the upstream registry most recently returned to any node. An image that is
pulled through the mirror inherits the time of that response, so copying an image never makes it look newer.

`resolving/choice.py` answers another question. A runtime needs an image for this node's platform, and must
know whether it was pulled or imported, which only the cluster's facts tell. These clients take any complete
image, and `serve` has no cluster.
"""

from spegel_gossip.endpoint import metrics
from spegel_gossip.endpoint.manifests import Manifests
from spegel_gossip.endpoint.responses import TagPolicyError
from spegel_gossip.interfaces.content import ContentStore, ContentStoreError
from spegel_gossip.interfaces.declines import DeclineReason
from spegel_gossip.interfaces.manifests import VerifiedManifest
from spegel_gossip.interfaces.routing import RoutingError, TagRouter
from spegel_gossip.oci.reference import TagName
from spegel_gossip.oci.tag_policy import TagPolicy
from spegel_gossip.resolving.candidates import Candidate, choose
from spegel_gossip.resolving.metrics import TAGS_REFUSED


class Tags:
    """Resolves tags to digests, using the local store and the cluster's directory."""

    def __init__(self, *, store: ContentStore, router: TagRouter) -> None:
        self._store = store
        self._router = router

    async def load(
        self, name: TagName, policy: TagPolicy, now: float, manifests: Manifests
    ) -> tuple[VerifiedManifest, Candidate]:
        """Try the digests that are `acceptable` in turn, until a manifest can be loaded."""
        try:
            candidates = await self.acceptable(name, policy, now)
        except TagPolicyError:
            TAGS_REFUSED.labels(policy.kind).inc()
            raise
        failures: list[RoutingError] = []
        for candidate in candidates:
            try:
                return await manifests.get(candidate.digest, may_lease=False), candidate
            except RoutingError as exc:
                failures.append(exc)
        raise failures[-1]

    async def acceptable(self, name: TagName, policy: TagPolicy, now: float) -> list[Candidate]:
        """Return the tag's known digests that are recent enough for `policy`, newest first.

        `now` is the current Unix time. The result is never empty.

        Raises:
            TagPolicyError: the policy accepts none of the digests.
            RoutingError: no node knows the tag.
        """
        if policy.is_never:
            raise TagPolicyError(name, DeclineReason.TAG_NEVER)
        known = await self._candidates(name)
        if accepted := choose(known, policy, now):
            return accepted
        detail = policy.reason(choose(known)[0].confirmed_at, now)
        raise TagPolicyError(name, DeclineReason.TAG_TOO_OLD, detail)

    async def _candidates(self, name: TagName) -> list[Candidate]:
        local = await self._local_candidates(name)
        try:
            found = await self._router.lookup_tag(name)
        except RoutingError:
            if not local:
                raise
            return local
        # The directory includes this node's record, with its inherited timestamp.
        others = [candidate for candidate in local if candidate.digest != found.digest]
        return [Candidate.of_tag_record(found.digest, found.observed_at), *others]

    async def _local_candidates(self, name: TagName) -> list[Candidate]:
        try:
            digest = (await self._store.resolve(name)).target.digest
        except ContentStoreError as exc:
            metrics.count_store_failure(exc)
            return []
        observed_at = self._router.tag_observed_at(name, digest)
        return [] if observed_at is None else [Candidate.of_tag_record(digest, observed_at)]
