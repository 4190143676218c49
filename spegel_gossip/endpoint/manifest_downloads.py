"""If the registry has resolved a pull, containerd downloads that pull's manifests from the registry.

Such a download is a *renewal*. It is the very request that containerd would send with no mirror, with the
pod's login. Configs and layers still come from peers. The registry needs that request for two reasons:

- A resolved name is not an approval. Harbor answers the `HEAD` for a vulnerable image's index, and refuses
  only the `GET` of the platform's manifest.
- Registries delete what nobody has pulled for some days. Harbor and zot count only a manifest's `GET`.

Docker Hub is left out, because it counts these downloads against its rate limit. What matters is the host
that would respond, and not the image's name.

The mirror never sees the registry's response, so a failed attempt may have been a refusal. Peers *cover* a
attempt, by sending the manifest after all, only on this evidence:

- One attempt keeps repeating a redirected download, as containerd does after a 429.
- The kubelet retries the pull, and `DownloadTest` shows that the registry fails.
- An operator has declared an outage.
"""

from __future__ import annotations

import weakref
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Final

import structlog
import trio

from spegel_gossip.endpoint import metrics
from spegel_gossip.endpoint.manifests import Manifests
from spegel_gossip.endpoint.resolve.outages.downloads import DownloadTest
from spegel_gossip.endpoint.resolve.resolver import Resolver
from spegel_gossip.endpoint.resolve.upstreams import RATE_WINDOW
from spegel_gossip.endpoint.responses import NotAManifestError
from spegel_gossip.interfaces.content import BlobAdded, ContentEvent
from spegel_gossip.interfaces.routing import RoutingError
from spegel_gossip.ledger.attempts import RETRY_AFTER
from spegel_gossip.net.http.connection import Connection
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.reference import Reference, pinned, repository_of
from spegel_gossip.probes.login import NO_LOGIN, LoginIdentity
from spegel_gossip.probes.results import PULL_WAIT
from spegel_gossip.util.bounded import BoundedTable

log = structlog.get_logger(__name__)

MAX_DOWNLOAD_REDIRECTS: Final = 3
"""Redirects of one attempt's download after which a further request shows a rate limit.

Challenges cause repeats too, so this is as many as possible. containerd sends a host five requests, of which
the policy `login` takes one, and the cover needs one.
"""

ATTEMPT_MEMORY: Final = 1_800.0
"""Seconds for which a failed attempt is remembered. This outlasts a hung download and the kubelet's wait."""

MAX_DOWNLOAD_ATTEMPTS: Final = 1_024
"""Attempts without a stored manifest. At the limit, the oldest needs one more retry to be covered."""


@dataclass(slots=True)
class _DownloadAttempt:
    """The latest attempt to download a manifest. `began_at` is the time of the first attempt."""

    name: Reference
    began_at: float

    connection: weakref.ref[Connection] | None = None
    """Identifies the attempt, because each pull has an HTTP client of its own."""

    redirects: int = 0
    is_covered: bool = False

    has_probe_downloaded: bool = False
    """Whether a probe may have used up a rate limit, and so failed this attempt. The next gets no probe."""

    @property
    def age(self) -> float:
        return trio.current_time() - self.began_at


class ManifestDownloads:
    def __init__(
        self,
        resolver: Resolver,
        is_left_out: Callable[[str], Awaitable[bool]],
        on_decline: Callable[[Digest], None],
    ) -> None:
        """`is_left_out` says whether Docker Hub, or no host at all, would get a registry's downloads."""
        self._resolver = resolver
        self.is_left_out = is_left_out
        self._on_decline = on_decline
        self._attempts: BoundedTable[Digest, _DownloadAttempt] = BoundedTable(MAX_DOWNLOAD_ATTEMPTS)
        """By digest alone, because containerd never downloads one digest twice in parallel."""

    async def is_left_to_registry(
        self,
        name: Reference,
        digest: Digest,
        manifests: Manifests,
        *,
        ns: str,
        connection: Connection,
        login: LoginIdentity | None,
    ) -> bool:
        """Return whether a manifest's download is left to the registry.

        `ns` is the pod's spelling of the registry, by which containerd chooses its hosts.
        """
        resolver = self._resolver
        may_cover = resolver.may_cover_download(name)
        is_declared_down = may_cover and resolver.upstreams.is_declared_down(name)
        if resolver.blobs.lacks_registry(digest) or is_declared_down or await self.is_left_out(ns):
            self._attempts.pop(digest, None)
            return False
        attempt, failed = self._join(name, digest, connection)
        is_in_doubt = failed is not None or attempt.redirects == MAX_DOWNLOAD_REDIRECTS
        if may_cover and is_in_doubt and not attempt.is_covered:
            with trio.move_on_after(PULL_WAIT), suppress(RoutingError, NotAManifestError):
                manifest = await manifests.get(digest, may_lease=False)
                attempt.is_covered = await self._has_evidence(attempt, failed, login)
                if attempt.is_covered and manifest.is_index and failed is not None:
                    for child in manifest.children:  # so that each is tested without another failed attempt
                        self._attempts[child] = replace(failed, name=pinned(name, child))
        if attempt.is_covered:
            log.warning("the registry fails to send a manifest, so it comes from peers", image=str(name))
            return False
        self._on_decline(digest)
        return True

    def name_requested(self, name: Reference) -> None:
        """Record that another attempt begins, in case its client reuses a connection."""
        for attempt in self._attempts.values():
            if repository_of(attempt.name) == repository_of(name):
                attempt.connection = None

    def redirected(self, digest: Digest) -> None:
        if attempt := self._attempts.get(digest):
            attempt.redirects += 1

    async def on_content(self, event: ContentEvent) -> None:
        if not isinstance(event, BlobAdded) or event.is_hidden:
            return
        if attempt := self._attempts.pop(event.digest, None):
            metrics.MANIFEST_DOWNLOADS.labels("failed" if attempt.is_covered else "stored").inc()

    def _join(
        self, name: Reference, digest: Digest, connection: Connection
    ) -> tuple[_DownloadAttempt, _DownloadAttempt | None]:
        """Return a request's attempt. For the first request of a retry, also return the failed attempt."""
        attempt = _DownloadAttempt(name, trio.current_time(), weakref.ref(connection))
        earlier = self._attempts.get(digest)
        failed = None
        if earlier is not None and earlier.name == name and earlier.age < ATTEMPT_MEMORY:
            if earlier.connection == attempt.connection:
                return earlier, None
            attempt.began_at = earlier.began_at
            if earlier.age >= RETRY_AFTER and not earlier.has_probe_downloaded:
                failed = earlier
        self._attempts[digest] = attempt
        return attempt, failed

    async def _has_evidence(
        self, attempt: _DownloadAttempt, failed: _DownloadAttempt | None, login: LoginIdentity | None
    ) -> bool:
        test = DownloadTest(self._resolver.upstreams.probes, attempt.name)
        if failed is None:
            # containerd can also repeat a download that is refused with 401.
            return not await test.is_refused()
        login = await self._resolver.effective_login(attempt.name, login or NO_LOGIN)
        # A redirected download would have shown a rate limit by its repeats.
        if await test.is_failing(login, may_be_limited=failed.redirects == 0):
            return True
        if test.has_downloaded:
            attempt.has_probe_downloaded = True
            await trio.sleep(RATE_WINDOW)
        return False
