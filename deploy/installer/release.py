"""The Helm release: its state, and rendering and writing it."""

from __future__ import annotations

import json
import os
import re
import shlex
import subprocess
from collections.abc import Sequence
from typing import Any

import click
import yaml

from installer import RELEASE, Pod, step
from installer.cluster import Cluster, query, run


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
        # The next run adopts the objects. `helm rollback` would restart pods, and could restore a former key.
        record = f"sh.helm.release.v1.{RELEASE}.v{release['version']}"
        remedy = cluster.kubectl_argv("delete", os.environ.get("HELM_DRIVER") or "secret", record)
    elif status == "uninstalled":
        return None
    else:
        argv = cluster.helm_argv("get", "values", RELEASE, "--output=json")
        return json.loads(run(*argv, remedy="check your kubeconfig", capture=True)) or {}
    raise click.ClickException(
        f"the release is {status}, so nothing was changed. If Helm is still at work, wait for it.\n"
        f"If it was interrupted, run this command, and then the installer again:\n  {shlex.join(remedy)}"
    )


def render_mirror(cluster: Cluster, chart: Sequence[str]) -> Pod:
    """Return the mirror's pod template, or raise all that is wrong with the values."""

    def render(*options: str) -> subprocess.CompletedProcess[str]:
        only = ("--show-only=templates/daemonset.yaml", "--set=cluster.key.existingSecret=any")
        argv = cluster.helm_argv("template", *chart, *only, *options)
        return subprocess.run(argv, capture_output=True, text=True, check=False)  # noqa: S603

    done = render()
    if done.returncode == 0:
        return dict(yaml.safe_load(done.stdout)["spec"]["template"])
    errors = [done.stderr]
    # A violation of the schema hides the chart's own advice.
    if "execution error" in (advice := render("--skip-schema-validation").stderr):
        errors.append(advice)
    noise = re.compile(r"^Error: (execution error at \S+ )?|^Use --debug.*", re.MULTILINE)
    problems = dict.fromkeys(noise.sub("", error).strip() for error in errors)
    raise click.ClickException("\n".join([*problems, "Correct the values; nothing was changed."]))


def write_release(cluster: Cluster, chart: Sequence[str]) -> None:
    """Install or upgrade the release. Ctrl-C does not reach Helm, which would leave the release pending."""
    argv = cluster.helm_argv("upgrade", "--install", *chart)
    with subprocess.Popen(argv, stdout=subprocess.DEVNULL, start_new_session=True) as helm:  # noqa: S603
        try:
            helm.wait()
        except KeyboardInterrupt:
            step("waiting for Helm to finish writing the release; press Ctrl-C again to stop it")
            helm.wait()
            raise
        finally:
            helm.terminate()
    if helm.returncode:
        raise click.ClickException("`helm upgrade` failed: fix the error above and run this again")
