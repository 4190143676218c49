"""The installer's access to a cluster, through kubectl and helm."""

from __future__ import annotations

import json
import subprocess
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import click
import yaml

from spegel_gossip.cli.output import print_line

RELEASE = "spegel-gossip"
POD_SECURITY = "pod-security.kubernetes.io/enforce"
MIRROR_SELECTOR = (
    f"--selector=app.kubernetes.io/instance={RELEASE},"
    "app.kubernetes.io/component notin (cleanup,node,pull,wait,test)"
)

CONNECT_TIMEOUT = 15
"""Seconds to wait for the API server's first response."""

POLL_INTERVAL = 2.0
LOG_LINES = 10

POD_TIMEOUT = 180.0
"""Seconds for a pod that runs one command, including the pull of its image."""

CHECK_TIMEOUT = 45.0
"""Seconds to keep retrying a failed `helm test`.

New pods find their peers by DNS, which caches for up to 30 s.
"""

STARTING_REASONS = {"ContainerCreating", "PodInitializing"}
"""Any other reason for which a container waits is an error."""

Node = Mapping[str, Any]
Pod = Mapping[str, Any]


def step(text: str) -> None:
    """Announce the next step."""
    print_line(f"==> {text}")


def run(*argv: str | Path, remedy: str, capture: bool = False) -> str:
    """Run a command, and return its output if captured. Its errors go straight to the terminal."""
    done = subprocess.run(argv, stdout=subprocess.PIPE if capture else None, text=True, check=False)  # noqa: S603
    if done.returncode:
        raise click.ClickException(f"`{Path(argv[0]).name} {argv[1]}` failed: {remedy}")
    return done.stdout or ""


def query(*argv: str, stdin: str | None = None) -> dict[str, Any]:
    """Run a command that prints JSON. If it fails, raise only its last line, without kubectl's log lines."""
    done = subprocess.run(argv, input=stdin, capture_output=True, text=True, check=False)  # noqa: S603
    if done.returncode:
        raise click.ClickException(done.stderr.strip().rpartition("\n")[2].removeprefix("error: "))
    return dict(json.loads(done.stdout))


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


@dataclass(frozen=True)
class Cluster:
    """Runs kubectl and helm in one namespace and kubeconfig context.

    The context is passed explicitly, in case the user switches contexts during the build.
    """

    context: str
    server: str
    namespace: str

    @classmethod
    def from_kubeconfig(cls, context: str | None, namespace: str) -> Cluster:
        try:
            config = query(
                "kubectl", "config", "view", "--minify", "--output=json", f"--context={context or ''}"
            )
        except click.ClickException as exc:
            raise click.ClickException(
                f"cannot choose a cluster ({exc.message}): set KUBECONFIG, or give --context with a name "
                "from `kubectl config get-contexts`"
            ) from exc
        return cls(config["contexts"][0]["name"], config["clusters"][0]["cluster"]["server"], namespace)

    def __str__(self) -> str:
        return f"context {self.context} (cluster {self.server})"

    def nodes(self) -> list[Node]:
        try:
            query(*self._kubectl("get", "--raw=/version", f"--request-timeout={CONNECT_TIMEOUT}s"))
            return self._items("nodes")
        except click.ClickException as exc:
            raise click.ClickException(
                f"cannot list the nodes of {self}: {exc.message}\n"
                "Nothing was changed. To use another cluster, give --context."
            ) from exc

    def _items(self, *arguments: str) -> list[Any]:
        return list(query(*self._kubectl("get", *arguments, "--output=json"))["items"])

    def _kubectl(self, *arguments: str) -> list[str]:
        return ["kubectl", *arguments, f"--context={self.context}", f"--namespace={self.namespace}"]

    def kubectl(self, *arguments: str, remedy: str = "check your kubeconfig", capture: bool = True) -> str:
        return run(*self._kubectl(*arguments), remedy=remedy, capture=capture)

    def helm(self, *arguments: str, remedy: str = "check your kubeconfig", capture: bool = True) -> str:
        target = (f"--kube-context={self.context}", f"--namespace={self.namespace}")
        return run("helm", *arguments, *target, remedy=remedy, capture=capture)

    def installed_values(self) -> dict[str, Any] | None:
        """Return the values of the release, or None if there is no release."""
        if not self.helm("list", "--short", "--deployed", "--failed", f"--filter=^{RELEASE}$").strip():
            return None
        return json.loads(self.helm("get", "values", RELEASE, "--output=json")) or {}

    def prepare_namespace(self) -> None:
        """Create the namespace, and label it to admit privileged pods.

        A namespace that is shared or already has a Pod Security level is not labelled.
        """
        found = self.kubectl("get", "namespace", self.namespace, "--ignore-not-found", "--output=json")
        if not found:
            self.kubectl("create", "namespace", self.namespace)
        elif self.namespace != RELEASE or POD_SECURITY in json.loads(found)["metadata"]["labels"]:
            return
        self.kubectl("label", "namespace", self.namespace, f"{POD_SECURITY}=privileged", capture=False)

    def render_mirror(self, chart: Sequence[str]) -> Pod:
        """Return the mirror's pod template."""
        only = ("--show-only=templates/daemonset.yaml", "--set=cluster.key.existingSecret=any")
        rendered = self.helm("template", *chart, *only, remedy="correct the values; nothing was changed")
        return dict(yaml.safe_load(rendered)["spec"]["template"])

    def upgrade(self, chart: Sequence[str], timeout: float) -> None:
        """Install or upgrade the chart, and wait until the mirror runs on every node."""
        old = self._items("pods", MIRROR_SELECTOR)
        self.helm("upgrade", "--install", *chart, remedy="fix the error above and run this again")
        # The cause may have been fixed, but the kubelet waits up to five minutes before it tries again.
        if failed := {failure.pod for failure in failures(old)}:
            self.kubectl("delete", "pod", *failed, "--ignore-not-found", "--wait=false")
        old_names = {pod["metadata"]["name"] for pod in old}
        warned: set[str] = set()
        restored: set[str] = set()
        argv = self._kubectl("rollout", "status", "daemonset", MIRROR_SELECTOR, f"--timeout={timeout:.0f}s")
        with subprocess.Popen(argv) as rollout:  # noqa: S603
            try:
                while not has_ended(rollout, POLL_INTERVAL):
                    self._inspect_rollout(old_names, warned, restored)
            finally:
                rollout.terminate()
        if rollout.returncode:
            self.kubectl("get", "pods", MIRROR_SELECTOR, "--output=wide", capture=False)
            raise click.ClickException(
                "the rollout did not finish: check the pods above that are not ready, and run this again "
                "(docs/installation.md#troubleshooting)"
            )

    def _inspect_rollout(self, old_names: set[str], warned: set[str], restored: set[str]) -> None:
        """Raise the error of a new pod that fails, and print once why a pod is not created or started."""
        try:
            pods = self._items("pods", MIRROR_SELECTOR)
            owners = self._items("daemonsets", MIRROR_SELECTOR)
            events = self._items("events", "--field-selector=type=Warning")
        except click.ClickException:
            return  # `kubectl rollout status` reports a lasting outage.
        new = [pod for pod in pods if pod["metadata"]["name"] not in old_names]
        watched = {one["metadata"]["uid"] for one in [*new, *owners]}
        for event in events:
            reason = event.get("reason", "")
            is_about_rollout = event["involvedObject"].get("uid") in watched
            if is_about_rollout and reason.startswith("Failed") and reason not in warned:
                warned.add(reason)
                print_line(f"warning: {event['involvedObject']['name']}: {event.get('message')}", err=True)
        for pod in new:
            if (failure := next(failures([pod]), None)) is None:
                continue
            if not failure.is_pull_error or failure.node in restored or not self._restore_hosts(pod):
                raise click.ClickException(self._explain([failure, *failures(new)]))
            restored.add(failure.node)
            old_names.add(failure.pod)
            self.kubectl("delete", "pod", failure.pod, "--ignore-not-found", "--wait=false")

    def _restore_hosts(self, pod: Pod) -> bool:
        """Remove an earlier release's entries from the hosts.toml files on a pod's node, if possible.

        A mirror that crashed leaves them behind, and on k3s those of releases before 0.6.0 break every pull.
        The node cannot pull the image that would repair them, so this uses one that it has run before.
        """
        node, mirror = pod["spec"]["nodeName"], pod["spec"]["containers"][0]
        if "--write-hosts" not in mirror["args"]:
            return False
        revisions = self._items("controllerrevisions", MIRROR_SELECTOR)
        revisions.sort(key=lambda revision: -revision["revision"])
        images = [one["data"]["spec"]["template"]["spec"]["containers"][0]["image"] for one in revisions]
        container = {
            "args": ["hosts", "remove", *(one for one in mirror["args"] if one.startswith("--hosts-dir="))],
            "imagePullPolicy": "Never",
            "volumeMounts": [one for one in mirror["volumeMounts"] if one["name"].startswith("hosts")],
        }
        for image in dict.fromkeys(images):
            if image != mirror["image"] and not self.run_pod(pod, node, container | {"image": image}):
                step(f"{node} could not pull the image: restored its hosts.toml, and trying again")
                return True
        return False

    def run_pod(self, mirror: Pod, node: str, container: Mapping[str, Any]) -> str:
        """Run one container on a node, with the mirror's image and privileges. Return its error, or ""."""
        spec, mounted = mirror["spec"], {mount["name"] for mount in container.get("volumeMounts", [])}
        inherited = _pick(spec["containers"][0], "image", "securityContext", "terminationMessagePolicy")
        manifest = {
            "apiVersion": "v1",
            "kind": "Pod",
            "metadata": {"generateName": f"{RELEASE}-install-"},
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
            pod = query(*self._kubectl("create", "--filename=-", "--output=json"), stdin=json.dumps(manifest))
        except click.ClickException as exc:
            return f"cannot be created: {exc.message}"
        try:
            return self._wait_for_pod(pod["metadata"]["name"])
        finally:
            self.kubectl("delete", "pod", pod["metadata"]["name"], "--ignore-not-found", "--wait=false")

    def _wait_for_pod(self, name: str) -> str:
        deadline = time.monotonic() + POD_TIMEOUT
        while time.monotonic() < deadline:
            time.sleep(POLL_INTERVAL)  # noqa: TID251 - the installer has no event loop
            with suppress(click.ClickException):
                pod = query(*self._kubectl("get", "pod", name, "--output=json"))
                for failure in failures([pod]):
                    return failure.reason
                if pod["status"]["phase"] == "Succeeded":
                    return ""
                if pod["status"]["phase"] == "Failed":
                    return f"failed: {pod['status'].get('message')}"
        return f"did not finish within {POD_TIMEOUT:.0f} s"

    def prove_pulls(self, node: str) -> Mapping[str, str]:
        """Return the result of `doctor --pull` on a node, which is empty if no mirror responds there."""
        for pod in self._items("pods", MIRROR_SELECTOR, f"--field-selector=spec.nodeName={node}"):
            argv = [
                *self._kubectl("exec", pod["metadata"]["name"]),
                "--",
                RELEASE,
                "doctor",
                "--pull",
                "--json",
            ]
            # The exit code also reflects the other checks.
            done = subprocess.run(argv, capture_output=True, text=True, check=False)  # noqa: S603
            with suppress(ValueError, StopIteration):
                return next(one for one in json.loads(done.stdout)["findings"] if one["check"] == "pull")
        return {}

    def _explain(self, found: Sequence[Failure]) -> str:
        first = found[0]
        others = len({failure.pod for failure in found}) - 1
        where = first.node + (f" (failures on other nodes: {others})" if others else "")
        lines = [f"container {first.container} on {where} {first.reason}"]
        uninstall = f"helm uninstall {RELEASE} --kube-context {self.context} --namespace {self.namespace}"
        lines.append(f"Fix this and run the installer again, or back out with: {uninstall}")
        if not first.has_run:
            lines.append(
                "If the mirror has never run in this cluster, add --no-hooks: there is nothing to undo."
            )
        return "\n".join(lines)

    def check(self) -> None:
        """Run `helm test` until it passes or the timeout expires, and print the last report."""
        argv = ["helm", "test", RELEASE, f"--kube-context={self.context}", f"--namespace={self.namespace}"]
        deadline = time.monotonic() + CHECK_TIMEOUT
        while True:
            done = subprocess.run(argv, capture_output=True, text=True, check=False)  # noqa: S603
            if done.returncode == 0 or time.monotonic() > deadline:
                break
        sys.stderr.write(done.stderr)
        pod = f"--selector=app.kubernetes.io/instance={RELEASE},app.kubernetes.io/component=test"
        self.kubectl("logs", pod, "--tail=-1", remedy="check the test pod's events", capture=False)
        self.kubectl("delete", "pod", pod)
        if done.returncode:
            raise click.ClickException(
                "the chart is installed, but a check failed: fix it and run this again"
            )


def _pick(mapping: Mapping[str, Any], *keys: str) -> dict[str, Any]:
    return {key: mapping[key] for key in keys if key in mapping}


def has_ended(process: subprocess.Popen[bytes], timeout: float) -> bool:
    with suppress(subprocess.TimeoutExpired):
        process.wait(timeout)
    return process.returncode is not None
