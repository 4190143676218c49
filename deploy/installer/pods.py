"""Why a pod fails, and commands that run in pods."""

from __future__ import annotations

import json
import subprocess
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

import click

from installer import RELEASE, Pod
from installer.cluster import Cluster, query

MIRROR_SELECTOR = (
    f"--selector=app.kubernetes.io/instance={RELEASE},"
    "app.kubernetes.io/component notin (cleanup,node,pull,wait,test)"
)


COMMAND_LABEL = "spegel-gossip/installer"
"""Marks the pods that run one command, which an interrupted run can leave behind."""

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

    @property
    def is_pull_error(self) -> bool:
        return self.reason.startswith(("cannot start: ErrImagePull", "cannot start: ImagePullBackOff"))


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
            elif "reason" in waiting and waiting["reason"] not in STARTING_REASONS:
                reason = f"cannot start: {waiting['reason']}: {waiting.get('message', '')}"
            else:
                continue
            node = pod["spec"].get("nodeName", "")
            yield Failure(pod["metadata"]["name"], node, container["name"], reason, has_run=bool(ended))


def run_pod(cluster: Cluster, mirror: Pod, node: str, container: Mapping[str, Any]) -> str:
    """Run one container on a node, with the mirror's image and privileges. Return its error, or ""."""
    spec = mirror["spec"]
    mounted = {mount["name"] for mount in container.get("volumeMounts", [])}
    inherited = _pick(spec["containers"][0], "image", "securityContext", "terminationMessagePolicy")
    manifest = {
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {"generateName": f"{RELEASE}-install-", "labels": {COMMAND_LABEL: "true"}},
        "spec": {
            **_pick(spec, "hostNetwork", "imagePullSecrets", "securityContext", "tolerations"),
            "nodeName": node,
            "restartPolicy": "Never",
            "automountServiceAccountToken": False,
            "enableServiceLinks": False,
            "containers": [{"name": "command", **inherited, **container}],
            "volumes": [volume for volume in spec["volumes"] if volume["name"] in mounted],
        },
    }
    try:
        pod = cluster.create(manifest)
    except click.ClickException as exc:
        return f"cannot be created: {exc.message}"
    try:
        return _wait_for_pod(cluster, pod["metadata"]["name"])
    finally:
        cluster.delete_pods(pod["metadata"]["name"])


def _wait_for_pod(cluster: Cluster, name: str) -> str:
    deadline = time.monotonic() + POD_TIMEOUT
    while time.monotonic() < deadline:
        time.sleep(POLL_INTERVAL)  # noqa: TID251 - the installer has no event loop
        with suppress(click.ClickException):
            pod = query(*cluster.kubectl_argv("get", "pod", name, "--output=json"))
            for failure in failures([pod]):
                return failure.reason
            if pod["status"]["phase"] == "Succeeded":
                return ""
            if pod["status"]["phase"] == "Failed":
                return f"failed: {pod['status'].get('message')}"
    return f"did not finish within {POD_TIMEOUT:.0f} s"


def doctor(cluster: Cluster, mirror: Pod, *options: str) -> dict[str, Any]:
    """Return the report of `doctor` in a mirror's pod, which is empty if the mirror does not respond."""
    argv = [*cluster.kubectl_argv("exec", mirror["metadata"]["name"]), "--", RELEASE, "doctor", "--json"]
    done = subprocess.run([*argv, *options], capture_output=True, text=True, check=False)  # noqa: S603
    with suppress(ValueError):
        return dict(json.loads(done.stdout))
    return {}


def _pick(mapping: Mapping[str, Any], *keys: str) -> dict[str, Any]:
    return {key: mapping[key] for key in keys if key in mapping}
