"""Tests a host by having CRI pull a random digest.

No registry has that digest, so the pull fails and stores nothing. A tag would not do, because containerd
would store a web page as an image under it. If the test needs the real name, the mirror redirects the request
to that name. No manifest matches the random digest, so that stores nothing either. That request is a `HEAD`
if possible, because a `GET` counts as a pull.

containerd normally tries every host and reports one error, so a cache's error could pass for the registry's.
The pull's requests come to the mirror first, which therefore chooses their `Route`.

A test pull's credentials should reach only the failed host. So if hosts.toml lists other hosts, the mirror
makes containerd send a `GET` (`Route.ALONE`). Releases before 2.3 ignore the status of that `GET`, so they
send a `HEAD`, which they may repeat at the other hosts. On those releases, the mirror abandons the test if a
pod's secret could reach a host that lacks the capability `resolve`.
"""

from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final, Protocol
from urllib.parse import urlsplit

import trio

from spegel_gossip.interfaces.pulling import LoginPuller, PlainReply, PullFailedError, PullProblem, Redirect
from spegel_gossip.net.clients import ContainerdRelease, is_for_name, loses_headers, user_agent_of
from spegel_gossip.net.http.head import Request
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.endpoint import RegistryEndpoint
from spegel_gossip.oci.reference import Reference, pinned
from spegel_gossip.oci.request import BlobRequest, ManifestRequest
from spegel_gossip.probes.login import LoginIdentity
from spegel_gossip.probes.results import NO_RESULT, TEST_TIMEOUT, Contact, ProbeResult, ResolveStep
from spegel_gossip.resolving.testpull.results import (
    AS_GUEST,
    FailedHost,
    Result,
    Route,
    random_digest,
    report,
    result_of_content,
    result_of_error,
)
from spegel_gossip.stores.containerd.error_chain import Cause, ErrorChain, read_error
from spegel_gossip.util.bounded import BoundedTable

MAX_REMEMBERED: Final = 256
"""At the limit, the oldest test pull is no longer redirected to its host, which can cost outage cover."""

DISCARD_TIMEOUT: Final = 2.0

DOWNLOAD_POLL_INTERVAL: Final = 0.25

_NO_HOST: Final = FailedHost(RegistryEndpoint(""), NO_RESULT, (), AS_GUEST)


class DownloadingPuller(LoginPuller, Protocol):
    async def is_downloading(self, digest: Digest) -> bool: ...

    async def discard(self, digest: Digest) -> None:
        """Remove containerd's unfinished download of a digest."""


@dataclass(slots=True)
class _Pull:
    name: Reference
    host: FailedHost
    route: Route
    scope: trio.CancelScope

    gone: trio.Event = field(default_factory=trio.Event)
    """Set once containerd has cancelled the pull, and discarded what it had begun to store."""

    result: Result = Result.PENDING
    redirects: int = 0
    loses_headers: bool = False
    first_request: Request | None = None

    def end(self, result: Result) -> None:
        if not self.scope.cancel_called:
            self.result = result
            self.scope.cancel()

    def begin_download(self, media_type: str = "") -> None:
        """End the pull before containerd stores a response that it has taken for the image."""
        if self.host.is_survey and not media_type:
            return  # The download's request is still to come.
        may_be_error = self.route is Route.ALONE and not self.host.is_asked_for_content
        self.end(Result.UNKNOWN_STATUS if may_be_error else result_of_content(self.host, media_type))

    def respond(self, request: ManifestRequest | BlobRequest, head: Request) -> PlainReply | Redirect:
        if self.route is Route.MIRROR:
            self.first_request = self.first_request or head
            self.scope.cancel()
        if self.route in {Route.USUAL, Route.MIRROR} or isinstance(request, BlobRequest):
            return _decline(head)
        containerd = ContainerdRelease.of(user_agent_of(head))
        hides_status = containerd is not None and not containerd.checks_resolving_get
        # With one host, a `HEAD` is enough. It counts as no pull, and can save a second test pull.
        prefers_head = self.host.failure.login or (hides_status and self.host.failure.status >= 500)
        if self.host.failure.is_download:
            if hides_status:
                self.end(Result.UNCLEAR)
        elif prefers_head and not self.host.others:
            self.route = Route.FIRST
        elif hides_status and self.host.is_asked_for_content:
            self.route = Route.FIRST
            # containerd would take the secret on to hosts that the pod's pull of a tag leaves out.
            if self.host.login.secret and not all(one.can_resolve_tags for one in self.host.others):
                self.end(Result.UNCLEAR)
        self._observe(self.host.endpoint, self.host.failure, head)
        if self.scope.cancel_called:
            return _decline(head)
        if self.route is Route.ALONE and head.method == "HEAD":
            return PlainReply.FOUND
        return Redirect(self.host.with_scheme, self._path(request))

    def _path(self, request: ManifestRequest) -> str:
        name, failure = self.name, self.host.failure
        reference = (name.digest or name.tag) if failure.login else request.name.digest
        return "/" if failure.lacks_route else f"/{name.repository}/manifests/{reference}"

    def _observe(self, host: RegistryEndpoint, failure: ProbeResult, head: Request) -> None:
        """End the pull if a request shows its result."""
        is_alone = self.route is Route.ALONE
        self.loses_headers = loses_headers(head) or bool(host.headers or host.client_files or host.rewrites)
        if self.loses_headers and failure.contact > Contact.NONE:
            self.end(Result.NOT_REDIRECTED)
        redirected_method = "GET" if is_alone else "HEAD"
        if head.method == redirected_method:
            self.redirects += 1
        # containerd repeats a request after a challenge. Alone, it also does so after a quick failure, and
        # its DNS lookup can give up while the probe's still waits.
        may_be_lookup = failure.is_pending and failure.step is ResolveStep.CONNECTION
        is_telling = (failure.has_timed_out and not may_be_lookup) or failure.lacks_route or not is_alone
        if self.redirects > 1 and failure.contact < Contact.RESPONDED and is_telling:
            self.end(Result.GOT_FURTHER)

    def fail(self, error: PullFailedError, mirror_port: int) -> None:
        chain = read_error(error.own_words)
        if error.problem is PullProblem.UNSUPPORTED:
            self.end(Result.UNSUPPORTED)
        elif chain.cause is Cause.PLAIN_TEXT:
            self.begin_download()
        elif chain.cause is not Cause.MESSAGE and self._is_about_another_host(chain, mirror_port):
            self.end(Result.UNCLEAR)
        elif chain.cause is Cause.DIAL_TIMEOUT:
            # containerd's own timeout outlasts a test pull, so this is that of the mirror's entry.
            self.end(Result.NOT_REDIRECTED)
        else:
            self.end(result_of_error(self.host, chain, loses_settings=self.loses_headers))

    def _is_about_another_host(self, error: ErrorChain, mirror_port: int) -> bool:
        # containerd 1.x reports a redirected request's status with the mirror's URL.
        is_hosts_status = error.status and self.redirects
        if not is_hosts_status and any(f":{mirror_port}/" in url for url in error.requests):
            return True
        others = [urlsplit(one.url) for one in self.host.others]
        return any(
            f"//{other.netloc}{other.path}/" in url or url == f"//{other.netloc}/"
            for other in others
            for url in error.requests
        )


class PullTester:
    """Runs test pulls, and is the `Interceptor` of their requests."""

    def __init__(self, puller: DownloadingPuller, mirror_port: int) -> None:
        self._puller = puller
        self._mirror_port = mirror_port
        self._pulls: BoundedTable[Digest | None, _Pull] = BoundedTable(MAX_REMEMBERED)
        """The latest test pulls. A request may still arrive after its pull has been cancelled."""

    async def pull(self, name: Reference, host: FailedHost, route: Route, *, deadline: float) -> Result:
        pull = _Pull(name, host, route, trio.move_on_at(deadline))
        detail = await self._run(pull)
        if route is not Route.USUAL and not pull.redirects and pull.result is not Result.UNSUPPORTED:
            pull.result = Result.NOT_REDIRECTED
        report(name, host, pull.route, pull.result, detail)
        return pull.result

    async def first_request(self, name: Reference) -> Request | None:
        """Return the request with which CRI begins a pull, or None if the mirror does not get one.

        The caller sets the timeout.
        """
        pull = _Pull(name, _NO_HOST, Route.MIRROR, trio.CancelScope())
        await self._run(pull)
        return pull.first_request

    async def _run(self, pull: _Pull) -> str:
        """Return containerd's error, if any."""
        digest, detail = random_digest(), ""
        self._pulls[digest] = pull
        try:
            with pull.scope:
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(self._notice_download, pull, digest)
                    try:
                        await self._puller.pull(pinned(pull.name, digest), pull.host.login.secret)
                    except PullFailedError as exc:
                        detail = exc.detail
                        pull.fail(exc, self._mirror_port)
                    pull.end(Result.UNCLEAR)
        finally:
            pull.scope.cancel()
            with trio.CancelScope(relative_deadline=DISCARD_TIMEOUT, shield=True):
                await self._puller.discard(digest)
            pull.gone.set()
        return detail

    async def pull_stored(self, image: Reference, login: LoginIdentity) -> bool:
        """Pull a real digest that containerd already has, and return whether that has succeeded."""
        with trio.move_on_after(TEST_TIMEOUT), suppress(PullFailedError):
            await self._puller.pull(image, login.secret)
            return True
        return False

    async def _notice_download(self, pull: _Pull, digest: Digest) -> None:
        """From containerd 2.1, the download's request waits for a slot, which other pulls may hold."""
        while True:
            await trio.sleep(DOWNLOAD_POLL_INTERVAL)
            if await self._puller.is_downloading(digest):
                pull.begin_download()

    async def intercept(
        self, request: ManifestRequest | BlobRequest, head: Request
    ) -> PlainReply | Redirect | None:
        if (pull := self._pulls.get(request.name.digest)) is None:
            return None
        if not is_for_name(head):
            pull.begin_download(head.headers.get("accept", "").removesuffix(", */*"))
        reply = pull.respond(request, head)
        if pull.scope.cancel_called:
            # Older containerds take even a 404 for the manifest, and could store it after the discard.
            await pull.gone.wait()
        return reply


def _decline(head: Request) -> PlainReply:
    # A 404 would outrank a refused login on containerd 2.x. On 1.x it hides nothing.
    containerd = ContainerdRelease.of(user_agent_of(head))
    return PlainReply.FAILURE if containerd and containerd.ranks_errors else PlainReply.MISS
