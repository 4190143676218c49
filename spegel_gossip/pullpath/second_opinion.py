"""Asks containerd whether a registry is really down, before the cluster resolves a name in its place.

A pod has a copy of the node's /etc/hosts from the time of its start, and neither a pod nor a unit can see
containerd's proxy. So a probe can fail although containerd would get through. There is an outage only if a
test pull fails too, at each host at which the probe has failed.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Final

import trio

from spegel_gossip.endpoint.resolve.breaker import Progress
from spegel_gossip.endpoint.resolve.probe import Opinion, ProbeResult
from spegel_gossip.endpoint.resolve.prober import RegistryProber
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.endpoint import RegistryEndpoint
from spegel_gossip.oci.reference import Reference, pinned
from spegel_gossip.pullpath.model import PullPath
from spegel_gossip.pullpath.testpull import FailedHost, PullTester, Result, Route
from spegel_gossip.util.bounded import BoundedTable
from spegel_gossip.util.resources import run_in_thread

TEST_TIMEOUT: Final = 8.0
"""Seconds in which a second opinion is reached, however many test pulls it takes."""

REPEAT_WITHIN: Final = TEST_TIMEOUT / 3
"""Seconds below which a failed test is repeated. The second attempt has twice as long."""

SLOW_PROBE: Final = 1.0
"""Seconds above which a probe's failure explains a late test pull, which sends several requests for one."""

MAX_REGISTRIES: Final = 256

_ABSENT: Final = Digest.of(b"no registry has this manifest")


@dataclass(slots=True)
class _Latest:
    lock: trio.Lock = field(default_factory=trio.Lock)
    opinion: Opinion = Opinion.UNSURE
    ended_at: float = -math.inf


class ContainerdOpinion:
    """A `SecondOpinion` from test pulls."""

    def __init__(self, path: PullPath, tester: PullTester) -> None:
        self._path = path
        self.tester = tester
        self._latest: BoundedTable[str, _Latest] = BoundedTable(MAX_REGISTRIES)

    async def ask(self, name: Reference, failure: ProbeResult) -> Opinion:
        """Pulls share an opinion that is reached while they wait. An older one may predate a recovery."""
        asked_at = trio.current_time()
        if not await run_in_thread(self._path.is_network_hidden, abandon_on_cancel=True):
            return Opinion.AGREES
        latest = self._latest[name.registry] = self._latest.get(name.registry) or _Latest()
        async with latest.lock:
            if latest.ended_at < asked_at:
                latest.opinion = await self._test_hosts(name, failure)
                latest.ended_at = trio.current_time()
            return latest.opinion

    async def gets_any_result(self, name: Reference) -> bool:
        is_hidden = await run_in_thread(self._path.is_network_hidden, abandon_on_cancel=True)
        return is_hidden and await self.tester.pull(name) is not Result.UNSUPPORTED

    async def _test_hosts(self, name: Reference, failure: ProbeResult) -> Opinion:
        listed = await run_in_thread(self._path.hosts, name.registry, abandon_on_cancel=True)
        opinion, began_at = Opinion.AGREES, trio.current_time()
        hosts: dict[str, FailedHost] = {}
        for one in failure.failures:
            if (endpoint := one.endpoint) is not None:
                others = [other for other in listed.endpoints if _place(other) != _place(endpoint)]
                hosts.setdefault(endpoint.url, FailedHost(endpoint, one, others))

        async def test(host: FailedHost) -> None:
            nonlocal opinion
            # A redirect would give up after the `dial_timeout` of the mirror's entry.
            may_redirect = not (listed.mirror_has_dial_timeout and host.failure.has_timed_out)
            attempt = partial(self._test_host, name, host, began_at + TEST_TIMEOUT, may_redirect=may_redirect)
            found = await attempt()
            # While probes are blocked, one transient error would otherwise count as an outage.
            if found is Opinion.AGREES and trio.current_time() - began_at < REPEAT_WITHIN:
                found = await attempt()
            if found is not Opinion.AGREES:
                opinion = found
                nursery.cancel_scope.cancel()

        async with trio.open_nursery() as nursery:
            for host in hosts.values():
                nursery.start_soon(test, host)
        return opinion

    async def _test_host(
        self, name: Reference, host: FailedHost, deadline: float, *, may_redirect: bool
    ) -> Opinion:
        pull, failure = partial(self.tester.pull, name, host, deadline=deadline), host.failure
        alone = result = await pull(Route.ALONE) if may_redirect else Result.NOT_REDIRECTED
        if alone is Result.BAD_HANDSHAKE and failure.progress is Progress.NONE:
            return Opinion.DISAGREES
        if alone is Result.UNKNOWN_STATUS:
            result = await pull(Route.FIRST)
        elif alone in {Result.BAD_HANDSHAKE, Result.NOT_REDIRECTED}:
            result = await pull(Route.USUAL)
            # Only an error says which host it comes from. A 404, a web page and a delay do not.
            if host.others and result not in {Result.FAILED, Result.HIDDEN, Result.UNSUPPORTED}:
                return Opinion.UNSURE
        match result:
            case Result.FAILED | Result.WEB_PAGE | Result.UNSUPPORTED:
                return Opinion.AGREES
            case Result.GOT_FURTHER:
                return Opinion.DISAGREES
            case Result.ANSWERED:
                return await self._probe_again(name, host, deadline)
            case Result.PENDING:
                return _if_slow(failure)
            case Result.HIDDEN if alone is Result.BAD_HANDSHAKE and failure.is_partly_down:
                return Opinion.AGREES  # The probe's address is in use, and containerd has got no status.
            case _:
                return Opinion.UNSURE

    async def _probe_again(self, name: Reference, host: FailedHost, deadline: float) -> Opinion:
        """Find out why containerd got an answer. A registry may fail only for the images that it has."""
        if host.failure.has_timed_out and host.failure.progress is Progress.NONE:
            return Opinion.DISAGREES
        prober = RegistryProber(
            lambda registry: replace(self._path.view(registry), endpoints=[host.endpoint])
        )
        opinion = Opinion.UNSURE
        with trio.move_on_at(deadline):
            if (await prober.probe(pinned(name, _ABSENT))).outcome.is_failure:
                return Opinion.DISAGREES
            opinion = _if_slow(host.failure)
            return Opinion.AGREES if (await prober.probe(name)).outcome.is_failure else Opinion.UNSURE
        return opinion


def _place(endpoint: RegistryEndpoint) -> str:
    return endpoint.url.partition("://")[2]


def _if_slow(failure: ProbeResult) -> Opinion:
    return Opinion.AGREES if failure.seconds > SLOW_PROBE else Opinion.UNSURE
