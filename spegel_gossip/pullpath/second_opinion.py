"""Asks containerd whether a registry is really down, before the cluster resolves a name in its place.

A pod has a copy of the node's /etc/hosts from the time of its start, and neither a pod nor a unit can see
containerd's proxy. So a probe can fail although containerd would get through. There is an outage only if a
test pull fails too, at each host at which the probe has failed.

A test pull can miss that a host has moved in these cases:

- The old address still runs the registry, and fails only for the images that it has.
- The registry has a CA in hosts.toml, and the old address of its token service responds with an error.
- The old address fails slowly, and the new one takes longer than `TEST_TIMEOUT` too.
- The new address fails twice in a row. Within 60 s of an outage, once is enough if it fails as it did then.
- Both addresses respond with server errors, although the new one does so only for one repository.
- containerd does not report the status of the `GET`, the registry needs no login, and its cache serves a web
  page.
"""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from typing import Final

import trio

from spegel_gossip.endpoint.resolve.probe import TEST_TIMEOUT, Opinion, ProbeResult, Progress
from spegel_gossip.endpoint.resolve.prober import RegistryProber
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.endpoint import RegistryEndpoint
from spegel_gossip.oci.reference import Reference, pinned
from spegel_gossip.pullpath.model import PullPath
from spegel_gossip.pullpath.testpull import FailedHost, PullTester, Result, Route
from spegel_gossip.util.resources import run_in_thread

SLOW_PROBE: Final = 1.0
"""Seconds above which a probe's failure explains a late test pull, which sends several requests for one."""

_ABSENT: Final = Digest.of(b"no registry has this manifest")

_OPINIONS: Final = {
    Result.FAILED: Opinion.NO_RESPONSE,
    Result.WEB_PAGE: Opinion.NO_RESPONSE,
    Result.SERVER_ERROR: Opinion.SERVER_ERROR,
    Result.GOT_FURTHER: Opinion.GOT_FURTHER,
    Result.UNSUPPORTED: None,
}
_NAMES_ITS_HOST: Final = frozenset({Result.FAILED, Result.SERVER_ERROR, Result.HIDDEN, Result.UNSUPPORTED})
"""A 404, a web page and a delay do not say which host they come from."""


class ContainerdOpinion:
    def __init__(self, path: PullPath, tester: PullTester) -> None:
        self._path = path
        self.tester = tester

    async def ask(self, name: Reference, failure: ProbeResult) -> Opinion | None:
        """A `SecondOpinion` from one test pull, or from two if the first does not tell."""
        endpoint = failure.endpoint
        if endpoint is None or not await run_in_thread(self._path.is_network_hidden, abandon_on_cancel=True):
            return None
        listed = await run_in_thread(self._path.hosts, name.registry, abandon_on_cancel=True)
        others = [other for other in listed.endpoints if _place(other) != _place(endpoint)]
        # A redirect would give up after the `dial_timeout` of the mirror's entry.
        may_redirect = not (listed.mirror_has_dial_timeout and failure.has_timed_out)
        return await self._test_host(name, FailedHost(endpoint, failure, others), may_redirect=may_redirect)

    async def _test_host(self, name: Reference, host: FailedHost, *, may_redirect: bool) -> Opinion | None:
        began_at = trio.current_time()
        deadline = began_at + TEST_TIMEOUT
        pull, failure = partial(self.tester.pull, name, host, deadline=deadline), host.failure
        alone = result = await pull(Route.ALONE) if may_redirect else Result.NOT_REDIRECTED
        if alone is Result.BAD_HANDSHAKE and failure.progress is Progress.NONE:
            return Opinion.GOT_FURTHER
        if alone is Result.UNKNOWN_STATUS:
            result = await pull(Route.FIRST)
        elif alone in {Result.BAD_HANDSHAKE, Result.NOT_REDIRECTED}:
            result = await pull(Route.USUAL)
            if host.others and result not in _NAMES_ITS_HOST:
                return Opinion.UNSURE
        match result:
            case Result.ANSWERED:
                return await self._probe_again(name, host, deadline, took=trio.current_time() - began_at)
            case Result.PENDING:
                return _if_slow(failure)
            case Result.HIDDEN if alone is Result.BAD_HANDSHAKE and failure.is_partly_down:
                return Opinion.like(failure)  # The probe's address is in use, and containerd got no status.
            case _:
                return _OPINIONS.get(result, Opinion.UNSURE)

    async def _probe_again(
        self, name: Reference, host: FailedHost, deadline: float, *, took: float
    ) -> Opinion:
        """Find out why containerd got an answer. A registry may fail only for the images that it has.

        A probe for a random digest then gets the same answer, in about the time that containerd `took`.
        """
        prober = RegistryProber(
            lambda registry: replace(self._path.view(registry), endpoints=[host.endpoint])
        )
        opinion = Opinion.GOT_FURTHER
        with trio.move_on_at(min(deadline, trio.current_time() + 2 * took + SLOW_PROBE)) as scope:
            if (await prober.probe(pinned(name, _ABSENT))).outcome.is_failure:
                return opinion
            opinion, scope.deadline = _if_slow(host.failure), deadline
            result = await prober.probe(name)
            return Opinion.like(result) if result.outcome.is_failure else Opinion.UNSURE
        return opinion


def _place(endpoint: RegistryEndpoint) -> str:
    return endpoint.url.partition("://")[2]


def _if_slow(failure: ProbeResult) -> Opinion:
    return Opinion.NO_RESPONSE if failure.is_slow or failure.seconds > SLOW_PROBE else Opinion.UNSURE
