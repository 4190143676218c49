"""Asks the API server what it would make of an object, with a server-side dry run."""

import copy
import json
import re
import subprocess
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from installer import Manifest, Pod
from installer.cluster import Cluster
from kubectl_spegel_gossip.admission import OPT_OUT, admission_warnings
from kubectl_spegel_gossip.releases import Mirror
from spegel_gossip.cli.output import print_line

TEST_CONTAINER = "doctor"

NEEDS_EARLIER_OBJECT = re.compile(r'(serviceaccount|roles\S*|rolebindings\S*) "[^"]*" not found')

_PREAMBLE = re.compile(r'Error from server[^:]*: (error when \w+ "STDIN": )?(\S+ "[^"]*" is forbidden: )?')


@dataclass(frozen=True)
class AdmissionResult:
    manifest: dict[str, Any]
    """The object with the changes of admission. After a refusal, the object as it was sent."""

    refusal: str = ""


def submit(cluster: Cluster, manifest: Manifest, *, is_replaced: bool = False) -> AdmissionResult:
    """Try to create or replace an object in the cluster's namespace, without storing it."""
    sent = copy.deepcopy(dict(manifest))
    sent["metadata"].pop("namespace", None)
    if sent["kind"] == "Pod":
        sent["metadata"]["name"] += "-check"  # The pod of an earlier `helm test` may still have the name.
    done = _send(cluster, "replace" if is_replaced else "create", sent)
    if is_replaced and "(NotFound)" in done.stderr:
        done = _send(cluster, "create", sent)
    if sent["kind"] == "Pod" and NEEDS_EARLIER_OBJECT.search(done.stderr):
        sent["spec"]["serviceAccountName"] = "default"
        done = _send(cluster, "create", sent)
    if done.returncode == 0:
        return AdmissionResult(json.loads(done.stdout))
    if "(AlreadyExists)" in done.stderr:  # An object of the same name is noticed only after admission.
        return AdmissionResult(sent)
    lines = [line.strip() for line in done.stderr.splitlines() if not line.startswith("Warning: ")]
    return AdmissionResult(sent, _PREAMBLE.sub("", " ".join(filter(None, lines))))


def _send(cluster: Cluster, verb: str, manifest: Manifest) -> subprocess.CompletedProcess[str]:
    argv = cluster.kubectl_argv(verb, "--dry-run=server", "--validate=false", "--filename=-", "--output=json")
    return subprocess.run(argv, input=json.dumps(manifest), capture_output=True, text=True, check=False)  # noqa: S603


def helm_test_obstacle(test_pod: AdmissionResult) -> str:
    """Return why the pod of `helm test` would not finish, or ""."""
    if test_pod.refusal:
        return f"`helm test` cannot run, so the installer has a mirror run the checks: {test_pod.refusal}"
    containers = test_pod.manifest["spec"]["containers"]
    if sidecars := [one["name"] for one in containers if one["name"] != TEST_CONTAINER]:
        return (
            f"admission injects {', '.join(sidecars)} into the chart's hooks. Unless that sidecar exits, "
            f"`helm test` fails, and an uninstall cleans no node: {OPT_OUT}"
        )
    return ""


def print_admission_warnings(mirrors: Sequence[Pod], daemonset: dict[str, Any] | None) -> None:
    for warning in admission_warnings((Mirror(dict(pod)) for pod in mirrors), daemonset):
        print_line(f"warning: {warning.title}: {warning.summary}", err=True)
        print_line(f"  {warning.remedy}", err=True)
