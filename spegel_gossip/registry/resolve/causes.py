"""Chooses how to decline containerd's requests, so that a pull that fails at the registry names the cause.

containerd goes on to the next host after any error, and reports only one host's error if all fail. A plain
404 would turn a temporary failure into `not found`, and tools that read pod events would give up.

| request | containerd reports | the mirror responds with |
|---|---|---|
| a download | the first host's error | 502, or the status that a probe got |
| a name, on 1.x | the first error but a 404 | 404, which hides nothing |
| a name, on 2.x | the first of the highest rank: a failed request, 404, another status | a failed request |

That failed request is a redirect to a URL that is only a message. Any status from the registry outranks it,
but it still hides the registry's failed requests: DNS, TLS, the token service and a denied login. On a retry,
the message quotes a probe. If the probe met no fault, the cause may depend on the pod's credentials. The
mirror then redirects containerd to the registry, so that the first error is the registry's own.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, replace
from http.client import responses
from itertools import takewhile
from typing import Final

import trio

from spegel_gossip.interfaces.content import BlobAdded, ContentEvent, ImageChanged, PartialInterrupted
from spegel_gossip.ledger.pulls import PULL_TTL
from spegel_gossip.ledger.resolutions import RETRY_AFTER
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.reference import Reference, repository_of
from spegel_gossip.oci.request import BlobRequest, ManifestRequest
from spegel_gossip.registry.clients import ContainerdRelease
from spegel_gossip.registry.resolve.breaker import Progress
from spegel_gossip.registry.resolve.probe import Depth, EndpointsOf, Outcome, Probe, ProbeResult, query_for
from spegel_gossip.registry.responses import RegistryResponse, escape_message
from spegel_gossip.util.bounded import BoundedTable

MAX_NAMES: Final = 1_024
MAX_DIGESTS: Final = 4_096

MAX_QUEUED_PROBES: Final = 64

MESSAGE_SCHEME: Final = "registry-error"
"""The scheme of a URL that is only a message. containerd cannot connect to it, and quotes it in its error."""

MAX_REDIRECT_DIAL: Final = 0.15
"""Seconds within which a redirect must connect. The mirror's `dial_timeout` of 200 ms applies to it."""

REDIRECT_INTERVAL: Final = 2.0
"""Seconds after a redirect in which requests for its name are the same attempt, repeated with a token."""

LATE_PROBE_TIMEOUT: Final = 1.0

_REPEATED_STATUSES: Final = frozenset({401, 408, 429})
"""containerd responds to these by asking the same host again."""


@dataclass(slots=True)
class _Attempts:
    """containerd's attempts to pull one name since it last succeeded."""

    name: Reference
    first_at: float
    last_at: float

    name_probe: ProbeResult | None = None
    download_probe: ProbeResult | None = None
    download_probed_at: float = -math.inf
    redirected_at: float = -math.inf

    @property
    def is_retry(self) -> bool:
        return self.last_at - self.first_at >= RETRY_AFTER


class Causes:
    def __init__(
        self, probe: Probe, endpoints_of: EndpointsOf, may_probe: Callable[[Reference], bool]
    ) -> None:
        self._probe = probe
        self._endpoints_of = endpoints_of
        self._may_probe = may_probe
        self._attempts: BoundedTable[Reference, _Attempts] = BoundedTable(MAX_NAMES)
        self._declined: BoundedTable[Digest, tuple[Reference, Depth]] = BoundedTable(MAX_DIGESTS)
        self._queue, self._queued = trio.open_memory_channel[tuple[Reference, Depth]](MAX_QUEUED_PROBES)

    def pull_began(self, name: Reference) -> None:
        now, attempts = trio.current_time(), self._attempts.get(name)
        if attempts is None or now - attempts.last_at > PULL_TTL:
            attempts = _Attempts(name, now, now)
        attempts.last_at = now
        self._attempts[name] = attempts

    def name_probed(self, name: Reference, result: ProbeResult) -> None:
        if (attempts := self._attempts.get(name)) is not None:
            attempts.name_probe = result

    def is_redirecting(self, name: Reference) -> bool:
        attempts = self._attempts.get(name)
        return attempts is not None and trio.current_time() - attempts.redirected_at < REDIRECT_INTERVAL

    async def decline(
        self,
        miss: RegistryResponse,
        request: ManifestRequest | BlobRequest,
        containerd: ContainerdRelease,
        *,
        is_head: bool,
        is_paused: bool,
    ) -> RegistryResponse:
        """Return the response to send in place of `miss`, which is a 404 or reports an outage."""
        name, is_manifest = request.name, isinstance(request, ManifestRequest)
        attempts = self._attempts.get(name)
        # If a redirected `HEAD` lacks a header, a `GET` follows, for which containerd tries no other host.
        if containerd.ranks_errors and is_manifest and attempts and (url := await self._direct_url(attempts)):
            if not self.is_redirecting(name):
                attempts.redirected_at = trio.current_time()
            return _redirect(miss, url)
        if name.digest is not None and not is_head:
            pull = next(iter(self._pulls_from(name)), None)
            if pull is not None and not is_paused:
                await self._watch(pull, name, name.digest, Depth.DOWNLOAD if is_manifest else Depth.BLOB)
            return _download_failure(miss, name, pull)
        if not containerd.ranks_errors:
            return replace(miss, status=404, message="")
        message = miss.message or _name_failure(name, attempts.name_probe if attempts else None)
        return _redirect(miss, f"{MESSAGE_SCHEME}:{escape_message(message)}")

    async def _watch(self, pull: _Attempts, name: Reference, digest: Digest, depth: Depth) -> None:
        """Remember a declined download. Probe it now if it failed before, too quickly to be noticed."""
        is_unexplained = pull.is_retry and digest in self._declined and pull.download_probed_at == -math.inf
        self._declined[digest] = name, depth
        if is_unexplained and self._may_probe(pull.name):
            pull.download_probed_at = trio.current_time()
            with trio.move_on_after(LATE_PROBE_TIMEOUT):
                await self._probe_download(name, depth, [pull])

    async def _direct_url(self, attempts: _Attempts) -> str | None:
        """Return the URL that containerd would request next, if a redirect there may reveal the cause.

        containerd follows it with the mirror's settings, so the host must need none of its own. Hosts that
        fail are left out, because containerd would wait for them twice.
        """
        name, probe = attempts.name, attempts.name_probe
        if not attempts.is_retry or probe is None or (host := probe.endpoint) is None or host.has_settings:
            return None
        is_answered = probe.progress is Progress.COMPLETED and probe.outcome <= Outcome.INCONCLUSIVE
        is_near = probe.lookup_seconds + probe.round_trip < MAX_REDIRECT_DIAL
        if not (is_answered and is_near and host in (await self._endpoints_of(name.registry))[:1]):
            return None
        path = f"{name.repository}/manifests/{name.digest or name.tag}"
        return f"{escape_message(host.url)}/{path}{query_for(host, name.registry)}"

    def on_content(self, event: ContentEvent) -> None:
        if isinstance(event, ImageChanged):
            self._attempts.pop(event.name, None)
        elif isinstance(event, BlobAdded):
            self._declined.pop(event.digest, None)
        elif isinstance(event, PartialInterrupted) and event.digest in self._declined:
            # The pull has just failed, so a probe now neither delays the retry nor competes with it.
            with suppress(trio.WouldBlock):
                self._queue.send_nowait(self._declined.pop(event.digest))

    async def run(self) -> None:
        async with trio.open_nursery() as nursery:
            async for name, depth in self._queued:
                now = trio.current_time()
                pulls = [one for one in self._pulls_from(name) if self._may_probe(one.name)]
                if any(now - one.download_probed_at >= RETRY_AFTER for one in pulls):
                    for one in pulls:
                        one.download_probed_at = now
                    nursery.start_soon(self._probe_download, name, depth, pulls)

    async def _probe_download(self, name: Reference, depth: Depth, pulls: list[_Attempts]) -> None:
        result = await self._probe(name, depth)
        for one in pulls:
            one.download_probe = result

    def _pulls_from(self, name: Reference) -> list[_Attempts]:
        """Return the unfinished pulls that a download may belong to, the latest first."""
        repository, now = repository_of(name), trio.current_time()
        recent = takewhile(lambda one: now - one.last_at <= PULL_TTL, reversed(self._attempts.values()))
        return [one for one in recent if repository_of(one.name) == repository]


def _redirect(miss: RegistryResponse, location: str) -> RegistryResponse:
    return replace(miss, status=307, headers={"Location": location}, body=b"", message="")


def _name_failure(name: Reference, probe: ProbeResult | None) -> str:
    """Return a message that also suits containerd's log of a pull that succeeds.

    In doubt it reads as temporary, because a needless wait costs less than an aborted job.
    """
    seen = "" if probe is None else f" (anonymous probe: {probe.detail})"
    return (
        f"the mirror left this name to the registry{seen}. If the pull failed, the registry may be "
        f"temporarily unavailable, or need a valid pull secret: {_doctor(name)}"
    )


def _download_failure(miss: RegistryResponse, name: Reference, pull: _Attempts | None) -> RegistryResponse:
    status, seen = 502, ""
    # Only containerd has the credentials, so a denied probe explains nothing.
    if pull and (probe := pull.download_probe) and probe.outcome > Outcome.DENIED:
        seen = f" (anonymous probe: {probe.detail})"
        if probe.status >= 400 and probe.status in responses.keys() - _REPEATED_STATUSES:
            status = probe.status
    doctor = _doctor(pull.name if pull else name)
    message = f"the mirror left this download to the registry, which failed too{seen}: {doctor}"
    return replace(miss, status=status, headers={}, body=b"", message=message)


def _doctor(name: Reference) -> str:
    return f"run spegel-gossip doctor {name} on this node"
