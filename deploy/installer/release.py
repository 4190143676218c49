"""The Helm release: its state, and rendering and writing it."""

import json
import os
import re
import shlex
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import click
import yaml

from installer import RELEASE, Manifest, Pod, step
from installer.cluster import Cluster, query, run
from installer.conflicts import explain_conflicts


def installed_values(cluster: Cluster) -> dict[str, Any] | None:
    """Return the values of the release, or None if there is no release.

    Helm's record of an interrupted operation looks like that of a running one, so the user has to decide.
    """
    try:
        release = query(*cluster.helm_argv("status", RELEASE, "--output=json"))
    except click.ClickException as exc:
        if "release: not found" in exc.message:
            return None
        raise
    status = release["info"]["status"]
    if status == "uninstalling":
        remedy = cluster.helm_argv("uninstall", RELEASE)
    elif status.startswith("pending"):
        # The next run adopts the objects. `helm rollback` would restart pods.
        remedy = deletion_argv(cluster, release["version"])
    elif status == "uninstalled":
        return None
    else:
        return values_of(cluster)
    raise click.ClickException(
        f"the release is {status}, so nothing was changed. If Helm is still at work, wait for it.\n"
        f"If it was interrupted, run this command, and then the installer again:\n  {shlex.join(remedy)}"
    )


def values_of(cluster: Cluster, *options: str) -> dict[str, Any]:
    argv = cluster.helm_argv("get", "values", RELEASE, "--output=json", *options)
    return json.loads(run(*argv, remedy="check your kubeconfig", capture=True)) or {}


def earlier_revisions(cluster: Cluster) -> list[int]:
    argv = cluster.helm_argv("history", RELEASE, "--output=json")
    history = json.loads(run(*argv, remedy="check your kubeconfig", capture=True))
    return sorted(one["revision"] for one in history)[:-1]


def deletion_argv(cluster: Cluster, revision: int) -> list[str]:
    """Return the command that deletes Helm's record of a revision, for which Helm has none."""
    record = f"sh.helm.release.v1.{RELEASE}.v{revision}"
    records = replace(cluster, namespace=cluster.release_namespace or cluster.namespace)
    return records.kubectl_argv("delete", os.environ.get("HELM_DRIVER") or "secret", record)


def render_mirror(cluster: Cluster, chart: Sequence[str]) -> Pod:
    """Return the mirror's pod template, or raise all that is wrong with the values."""
    return mirror_of(render_release(cluster, chart))


def mirror_of(release: Sequence[Manifest]) -> Pod:
    return dict(daemonset_of(release)["spec"]["template"])


def daemonset_of(release: Sequence[Manifest]) -> Manifest:
    return next(one for one in release if one["kind"] == "DaemonSet")


def render_release(cluster: Cluster, chart: Sequence[str]) -> list[Manifest]:
    """Return the chart's objects without its hooks, or raise all that is wrong with the values."""

    def render(*options: str) -> subprocess.CompletedProcess[str]:
        only = ("--no-hooks", "--set=cluster.key.existingSecret=any")
        argv = cluster.helm_argv("template", *chart, *only, *options)
        return subprocess.run(argv, capture_output=True, text=True, check=False)  # noqa: S603

    done = render()
    if done.returncode == 0:
        return [one for one in yaml.safe_load_all(done.stdout) if one]
    errors = [done.stderr]
    # A violation of the schema hides the chart's own advice.
    if "execution error" in (advice := render("--skip-schema-validation").stderr):
        errors.append(advice)
    noise = re.compile(r"^Error: (execution error at \S+ )?|^Use --debug.*", re.MULTILINE)
    problems = dict.fromkeys(noise.sub("", error).strip() for error in errors)
    raise click.ClickException("\n".join([*problems, "Correct the values; nothing was changed."]))


def write_release(cluster: Cluster, chart: Sequence[str]) -> None:
    """Install or upgrade the release. Ctrl-C does not reach Helm, which would leave the release pending."""
    argv = cluster.helm_argv("upgrade", "--install", *chart, *_force_conflicts(cluster))
    with (
        tempfile.TemporaryFile("w+") as errors,
        subprocess.Popen(argv, stdout=subprocess.DEVNULL, stderr=errors, start_new_session=True) as helm,  # noqa: S603
    ):
        try:
            helm.wait()
        except KeyboardInterrupt:
            step("waiting for Helm to finish writing the release; press Ctrl-C again to stop it")
            helm.wait()
            raise
        finally:
            helm.terminate()
            errors.seek(0)
            sys.stderr.write(error := errors.read())
    if helm.returncode:
        remedy = explain_conflicts(cluster, error) or "fix the error above and run this again"
        raise click.ClickException(f"`helm upgrade` failed: {remedy}")


def _force_conflicts(cluster: Cluster) -> list[str]:
    # Helm 3 has no such flag, because it always overwrites.
    flag = "--force-conflicts"
    if cluster.overwrites_edits and flag in run(
        "helm", "upgrade", "--help", remedy="check Helm", capture=True
    ):
        return [flag]
    return []
