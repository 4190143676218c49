"""Asks containerd whether a registry is really down, before the cluster resolves a name in its place.

A pod has a copy of the node's /etc/hosts from the time of its start, and neither a pod nor a unit can see
containerd's proxy. So a probe can fail although containerd would get through. The *test pull* asks containerd
for a random digest, which no registry has. If it gets further than the probe did, there is no outage.
"""

from __future__ import annotations

import math
import re
import secrets
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from typing import Final

import structlog
import trio

from spegel_gossip.endpoint.clients import ContainerdRelease, user_agent_of
from spegel_gossip.endpoint.decline import MESSAGE_SCHEME, decline_test, loses_headers, url_at
from spegel_gossip.endpoint.resolve.breaker import Progress
from spegel_gossip.endpoint.resolve.probe import Opinion, ProbeResult
from spegel_gossip.endpoint.responses import RegistryResponse
from spegel_gossip.interfaces.pulling import ImagePuller, PullFailedError, PullProblem
from spegel_gossip.net.http.head import Request
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.reference import Reference, pinned
from spegel_gossip.oci.request import BlobRequest, ManifestRequest
from spegel_gossip.pullpath.model import PullPath
from spegel_gossip.util.bounded import BoundedTable
from spegel_gossip.util.resources import run_in_thread

log = structlog.get_logger(__name__)

TEST_TIMEOUT: Final = 8.0
"""Seconds that a test pull may take. It needs only one response in this time."""

MAX_REGISTRIES: Final = 256

_STATUS: Final = re.compile(r"(?:: |status |code )([45])\d\d [A-Z]")
_HANDSHAKE: Final = re.compile(r"x509: |tls: |HTTP response to HTTPS client")


@dataclass(slots=True)
class _Test:
    """One test pull. containerd looks for its digest twice: under `manifests/`, and then under `blobs/`."""

    failures: Sequence[ProbeResult]
    """The probe's result for each host that has failed, in containerd's order."""

    digest: Digest
    scope: trio.CancelScope
    done: trio.Event = field(default_factory=trio.Event)
    requests: Counter[str] = field(default_factory=Counter)
    opinion: Opinion = Opinion.PENDING
    ended_at: float = -math.inf
    has_download: bool = False

    redirected_to: ProbeResult | None = None
    """The failed host that the first search went to, and whose error containerd then reports."""

    def redirect(self, request: ManifestRequest | BlobRequest, head: Request, *, ranks_errors: bool) -> str:
        """Count a request, and return its URL at a host whose probe has failed, or "" if there is none."""
        route, turn = ("manifests", 0) if isinstance(request, ManifestRequest) else ("blobs", 1)
        if turn >= len(self.failures):
            return ""
        # Each search checks one host. The registry comes first, because a failing cache would hide it.
        failure = sorted(self.failures, key=_is_cache)[turn]
        self.requests[route] += head.method == "HEAD"
        # containerd repeats its HEAD here when the host responds with a challenge.
        if self.requests[route] > 1 and failure.progress < Progress.RESPONDED:
            self.end(Opinion.DISAGREES)
        if (host := failure.endpoint) is None or self.scope.cancel_called:
            return ""
        # The error that a lost setting causes would hide the host's response. containerd 2.x ranks a failed
        # handshake below any status, so a lost CA hides nothing there.
        is_lossy = host.headers or host.client_files or host.rewrites if ranks_errors else host.has_settings
        if (is_lossy or loses_headers(head)) and failure.progress > Progress.NONE:
            return ""
        self.redirected_to = self.redirected_to if turn else failure
        path = f"/{request.repository}/{route}/{self.digest}"
        return url_at(host.with_tls() if host.tries_tls_first else host, path, request.registry)

    def end(self, opinion: Opinion) -> None:
        if not self.scope.cancel_called:
            self.opinion = opinion
            self.scope.cancel()


class ContainerdOpinion:
    """A `SecondOpinion` from test pulls, and the `Interceptor` of their requests."""

    def __init__(
        self, path: PullPath, puller: ImagePuller, discard: Callable[[Digest], Awaitable[None]]
    ) -> None:
        """`discard` removes containerd's unfinished download of a digest."""
        self._path = path
        self._puller = puller
        self._discard = discard
        self._locks: BoundedTable[str, trio.Lock] = BoundedTable(MAX_REGISTRIES)
        self._tests: BoundedTable[str, _Test] = BoundedTable(MAX_REGISTRIES)
        """The latest test pull from each registry."""

    async def ask(self, name: Reference, failure: ProbeResult) -> Opinion:
        """Pulls share a test pull that ends while they wait. An older one may be from before a recovery."""
        asked_at = trio.current_time()
        if not await run_in_thread(self._path.is_network_hidden, abandon_on_cancel=True):
            return Opinion.AGREES
        lock = self._locks[name.registry] = self._locks.get(name.registry) or trio.Lock()
        async with lock:
            test = self._tests.get(name.registry)
            if test is None or test.ended_at < asked_at:
                digest = Digest("sha256", secrets.token_hex(32))
                test = self._tests[name.registry] = _Test(
                    failure.failures or [failure], digest, trio.move_on_after(TEST_TIMEOUT)
                )
                await self._run(test, pinned(name, digest))
        return test.opinion

    async def _run(self, test: _Test, name: Reference) -> None:
        detail = ""
        try:
            with test.scope:
                await self._puller.pull(name)
        except PullFailedError as exc:
            test.end(_interpret(exc, test.redirected_to or test.failures[0]))
            detail = exc.detail
        finally:
            test.done.set()
        test.ended_at, result = trio.current_time(), test.opinion.name.lower()
        log.info("tested a registry through containerd", registry=name.registry, result=result, error=detail)
        if test.has_download:
            await self._discard(test.digest)

    async def intercept(
        self, request: ManifestRequest | BlobRequest, head: Request
    ) -> RegistryResponse | None:
        test = self._tests.get(request.registry)
        if test is None or request.name.digest != test.digest:
            return None
        # A download accepts one media type. Other GETs fetch the text of a 403, or a missing length.
        if head.method == "GET" and head.headers.get("accept", "").count(",") <= 1:
            # A host claims to have the digest, as a web page does. The pull ends before it stores that.
            test.has_download = True
            test.end(Opinion.AGREES)
            await test.done.wait()
        containerd = ContainerdRelease.of(user_agent_of(head))
        ranks_errors = containerd is not None and containerd.ranks_errors
        url = test.redirect(request, head, ranks_errors=ranks_errors)
        # A 404 would outrank a refused login on containerd 2.x. On 1.x it hides nothing.
        return decline_test(request, location=url or (f"{MESSAGE_SCHEME}:test" if ranks_errors else ""))


def _is_cache(failure: ProbeResult) -> bool:
    return failure.endpoint is not None and failure.endpoint.is_cache


def _interpret(error: PullFailedError, failure: ProbeResult) -> Opinion:
    """Compare a test pull's error with a probe's failure."""
    if error.problem is PullProblem.UNSUPPORTED:
        return Opinion.AGREES  # Without CRI, probes are all the evidence that there is.
    status = found[1] if (found := _STATUS.search(error.detail)) else ""
    if status == "4" or error.problem in {PullProblem.UNKNOWN_IMAGE, PullProblem.UNAUTHORISED}:
        return Opinion.ANSWERED
    if status == "5":
        return Opinion.AGREES
    if error.problem is PullProblem.UNAVAILABLE:
        return Opinion.UNSURE
    # The redirect lacks the host's CA, and its error can hide a refused login, but not a status.
    if failure.progress <= Progress.NONE and _HANDSHAKE.search(error.detail):
        return Opinion.DISAGREES
    return (
        Opinion.UNSURE if failure.progress is Progress.CONNECTED and failure.status >= 500 else Opinion.AGREES
    )
