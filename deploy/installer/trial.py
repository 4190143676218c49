"""The first step of a first install: the mirror runs on one node, which must still pull images."""

import re
import shlex
from collections.abc import Mapping, Sequence

import click

from installer import RELEASE, Node, Pod, step
from installer.cluster import Cluster, run
from installer.pods import MIRROR_SELECTOR, Failure, doctor, run_pod
from installer.release import deletion_argv, earlier_revisions, render_mirror, values_of
from installer.rollout import roll_out
from installer.temporary import HOSTNAME_LABEL, TRIAL, markers_in
from kubectl_spegel_gossip.pod_checks import exclusion
from spegel_gossip.cli.output import print_line
from spegel_gossip.util.findings import Check, Level

_BYPASSES = {(Check.PAUSE, Level.WARN), (Check.HOSTS_READ, Level.FAIL)}
"""The findings of a node whose pulls do not pass through the mirror."""

_NO_PROOF = {
    "level": Level.WARN,
    "summary": "not proven that it asks the mirror, because `doctor` did not run",
}

_PULL = {"args": ["--version"], "imagePullPolicy": "Always"}
"""A container that starts only if the kubelet can pull the mirror's image, with its pull secrets."""

_AFTER_PULLING = {"CreateContainerError", "CreateContainerConfigError", "RunContainerError"}
_AFTER_RESOLVING = re.compile(r'((?!unpack image).)*unpack image "[^"]*": (?!failed to resolve )')
"""containerd's error for a pull that failed after the image's name was resolved."""


def trial_node(nodes: Sequence[Node], mirror: Pod) -> Node | None:
    """Return the last of `nodes` that will get a mirror, preferring one without taints."""
    admitted = [
        node
        for node in reversed(nodes)
        if HOSTNAME_LABEL in node["metadata"]["labels"] and not exclusion(dict(node), mirror["spec"])
    ]
    return min(admitted, key=lambda node: bool(node["spec"].get("taints")), default=None)


def confinement(node: Node, mirror: Pod, *, is_only_node: bool) -> list[str]:
    """Return the options that confine the release to a node."""
    if HOSTNAME_LABEL in mirror["spec"]["nodeSelector"]:
        return []
    label = HOSTNAME_LABEL.replace(".", r"\.")
    hostname = node["metadata"]["labels"][HOSTNAME_LABEL]
    keys = [f"cleanup.nodeSelector.{label}", f"daemonsetAnnotations.{TRIAL}"]
    if not is_only_node:  # Removing this selector later replaces the pod.
        keys.append(f"nodeSelector.{label}")
    return [f"--set-string={key}={hostname}" for key in keys]


def try_on_one_node(cluster: Cluster, chart: Sequence[str], node: Node, timeout: float) -> None:
    """Install a confined chart, and raise the reason if the other nodes must not follow.

    A mirror that breaks the node's pulls is uninstalled. One that they bypass stays, for the next run to try.
    """
    name = node["metadata"]["name"]
    mirror = render_mirror(cluster, chart)
    step(f"trying the mirror on {name} first")
    # After an interrupted trial, the mirror may already be the reason for which pulls fail.
    error_before = None if cluster.items("pods", MIRROR_SELECTOR) else run_pod(cluster, mirror, name, _PULL)
    roll_out(cluster, [*chart, f"--description=Trial on {name} only"], timeout)
    findings = _examine(cluster, name)
    proof = next((one for one in findings if one["check"] == Check.PULL), _NO_PROOF)
    if proof["level"] == Level.FAIL:
        problem = proof["summary"]
    elif bypass := next((one for one in findings if (one["check"], one["level"]) in _BYPASSES), None):
        raise click.ClickException(_explain_bypass(cluster, name, bypass))
    elif error_before:
        step(f"not proven that {name} pulls images: even without the mirror, a test pod {error_before}")
        return
    elif error := run_pod(cluster, mirror, name, _PULL):
        if error.is_refused:
            step(f"not proven that {name} pulls images: a test pod {error}")
            return
        if error.failure and _was_resolved(error.failure):
            step(f"{name} still resolves image names; for another reason than the mirror, a test pod {error}")
            return
        problem = f"a test pod {error}"
    else:
        step(f"{name} still pulls images: {proof['summary']}")
        return
    step(f"pulls fail on {name}, so the mirror is being removed")
    remedy = f"{problem}. Restore {name} as in docs/tasks/uninstall.md#uninstalling-without-helm"
    run(*cluster.helm_argv("uninstall", RELEASE), remedy=remedy, capture=True)
    error = run_pod(cluster, mirror, name, _PULL)
    outcome = f"a test pod still {error}" if error else "pulls work"
    raise click.ClickException(
        f"with the mirror, pulls failed on {name}: {problem}\n"
        f"The mirror is uninstalled, and {outcome}. No other node was changed. "
        "See docs/operations.md#pull."
    )


def _was_resolved(failure: Failure) -> bool:
    """Return whether a test pod's image name was resolved, which ends the mirror's part in that pull."""
    has_exited = not failure.waits_for
    return has_exited or failure.waits_for in _AFTER_PULLING or bool(_AFTER_RESOLVING.match(failure.message))


def forget_trials(cluster: Cluster) -> None:
    """Delete finished trials from Helm's history, because a rollback to one would reach a single node."""
    try:
        for revision in earlier_revisions(cluster):
            if markers_in(values_of(cluster, f"--revision={revision}")):
                remedy = f"do not roll back to revision {revision}"
                run(*deletion_argv(cluster, revision), remedy=remedy, capture=True)
    except click.ClickException as exc:
        print_line(f"warning: Helm's history may keep the trial on one node: {exc.message}", err=True)


def _examine(cluster: Cluster, node: str) -> list[Mapping[str, str]]:
    """Return the findings of `doctor --pull` on a node, which are none if no mirror responds there."""
    pods = cluster.items("pods", MIRROR_SELECTOR, f"--field-selector=spec.nodeName={node}")
    return [finding for pod in pods for finding in doctor(cluster, pod, "--pull").get("findings", [])]


def _explain_bypass(cluster: Cluster, node: str, finding: Mapping[str, str]) -> str:
    remedy = finding["remedy"]
    if finding["check"] == Check.PAUSE:
        remedy = shlex.join([*cluster.kubectl_argv("exec", f"daemonset/{RELEASE}"), "--", RELEASE, "resume"])
    return (
        f"the trial proves nothing, because pulls on {node} bypass the mirror: {finding['summary']}\n"
        f"No other node has the mirror yet. Do this, and then run the installer again:\n  {remedy}"
    )
