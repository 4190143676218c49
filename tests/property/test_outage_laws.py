"""One node pulls held images while their registry and the probes' network path change. Time is virtual.

The policy is `fallback`, under which only the proof of an outage stands between a pod and a private image.
"""

from dataclasses import dataclass, replace
from enum import Enum, auto

import pytest
import trio
from hypothesis import example, given
from hypothesis import strategies as st
from trio.testing import MockClock, wait_all_tasks_blocked

from fakes.lone_resolver import LoneResolver
from spegel_gossip.oci.endpoint import RegistryEndpoint
from spegel_gossip.oci.reference import Reference
from spegel_gossip.oci.resolve_policy import ResolvePolicies
from spegel_gossip.probes.dial import CONNECT_TIMEOUT
from spegel_gossip.probes.results import (
    PROBE_PATIENCE,
    TEST_TIMEOUT,
    Contact,
    Opinion,
    ProbeKind,
    ProbeOutcome,
    ProbeResult,
    ResolveStep,
)
from spegel_gossip.resolving.config import RegistryConfig
from spegel_gossip.resolving.outages.evidence import IDLE_TIMEOUT, MEMORY, RUN_LENGTH, TEST_INTERVAL
from spegel_gossip.resolving.upstreams import STUCK_WAIT

SERVER = RegistryEndpoint("https://registry.test/v2")
KUBELET_BACKOFF = (10, 20)
ROUND_TRIP = 0.005
BROKEN = "broken"
"""A repository for which a working registry responds with 500."""


class Registry(Enum):
    HEALTHY = auto()
    HESITANT = auto()
    SLOW = auto()
    LIMITS_STRANGERS = auto()
    REFUSES = auto()
    DROPS = auto()
    SERVER_ERROR = auto()
    TOKEN_ERROR = auto()
    SLOW_ERROR = auto()
    SILENT = auto()


WORKING = {Registry.HEALTHY, Registry.HESITANT, Registry.SLOW, Registry.LIMITS_STRANGERS}
OUTAGES = [one for one in Registry if one not in WORKING]
SLOW_FAILURES = (Registry.SLOW_ERROR, Registry.SILENT)


class Path(Enum):
    """What happens to the mirror's probes, but not to containerd."""

    OPEN = auto()
    TWO_ERRORS = auto()
    LOST_DNS_PACKET = auto()
    BLOCKED = auto()
    DROPPED = auto()


CUT_OFF = {Path.BLOCKED, Path.DROPPED}


@dataclass(frozen=True)
class Pull:
    registry: Registry
    path: Path = Path.OPEN
    has_login: bool = True
    after: float = 60.0
    has_timeout: bool = True
    """Whether containerd gives up on a silent registry."""

    repository: str = "app"
    is_imported: bool = False

    first_test: tuple[float, Opinion] | None = None
    """The duration and the result of the first test pull, which meets a transient fault."""

    @property
    def fails_slowly(self):
        is_delayed = self.registry is Registry.TOKEN_ERROR and self.path is Path.LOST_DNS_PACKET
        return self.registry in SLOW_FAILURES or is_delayed


def alone(result):
    return replace(result, server=result, hosts=(result,))


class ScriptedOutage:
    def __init__(self, *, is_public, has_cri):
        self.is_public, self.current, self.faults, self.first_test = is_public, None, 0, None
        self.mirror = LoneResolver(
            RegistryConfig(resolve_policies=ResolvePolicies.parse([".=fallback"])),
            probe=self.probe,
            endpoints_of=self.endpoints_of,
            second_opinion=self.test_pull if has_cri else None,
        )
        self.requests, self.tests = [], []

    async def endpoints_of(self, _registry):
        return [SERVER]

    async def probe(self, name, kind=ProbeKind.RESOLVE, *, on_progress=lambda _: None, **_):
        self.requests.append(kind)
        self.faults -= kind is not ProbeKind.CONNECT
        seconds, outcome, contact, status = self._respond(name, kind, self.current.path)
        pending = ProbeResult(ProbeOutcome.FAILED, "test", endpoint=SERVER, is_silent=True, is_pending=True)
        if contact and self.current.path is not Path.LOST_DNS_PACKET:
            pending = replace(pending, contact=Contact.CONNECTED, step=ResolveStep.REQUEST)
        on_progress(alone(pending))
        await trio.sleep(seconds)
        step = (ResolveStep.CONNECTION, ResolveStep.REQUEST, ResolveStep.TOKEN, ResolveStep.DONE)[contact]
        if status and not outcome.is_failure:
            step = ResolveStep.TOKEN if kind is ProbeKind.PING else ResolveStep.DONE
        result = ProbeResult(outcome, "test", contact, SERVER, step, status=status, step_seconds=seconds)
        result = replace(result, is_silent=seconds >= PROBE_PATIENCE, seconds=seconds)
        return alone(replace(result, round_trip=ROUND_TRIP if contact else 0.0))

    async def test_pull(self, name, failure):
        self.tests.append(trio.current_time())
        seconds, outcome, _, status = self._respond(name, ProbeKind.RESOLVE, Path.OPEN)
        if self.first_test:
            (seconds, opinion), self.first_test = self.first_test, None
        elif outcome is ProbeOutcome.UNREACHABLE or seconds >= TEST_TIMEOUT:
            is_slow = failure.is_slow
            seconds, opinion = TEST_TIMEOUT, Opinion.NO_RESPONSE if is_slow else Opinion.UNSURE
        elif outcome.is_failure:
            opinion = Opinion.SERVER_ERROR if status else Opinion.NO_RESPONSE
        else:
            opinion = Opinion.GOT_FURTHER
        await trio.sleep(seconds)
        return opinion

    def _respond(self, name, kind, path):
        registry = self.current.registry
        if registry is Registry.DROPS or path is Path.DROPPED:
            return CONNECT_TIMEOUT, ProbeOutcome.UNREACHABLE, Contact.NONE, 0
        if registry is Registry.REFUSES or path is Path.BLOCKED:
            return 0.01, ProbeOutcome.FAILED, Contact.NONE, 0
        if kind is ProbeKind.CONNECT:
            return 0.01, ProbeOutcome.INCONCLUSIVE, Contact.CONNECTED, 0
        is_broken = name.repository == BROKEN and not kind.is_check
        if registry is Registry.SERVER_ERROR or is_broken or (path is Path.TWO_ERRORS and self.faults >= 0):
            return 0.01, ProbeOutcome.FAILED, Contact.CONNECTED, 503
        if registry is Registry.SILENT:
            return PROBE_PATIENCE, ProbeOutcome.FAILED, Contact.CONNECTED, 0
        if registry is Registry.SLOW_ERROR:
            return 8, ProbeOutcome.FAILED, Contact.CONNECTED, 504
        is_delayed = path is Path.LOST_DNS_PACKET and self.faults > 0
        seconds = {Registry.SLOW: 12, Registry.HESITANT: 2}.get(registry, 5 if is_delayed else 0.01)
        if registry is Registry.LIMITS_STRANGERS:
            return seconds, ProbeOutcome.THROTTLED, Contact.CONNECTED, 429
        if kind is ProbeKind.PING:
            return seconds, ProbeOutcome.DENIED, Contact.RESPONDED, 401
        if registry is Registry.TOKEN_ERROR:
            return seconds, ProbeOutcome.FAILED, Contact.RESPONDED, 503
        outcome, status = (ProbeOutcome.FOUND, 200) if self.is_public else (ProbeOutcome.DENIED, 401)
        return seconds, outcome, Contact.COMPLETED, status

    async def pull(self, pull):
        """Return who resolved the name: "cluster", "registry" or None. The registry changes first."""
        self.current = pull
        await trio.sleep(pull.after)
        self.faults, self.first_test = 2, pull.first_test
        name = Reference.parse(f"registry.test/{pull.repository}:v1")
        if pull.is_imported:
            await self.mirror.import_image(name)
        else:
            self.mirror.hold(name)
        if await self.mirror.is_resolved_by_cluster(name, may_hang=not pull.has_timeout):
            resolver = "cluster"
        elif await self._is_resolved_by_registry(pull):
            resolver = "registry"
        else:
            return None
        await self.mirror.fetch_manifest(name)
        await self.mirror.finish_pull(name)
        await wait_all_tasks_blocked()  # so that the survey has begun
        return resolver

    async def _is_resolved_by_registry(self, pull):
        is_slow = pull.registry in {Registry.SLOW, Registry.DROPS, *SLOW_FAILURES}
        await trio.sleep(PROBE_PATIENCE if is_slow else 0.1)
        is_allowed = pull.has_login or (self.is_public and pull.registry is not Registry.LIMITS_STRANGERS)
        return pull.registry in WORKING and pull.repository != BROKEN and is_allowed


@dataclass(frozen=True)
class Record:
    pull: Pull
    resolver: str | None
    began_at: float
    ended_at: float

    @property
    def seconds(self):
        return self.ended_at - self.began_at


def run(steps, *, is_public=False, has_cri=True, then_wait=0):
    """Each step is a pull, or a list of pulls that run at once."""
    history = []

    async def record(node, pull):
        began_at = trio.current_time() + pull.after
        history.append(Record(pull, await node.pull(pull), began_at, trio.current_time()))

    async def main():
        node = ScriptedOutage(is_public=is_public, has_cri=has_cri)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(node.mirror.resolver.run)
            for step in steps:
                async with trio.open_nursery() as pods:
                    for pull in step if isinstance(step, list) else [step]:
                        pods.start_soon(record, node, pull)
            await trio.sleep(then_wait)
            nursery.cancel_scope.cancel()
        return history, node

    return trio.run(main, clock=MockClock(autojump_threshold=0))


def resolvers(history):
    return [one.resolver for one in history]


def is_exception(record, earlier, *, is_public, has_cri):
    """When the cluster may resolve a name although the registry works (docs/internals/resolving.md)."""
    pull = record.pull

    def within(seconds, predicate):
        return any(predicate(one) for one in earlier if record.began_at - one.ended_at <= seconds)

    is_rate_limited_retry = (
        is_public
        and pull.registry is Registry.LIMITS_STRANGERS
        and within(MEMORY, lambda one: not one.resolver)
    )
    is_newly_blocked = pull.path in CUT_OFF and any(one.pull.path not in CUT_OFF for one in earlier)
    is_untestable = not has_cri or (pull.path is Path.DROPPED and pull.registry is Registry.SLOW)
    is_probe_unlucky = pull.path is not Path.OPEN or pull.registry is Registry.SLOW
    has_just_returned = within(TEST_TIMEOUT + 2, lambda one: one.resolver == "cluster")
    is_slow_after_silence = pull.registry is Registry.SLOW and within(
        MEMORY,
        lambda one: one.pull.fails_slowly or one.pull.registry is Registry.DROPS or one.pull.path in CUT_OFF,
    )
    return (
        is_rate_limited_retry
        or (is_newly_blocked and is_untestable)
        or (has_just_returned and is_probe_unlucky)
        or is_slow_after_silence
    )


pulls = st.builds(
    Pull,
    st.sampled_from(Registry) | st.sampled_from(sorted(WORKING, key=str)),
    st.sampled_from(Path),
    st.booleans(),
    st.sampled_from([1.0, 4.0, 10.0, 40.0, 300.0, 700.0]),
    st.booleans(),
)


@given(st.lists(pulls, max_size=12), st.booleans(), st.booleans())
@example([Pull(Registry.HEALTHY, Path.BLOCKED, has_login=False)] * 4, False, False)
@example([Pull(Registry.HEALTHY), Pull(Registry.LIMITS_STRANGERS, Path.TWO_ERRORS)], True, False)
@example(
    [
        *[Pull(Registry.HEALTHY, has_login=False, after=1)] * 2,
        Pull(Registry.SLOW, Path.TWO_ERRORS, False, 10),
    ],
    False,
    False,
)
def test_the_cluster_never_resolves_a_name_that_the_registry_could(sequence, is_public, has_cri):
    history, _ = run(sequence, is_public=is_public, has_cri=has_cri)

    for number, record in enumerate(history):
        if record.resolver == "cluster" and record.pull.registry in WORKING:
            assert is_exception(record, history[:number], is_public=is_public, has_cri=has_cri), number


@given(st.lists(pulls, max_size=8), st.sampled_from(OUTAGES), st.booleans())
def test_whatever_came_before_an_outage_is_covered_by_the_second_retry(sequence, outage, has_cri):
    before = [Pull(Registry.HEALTHY), *(one for one in sequence if has_cri or one.path not in CUT_OFF)]
    history, _ = run(
        [*before, *(Pull(outage, after=after) for after in (5, *KUBELET_BACKOFF))], has_cri=has_cri
    )

    assert "cluster" in resolvers(history[len(before) :])


def queue(outage, *, after=0.3, **options):
    return [Pull(outage, after=after, repository=f"app{number}", **options) for number in range(30)]


@pytest.mark.parametrize("has_cri", [True, False])
@pytest.mark.parametrize("after", [0.3, 20])
@pytest.mark.parametrize("outage", [Registry.REFUSES, Registry.DROPS, Registry.SERVER_ERROR, *SLOW_FAILURES])
def test_only_the_first_pod_waits_for_the_proof_and_none_fails(outage, after, has_cri):
    first = Pull(outage, has_timeout=outage not in SLOW_FAILURES)
    history, _ = run([Pull(Registry.HEALTHY), first, *queue(outage, after=after)], has_cri=has_cri)

    assert resolvers(history[1:]) == ["cluster"] * 31
    assert max(one.seconds for one in history[2:]) <= 1.01


@pytest.mark.parametrize("outage", SLOW_FAILURES)
def test_a_queue_of_slow_failures_is_covered_before_any_pod_retries(outage):
    history, _ = run([Pull(Registry.HEALTHY), Pull(outage), *queue(outage)])

    assert resolvers(history[1:]) == [None, *["cluster"] * 30]


def test_a_slow_registry_that_resolves_pulls_gets_no_probes():
    _, node = run([Pull(Registry.HEALTHY), *[Pull(Registry.SLOW)] * 3])

    assert node.requests[2:] == [ProbeKind.PING] * 3


@pytest.mark.parametrize(("after", "tests"), [(0.3, 3), (20, 32)])
def test_after_the_proof_each_pod_sends_one_probe_and_at_most_one_test_pull(after, tests):
    outage = Registry.SERVER_ERROR
    _, node = run([Pull(Registry.HEALTHY), Pull(outage), *queue(outage, after=after)], then_wait=MEMORY)

    assert (node.requests[2:], len(node.tests)) == (
        [ProbeKind.PING, ProbeKind.RESOLVE, *[ProbeKind.PING] * (RUN_LENGTH - 1), *[ProbeKind.RESOLVE] * 30],
        tests,
    )


def test_pods_that_start_together_share_one_proof():
    history, node = run([Pull(Registry.HEALTHY), queue(Registry.SERVER_ERROR, after=60)])

    assert (resolvers(history[1:]), len(node.tests)) == (["cluster"] * 30, 2)


def test_the_watcher_ends_when_no_pull_needs_it():
    history, node = run([Pull(Registry.HEALTHY), Pull(Registry.DROPS)], then_wait=MEMORY)

    assert 0 < node.tests[-1] - history[-1].ended_at < IDLE_TIMEOUT


@pytest.mark.parametrize(
    ("outage", "path", "window"),
    [
        (Registry.SERVER_ERROR, Path.OPEN, 0),
        (Registry.DROPS, Path.OPEN, 0),
        (Registry.REFUSES, Path.BLOCKED, TEST_INTERVAL),
        (Registry.DROPS, Path.DROPPED, TEST_TIMEOUT),
    ],
)
def test_logins_are_checked_again_soon_after_a_recovery(outage, path, window):
    strangers = queue(Registry.HEALTHY, path=path, has_login=False)
    history, _ = run([Pull(Registry.HEALTHY), Pull(outage, path), *strangers])

    recovered_at = history[1].ended_at
    assert history[1].resolver == "cluster"
    assert {one.resolver for one in history[2:] if one.began_at - recovered_at > window} == {None}


@pytest.mark.parametrize("path", sorted(CUT_OFF, key=str))
@pytest.mark.parametrize(
    "fault", [(0.01, Opinion.SERVER_ERROR), (3, Opinion.SERVER_ERROR), (TEST_TIMEOUT, Opinion.NO_RESPONSE)]
)
@pytest.mark.parametrize("before", [Registry.HEALTHY, Registry.SERVER_ERROR])
def test_one_error_is_never_an_outage_however_slow(before, fault, path):
    earlier = Pull(before, Path.OPEN if before in WORKING else path)
    stranger = Pull(Registry.HEALTHY, path, has_login=False, after=20, first_test=fault)
    history, _ = run([Pull(Registry.HEALTHY), earlier, stranger])

    assert history[-1].resolver is None


@pytest.mark.parametrize("path", [Path.OPEN, *sorted(CUT_OFF, key=str)])
def test_one_broken_repository_does_not_lift_the_login_check_of_another(path):
    broken = Pull(Registry.HEALTHY, path, repository=BROKEN)
    stranger = Pull(Registry.HEALTHY, path, has_login=False, after=0)
    history, _ = run([Pull(Registry.HEALTHY), *[broken] * (2 if path is Path.OPEN else 1), stranger])

    assert resolvers(history[-2:]) == ["cluster", None]


@pytest.mark.parametrize("path", sorted(CUT_OFF, key=str))
def test_blocked_probes_delay_only_the_first_pod(path):
    history, node = run(
        [Pull(Registry.HEALTHY), Pull(Registry.HEALTHY, path), *queue(Registry.HEALTHY, path=path)]
    )

    assert (set(resolvers(history)), len(node.tests)) == ({"registry"}, 1)
    assert max(one.seconds for one in history[2:]) < 0.2


def test_probes_are_no_longer_blocked_once_a_check_connects():
    outage = Pull(Registry.SERVER_ERROR)
    history, _ = run(
        [Pull(Registry.HEALTHY), Pull(Registry.HEALTHY, Path.BLOCKED), outage, *queue(outage.registry)]
    )

    assert resolvers(history[2:]) == [None, *["cluster"] * 30]


@pytest.mark.parametrize("before", [[], [Pull(Registry.SLOW)], [Pull(Registry.REFUSES)]])
def test_a_containerd_without_a_timeout_is_not_sent_to_a_silent_registry(before):
    history, _ = run([Pull(Registry.HEALTHY), *before, Pull(Registry.SILENT, has_timeout=False)])

    assert history[-1].resolver == "cluster"


def test_a_containerd_without_a_timeout_waits_for_one_response_of_a_slow_registry():
    history, _ = run([Pull(Registry.HEALTHY), Pull(Registry.SLOW, has_timeout=False)])

    assert (history[-1].resolver, history[-1].seconds) == (
        "registry",
        pytest.approx(12 + PROBE_PATIENCE, abs=1.1),
    )


def test_a_registry_that_was_slow_from_the_start_is_covered():
    history, _ = run([Pull(Registry.SLOW), Pull(Registry.SERVER_ERROR, after=2)])

    assert history[-1].resolver == "cluster"


def test_probes_that_never_connected_do_not_lift_the_login_check():
    blocked = Pull(Registry.HEALTHY, Path.BLOCKED)
    stranger = replace(blocked, has_login=False)
    steps = [blocked, stranger, stranger, replace(stranger, after=2 * MEMORY), stranger]

    assert resolvers(run(steps, has_cri=False)[0]) == ["registry", None, None, None, None]


def test_healthy_pulls_share_one_check_and_send_no_manifest_request_after_the_first():
    _, node = run([Pull(Registry.HEALTHY, after=0.5)] * 10)

    assert [one for one in node.requests if one is not ProbeKind.CONNECT] == [
        ProbeKind.PING,
        ProbeKind.RESOLVE,
    ]


def test_a_retry_that_a_probe_may_have_starved_is_followed_by_one_without_a_probe():
    _, node = run([Pull(Registry.HEALTHY, has_login=False)] * 5)

    assert node.requests == [
        ProbeKind.PING,
        ProbeKind.RESOLVE,
        ProbeKind.PING,
        ProbeKind.RESOLVE,
        ProbeKind.PING,
    ]


def test_an_import_does_not_replace_the_image_of_a_registry_that_is_back_but_slow():
    steps = [Pull(Registry.HEALTHY), Pull(Registry.SILENT, has_timeout=False)]
    imported = Pull(Registry.HESITANT, repository="imported", is_imported=True, after=1)
    history, _ = run([*steps, imported], is_public=True)

    assert resolvers(history) == ["registry", "cluster", "registry"]


def test_only_the_first_import_waits_for_dropped_packets():
    imported = Pull(Registry.DROPS, repository="imported", is_imported=True, after=1)
    history, _ = run([Pull(Registry.HEALTHY), imported, imported, imported])

    assert (history[-1].resolver, history[-1].seconds) == ("cluster", pytest.approx(STUCK_WAIT))


def test_a_failed_probe_does_not_change_the_distance_of_the_registry():
    _, node = run([Pull(Registry.HEALTHY), Pull(Registry.REFUSES)])

    assert node.mirror.parts.upstreams.distance("registry.test") == ROUND_TRIP


@pytest.mark.parametrize("outage", [Registry.REFUSES, Registry.SERVER_ERROR])
def test_a_failure_from_before_a_recovery_makes_no_retry(outage):
    failed = Pull(outage, first_test=(0.01, Opinion.UNSURE))
    history, _ = run([Pull(Registry.HEALTHY), failed, *[Pull(Registry.TOKEN_ERROR)] * 2])

    assert resolvers(history) == ["registry", None, None, "cluster"]
