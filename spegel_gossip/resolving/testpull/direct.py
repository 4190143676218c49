"""Tests a host through the transfer service of containerd 2.x.

containerd gets the registry's name, a hosts.toml that lists only that host, CRI's headers and a login. So it
builds the request as it does for a pod, and the error is the host's own. The transfer service sends only a
`HEAD`.

The hosts.toml is in the state directory, which must have the same path on the node. containerd ignores a file
that it cannot see or parse, and asks the registry's default host instead. So each test checks the file first.
"""

from collections.abc import AsyncIterator, Mapping
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import replace
from pathlib import Path
from typing import Final, Protocol
from urllib.parse import urlsplit

import structlog
import trio

from spegel_gossip.interfaces.pulling import PullFailedError, PullLogin, PullProblem
from spegel_gossip.oci.endpoint import RegistryEndpoint
from spegel_gossip.oci.reference import Reference, pinned
from spegel_gossip.probes.login import NO_LOGIN, LoginIdentity
from spegel_gossip.probes.results import NO_RESULT, Contact
from spegel_gossip.pullpath.hosts.values import RegistryUrl
from spegel_gossip.pullpath.own_login import AskForHeaders
from spegel_gossip.resolving.testpull.hosts_file import hosts_file, temporary_hosts
from spegel_gossip.resolving.testpull.results import (
    FailedHost,
    Result,
    Route,
    random_digest,
    report,
    result_of_content,
    result_of_error,
)
from spegel_gossip.stores.containerd.error_chain import read_error
from spegel_gossip.stores.containerd.resolving import NameQuery

log = structlog.get_logger(__name__)

TEST_HEADER: Final = "spegel-gossip-test"
"""Lets a registry's log tell a test from a pod's pull. Its value is random, and the same for a whole test."""

_NOWHERE: Final = Reference("127.0.0.1:0", "test", "test", None)
"""Nothing can listen there, so a request for this name never leaves the node."""

_NO_HOSTS: Final = "no resolve hosts"


class NameResolver(Protocol):
    async def resolve(self, image: Reference, query: NameQuery) -> str | None: ...


class InexactTestError(PullFailedError):
    """The transfer service cannot send the pod's request, and has sent nothing."""

    def __init__(self, reason: str) -> None:
        super().__init__(PullProblem.UNSUPPORTED, f"containerd cannot repeat the pod's request: {reason}")


class DirectTester:
    def __init__(self, resolver: NameResolver, state_dir: Path, cri_headers: AskForHeaders) -> None:
        self._resolver = resolver
        self._state_dir = state_dir
        self.cri_headers = cri_headers

    async def pull(self, name: Reference, host: FailedHost, *, deadline: float) -> Result:
        result, detail, challenges = Result.UNCLEAR, "", list[None]()
        try:
            with trio.move_on_at(deadline):
                async with self._query(name, host) as query:
                    # Only from here on is a delay the host's.
                    result = Result.PENDING
                    noting = replace(query, on_challenge=lambda: challenges.append(None))
                    result, detail = await self._send(name, host, noting)
        except InexactTestError as exc:
            log.info("could not test a registry directly", registry=name.registry, reason=exc.detail)
            return Result.NOT_REDIRECTED
        if challenges and host.failure.contact < Contact.RESPONDED:
            result = Result.GOT_FURTHER
        report(name, host, Route.DIRECT, result, detail)
        return result

    async def ask(self, name: Reference, endpoint: RegistryEndpoint, login: LoginIdentity = NO_LOGIN) -> None:
        """Have containerd resolve a name at one host, as it would for a pod with that login.

        Raises:
            InexactTestError: no request was sent.
            PullFailedError: containerd's own error.
        """
        async with self._query(name, FailedHost(endpoint, NO_RESULT, (), login, asks_for_name=True)) as query:
            await self._resolver.resolve(name, query)

    async def _send(self, name: Reference, host: FailedHost, query: NameQuery) -> tuple[Result, str]:
        try:
            media_type = await self._resolver.resolve(name, query)
        except PullFailedError as exc:
            if exc.problem is PullProblem.UNSUPPORTED:
                return Result.UNSUPPORTED, exc.detail
            chain = read_error(exc.own_words)
            # CRI's local pull sends its headers to the token service too, and the transfer service does not.
            loses_headers = chain.is_at_token and bool(query.headers.keys() - {"accept", TEST_HEADER})
            return result_of_error(host, chain, loses_settings=loses_headers), exc.detail
        return Result.UNCLEAR if media_type is None else result_of_content(host, media_type), ""

    @asynccontextmanager
    async def _query(self, name: Reference, host: FailedHost) -> AsyncIterator[NameQuery]:
        endpoint, login, mark = host.endpoint, host.login, random_digest()
        if (repository := endpoint.repository_for(name.repository)) is None:
            raise InexactTestError("its rewrite rules are ambiguous")
        if host.failure.is_download:
            raise InexactTestError("that request is a download")
        if login.is_own and login.own_secrets is None:
            raise InexactTestError("the mirror cannot read containerd's own login")
        headers: Mapping[str, str] | None = {}
        if host.is_survey:  # The node's headers and client certificates may be a login.
            endpoint = replace(endpoint, headers=(), client_files=())
        else:
            headers = await self.cri_headers(name)
        if headers is None:
            raise InexactTestError("CRI has not shown the mirror its headers")
        url, wanted = urlsplit(endpoint.url), name if host.is_asked_for_content else pinned(name, mark)
        async with self._hosts_dir(endpoint, name.registry) as hosts_dir:
            yield NameQuery(
                reference=str(replace(wanted, repository=repository)),
                scheme=url.scheme,
                login=login.secret or (login.own_secrets or {}).get(url.netloc, PullLogin()),
                # CRI offers a pod's secret to any host, and its own login only to the host that it is for.
                login_host="" if login.secret else url.netloc,
                hosts_dir=hosts_dir,
                headers={**headers, TEST_HEADER: str(mark)},
            )

    @asynccontextmanager
    async def _hosts_dir(self, endpoint: RegistryEndpoint, registry: str) -> AsyncIterator[str]:
        """Yield a directory that makes containerd ask only `endpoint`, or "" if it needs none for that."""
        if _is_default(endpoint, registry):
            yield ""
            return
        async with AsyncExitStack() as stack:
            try:
                await self._check_file(endpoint)
                file = temporary_hosts(self._state_dir, hosts_file(endpoint, "pull", "resolve"))
                directory = await stack.enter_async_context(file)
            except OSError as exc:
                raise InexactTestError(f"the mirror cannot write to its state directory ({exc})") from exc
            yield str(directory)

    async def _check_file(self, endpoint: RegistryEndpoint) -> None:
        """Give containerd the host without the capability to resolve, which it must then complain about."""
        async with temporary_hosts(self._state_dir, hosts_file(endpoint, "push")) as directory:
            query = NameQuery(
                reference=str(_NOWHERE), scheme="https", login=PullLogin(), hosts_dir=str(directory)
            )
            try:
                await self._resolver.resolve(_NOWHERE, query)
            except PullFailedError as exc:
                if _NO_HOSTS in exc.own_words:
                    return
        raise InexactTestError("it does not read the test's hosts.toml in the mirror's state directory")


def _is_default(endpoint: RegistryEndpoint, registry: str) -> bool:
    """Return whether containerd asks this very host, in this very way, without a hosts.toml."""
    server = RegistryUrl(urlsplit(endpoint.url).scheme, registry).server
    return endpoint.url == f"{server}/v2" and not (endpoint.has_settings or endpoint.has_empty_tls_setting)
