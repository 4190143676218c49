"""One node pulls a held image while its registry and the probes' network path change. Time is virtual."""

from dataclasses import dataclass, replace
from enum import Enum, auto

import pytest
import trio
from hypothesis import example, given
from hypothesis import strategies as st
from trio.testing import MockClock

from spegel_gossip.endpoint.resolve.breaker import MEMORY, Progress
from spegel_gossip.endpoint.resolve.decision import Action, Origin, decide
from spegel_gossip.endpoint.resolve.dial import CONNECT_TIMEOUT
from spegel_gossip.endpoint.resolve.probe import (
    CHECK_PATIENCE,
    PROBE_PATIENCE,
    Depth,
    ProbeOutcome,
    ProbeResult,
)
from spegel_gossip.endpoint.resolve.upstreams import PROBE_WAIT, UNREACHABLE_INTERVAL, Upstreams
from spegel_gossip.ledger.resolutions import ClusterPull, DeferredPull, Resolutions
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.endpoint import RegistryEndpoint
from spegel_gossip.oci.reference import Reference

NAME = Reference.parse("registry.test/app:v1")
SERVER = RegistryEndpoint("https://registry.test/v2")
DIGEST = Digest.of(b"image")
KUBELET_BACKOFF = (10, 20)


class Registry(Enum):
    HEALTHY = auto()
    SLOW = auto()
    LIMITS_STRANGERS = auto()
    REFUSES = auto()
    DROPS = auto()
    SERVER_ERROR = auto()
    TOKEN_ERROR = auto()
    SLOW_ERROR = auto()
    SILENT = auto()


WORKING = {Registry.HEALTHY, Registry.SLOW, Registry.LIMITS_STRANGERS}
SLOW_FAILURES = {Registry.SLOW_ERROR, Registry.SILENT}


class Path(Enum):
    """What happens to the mirror's probes, but not to containerd."""

    OPEN = auto()
    TWO_ERRORS = auto()
    LOST_DNS_PACKET = auto()
    BLOCKED = auto()


@dataclass(frozen=True)
class Pull:
    registry: Registry
    path: Path = Path.OPEN
    has_login: bool = True
    after: float = 60.0
    has_timeout: bool = True
    """Whether containerd gives up on a silent registry."""

    @property
    def fails_slowly(self):
        is_delayed = self.registry is Registry.TOKEN_ERROR and self.path is Path.LOST_DNS_PACKET
        return self.registry in SLOW_FAILURES or is_delayed


class Facts(dict):
    own, publish = dict.get, dict.__setitem__

    def withdraw(self, key):
        self.pop(key, None)

    async def lookup(self, key):
        return self.get(key)


def now_ms():
    return int((trio.current_time() + 1e9) * 1000)


class Node:
    def __init__(self, *, is_public):
        self.is_public, self.current, self.faults = is_public, None, 0
        self.upstreams = Upstreams(self.probe, self.endpoints_of, Facts(), now_ms, lambda _: False)
        self.pulls, self.requests = Resolutions(), []

    async def endpoints_of(self, _registry):
        return [SERVER]

    async def probe(self, _name, depth=Depth.RESOLVE, **_):
        self.requests.append(depth)
        seconds, outcome, progress = self._respond(depth)
        is_silent = (
            seconds >= (CHECK_PATIENCE if depth.is_check else PROBE_PATIENCE)
            and outcome is not ProbeOutcome.UNREACHABLE
        )
        if depth.is_check and outcome is not ProbeOutcome.UNREACHABLE and seconds > CHECK_PATIENCE:
            seconds, outcome, progress = (
                CHECK_PATIENCE,
                ProbeOutcome.INCONCLUSIVE,
                min(progress, Progress.CONNECTED),
            )
        await trio.sleep(seconds)
        result = ProbeResult(outcome, "test", progress, SERVER, is_silent=is_silent)
        return replace(result, server=result)

    def _respond(self, depth):
        registry, path = self.current.registry, self.current.path
        if registry is Registry.DROPS:
            return CONNECT_TIMEOUT, ProbeOutcome.UNREACHABLE, Progress.NONE
        if registry is Registry.REFUSES or path is Path.BLOCKED:
            return 0.01, ProbeOutcome.FAILED, Progress.NONE
        if depth is Depth.CONNECT:
            return 0.01, ProbeOutcome.INCONCLUSIVE, Progress.CONNECTED
        self.faults -= 1
        if registry is Registry.SERVER_ERROR or (path is Path.TWO_ERRORS and self.faults >= 0):
            return 0.01, ProbeOutcome.FAILED, Progress.CONNECTED
        if registry in SLOW_FAILURES:
            return (
                PROBE_PATIENCE if registry is Registry.SILENT else 8,
                ProbeOutcome.FAILED,
                Progress.CONNECTED,
            )
        seconds = (
            12
            if registry is Registry.SLOW
            else 5
            if path is Path.LOST_DNS_PACKET and self.faults > 0
            else 0.01
        )
        if registry is Registry.LIMITS_STRANGERS:
            return seconds, ProbeOutcome.THROTTLED, Progress.CONNECTED
        if depth.is_check:
            return seconds, ProbeOutcome.DENIED, Progress.RESPONDED
        if registry is Registry.TOKEN_ERROR:
            return seconds, ProbeOutcome.FAILED, Progress.RESPONDED
        return seconds, ProbeOutcome.FOUND if self.is_public else ProbeOutcome.DENIED, Progress.COMPLETED

    async def pull(self, pull):
        """Return who resolved the name: "cluster", "registry" or None."""
        await trio.sleep(pull.after)
        self.current, self.faults = pull, 2
        await self.upstreams.refresh(NAME.registry)
        found = await self.upstreams.assess(
            NAME, is_retry=self.pulls.is_retry(NAME, now_ms()), may_hang=not pull.has_timeout
        )
        if decide(found.state, Origin.PULLED) in {Action.SERVE_OUTAGE, Action.SERVE_RATE_LIMIT}:
            self.pulls.resolved_by_cluster(NAME, ClusterPull(now_ms(), False, set()))
            return "cluster"
        self.pulls.deferred(deferred := DeferredPull(NAME, now_ms(), was_probed=found.is_probed))
        is_slow = pull.registry in {Registry.SLOW, Registry.DROPS, *SLOW_FAILURES}
        await trio.sleep(PROBE_PATIENCE if is_slow else 0.1)
        if pull.registry not in WORKING or not (pull.has_login or self.is_open_to_all(pull)):
            return None
        self.pulls.manifest_requested(NAME, DIGEST, now_ms())
        self.pulls.finish(NAME, DIGEST, now_ms())
        self.upstreams.pull_succeeded(
            NAME, resolved_at_ms=deferred.resolved_at_ms, could_connect=not found.cannot_connect
        )
        return "registry"

    def is_open_to_all(self, pull):
        return self.is_public and pull.registry is not Registry.LIMITS_STRANGERS


@dataclass(frozen=True)
class Record:
    pull: Pull
    resolver: str | None
    began_at: float
    ended_at: float


def run(pulls, *, is_public=False):
    node, history = Node(is_public=is_public), []

    async def main():
        async with trio.open_nursery() as nursery:
            nursery.start_soon(node.upstreams.run)
            for pull in pulls:
                began_at = trio.current_time() + pull.after
                history.append(Record(pull, await node.pull(pull), began_at, trio.current_time()))
            nursery.cancel_scope.cancel()

    trio.run(main, clock=MockClock(autojump_threshold=0))
    return history, node.requests


def is_exception(record, earlier, *, is_public):
    """When the cluster may resolve a name although the registry works (docs/reference/name-resolution.md)."""
    pull = record.pull

    def within(seconds, predicate):
        return any(predicate(one) for one in earlier if record.began_at - one.ended_at <= seconds)

    is_rate_limited_retry = (
        is_public
        and pull.registry is Registry.LIMITS_STRANGERS
        and within(MEMORY, lambda one: not one.resolver)
    )
    is_newly_blocked = pull.path is Path.BLOCKED and any(one.pull.path is not Path.BLOCKED for one in earlier)
    has_just_returned = within(
        UNREACHABLE_INTERVAL + CONNECT_TIMEOUT, lambda one: one.pull.registry is Registry.DROPS
    )
    is_slow_after_silence = (pull.registry is Registry.SLOW or pull.path is Path.LOST_DNS_PACKET) and within(
        MEMORY, lambda one: one.pull.fails_slowly
    )
    return is_rate_limited_retry or is_newly_blocked or has_just_returned or is_slow_after_silence


pulls = st.builds(
    Pull,
    st.sampled_from(Registry) | st.sampled_from(sorted(WORKING, key=str)),
    st.sampled_from(Path),
    st.booleans(),
    st.sampled_from([1.0, 4.0, 10.0, 40.0, 300.0, 700.0]),
    st.booleans(),
)


@given(st.lists(pulls, max_size=12), st.booleans())
@example([Pull(Registry.HEALTHY, Path.BLOCKED, has_login=False)] * 4, False)
@example([Pull(Registry.HEALTHY), Pull(Registry.LIMITS_STRANGERS, Path.TWO_ERRORS)], True)
def test_the_cluster_never_resolves_a_name_that_the_registry_could(sequence, is_public):
    history, _ = run(sequence, is_public=is_public)

    for number, record in enumerate(history):
        if record.resolver == "cluster" and record.pull.registry in WORKING:
            assert is_exception(record, history[:number], is_public=is_public), number


@given(st.lists(pulls, max_size=8), st.sampled_from([one for one in Registry if one not in WORKING]))
def test_whatever_came_before_an_outage_is_covered_by_the_second_retry(sequence, outage):
    before = [Pull(Registry.HEALTHY), *(one for one in sequence if one.path is not Path.BLOCKED)]
    history, _ = run([*before, *(Pull(outage, after=after) for after in (5, *KUBELET_BACKOFF))])

    assert "cluster" in {one.resolver for one in history[len(before) :]}


@pytest.mark.parametrize("outage", [Registry.REFUSES, Registry.DROPS, Registry.SERVER_ERROR])
def test_a_hard_outage_costs_no_failed_pull(outage):
    history, _ = run([Pull(Registry.HEALTHY), Pull(outage)])

    assert history[-1].resolver == "cluster"
    assert history[-1].ended_at - history[-1].began_at <= PROBE_WAIT


@pytest.mark.parametrize("before", [[], [Pull(Registry.SLOW)], [Pull(Registry.REFUSES)]])
def test_a_containerd_without_a_timeout_is_not_sent_to_a_silent_registry(before):
    silent = Pull(Registry.SILENT, has_timeout=False)
    history, _ = run([Pull(Registry.HEALTHY), *before, silent, silent])

    assert [one.resolver for one in history[-2:]] == ["cluster"] * 2
    assert history[-1].ended_at - history[-1].began_at <= PROBE_WAIT


def test_a_containerd_without_a_timeout_waits_for_one_response_of_a_slow_registry():
    history, requests = run([Pull(Registry.HEALTHY), Pull(Registry.SLOW, has_timeout=False)])

    assert (history[-1].resolver, requests[2:]) == ("registry", [Depth.PING, Depth.RESOLVE])


def test_a_containerd_without_a_timeout_waits_for_only_one_slow_error():
    failing = Pull(Registry.SLOW_ERROR, has_timeout=False, after=KUBELET_BACKOFF[0])
    history, _ = run([Pull(Registry.HEALTHY), replace(failing, after=60), failing])

    assert [one.resolver for one in history] == ["registry", None, "cluster"]


def test_a_registry_that_was_slow_from_the_start_is_covered():
    history, _ = run([Pull(Registry.SLOW), Pull(Registry.SERVER_ERROR, after=0)])

    assert history[-1].resolver == "cluster"


def test_probes_that_never_connected_do_not_lift_the_login_check():
    blocked = Pull(Registry.HEALTHY, Path.BLOCKED)
    stranger = replace(blocked, has_login=False)
    history, _ = run([blocked, stranger, stranger, replace(stranger, after=2 * MEMORY), stranger])

    assert [one.resolver for one in history] == ["registry", None, None, None, None]


def test_healthy_pulls_share_one_check_and_send_no_manifest_request_after_the_first():
    _, requests = run([Pull(Registry.HEALTHY, after=0.5)] * 10)

    assert [one for one in requests if one is not Depth.CONNECT] == [Depth.PING, Depth.RESOLVE]


def test_a_retry_that_a_probe_may_have_starved_is_followed_by_one_without_a_probe():
    _, requests = run([Pull(Registry.HEALTHY, has_login=False)] * 5)

    assert requests == [Depth.PING, Depth.RESOLVE, Depth.PING, Depth.RESOLVE, Depth.PING]
