"""Remembers the name under which the runtime has requested each blob, and so the blob's registry.

A download queries this module repeatedly, because the answers change: the download's pull can end, or the
cluster can resolve another pull that needs the same blob.
"""

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final

import trio

from spegel_gossip.interfaces.declines import DeclineReason, DeferredToRegistryError
from spegel_gossip.ledger.attempts import Attempts, Cover, PullAttempt
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.filters import ContentFilter
from spegel_gossip.oci.reference import Reference
from spegel_gossip.oci.resolve_policy import ResolvePolicy
from spegel_gossip.probes.results import OnProgress, Probe, ProbeKind, ProbeOutcome, ProbeResult
from spegel_gossip.resolving.config import RegistryConfig
from spegel_gossip.resolving.decision import effective_policy
from spegel_gossip.util.bounded import BoundedTable

BLOB_PROBE_TIMEOUT: Final = 5.0

MAX_TRACKED_BLOBS: Final = 4_096
"""At the limit, the oldest requested blob may be left to the registry, even in an outage."""


@dataclass(eq=False, kw_only=True)
class RequestedBlobs:
    attempts: Attempts
    send_probe: Probe
    filters: ContentFilter
    config: RegistryConfig
    unix_ms: Callable[[], int]

    _names: BoundedTable[Digest, Reference] = field(
        default_factory=lambda: BoundedTable(MAX_TRACKED_BLOBS), init=False
    )

    def admit(self, name: Reference, digest: Digest, *, is_head: bool) -> None:
        """Record a runtime's request for a blob.

        Raises:
            DeferredToRegistryError: containerd could use the response to resolve a name.
        """
        # containerd requests a name's own digest as a blob if a web page has resolved that name.
        may_resolve = is_head or self.attempts.unfinished(name, self.unix_ms())
        if may_resolve and effective_policy(name, self.config) is not ResolvePolicy.CLUSTER:
            raise DeferredToRegistryError(DeclineReason.REGISTRY_DECIDES)
        self.attempts.blob_requested(name, digest, self.unix_ms())
        self._names[digest] = name

    def manifest_requested(self, name: Reference, digest: Digest) -> None:
        self.attempts.manifest_requested(name, digest, self.unix_ms())
        self._names[digest] = name

    def name_of(self, digest: Digest) -> Reference | None:
        """Return the name under which the runtime last requested a blob or manifest."""
        return self._names.get(digest)

    def cluster_pulls(self, digest: Digest) -> list[PullAttempt]:
        """Return the running pulls that need a blob or manifest, and that the cluster resolved."""
        name = self._names.get(digest)
        return [] if name is None else self.attempts.served(name, digest, self.unix_ms())

    def lacks_registry(self, digest: Digest) -> bool:
        """Return whether the registry may be down, lack the image or refuse the pod that needs a blob."""
        return bool(self.cluster_pulls(digest))

    async def probe(
        self, digest: Digest, kind: ProbeKind, on_progress: OnProgress | None = None
    ) -> ProbeResult | None:
        """Probe the registry for a requested blob. Return None if its name may not be probed."""
        name = self._names.get(digest)
        if name is None or not self.filters.allows_image(name):
            return None
        if effective_policy(name, self.config) is ResolvePolicy.REGISTRY:
            return None
        return await self.send_probe(name, kind, on_progress=on_progress)

    async def is_served_upstream(self, digest: Digest) -> bool:
        """Return whether the registry serves a requested blob now, as far as a probe can tell.

        Blobs often come from another host than manifests. A demand for credentials counts as serving. After
        an outage or an import, the answer is False without a probe.
        """
        name = self._names.get(digest)
        if name is not None and all(pull.cover is Cover.BY_CHOICE for pull in self.cluster_pulls(digest)):
            with trio.move_on_after(BLOB_PROBE_TIMEOUT):
                return (await self.send_probe(name, ProbeKind.BLOB)).outcome <= ProbeOutcome.DENIED
        return False
