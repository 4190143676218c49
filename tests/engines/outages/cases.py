"""Every way in which a registry can be partly down, and the two laws that judge each."""

from contextlib import nullcontext
from dataclasses import dataclass, field
from itertools import product

import trio
from trio.testing import MockClock

from engines.outages.node import ResolvingNode
from engines.outages.registry import MARKS, TIMEOUTS, Fault, Registry

BACK_OFFS = (10, 20)
"""Seconds before the kubelet's first two retries."""

NEIGHBOUR_INTERVAL = 5.0

WINDOW = 10.0
"""Seconds after the end of timeouts within which a probe is on its way."""

_RESPONSES = ("refused", "silent", "5xx", "slow 5xx", "page", "429")
_KINDS = (
    *product(["DNS"], ["refused", "silent"], ["host"]),
    *product(["connect"], ["refused", "dropped"], ["host"]),
    *product(["/v2/", "HTTP"], _RESPONSES, ["host"]),
    ("HTTP", "no route", "host"),
    *product(["challenge"], _RESPONSES, ["host", "project"]),
    *product(["token", "manifest"], _RESPONSES, ["host", "project", "guests"]),
)
"""A guest's first request is the same as a member's, and nothing before it names a repository."""


@dataclass(frozen=True)
class Case:
    fault: Fault

    latency: float = 0.0
    """Seconds for a healthy response."""

    pods: int = 1
    """Pods with different images that pull in turn."""

    has_secret: bool = True
    """Whether the first pod and every second one has it. The others do."""

    has_neighbour: bool = False
    """Whether other pods keep pulling from a repository outside the sick project."""

    has_cri: bool = True

    release: int = 2
    """containerd's major version. 1.x has no transfer service, so its tests go through CRI."""

    logins: str = "unseen"
    """"unseen" for pull secrets, "checked" for those under the policy `login`, or "own" for containerd's."""

    has_second_pod: bool = False
    """Whether a pod without the secret asks for each name while the cluster is serving it."""

    refuses_logins: bool = False
    earlier_fault: Fault | None = None

    is_parallel: bool = False
    """Whether the pods pull at once instead of in turn."""


_SETTINGS = (1.0, 0.5, 0.1), (0.0, 0.5, 2.0, 5.0), (1, 4), (True, False), (False, True)
_LOGIN_KINDS = [*product(["token", "manifest"], _RESPONSES, ["logins"])]

CASES = [
    *(Case(Fault(*kind, share), *rest) for kind, share, *rest in product(_KINDS, *_SETTINGS)),
    *(
        Case(Fault(*kind, share), *rest, logins=logins)
        for logins, kind, share, *rest in product(("checked", "own"), _LOGIN_KINDS, *_SETTINGS)
    ),
    *(
        Case(Fault(*kind), pods=4, logins=logins, has_second_pod=True)
        for logins, kind in product(("checked", "own"), (*_KINDS, *_LOGIN_KINDS))
    ),
    *(Case(Fault(*kind), pods=4, release=1) for kind in _KINDS),
    *(
        Case(Fault(*kind), pods=4, release=1, logins=logins)
        for logins, kind in product(("checked", "own"), _LOGIN_KINDS)
    ),
]

BLIND_CASES = [
    Case(Fault(step, failure, mark), pods=2, release=release)
    for mark, release in product(MARKS, (1, 2))
    for step, failure in (*product(["HTTP", "manifest"], _RESPONSES), ("HTTP", "no route"))
]
"""A gateway fails only the probes."""


@dataclass
class Story:
    case: Case
    node: ResolvingNode

    began_at: float = 0.0
    recovered_at: float = 0.0

    requests: int = 0
    """Those that the registry got until the last pod of the queue had its image or gave up."""

    seconds: float = 0.0
    findings: list = field(default_factory=list)
    """`doctor`'s warnings at that time."""

    later_findings: list = field(default_factory=list)
    """Its warnings after the recovery, when most repositories have had no pull since."""

    @property
    def attempts(self):
        return [one for one in self.node.attempts if one.began_at >= self.began_at]

    @property
    def queue(self):
        return [
            one
            for one in self.attempts
            if one.began_at < self.began_at + self.seconds and one.repository != _NEIGHBOUR
        ]


_NEIGHBOUR = "well/app"


def play(case, seed=0):
    """Run a pull, the fault with its queue, later pods with the secret, the recovery, and pods without it."""
    registry = Registry(case.latency, seed)
    registry.fault = case.earlier_fault

    async def start(node, repository, has_secret, turn):
        meanwhile = node.ask_as_guest if case.has_second_pod else None
        for retry, back_off in enumerate((*BACK_OFFS, 0)):
            async with turn:
                if await node.pull(repository, has_secret=has_secret, retry=retry, meanwhile=meanwhile):
                    return
            await trio.sleep(back_off)

    async def neighbour(node):
        for number in range(10_000):
            await trio.sleep(NEIGHBOUR_INTERVAL)
            await node.pull(_NEIGHBOUR, has_secret=number % 4 != 3)

    async def main():
        mark = case.fault.scope if case.fault.scope in MARKS else None
        node = ResolvingNode(
            registry, has_cri=case.has_cri, logins=case.logins, release=case.release, mark=mark
        )
        story = Story(case, node)
        async with trio.open_nursery() as background:
            background.start_soon(node.resolver.run)
            await node.pull("well/first")
            await trio.sleep(60)
            registry.fault, registry.requests, story.began_at = case.fault, 0, trio.current_time()
            registry.refuses_logins = case.refuses_logins
            if case.has_neighbour:
                background.start_soon(neighbour, node)
            turn = nullcontext() if case.is_parallel else trio.Lock()
            async with trio.open_nursery() as pods:
                for number in range(case.pods):
                    pods.start_soon(
                        start, node, f"sick/app{number}", case.has_secret or number % 2 == 1, turn
                    )
                    await trio.sleep(0.001)
            story.requests, story.seconds = registry.requests, trio.current_time() - story.began_at
            story.findings = [one.summary for one in node.parts.report.findings() if one.remedy]
            await node.pull("sick/app0")
            await start(node, "sick/app0", True, nullcontext())
            registry.fault, story.recovered_at = None, trio.current_time()
            for pause in (0.0, 1.0, 3.0, 11.0):
                await trio.sleep(pause)
                await node.pull("sick/app0", has_secret=False)
            await node.parts.report.recheck()
            story.later_findings = [one.summary for one in node.parts.report.findings() if one.remedy]
            background.cancel_scope.cancel()
        return story

    with registry.serving_probes():
        return trio.run(main, clock=MockClock(autojump_threshold=0))


def recover(*, logins, remaining_fault=None):
    """Fail a pod's first attempt in a proved outage of the token service, and then end that outage.

    Return who resolves each of the pod's retries, and the number of test pulls that they cost.
    """
    registry = Registry(0.0, 0)

    async def retry(node, repository):
        for back_off in (*BACK_OFFS, 40):
            await trio.sleep(back_off)
            if await node.pull(repository):
                return

    async def main():
        node = ResolvingNode(registry, logins=logins)
        async with trio.open_nursery() as background:
            background.start_soon(node.resolver.run)
            await node.pull("well/first")
            await trio.sleep(60)
            registry.fault = Fault("token", "5xx")
            await retry(node, "sick/app0")
            assert await node.pull("sick/app1") is None
            registry.fault = remaining_fault
            node.attempts.clear()
            node.test_pulls = 0
            await retry(node, "sick/app1")
            background.cancel_scope.cancel()
        return [one.resolver for one in node.attempts], node.test_pulls

    with registry.serving_probes():
        return trio.run(main, clock=MockClock(autojump_threshold=0))


def false_cover(story):
    """Yield the attempts that the cluster resolved although the registry would have answered them."""
    fault = story.case.fault
    for one in story.attempts:
        is_hit = fault.fails_pull(one.repository, is_guest=not one.has_secret)
        is_down = one.began_at < story.recovered_at or _is_in_window(story, one)
        is_excused = (is_hit and is_down and fault.share == 1) or _is_taken_for_a_guest(story, one)
        if one.resolver == "cluster" and not is_excused:
            yield one


def _is_taken_for_a_guest(story, attempt):
    """The mirror sees no login, so the next pull of a name that has failed for a guest may be its retry."""
    earlier = [
        one
        for one in story.attempts
        if one.repository == attempt.repository and one.began_at < attempt.began_at
    ]
    return (
        story.case.fault.scope == "guests"
        and bool(earlier)
        and not (earlier[-1].has_secret or earlier[-1].resolver)
    )


def _is_in_window(story, attempt):
    """After timeouts, cover ends with the first response that a probe gets where the requests failed."""
    fault, latency = story.case.fault, story.case.latency
    has_responded = any(
        story.recovered_at < at < attempt.decided_at
        and fault.concerns(step, repository, is_guest=True)
        and repository in {"", attempt.repository}
        for at, step, repository in story.node.registry.probed_ok_at
    )
    is_soon = attempt.decided_at - story.recovered_at <= WINDOW + 3 * latency
    return fault.failure in TIMEOUTS and is_soon and not has_responded


def is_chance(story, attempt):
    """Return whether a false cover is due to an unlucky run of random failures."""
    fault = story.case.fault
    is_hit = fault.fails_pull(attempt.repository, is_guest=not attempt.has_secret)
    return (
        is_hit
        and fault.share < 1
        and (attempt.began_at < story.recovered_at or _is_in_window(story, attempt))
    )


def missing_cover(story):
    """Yield the second retries that a lasting, whole failure has failed. Rate limits of private images do."""
    fault = story.case.fault
    # A listed limit: a guest's three requests, a login's, and 8 s of silence do not fit into one pull's wait.
    if (fault.scope, fault.failure) == ("logins", "silent") and story.case.latency > 3:
        return
    for one in story.queue if fault.share == 1 and fault.failure != "429" else ():
        is_hit = fault.fails_pull(one.repository, is_guest=not one.has_secret)
        if one.is_left_to_registry or (is_hit and one.retry == len(BACK_OFFS) and not one.resolver):
            yield one
