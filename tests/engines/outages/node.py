"""The real resolver between a model of containerd and `Registry`. The cluster holds what `pull` pulls."""

import tomllib
from dataclasses import dataclass, replace
from pathlib import Path
from types import SimpleNamespace

import trio

from engines.outages.registry import HOST, MARKS, STATUSES
from fakes.lone_resolver import LAYER, ROOT, LoneResolver
from spegel_gossip.interfaces.content import BlobAdded
from spegel_gossip.interfaces.pulling import PullFailedError, PullLogin, PullProblem
from spegel_gossip.oci.endpoint import RegistryEndpoint
from spegel_gossip.oci.reference import Reference, pinned
from spegel_gossip.oci.resolve_policy import ResolvePolicies
from spegel_gossip.probes.all_hosts import RegistryProber
from spegel_gossip.probes.dial import RuntimeView
from spegel_gossip.probes.login import NO_LOGIN, LoginIdentity
from spegel_gossip.probes.results import Contact
from spegel_gossip.resolving.config import RegistryConfig
from spegel_gossip.resolving.testpull.direct import DirectTester
from spegel_gossip.resolving.testpull.results import Result
from spegel_gossip.resolving.testpull.second_opinion import ContainerdOpinion

TIMEOUT = 30.0
"""Seconds for which containerd waits for a connection or a response, also from the mirror."""

TRIES_AFTER_SILENCE = 3

_STEPS = ("DNS", "connect", "challenge", "token", "manifest")
_ENDPOINT = RegistryEndpoint(f"http://{HOST}/v2")
_HEADERS = {"x-team": "payments"}
_SECRET = LoginIdentity("key", PullLogin("user", "password"))
_OWN_LOGIN = LoginIdentity("own", is_own=True, own_secrets={HOST: PullLogin("node", "password")})
_TEST_RESULTS = {
    "5xx": Result.SERVER_ERROR,
    "slow 5xx": Result.SERVER_ERROR,
    "429": Result.ANSWERED,
    "401": Result.REFUSED,
}


@dataclass(frozen=True)
class Attempt:
    repository: str
    has_secret: bool
    retry: int

    resolver: str | None
    """"cluster", "registry", or None if the pull has failed."""

    began_at: float

    decided_at: float
    """When the mirror responded."""

    is_left_to_registry: bool = False
    """Whether the cluster resolved it, and the mirror later forgot that its registry is down."""


async def _is_allowed(*_):
    return True


class ResolvingNode:
    def __init__(self, registry, *, has_cri=True, logins="unseen", policy=None, release=2, mark=None):
        """`release` is containerd's major version, and `mark` one of `MARKS` that the node is set up with."""
        self._logins, self._mark = logins, mark
        policy = policy or ("login" if logins == "checked" else "fallback")
        self.registry, self.attempts, self.test_pulls = registry, [], 0
        self._under_test = []
        self.most_repositories_under_test = 0
        endpoints = [
            replace(_ENDPOINT, client_files=(("client.pem", ""),)) if mark == "certificate" else _ENDPOINT
        ]
        view = RuntimeView(endpoints, {})
        prober, hosts = RegistryProber(lambda _: view), SimpleNamespace(endpoints=endpoints)
        hosts.mirror_has_dial_timeout = False
        path = SimpleNamespace(is_network_hidden=lambda: has_cri, hosts=lambda _: hosts, view=lambda _: view)
        path.is_running = lambda: has_cri
        path.has_transfer_service, path.is_redirect_allowed = lambda: release >= 2, _is_allowed
        direct = DirectTester(self, registry.directory, self._cri_headers)
        own = SimpleNamespace(of=self._own_login, host_key=self._host_key)
        opinion = ContainerdOpinion(path, SimpleNamespace(pull=self._test_through_cri), direct, own)
        self._mirror = LoneResolver(
            RegistryConfig(resolve_policies=ResolvePolicies.parse([f".={policy}"])),
            probe=prober.probe,
            endpoints_of=prober.endpoints_of,
            second_opinion=opinion.ask,
            logins=opinion,
        )
        self.resolver, self.parts = self._mirror.resolver, self._mirror.parts

    async def _cri_headers(self, _name):
        return _HEADERS if self._mark == "header" else {}

    async def _own_login(self, _registry):
        return _OWN_LOGIN if self._logins == "own" else NO_LOGIN

    async def _host_key(self, name, _ask_cri):
        return (await self._own_login(name.registry)).host_key

    async def pull(self, repository, *, has_secret=True, retry=0, meanwhile=None):
        """`meanwhile` runs between the manifest and the layers of a pull that the cluster has resolved."""
        name, began_at = Reference(HOST, repository, "v1", None), trio.current_time()
        login = (_SECRET if has_secret else NO_LOGIN) if self._logins == "checked" else None
        has_secret, is_left = has_secret or self._logins == "own", False
        if self._mirror.hold(name) and self._logins == "checked":
            self.parts.grants.requested(pinned(name, ROOT), _SECRET)
            self.parts.grants.on_content(BlobAdded(ROOT, 0))
        with trio.fail_after(TIMEOUT):
            resolver = "cluster" if await self._mirror.is_resolved_by_cluster(name, login=login) else None
        decided_at = trio.current_time()
        if not resolver and await self._ask_registry(repository, has_secret):
            resolver = "registry"
        if resolver:
            await self._mirror.fetch_manifest(name)
            if meanwhile and resolver == "cluster":
                await meanwhile(name)
                self.parts.requested.admit(pinned(name, LAYER), LAYER, is_head=False)
                is_left = not self.parts.requested.lacks_registry(LAYER)
            await trio.sleep(0.05)
            await self._mirror.finish_pull(name)
        self.attempts.append(Attempt(repository, has_secret, retry, resolver, began_at, decided_at, is_left))
        return resolver

    async def ask_for_new_image(self, repository):
        """Send the first request for an image that no node holds. Return whether the mirror has waited."""
        began_at = trio.current_time()
        assert not await self._mirror.is_resolved_by_cluster(Reference(HOST, repository, "new", None))
        return trio.current_time() > began_at

    async def ask_as_guest(self, name):
        """Send the first request of a second pod that has no secret."""
        login = NO_LOGIN if self._logins == "checked" else None
        await self._mirror.is_resolved_by_cluster(name, login=login)

    async def _ask_registry(self, repository, has_secret):
        for step in _STEPS:
            for _ in range(TRIES_AFTER_SILENCE):
                with trio.move_on_after(TIMEOUT):
                    if await self.registry.request(step, repository, is_guest=not has_secret, marks=MARKS):
                        return False
                    break
            else:
                return False
        return has_secret and not self.registry.refuses_logins

    async def _test_through_cri(self, name, host, _route, *, deadline):
        with trio.move_on_at(deadline):
            is_unexpected = host.failure.contact < Contact.RESPONDED
            step, failure = await self._send_test(
                name, is_guest=host.login == NO_LOGIN, marks=MARKS, ends_at_challenge=is_unexpected
            )
            if failure is None:
                return Result.GOT_FURTHER if step == "challenge" else Result.ANSWERED
            is_page = failure == "page" and step != "token"
            return Result.WEB_PAGE if is_page else _TEST_RESULTS.get(failure, Result.FAILED)
        return Result.PENDING

    async def resolve(self, name, query):
        """Act as the transfer service, which sends only what the query and its hosts.toml give it."""
        settings = _read_hosts(query.hosts_dir) if query.hosts_dir else {}
        if "resolve" not in settings.get("capabilities", ["resolve"]):
            raise PullFailedError(PullProblem.FAILED, "failed to resolve image: no resolve hosts: not found")
        has = {"header": _HEADERS.items() <= query.headers.items(), "certificate": "client" in settings}
        marks = [mark for mark in MARKS if has.get(mark, True)]
        step, failure = await self._send_test(
            name, is_guest=query.login == PullLogin(), marks=marks, on_challenge=query.on_challenge
        )
        if failure == "page" and step != "token":
            return "text/html"
        raise PullFailedError(PullProblem.FAILED, f"failed to resolve image: {_error(name, step, failure)}")

    async def _send_test(self, name, *, is_guest, marks, ends_at_challenge=False, on_challenge=lambda: None):
        """Return the last step, and its failure if any."""
        self.test_pulls += 1
        self._under_test.append(name.repository)
        self.most_repositories_under_test = max(self.most_repositories_under_test, len(set(self._under_test)))
        try:
            for step in _STEPS:
                if step == "token" and not is_guest and self.registry.refuses_logins:
                    self.registry.refused_tests += 1
                    return step, "401"
                failure = await self.registry.request(step, name.repository, is_guest=is_guest, marks=marks)
                if failure or (step == "challenge" and ends_at_challenge):
                    break
                if step == "challenge":
                    on_challenge()
            return step, failure
        finally:
            self._under_test.remove(name.repository)


def _read_hosts(directory):
    return tomllib.loads(Path(directory, "_default", "hosts.toml").read_text())


def _error(name, step, failure):
    """Return containerd's words for the end of a test."""
    url = f"http://{HOST}/v2/{name.repository}/manifests/v1"
    if failure is None:
        return f"{name}: not found"
    if failure == "refused":
        return f'failed to do request: Head "{url}": dial tcp 192.0.2.1:80: connect: connection refused'
    status = STATUSES.get(failure, failure)
    if step != "token":
        return f"unexpected status from HEAD request to {url}: {status}"
    cause = "unable to decode token response: invalid character '<' looking for beginning of value"
    cause = cause if failure == "page" else f"unexpected status: {status}"
    return f"failed to authorize: failed to fetch anonymous token: {cause}"
