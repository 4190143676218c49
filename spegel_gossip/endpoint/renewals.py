"""Leaves a manifest to the registry twice a day, so that the registry does not take its image for unused.

Registries can delete what nobody has pulled for some days, and peers hide every download but the first. In a
*renewal*, the mirror declines a manifest that it could serve. containerd then sends the very request that it
would send with no mirror, with the pod's login, and gets the layers from peers as usual.

| registry | what dates an image's last pull |
|---|---|
| Harbor, zot | a manifest's `GET`, and not its `HEAD` |
| Nexus | a `GET` or `HEAD` of each asset, at most once in an interval |
| Artifactory | the downloads of the manifest's file; its documents do not say whether a `HEAD` counts |
| ECR | a pull, which it may record only once a day; its documents name no request |

Docker Hub is left out. It counts these downloads against its limit, and has suspended its plan to delete
inactive images. What counts is the host that would respond, and not the image's name.
"""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Final, Protocol

import structlog
import trio

from spegel_gossip.endpoint import metrics
from spegel_gossip.endpoint.manifests import VerifiedManifest
from spegel_gossip.endpoint.reasons import DeclineReason
from spegel_gossip.endpoint.responses import DeferredToRegistryError
from spegel_gossip.errors import SpegelGossipError
from spegel_gossip.interfaces.content import BlobAdded, ContentEvent
from spegel_gossip.ledger.attempts import RETRY_AFTER
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.reference import Reference
from spegel_gossip.util.bounded import BoundedTable

log = structlog.get_logger(__name__)

MAX_DECLINES: Final = 2
"""One without credentials, and one after the registry's challenge.

At the limit, the mirror serves the manifest. containerd repeats a redirected request after a 429, so a rate
limit does not fail the pull.
"""

FAILURE_BACKOFF: Final = 1800.0
"""Seconds after a failed renewal in which a node renews nothing at that registry.

This outlasts a download that hangs until containerd gives up, plus the kubelet's longest back-off.
"""

MAX_DECLINED: Final = 1_024
"""Manifests that wait for the store, and registries that have failed. At the limit, a renewal comes early."""


class RenewalTimes(Protocol):
    """Implemented by `RenewalSchedule`, which documents these methods."""

    async def claim(self, manifest: Reference) -> bool: ...
    def began(self, manifest: Reference) -> None: ...
    def stored(self, manifest: Reference, *, is_renewal: bool) -> None: ...


@dataclass(slots=True)
class _Declined:
    name: Reference
    began_at: float

    is_renewal: bool
    """False if the cluster lacked the manifest. That download postpones the next renewal too."""

    declines: int = 1

    @property
    def age(self) -> float:
        return trio.current_time() - self.began_at


class Renewals:
    def __init__(
        self,
        schedule: RenewalTimes,
        can_use_registry: Callable[[Reference], bool],
        is_left_out: Callable[[str], Awaitable[bool]],
    ) -> None:
        """`can_use_registry` says whether the registry has resolved a manifest's pull, and seems healthy.

        `is_left_out` says whether Docker Hub, or no host at all, would get a registry's downloads.
        """
        self._schedule = schedule
        self._is_left_out = is_left_out
        self._can_use_registry = can_use_registry
        self._declined: BoundedTable[Digest, _Declined] = BoundedTable(MAX_DECLINED)
        """By digest alone, because containerd never downloads one digest twice in parallel."""

        self._failed_at: BoundedTable[str, float] = BoundedTable(MAX_DECLINED)

    async def serve_or_renew(
        self,
        name: Reference,
        digest: Digest,
        fetch: Callable[[], Awaitable[VerifiedManifest]],
        *,
        ns: str | None,
    ) -> VerifiedManifest:
        """Return the result of `fetch` for a runtime's download, unless the registry should send it.

        `fetch` runs in either case, so that a renewal confirms a tag and earns a grant like any download.
        `ns` is the pod's spelling of the registry, by which containerd chooses its hosts.

        Raises:
            DeferredToRegistryError: this download is a renewal.
        """
        if await self._is_left_out(ns or name.registry):
            return await fetch()
        try:
            manifest = await fetch()
        except SpegelGossipError:
            self._begin(name, digest, is_renewal=False)
            raise
        # A client that asks for a stored manifest writes to another store, where no result would be seen.
        if not manifest.is_stored and await self._renews(name, digest):
            raise DeferredToRegistryError(DeclineReason.RENEWAL)
        return manifest

    async def on_content(self, event: ContentEvent) -> None:
        if not isinstance(event, BlobAdded) or event.is_hidden:
            return
        declined = self._declined.pop(event.digest, None)
        if declined is not None and declined.age < FAILURE_BACKOFF:
            self._schedule.stored(declined.name, is_renewal=declined.is_renewal)
            metrics.RENEWALS.labels("stored").inc(declined.is_renewal)

    async def _renews(self, name: Reference, digest: Digest) -> bool:
        is_usable = self._can_use_registry(name)
        earlier = self._declined.pop(digest, None)
        if earlier is not None and earlier.is_renewal and earlier.age < FAILURE_BACKOFF:
            is_repeated = earlier.name == name and earlier.age < RETRY_AFTER
            if is_usable and is_repeated and earlier.declines < MAX_DECLINES:
                earlier.declines += 1
                self._declined[digest] = earlier
                return True
            self._failed_at[earlier.name.registry] = trio.current_time()
            metrics.RENEWALS.labels("failed").inc()
            log.warning("the registry did not send a manifest, so it comes from peers", image=str(name))
        if not is_usable or self._is_backing_off(name.registry) or not await self._schedule.claim(name):
            return False
        self._begin(name, digest, is_renewal=True)
        return True

    def _begin(self, name: Reference, digest: Digest, *, is_renewal: bool) -> None:
        self._declined[digest] = _Declined(name, trio.current_time(), is_renewal)
        self._schedule.began(name)

    def _is_backing_off(self, registry: str) -> bool:
        """Only renewals count, because a pod with a broken image would otherwise suspend them for good."""
        return trio.current_time() - self._failed_at.get(registry, -math.inf) < FAILURE_BACKOFF or any(
            one.is_renewal and one.name.registry == registry and RETRY_AFTER <= one.age < FAILURE_BACKOFF
            for one in self._declined.values()
        )
