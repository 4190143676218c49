"""Tests a host through the transfer service of containerd 2.x.

containerd asks only that host, with its own proxy, resolver and CAs, and under that host's own destination
policy. So the error is the host's own. The host's `ca` and `skip_verify` reach containerd through a
hosts.toml in the state directory, which has the same path on the node. Where it has not, the handshake fails,
which proves nothing.

The transfer service sends only a `HEAD`, and knows none of CRI's settings. The mirror passes on the login in
containerd's configuration, but no header or client certificate. See `is_exact`.
"""

import json
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Final, Protocol
from urllib.parse import urlsplit

import trio

from spegel_gossip.interfaces.pulling import PullFailedError, PullLogin, PullProblem
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.endpoint import RegistryEndpoint
from spegel_gossip.oci.reference import DOCKER_HUB, Reference
from spegel_gossip.probes.results import NO_RESULT, Contact, query_for
from spegel_gossip.pullpath.hosts.disk import HOSTS_FILE
from spegel_gossip.pullpath.hosts.plan import DEFAULT_FOLDER
from spegel_gossip.pullpath.testpull.results import (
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
from spegel_gossip.util.durable import replace_file
from spegel_gossip.util.node_files import NODE_ROOT, is_in_pod
from spegel_gossip.util.paths import exists
from spegel_gossip.util.resources import run_in_thread

TEST_HEADER: Final = "spegel-gossip-test"
"""Lets a registry's log tell a test from a pod's pull. Its value is random, and the same for a whole test."""

TRUST_DIRECTORY: Final = "trust"
"""In the state directory. It has a directory of hosts for each set of TLS settings that a test has needed."""


class NameResolver(Protocol):
    async def resolve(self, image: Reference, query: NameQuery) -> str | None: ...


def is_exact(name: Reference, host: FailedHost) -> bool:
    """Return whether the transfer service would send the very request that CRI sends to a host."""
    is_plain = not (host.has_node_settings or host.failure.lacks_route or _lacks_query(name, host))
    return is_plain and _can_send(host)


class DirectTester:
    def __init__(self, resolver: NameResolver, state_dir: Path) -> None:
        self._resolver = resolver
        self._trust_dir = state_dir.absolute() / TRUST_DIRECTORY
        self._writing = trio.Lock()

    async def pull(self, name: Reference, host: FailedHost, *, deadline: float) -> Result:
        repository = host.endpoint.repository_for(name.repository)
        loses_settings = host.has_node_settings and host.failure.contact > Contact.NONE
        if repository is None or loses_settings or not _can_send(host):
            return Result.NOT_REDIRECTED
        result, detail, challenges = Result.PENDING, "", list[None]()
        with trio.move_on_at(deadline):
            query = replace(
                await self._query(name, repository, host), on_challenge=lambda: challenges.append(None)
            )
            try:
                media_type = await self._resolver.resolve(name, query)
                result = Result.UNCLEAR if media_type is None else result_of_content(host, media_type)
            except PullFailedError as exc:
                result, detail = _result_of(name, host, exc), exc.detail
        if challenges and host.failure.contact < Contact.RESPONDED:
            result = Result.GOT_FURTHER
        report(name, host, Route.DIRECT, result, detail)
        return result

    async def request_absent(self, name: Reference, endpoint: RegistryEndpoint) -> None:
        """Ask a host for a random digest as a guest, and raise containerd's `PullFailedError`."""
        host = FailedHost(endpoint, NO_RESULT, others=())
        if (repository := endpoint.repository_for(name.repository)) is not None and _can_send(host):
            await self._resolver.resolve(name, await self._query(name, repository, host))

    async def _query(self, name: Reference, repository: str, host: FailedHost) -> NameQuery:
        url, mark = urlsplit(host.with_scheme.url), random_digest()
        # containerd would take Docker's web site for Docker Hub.
        authority = f"{DOCKER_HUB}:443" if url.netloc == DOCKER_HUB else url.netloc
        digest = name.digest if host.is_asked_for_content else mark
        path = f"{authority}{url.path.removeprefix('/v2')}/{repository}"
        async with self._writing:
            hosts_dir = await run_in_thread(self._write_trust, host.endpoint, abandon_on_cancel=True)
        return NameQuery(
            reference=f"{path}@{digest}" if digest else f"{path}:{name.tag}",
            scheme=url.scheme,
            login=host.login.secret or (host.login.own_secrets or {}).get(url.netloc, PullLogin()),
            # CRI offers a pod's secret to any host, and its own login only to the host that it is for.
            login_host="" if host.login.secret else url.netloc,
            hosts_dir=hosts_dir,
            headers={TEST_HEADER: str(mark)},
        )

    def _write_trust(self, endpoint: RegistryEndpoint) -> str:
        """Return a directory of hosts with an endpoint's TLS settings, or "" if it has none. This blocks."""
        if not (endpoint.ca_files or endpoint.skip_verify):
            return ""
        authorities = json.dumps([_on_node(file) for file in endpoint.ca_files], ensure_ascii=False)
        text = f"ca = {authorities}\nskip_verify = {json.dumps(endpoint.skip_verify)}\n[host]\n"
        content = text.encode(errors="replace")
        directory = self._trust_dir / Digest.of(content).hex
        file = directory / DEFAULT_FOLDER / HOSTS_FILE
        with suppress(OSError):
            if not exists(file):
                for one in (self._trust_dir, directory, file.parent):
                    one.mkdir(mode=0o700, exist_ok=True)
                replace_file(file, content)
        return str(directory)


def _on_node(file: str) -> str:
    """Return containerd's path for a file that a pod may see below `NODE_ROOT`."""
    return file.removeprefix(str(NODE_ROOT)) if is_in_pod() and Path(file).is_relative_to(NODE_ROOT) else file


def _result_of(name: Reference, host: FailedHost, error: PullFailedError) -> Result:
    if error.problem is PullProblem.UNSUPPORTED:
        return Result.UNSUPPORTED
    chain = read_error(error.own_words)
    result = result_of_error(host, chain, loses_settings=host.has_node_settings)
    # A cache may fail or refuse only because it does not learn which registry is meant.
    # A survey's refusal stands, because it unlocks nothing.
    is_status = result is Result.SERVER_ERROR or (result is Result.ANSWERED and not host.is_survey)
    if is_status and _lacks_query(name, host) and not chain.is_at_token:
        return Result.NOT_REDIRECTED
    return result


def _can_send(host: FailedHost) -> bool:
    login = host.login
    needs_cri = host.failure.is_download or (login.is_own and login.own_secrets is None)
    return not needs_cri and f"{urlsplit(host.endpoint.url).path}/".startswith("/v2/")


def _lacks_query(name: Reference, host: FailedHost) -> bool:
    return bool(query_for(host.endpoint, name.registry))
