"""Plays a scenario on real containerds, and yields each attempt."""

import re
import shutil
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import replace

import grpc

from lab.kubelet import back_off, outcome_of, pulling
from lab.process import POLL_INTERVAL
from twin.attempt import HANGS, PATIENCE, Attempt, Result
from twin.changes import CHANGES, move_host
from twin.exceptions import TEST_TIMEOUT
from twin.internet import Internet
from twin.nodes import Twins
from twin.oracle import LAST_RETRY, cover_promised_by
from twin.pods import play_queue
from twin.registry import BLOCKED_TAG, DECOY, LOGINS, REPOSITORY, TAG
from twin.scenario import Change, Move, Queue
from twin.stage import Stage

GRACE = 40.0
"""Seconds beyond twice the plain twin's time after which the pull with the mirror counts as hanging."""

_ANY_REGISTRY = re.compile(r"registry-\d\.lab|1[01]\.88\.\d|:88::|localhost|127\.0\.0\.1:50|docker\.io")


def play(scenario, version, *, save_logs=None):
    """Yield the attempts and the tallies. `save_logs` is a directory that gets the nodes' logs at the end."""
    with ExitStack() as stack:
        twins = Twins(scenario, version, stack)
        internet = Internet({node.name: node.namespace for node in twins.all}, stack)
        if save_logs:
            stack.callback(_save_logs, twins, save_logs)
        stages = [
            Stage(scenario.setup, story, number, twins, internet)
            for number, story in enumerate(scenario.stories, 1)
        ]
        twins.boot()
        for stage in stages:
            with stage:
                for step in stage.story.steps:
                    if isinstance(step, Change):
                        CHANGES[step.what](stage)
                    elif isinstance(step, Move):
                        move_host(stage, step)
                    elif isinstance(step, Queue):
                        yield from play_queue(stage, step)
                    elif step.is_of_decoy:
                        yield _pull_decoy(stage, step)
                    else:
                        yield from _pull(stage, step)


def _save_logs(twins, target):
    target.mkdir(parents=True, exist_ok=True)
    for log in twins.directory.glob("*/*.log"):
        shutil.copy(log, target / f"{log.parent.name}-{log.name}")


def _pull(stage, step):
    """Yield the first attempt and the kubelet's retries."""
    stage.set_faults(step.faults)
    for retry in range(LAST_RETRY + 1):
        attempt = _attempt(stage, step, retry)
        yield attempt
        plain, mirrored = attempt.plain, attempt.mirrored
        stage.update(ended_at=time.monotonic())
        if mirrored.image and mirrored.is_resolved:
            confirmed = stage.situation.confirmed if step.by_digest else mirrored.image
            stage.update(may_be_local=True, confirmed=confirmed)
        if mirrored.is_resolved:
            stage.note_served(stage.situation.current, step.login)
        if step.faults or plain.error:
            stage.update(has_failed_before=True)
        if not (step.keeps_image and plain.image and plain.image == mirrored.image):
            stage.twins.plain.clear()
            stage.twins.mirrored.clear()
        is_promised = cover_promised_by(attempt) is not None and retry < LAST_RETRY
        if mirrored.image or not (is_promised or (step.is_retried and not retry and plain.cause != "hangs")):
            break
        back_off()
    stage.set_faults(())


def _pull_decoy(stage, step):
    stage.registry.push_decoy()
    attempt = _attempt(stage, step, 0, DECOY)
    stage.update(ended_at=time.monotonic(), has_failed_before=True)
    stage.twins.plain.clear()
    stage.twins.mirrored.clear()
    return attempt


def _attempt(stage, step, retry, repository=REPOSITORY):
    twins, requests = stage.twins, stage.registry.requests
    reference = f"@{stage.registry.image.root.digest}" if step.by_digest else f":{TAG}"
    reference = f":{BLOCKED_TAG}" if step.is_of_blocked_tag else reference
    stage.update(began_at=time.monotonic())
    first, nodes = len(requests), (twins.plain, twins.mirrored)
    with ThreadPoolExecutor() as pool:
        for node in nodes * step.has_neighbour:
            pool.submit(_race, [node], f"{stage.name}/{REPOSITORY}:{TAG}", LOGINS["right"])
        ends = _race(nodes, f"{stage.name}/{repository}{reference}", LOGINS[step.login])
    if stage.setup.checks_logins and step.login == "none" and ends[twins.mirrored].image:
        stage.wait_for_silence()  # The mirror's repetition of the pull belongs to this attempt.
    results = []
    for node, result in ends.items():
        own = tuple(replace(one) for one in requests[first:] if one.node == node.name)
        results.append(_with_contents(replace(result, requests=own), node))
    stage.note_requests()
    return Attempt(
        stage.version, stage.setup, stage.story, step, stage.situation, *results, retry, _findings(stage)
    )


def _with_contents(result, node):
    """Add what stays on the node. A running test pull discards its download only when it ends."""
    deadline = time.monotonic() + TEST_TIMEOUT
    while True:
        result = replace(result, contents=frozenset(node.contents()))
        if not result.contents_of_tests or time.monotonic() > deadline:
            return result
        time.sleep(POLL_INTERVAL)


def _findings(stage):
    if stage.situation.mirror == "mirror dies":
        return ()
    own = re.compile(re.escape(stage.name) + r"(?![:\d]\d)")
    return tuple(
        (one["check"], one["summary"])
        for one in stage.twins.mirrored.admin("/findings")["findings"]
        if one["level"] != "ok" and (own.search(one["summary"]) or not _ANY_REGISTRY.search(one["summary"]))
    )


def _race(nodes, name, login):
    """Pull on the plain twin and on the mirrored one at once, and return their results by node."""
    began_at, ended_at, results = time.monotonic(), {}, {}
    with ExitStack() as stack:
        futures = {node: stack.enter_context(pulling(node, name, login)) for node in nodes}
        for node, future in futures.items():
            future.add_done_callback(lambda _, node=node: ended_at.setdefault(node, time.monotonic()))
        limit = PATIENCE
        for node, future in futures.items():
            try:
                future.exception(timeout=max(0, began_at + limit - time.monotonic()))
            except grpc.FutureTimeoutError:
                results[node] = Result(None, HANGS, limit)
                continue
            outcome, seconds = outcome_of(future), ended_at.get(node, time.monotonic()) - began_at
            results[node], limit = Result(outcome.image_id, outcome.error, seconds), 2 * seconds + GRACE
    return results
