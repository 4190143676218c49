"""Makes the pod's event name the real cause when a pull fails at the registry.

containerd reports only one host's error, and often picks the mirror's 404, so every failure would read `not
found`. On a retry the mirror therefore declines with an error that carries a message. containerd goes on to
the registry just as after a 404, and shows the message only if the registry fails too.

- For a download, containerd reports the first host's error. The mirror responds with 502.
- For a name, containerd 1.x reports the registry's error by itself. 2.x ranks errors: a failed request (no
  login, DNS, certificate), then 404, then any other status. A 502 would hide a missing tag, so the mirror
  redirects to a URL that is only a message. That request fails, and any status from the registry outranks it.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, replace
from itertools import takewhile
from typing import Final

import trio

from spegel_gossip.interfaces.content import ContentEvent, ImageChanged, PartialInterrupted
from spegel_gossip.ledger.pulls import PULL_TTL
from spegel_gossip.ledger.resolutions import RETRY_AFTER
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.reference import Reference, repository_of
from spegel_gossip.oci.request import BlobRequest, ManifestRequest
from spegel_gossip.registry.clients import ContainerdRelease
from spegel_gossip.registry.resolve.probe import Depth, Outcome, Probe, ProbeResult
from spegel_gossip.registry.responses import RegistryResponse, reason_phrase
from spegel_gossip.util.bounded import BoundedTable

MAX_NAMES: Final = 1_024
MAX_DIGESTS: Final = 4_096

MAX_QUEUED_PROBES: Final = 64

MESSAGE_SCHEME: Final = "registry-error"
"""The scheme of a URL that is only a message. containerd cannot connect to it, and quotes it in its error."""


@dataclass(slots=True)
class _Attempts:
    """containerd's attempts to pull one name since it last succeeded."""

    name: Reference
    first_at: float
    last_at: float

    name_probe: ProbeResult | None = None
    download_probe: ProbeResult | None = None
    download_probed_at: float = -math.inf

    @property
    def is_retry(self) -> bool:
        return self.last_at - self.first_at >= RETRY_AFTER


class Causes:
    def __init__(self, probe: Probe, may_probe: Callable[[Reference], bool]) -> None:
        self._probe = probe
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

    def explain(
        self,
        miss: RegistryResponse,
        request: ManifestRequest | BlobRequest,
        containerd: ContainerdRelease,
        *,
        is_head: bool,
    ) -> RegistryResponse:
        """Return the response to send in place of the 404 `miss`."""
        name = request.name
        if is_head:
            attempts = self._attempts.get(name)
            if attempts is None or not attempts.is_retry or not containerd.ranks_errors:
                return miss
            location = f"{MESSAGE_SCHEME}:{reason_phrase(_name_failure(attempts))}"
            return replace(miss, status=307, headers={"Location": location}, body=b"")
        if name.digest is not None:
            self._declined[name.digest] = (
                name,
                Depth.BLOB if isinstance(request, BlobRequest) else Depth.DOWNLOAD,
            )
        attempts = next((one for one in self._pulls_from(name) if one.is_retry), None)
        if attempts is None:
            return miss
        return replace(
            miss, status=502, headers={}, body=b"", reason=reason_phrase(_download_failure(attempts))
        )

    def on_content(self, event: ContentEvent) -> None:
        if isinstance(event, ImageChanged):
            self._attempts.pop(event.name, None)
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


def _name_failure(attempts: _Attempts) -> str:
    if (probe := attempts.name_probe) is not None and probe.outcome is Outcome.DENIED:
        return (
            f"pull access denied, {attempts.name.registry} requires authorization: check the pod's "
            f"imagePullSecrets, or {_doctor(attempts.name)}"
        )
    return f"the registry failed too{_evidence(probe)}: {_doctor(attempts.name)}"


def _download_failure(attempts: _Attempts) -> str:
    return (
        f"No peer could supply this, and the registry failed too{_evidence(attempts.download_probe)}: "
        f"{_doctor(attempts.name)}"
    )


def _evidence(probe: ProbeResult | None) -> str:
    """Describe a probe's result if it would explain a failure. Only containerd has the credentials."""
    if probe is None or probe.outcome in {Outcome.FOUND, Outcome.DENIED}:
        return ""
    limit = ", a rate limit" if probe.outcome is Outcome.THROTTLED else ""
    return f" (anonymous probe of {probe.detail}{limit})"


def _doctor(name: Reference) -> str:
    return f"run spegel-gossip doctor {name} on this node"
