"""`why` for a pod that has ended, or that waits for something else than an image.

tests/kube/test_closing_gaps.py has the same cases with a real kubelet.
"""

import pytest

from fakes.kube_objects import EPOCH, at, event, workload
from kubectl_spegel_gossip.diagnosis import diagnose
from kubectl_spegel_gossip.kubelet import last_pull_error, pulls_of
from kubectl_spegel_gossip.mirror_account import MirrorAccount
from kubectl_spegel_gossip.obstacles import other_wait, scheduling_obstacle, unexplained_wait
from kubectl_spegel_gossip.pod_login import login_for

IMAGE = "registry.test/app:v1"
PULLING = event(0, "Pulling", f'Pulling image "{IMAGE}"')
PULLED = event(2, "Pulled", f'Successfully pulled image "{IMAGE}" in 2s (2s including waiting)')
NOT_FOUND = event(1, "Failed", f'Failed to pull image "{IMAGE}": {IMAGE}: not found')
BACK_OFF = event(9, "Failed", "Error: ImagePullBackOff")
CREATING = {"waiting": {"reason": "ContainerCreating"}}
NEVER_RAN = {"terminated": {"reason": "ContainerStatusUnknown", "exitCode": 137, "startedAt": None}}


def diagnosis(pod, events):
    (pull,) = pulls_of(pod, events)
    mirror = MirrorAccount(started_at=EPOCH - 60, now=EPOCH + 100, explained={"parts": []})
    return diagnose(pull, mirror, node="n1", read_login=lambda: login_for(IMAGE, {}))


@pytest.mark.parametrize("state", [NEVER_RAN, CREATING], ids=["terminated", "waiting"])
@pytest.mark.parametrize(
    ("events", "level", "cause"),
    [([PULLING, NOT_FOUND, BACK_OFF], "fail", "not-found"), ([PULLING], "warn", ""), ([], "warn", "")],
)
def test_a_pod_that_ended_without_its_image_is_never_ok(state, events, level, cause):
    pod = workload(IMAGE, state=state)
    pod["status"] |= {"phase": "Failed", "reason": "DeadlineExceeded"}

    found = diagnosis(pod, events)

    assert (found.level, found.cause, found.source, found.waited_s) == (level, cause, "", None)


def test_a_pod_that_ended_after_its_image_arrived_does_not_blame_an_earlier_error():
    pod = workload(IMAGE, state=NEVER_RAN)
    pod["status"] |= {"phase": "Failed", "reason": "DeadlineExceeded"}

    assert diagnosis(pod, [PULLING, NOT_FOUND, PULLED]).state == "pulled"


def test_an_image_that_the_kubelet_has_not_asked_for_is_not_ok():
    assert diagnosis(workload(IMAGE, state=CREATING), []).level == "warn"


def test_the_events_of_a_deleted_pod_tell_only_of_its_last_pull():
    assert last_pull_error([PULLING, NOT_FOUND, BACK_OFF]) == NOT_FOUND["message"]
    assert last_pull_error([PULLING, NOT_FOUND, PULLED]) == ""


def of_container(seconds, reason, message=""):
    found = event(seconds, reason, message)
    found["involvedObject"]["fieldPath"] = "spec.containers{app}"
    return found


def unready(container=(), spec=(), conditions=(), **status):
    pod = workload(IMAGE, **status)
    pod["spec"]["containers"][0] |= dict(container)
    pod["spec"] |= dict(spec)
    ready = {"type": "Ready", "status": "False", "reason": "ContainersNotReady"}
    pod["status"]["conditions"] = [ready, *conditions]
    return pod


HOOK = {"lifecycle": {"postStart": {"exec": {}}}}
GATE = {"readinessGates": [{"conditionType": "lb"}]}
CONTAINERS_READY = {"type": "ContainersReady", "status": "True"}
STARTED = of_container(3, "Started")
KILLED = {"terminated": {"exitCode": 137, "startedAt": at(3)}}


@pytest.mark.parametrize(
    ("pod", "events", "words"),
    [
        (unready(HOOK, state=CREATING), [STARTED], "its postStart hook has not returned"),
        (unready(HOOK, state=KILLED), [of_container(3, "FailedPostStartHook"), STARTED], "app has failed"),
        (unready(spec=GATE, conditions=[CONTAINERS_READY]), [], "gate lb is not (no controller has set it)"),
        (
            unready(
                spec=GATE, conditions=[CONTAINERS_READY, {"type": "lb", "status": "False", "reason": "A"}]
            ),
            [],
            "gate lb is not (A)",
        ),
        (unready({"readinessProbe": {}}, GATE), [of_container(6, "Unhealthy", "HTTP 503")], "(HTTP 503)"),
    ],
)
def test_the_cause_of_a_wait_is_named(pod, events, words):
    assert words in other_wait(pod, events)


def test_a_hook_is_not_blamed_before_its_container_has_started():
    pod = unready(HOOK, state=CREATING)

    assert other_wait(pod, [PULLING, PULLED]) == ""
    assert unexplained_wait(pod).endswith("not ready (ContainersNotReady)")


@pytest.mark.parametrize(
    ("spec", "conditions", "words"),
    [
        ({"schedulerName": "volcano"}, [], "its scheduler volcano has not reported"),
        ({"schedulingGates": [{"name": "quota"}]}, [], "the scheduling gate quota"),
        ({}, [{"type": "PodScheduled", "status": "False", "message": "0/3 nodes."}], "0/3 nodes"),
    ],
)
def test_a_pod_without_a_node_says_why(spec, conditions, words):
    assert words in scheduling_obstacle(unready(spec=spec, conditions=conditions, node=""))
