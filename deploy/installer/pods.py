"""Why a pod fails, and commands that run in pods."""

import json
import re
import subprocess
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

import click

from installer import RELEASE, Pod
from installer.cluster import Cluster, query
from kubectl_spegel_gossip.releases import CONTAINER, mirror_container

MIRROR_SELECTOR = (
    f"--selector=app.kubernetes.io/instance={RELEASE},"
    "app.kubernetes.io/component notin (cleanup,node,pull,wait,test,install)"
)


COMMAND_LABEL = "spegel-gossip/installer"
"""Marks the pods that run one command, which an interrupted run can leave behind."""

_COMMAND = "command"

_ABOUT_THE_MIRROR = re.compile(
    r"container\.apparmor\.|kubectl\.kubernetes\.io/default-|prometheus\.io/scrape$"
)
"""The annotations that no other pod inherits. The chart's `_pods.tpl` says why."""

POLL_INTERVAL = 2.0
LOG_LINES = 10

POD_TIMEOUT = 180.0
"""Seconds for a pod that runs one command, including the pull of its image."""


STARTING_REASONS = {"ContainerCreating", "PodInitializing"}
"""Any other reason for which a container waits is an error."""


@dataclass(frozen=True)
class Failure:
    """A container that cannot start, or that has exited with an error."""

    pod: str
    node: str
    container: str
    reason: str
    has_run: bool

    waits_for: str = ""
    """The kubelet's reason, such as `ErrImagePull`. Empty if the container has exited with an error."""

    message: str = ""
    """The kubelet's message for that reason."""

    @property
    def is_pull_error(self) -> bool:
        return self.waits_for in {"ErrImagePull", "ImagePullBackOff"}


@dataclass(frozen=True)
class PodError:
    """Why a pod has not run its command."""

    words: str
    """They continue a sentence whose subject is the pod."""

    is_refused: bool = False
    """Whether the API server did not admit the pod, or the kubelet rejected or evicted it."""

    failure: Failure | None = None

    def __str__(self) -> str:
        return self.words


def node_of(pod: Pod) -> str:
    """Return the node of a DaemonSet's pod, which may not be scheduled yet."""
    if name := pod["spec"].get("nodeName"):
        return str(name)
    required = pod["spec"]["affinity"]["nodeAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"]
    return str(required["nodeSelectorTerms"][0]["matchFields"][0]["values"][0])


def failures(pods: Sequence[Pod]) -> Iterator[Failure]:
    for pod in pods:
        status = pod.get("status", {})
        for container in [*status.get("initContainerStatuses", []), *status.get("containerStatuses", [])]:
            state = container.get("state", {})
            waiting = state.get("waiting", {})
            ended = state.get("terminated") or container.get("lastState", {}).get("terminated", {})
            if "running" in state:
                continue
            if ended.get("exitCode"):
                # The chart has the kubelet put the end of the container's log into the message.
                log = ended.get("message", "").splitlines()[-LOG_LINES:]
                reason = "\n  ".join([f"exited with {ended['exitCode']} ({ended.get('reason')})", *log])
                waits_for, message = "", ""
            elif "reason" in waiting and waiting["reason"] not in STARTING_REASONS:
                waits_for, message = waiting["reason"], waiting.get("message", "")
                reason = f"cannot start: {waits_for}: {message}"
            else:
                continue
            node = pod["spec"].get("nodeName", "")
            yield Failure(
                pod["metadata"]["name"],
                node,
                container["name"],
                reason,
                has_run=bool(ended),
                waits_for=waits_for,
                message=message,
            )


def command_pod(mirror: Pod, node: str, container: Mapping[str, Any]) -> Pod:
    """Return a pod that runs one container on a node, and that passes the same policies as the mirror.

    `mirror` is the DaemonSet's template, because a running pod also has what admission has added.
    """
    spec = mirror["spec"]
    mounted = {mount["name"] for mount in container.get("volumeMounts", [])}
    inherited = _pick(
        mirror_container(spec), "image", "resources", "securityContext", "terminationMessagePolicy"
    )
    # With the mirror's name, the DaemonSet would adopt the pod, and the Services would list it.
    own = {"app.kubernetes.io/name": f"{RELEASE}-install", "app.kubernetes.io/component": "install"}
    annotations = mirror["metadata"].get("annotations", {})
    return {
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {
            "generateName": f"{RELEASE}-install-",
            "labels": {**mirror["metadata"]["labels"], **own, COMMAND_LABEL: "true"},
            "annotations": {
                key: text for key, text in annotations.items() if not _ABOUT_THE_MIRROR.match(key)
            },
        },
        "spec": {
            **_pick(spec, "hostNetwork", "imagePullSecrets", "securityContext", "tolerations"),
            "nodeName": node,
            "restartPolicy": "Never",
            "automountServiceAccountToken": False,
            "enableServiceLinks": False,
            "containers": [{"name": _COMMAND, **inherited, **container}],
            "volumes": [volume for volume in spec["volumes"] if volume["name"] in mounted],
        },
    }


def run_pod(cluster: Cluster, mirror: Pod, node: str, container: Mapping[str, Any]) -> PodError | None:
    """Run a `command_pod`, and return its error.

    A policy may require the mirror's `resources`, but a full node has room only for a pod without them.
    """
    error = _run_once(cluster, command_pod(mirror, node, container))
    if error is None or not error.is_refused:
        return error
    second_error = _run_once(cluster, command_pod(mirror, node, {**container, "resources": {}}))
    return error if second_error and second_error.is_refused else second_error


def _run_once(cluster: Cluster, manifest: Pod) -> PodError | None:
    try:
        pod = cluster.create(manifest)
    except click.ClickException as exc:
        return PodError(f"was refused: {exc.message}", is_refused=True)
    try:
        return _wait_for_pod(cluster, pod["metadata"]["name"])
    finally:
        cluster.delete_pods(pod["metadata"]["name"])


def _wait_for_pod(cluster: Cluster, name: str) -> PodError | None:
    deadline = time.monotonic() + POD_TIMEOUT
    while time.monotonic() < deadline:
        time.sleep(POLL_INTERVAL)  # noqa: TID251 - the installer has no event loop
        with suppress(click.ClickException):
            pod = query(*cluster.kubectl_argv("get", "pod", name, "--output=json"))
            if _has_succeeded(pod):
                return None
            status = pod["status"]
            # A container's own failure gives the pod no reason.
            if status["phase"] == "Failed" and status.get("reason"):
                return PodError(f"was refused: {status['reason']}: {status.get('message')}", is_refused=True)
            for failure in failures([pod]):
                return PodError(failure.reason, failure=failure)
            if status["phase"] == "Failed":
                return PodError(f"failed: {status.get('message')}")
    return PodError(f"did not finish within {POD_TIMEOUT:.0f} s")


def _has_succeeded(pod: Pod) -> bool:
    """The pod's phase does not say, because an injected sidecar keeps the pod running."""
    return any(
        one["name"] == _COMMAND and one["state"].get("terminated", {}).get("exitCode") == 0
        for one in pod["status"].get("containerStatuses", [])
    )


def doctor_argv(cluster: Cluster, mirror: Pod, *options: str) -> list[str]:
    where = cluster.kubectl_argv("exec", mirror["metadata"]["name"], f"--container={CONTAINER}")
    return [*where, "--", RELEASE, "doctor", *options]


def doctor(cluster: Cluster, mirror: Pod, *options: str) -> dict[str, Any]:
    """Return the report of `doctor` in a mirror's pod, which is empty if the mirror does not respond."""
    argv = doctor_argv(cluster, mirror, "--json", *options)
    done = subprocess.run(argv, capture_output=True, text=True, check=False)  # noqa: S603
    with suppress(ValueError):
        return dict(json.loads(done.stdout))
    return {}


def _pick(mapping: Mapping[str, Any], *keys: str) -> dict[str, Any]:
    return {key: mapping[key] for key in keys if key in mapping}
