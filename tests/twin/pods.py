"""Plays a queue: each twin goes through the phases at its own pace, with its own faults."""

import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from dataclasses import dataclass, replace

import grpc

from lab.kubelet import outcome_of, pulling
from lab.process import wait_until
from twin.attempt import HANGS, PATIENCE, Attempt, Result, Situation, Tally, Totals
from twin.registry import LOGINS, TAG
from twin.scenario import LONG_FAULTS, Pull
from twin.stage import image_id

BACK_OFF = 10.0
"""Seconds after a failure from which the next pull of the name is the kubelet's retry."""

SLOW_PEER = 250_000
"""Bytes a second that the peer sends while a large image is pulled."""


@dataclass(frozen=True)
class _Run:
    """One pod's pull on one twin."""

    result: Result
    began_at: float
    situation: Situation

    @property
    def ended_at(self):
        return self.began_at + self.result.seconds


def play_queue(stage, queue):
    """Yield each pod's attempt, and then each phase's tally."""
    twins = stage.twins
    on_node = twins.mirrored.contents()
    with ThreadPoolExecutor() as pool:
        sides = [pool.submit(_play_side, stage, queue, node) for node in (twins.plain, twins.mirrored)]
    stage.note_requests()
    failed_names = set()
    for phase, (plain_runs, plain), (runs, mirrored) in zip(
        queue.phases, *(side.result() for side in sides), strict=True
    ):
        attempts = []
        for number, (pod, run) in enumerate(zip(phase.pods, runs, strict=True)):
            earlier = list(zip(phase.pods, runs[:number], attempts, strict=False))
            faults = tuple(one for one in phase.faults if one.hits(pod.repository))
            situation = _situation(stage, pod, run, earlier, on_node)
            name = pod.repository, pod.by_digest
            attempts.append(
                Attempt(
                    stage.version,
                    stage.setup,
                    stage.story,
                    Pull(pod.login, pod.by_digest, faults),
                    replace(situation, has_name_failed=name in failed_names),
                    plain_runs[number].result,
                    run.result,
                    _retry(pod, run, earlier, sees_login=stage.setup.checks_logins),
                    pod=pod,
                    phase=phase,
                )
            )
            if run.result.is_resolved:
                stage.note_served(attempts[-1].situation.current, pod.login)
            if run.result.image:
                failed_names.discard(name)
        failed_names |= {
            (one.pod.repository, one.pod.by_digest) for one in attempts if not one.mirrored.image
        }
        yield from attempts
        yield Tally(stage.version, stage.setup, stage.story, phase, tuple(attempts), plain, mirrored)
    for node in (twins.plain, twins.mirrored):
        node.clear()


def _situation(stage, pod, run, earlier, on_node):
    current = image_id(stage.registry.images[pod.repository])
    is_on_node = f"{stage.name}/{pod.repository}:{TAG}" in on_node
    is_at_peer = pod.repository in stage.at_peer
    # An image that the queue itself has brought may be covered, but nothing promises that so soon.
    is_new = any(
        one.resolves and one.repository == pod.repository and one.node == "mirrored"
        for one in stage.registry.requests
        if one.at < run.began_at
    )
    return replace(
        run.situation,
        current=current,
        at_peer=current if is_at_peer else None,
        on_node=current if is_on_node else None,
        confirmed=current if is_at_peer or is_on_node or is_new else None,
        may_be_local=is_on_node or is_new,
        began_at=run.began_at,
        is_proved=any(attempt.is_covered and one.ended_at <= run.began_at for _, one, attempt in earlier),
        served=stage.situation.served,
        has_waiting_guest=any(
            (other.repository, other.by_digest) == (pod.repository, pod.by_digest)
            and other.login != "right"
            and not one.result.image
            for other, one, _ in earlier
        ),
        secrets=stage.situation.secrets,
    )


def _retry(pod, run, earlier, *, sees_login):
    for other, one, attempt in reversed(earlier):
        is_same_name = (other.repository, other.by_digest) == (pod.repository, pod.by_digest)
        if is_same_name and (other.login == pod.login or not sees_login):
            return 0 if one.result.image else attempt.retry + (run.began_at - one.ended_at >= BACK_OFF)
    return 0


def _play_side(stage, queue, node):
    """Return the pods' runs and the totals of each phase."""
    is_mirrored = node is stage.twins.mirrored
    nodes = (node, stage.twins.peer) if is_mirrored else (node,)
    phases = []
    for phase in queue.phases:
        stage.set_faults(phase.faults, nodes)
        began_at, failed_before = time.monotonic(), node.failed_pulls()
        is_slow = is_mirrored and phase.has_large_image
        with stage.twins.slow_peer(SLOW_PEER) if is_slow else nullcontext():
            runs = _play_phase(stage, phase, node, is_mirrored=is_mirrored)
        _wait_for_log(node, failed_before + sum(not one.result.image for one in runs))
        time.sleep(phase.lasts_on * is_mirrored)
        ended_at = time.monotonic()
        requests = stage.registry.requests_of(node.name, began_at, ended_at)
        phases.append((runs, Totals(requests, node.failed_pulls() - failed_before, ended_at - began_at)))
        if is_mirrored:
            stage.update(ended_at=ended_at, has_failed_before=True)
    stage.set_faults((), nodes)
    return phases


def _wait_for_log(node, failed_pulls):
    """containerd logs a cancelled pull after its client has left."""
    wait_until(lambda: node.failed_pulls() >= failed_pulls, what="containerd to log its failed pulls")


def _play_phase(stage, phase, node, *, is_mirrored):
    def run(pod):
        image = stage.registry.images[pod.repository]
        name = f"{stage.name}/{pod.repository}" + (f"@{image.root.digest}" if pod.by_digest else f":{TAG}")
        began_at, situation = time.monotonic(), stage.situation
        result = _timed_pull(node, name, LOGINS[pod.login], PATIENCE * (1 + is_mirrored * may_wait_twice))
        requests = stage.registry.requests_of(node.name, began_at, time.monotonic())
        own = tuple(one for one in requests if one.repository == pod.repository)
        return _Run(replace(result, requests=own), began_at, situation)

    is_answering = not any(fault.response in LONG_FAULTS for fault in phase.faults)
    # A silence that spares the check is met twice, because the mirror redirects.
    may_wait_twice = is_answering or any(fault.step != "all" or fault.repository for fault in phase.faults)
    # containerd keeps nothing between pulls. So with no mirror, no pod waits for another's timeout,
    # and a pause changes nothing.
    at_once = phase.at_once or not (is_mirrored or is_answering)
    with ThreadPoolExecutor(len(phase.pods) or 1) as pool:
        futures = []
        for pod in phase.pods:
            time.sleep(pod.after * is_mirrored)
            futures.append(pool.submit(run, pod))
            if not at_once:
                futures[-1].exception()
    return [future.result() for future in futures]


def _timed_pull(node, name, login, patience):
    began_at = time.monotonic()
    with pulling(node, name, login) as future:
        try:
            future.exception(timeout=patience)
        except grpc.FutureTimeoutError:
            return Result(None, HANGS, patience)
        outcome = outcome_of(future)
        return Result(outcome.image_id, outcome.error, time.monotonic() - began_at)
