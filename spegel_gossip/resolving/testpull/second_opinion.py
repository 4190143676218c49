"""Asks containerd whether a registry is really down, before the cluster resolves a name in its place.

A pod has a copy of the node's /etc/hosts from the time of its start, and neither a pod nor a unit can see
containerd's proxy. So a probe can fail although containerd would get through. There is an outage only if a
test pull fails too, at each host at which the probe has failed. The mirror never sends a login itself, so a
probe with a login is a test pull too.

What containerd gets from the host decides whether the host counts as down:

- No connection, no response, a server error or a web page: the host is down.
- A login challenge or a TLS error, where the probe did not get that far: the host is up, and probes are
  blocked.
- A refusal of the credentials in containerd's configuration: the test pull is repeated without credentials.
- A 404 or another 4xx: the host may be up, or may fail only for images that exist. `_probe_again` decides.
- No result within `TEST_TIMEOUT`: the host is down only if the probe also took over `SLOW_PROBE` to fail.
- Anything else, such as an unknown error or the mirror's own: the outage is not confirmed.

On containerd 2.x, a test takes the direct route, which has the pod's headers and the host's settings. It
takes a redirect only for a download, a lost route or a login that the mirror cannot read, and only if the
destination policy allows that redirect.

A test pull is impossible if containerd has no CRI. It is needless if the host's address can never work, like
`server = "*"`. On containerd 1.x, it is also left out if the mirror runs outside a pod and can read
containerd's environment, unless the host is silent, perhaps for one tag only. In these cases, one more probe
replaces the test pull.

A test pull can miss that a host has moved in these cases:

- On containerd 1.x, the old address still runs the registry, and fails only for the images that it has.
- The old address has lost its route, no redirect is possible, and a pod retries a deleted tag.
- The old address fails slowly, and the new one takes longer than `TEST_TIMEOUT` too.
- The new address fails twice in a row. Within 60 s of an outage, once is enough if it fails as it did then.
- Both addresses respond with server errors, although the new one does so only for one repository.
- containerd does not report the status of the `GET`, the registry needs no login, and its cache serves a web
  page.
"""

from dataclasses import replace
from functools import partial
from typing import Final

import trio

from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.endpoint import RegistryEndpoint
from spegel_gossip.oci.reference import Reference, pinned
from spegel_gossip.probes.all_hosts import RegistryProber
from spegel_gossip.probes.dial import is_valid_address
from spegel_gossip.probes.login import NO_LOGIN, LoginIdentity
from spegel_gossip.probes.one_host import host_of
from spegel_gossip.probes.results import (
    NO_RESULT,
    PROBE_PATIENCE,
    SLOW_PROBE,
    TEST_TIMEOUT,
    Contact,
    GuestAnswer,
    OnProgress,
    Opinion,
    ProbeFault,
    ProbeOutcome,
    ProbeResult,
    ResolveStep,
)
from spegel_gossip.pullpath.model import PullPath
from spegel_gossip.pullpath.own_login import OwnLogins
from spegel_gossip.resolving.testpull.direct import DirectTester
from spegel_gossip.resolving.testpull.refusals import Refusals
from spegel_gossip.resolving.testpull.results import AS_GUEST, FailedHost, Result, Route
from spegel_gossip.resolving.testpull.through_cri import PullTester
from spegel_gossip.util.resources import run_in_thread

_ABSENT: Final = Digest.of(b"no registry has this manifest")

_PATHS_OF_A_DIGEST: Final = 2
"""containerd looks for an unknown digest among the manifests, and then among the blobs."""

_OPINIONS: Final = {
    Result.FAILED: Opinion.NO_RESPONSE,
    Result.WEB_PAGE: Opinion.NO_RESPONSE,
    Result.SERVER_ERROR: Opinion.SERVER_ERROR,
    Result.GOT_FURTHER: Opinion.GOT_FURTHER,
    Result.UNSUPPORTED: None,
}
_NAMES_ITS_HOST: Final = frozenset(
    {Result.FAILED, Result.SERVER_ERROR, Result.REFUSED, Result.HIDDEN, Result.UNSUPPORTED}
)
"""A 404, a web page and a delay do not say which host they come from."""

_UNSENT: Final = frozenset({Result.UNSUPPORTED, Result.NOT_REDIRECTED})

_LOGIN_RESULTS: Final = {
    Result.SERVER_ERROR: (ProbeOutcome.FAILED, 500, "a server error"),
    Result.WEB_PAGE: (ProbeOutcome.FAILED, 200, "a web page"),
    Result.FAILED: (ProbeOutcome.FAILED, 0, "no response"),
    Result.PENDING: (ProbeOutcome.FAILED, 0, "a timeout"),
    Result.ANSWERED: (ProbeOutcome.FOUND, 200, "a response"),
}
_NO_LOGIN_RESULT: Final = (ProbeOutcome.DENIED, 401, "a refusal or no clear result")

_GUEST_OUTCOMES: Final = {
    Result.SERVED: ProbeOutcome.FOUND,
    Result.ANSWERED: ProbeOutcome.DENIED,
    Result.FAILED: ProbeOutcome.FAILED,
    Result.UNSUPPORTED: ProbeOutcome.FAILED,
}


class ContainerdOpinion:
    """A `LoginTester`, whose `ask` is a `SecondOpinion`."""

    def __init__(self, path: PullPath, tester: PullTester, direct: DirectTester, logins: OwnLogins) -> None:
        self._path = path
        self.tester = tester
        self.direct = direct
        self._logins = logins
        self._refusals = Refusals()

    async def own_login(self, registry: str) -> LoginIdentity:
        return await self._logins.of(registry)

    async def host_key(self, name: Reference) -> str:
        return await self._logins.host_key(name, self.direct.cri_headers)

    def accepted(self, registry: str, login_key: str) -> None:
        self._refusals.accepted(registry, login_key)

    async def ask(self, name: Reference, failure: ProbeResult) -> Opinion | None:
        endpoint = failure.endpoint
        if endpoint is None or not is_valid_address(endpoint.url):
            return None
        is_always_tested = failure.is_silent or self._path.has_transfer_service()
        is_needed = self._path.is_running if is_always_tested else self._path.is_network_hidden
        if not await run_in_thread(is_needed, abandon_on_cancel=True):
            return None
        login = await self.own_login(name.registry) if failure.step.depends_on_login else AS_GUEST
        host, may_redirect = await self._failed_host(name, endpoint, failure, login)
        began_at, result = trio.current_time(), None
        if login != NO_LOGIN:
            # A registry whose database is down may refuse every login. The guests' failure then decides.
            result = await self._test_login(name, host, TEST_TIMEOUT, may_redirect=may_redirect)
            host = replace(host, login=AS_GUEST)
        result = result or await self._test(name, host, TEST_TIMEOUT, may_redirect=may_redirect)
        return await self._judge(name, host, result, began_at)

    async def probe(self, name: Reference, repeats: ProbeResult, on_progress: OnProgress) -> ProbeResult:
        endpoint, login, began_at = repeats.endpoint, repeats.login, trio.current_time()
        if endpoint is None or login is None or not await run_in_thread(self._path.is_running):
            return _login_result(repeats, Result.UNCLEAR)
        on_progress(pending := _login_result(repeats, Result.PENDING, is_pending=True))
        host, may_redirect = await self._failed_host(name, endpoint, pending, login)
        result = await self._test_login(name, host, PROBE_PATIENCE, may_redirect=may_redirect)
        return _login_result(repeats, result or Result.REFUSED, trio.current_time() - began_at)

    async def ask_as_guest(self, image: Reference, untested: ProbeResult) -> GuestAnswer:
        endpoint = untested.endpoint
        if endpoint is None or not is_valid_address(endpoint.url):
            return GuestAnswer(ProbeOutcome.FAILED)
        asked = _login_result(replace(untested, login=AS_GUEST), Result.PENDING, is_pending=True)
        host, may_redirect = await self._failed_host(image, endpoint, asked, AS_GUEST)
        host, deadline = replace(host, is_survey=True), trio.current_time() + PROBE_PATIENCE
        if self._path.has_transfer_service():
            result = await self.direct.pull(image, host, deadline=deadline)
        # The node's headers and client certificates may be a login, and CRI would send them.
        elif may_redirect and not await self.host_key(image):
            result = await self.tester.pull(image, host, Route.FIRST, deadline=deadline)
        else:
            result = Result.UNSUPPORTED
        if result is not Result.RESOLVED:
            return GuestAnswer(_GUEST_OUTCOMES.get(result, ProbeOutcome.INCONCLUSIVE))
        # A web page resolves every digest, and a registry only those that it has.
        absent = await self.direct.pull(pinned(image, _ABSENT), host, deadline=deadline)
        outcome = ProbeOutcome.FOUND if absent is Result.ANSWERED else ProbeOutcome.INCONCLUSIVE
        return GuestAnswer(outcome, misses=_PATHS_OF_A_DIGEST)

    async def pull_again(self, image: Reference, login: LoginIdentity) -> bool:
        return await self.tester.pull_stored(image, login)

    async def _failed_host(
        self, name: Reference, endpoint: RegistryEndpoint, failure: ProbeResult, login: LoginIdentity
    ) -> tuple[FailedHost, bool]:
        """Also return whether a redirect may test it, which gives up after the mirror's `dial_timeout`."""
        listed = await run_in_thread(self._path.hosts, name.registry, abandon_on_cancel=True)
        others = [other for other in listed.endpoints if _place(other) != _place(endpoint)]
        host = FailedHost(endpoint, failure, others, login)
        if listed.mirror_has_dial_timeout and failure.has_timed_out and failure.login is None:
            return host, False
        return host, await self._path.is_redirect_allowed(name.registry, listed, host.with_scheme)

    async def _test_login(
        self, name: Reference, host: FailedHost, seconds: float, *, may_redirect: bool
    ) -> Result | None:
        """Like `_test`, but return None if the registry may refuse the login, or has done so before."""
        result = None

        async def run() -> bool:
            nonlocal result
            result = await self._test(name, host, seconds, may_redirect=may_redirect)
            return result in {Result.REFUSED, Result.HIDDEN}

        is_refused = await self._refusals.is_refused(
            name.registry, host.login.key, run, do_guests_fail=host.failure.login is None
        )
        return None if is_refused else result

    async def _test(self, name: Reference, host: FailedHost, seconds: float, *, may_redirect: bool) -> Result:
        deadline = trio.current_time() + seconds
        pull = partial(self.tester.pull, name, host, deadline=deadline)
        alone = await self._test_alone(name, host, deadline, may_redirect=may_redirect)
        if alone is Result.BAD_HANDSHAKE and host.failure.contact is Contact.NONE:
            return Result.GOT_FURTHER
        # Other hosts must not get a login, and their 404 would pass for that of a lost route.
        if host.others and host.is_asked_for_content:
            return alone
        if host.failure.is_download:  # The other routes send a `HEAD`.
            return alone
        if alone is Result.UNKNOWN_STATUS:
            return await pull(Route.FIRST)
        if alone not in {Result.BAD_HANDSHAKE, Result.NOT_REDIRECTED}:
            return alone
        result = await pull(Route.USUAL)
        return Result.UNCLEAR if host.others and result not in _NAMES_ITS_HOST else result

    async def _test_alone(
        self, name: Reference, host: FailedHost, deadline: float, *, may_redirect: bool
    ) -> Result:
        """Have containerd ask only the failed host."""
        direct = partial(self.direct.pull, name, host, deadline=deadline)
        has_direct = self._path.has_transfer_service()
        # A lost route shows best at `/v2/`, which only a redirect can ask for.
        if has_direct and not (host.failure.lacks_route and may_redirect):
            if (result := await direct()) not in _UNSENT:
                return result
            has_direct = False
        if not may_redirect:
            return Result.NOT_REDIRECTED
        result = await self.tester.pull(name, host, Route.ALONE, deadline=deadline)
        # containerd may see another address than the mirror does, or know a CA that the redirect lacks.
        if has_direct and result in {Result.BLOCKED, Result.BAD_HANDSHAKE}:
            second = await direct()
            return result if second in _UNSENT else second
        return result

    async def _judge(
        self, name: Reference, host: FailedHost, result: Result, began_at: float
    ) -> Opinion | None:
        if result is not Result.ANSWERED:
            return _opinion_of(result, host.failure)
        deadline, took = began_at + TEST_TIMEOUT, trio.current_time() - began_at
        return await self._probe_again(name, host, deadline, took=took)

    async def _probe_again(
        self, name: Reference, host: FailedHost, deadline: float, *, took: float
    ) -> Opinion | None:
        """Find out why containerd got an answer. A registry may fail only for the images that it has.

        A probe for a random digest then gets the same answer, in about the time that containerd `took`.
        """
        prober = RegistryProber(
            lambda registry: replace(self._path.view(registry), endpoints=[host.endpoint])
        )
        opinion, result = Opinion.GOT_FURTHER, NO_RESULT
        with trio.move_on_at(min(deadline, trio.current_time() + 2 * took + SLOW_PROBE)) as scope:
            if (await prober.probe(pinned(name, _ABSENT))).outcome.is_failure:
                return opinion
            # One silent tag is no outage. A registry may be fetching that tag's new image from elsewhere.
            opinion, scope.deadline = Opinion.UNSURE, deadline
            result = await prober.probe(name)
        if not result.outcome.is_failure:
            return opinion
        # The probe lacks CRI's headers, so containerd repeats it. Not every release can report a web page.
        if self._path.has_transfer_service() and result.fault is not ProbeFault.WEB_PAGE:
            repeated = await self.direct.pull(name, replace(host, asks_for_name=True), deadline=deadline)
            return Opinion.GOT_FURTHER if repeated is Result.ANSWERED else _opinion_of(repeated, result)
        return Opinion.like(result)


def _opinion_of(result: Result, failure: ProbeResult) -> Opinion | None:
    return (
        Opinion.of_late_test(failure) if result is Result.PENDING else _OPINIONS.get(result, Opinion.UNSURE)
    )


def _login_result(
    repeats: ProbeResult, result: Result, seconds: float = 0.0, *, is_pending: bool = False
) -> ProbeResult:
    """Return a test pull's result as a probe's. Whatever fails behind the challenge counts as one step."""
    outcome, status, words = _LOGIN_RESULTS.get(result, _NO_LOGIN_RESULT)
    host = replace(
        repeats,
        outcome=outcome,
        detail=f"{host_of(repeats.endpoint.url if repeats.endpoint else '')}: {words} for a login",
        contact=Contact.RESPONDED,
        step=ResolveStep.TOKEN if outcome.is_failure else ResolveStep.DONE,
        status=status,
        is_silent=result is Result.PENDING,
        is_pending=is_pending,
        step_seconds=seconds,
    )
    return replace(host, hosts=(host,))


def _place(endpoint: RegistryEndpoint) -> str:
    return endpoint.url.partition("://")[2]
