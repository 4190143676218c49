"""The installer with a user's preferences, login and edits. tests/kube has them with the real programs."""

import json
import os
import subprocess
import sys

import click
import pytest

from installer import ROOT
from installer.cluster import Cluster
from installer.release import write_release

MIRROR = '.spec.template.spec.containers[name="mirror"]'
CONFLICTS = f"""\
level=WARN msg="upgrade failed" error="conflict occurred while applying object images/m apps/v1, \
Kind=DaemonSet: Apply failed with 1 conflict: conflict with \\"kubectl-set\\" using apps/v1: .spec.other"
Error: UPGRADE FAILED: conflict occurred while applying object images/m apps/v1, Kind=DaemonSet: \
Apply failed with 2 conflicts: conflicts with "kubectl-edit" using apps/v1:
- {MIRROR}.args
conflicts with "kubectl-set" using apps/v1:
- {MIRROR}.resources.limits.memory && conflict occurred while applying object images/key /v1, Kind=Secret: \
Apply failed with 1 conflict: conflict with "kubectl-patch" using v1: .data.key
"""
"""As Helm 4.2 words them."""


@pytest.fixture
def program(tmp_path, monkeypatch):
    """Return a function that puts a shell script into PATH."""
    monkeypatch.setenv("PATH", str(tmp_path), prepend=":")

    def write(name, script):
        (tmp_path / name).write_text(f"#!/bin/sh\n{script}\n")
        (tmp_path / name).chmod(0o755)

    return write


def test_only_the_login_follows_the_users_preferences_and_it_has_no_time_limit(program, tmp_path):
    config = {
        "contexts": [{"name": "staging"}],
        "clusters": [{"cluster": {"server": "https://staging.example"}}],
        "users": [{"user": {"exec": {"command": "log-in"}}}],
    }
    record = f'echo "$KUBERC,$HELM_KUBEAPISERVER,$HELM_DRIVER $*" >>{tmp_path}/calls'
    program(
        "kubectl",
        f"""[ $1 != config ] || exec echo '{json.dumps(config)}'
        {record}
        [ $1 != version ] || echo Open this page >&2
        echo '{{"items": []}}'""",
    )
    program("helm", f"{record}; exit 1")
    own = {"KUBERC": "mine", "HELM_KUBEAPISERVER": "https://other.example", "HELM_DRIVER": "configmap"}

    done = subprocess.run(
        [sys.executable, "-m", "installer", "registry.lab/mirror"],
        env=os.environ | own | {"PYTHONPATH": f"{ROOT}/deploy:{ROOT}/plugin"},
        capture_output=True,
        text=True,
        check=False,
    )

    login, *others = calls = (tmp_path / "calls").read_text().splitlines()
    assert "Open this page" in done.stderr
    assert login.startswith("mine,")
    assert [call.split()[:2] for call in others] == [["off,,configmap", "get"], ["off,,configmap", "status"]]
    assert not any("timeout" in call for call in calls)


def test_a_conflict_names_each_edit_and_how_to_keep_or_drop_it(program, tmp_path):
    (tmp_path / "error").write_text(CONFLICTS)
    program("helm", f"cat {tmp_path}/error >&2; exit 1")
    program("kubectl", """[ $2 = DaemonSet ] && echo '["512Mi"]'""")

    with pytest.raises(click.ClickException) as failure:
        write_release(Cluster("staging", "", "images"), [])

    _, *edits, last = (line.strip() for line in failure.value.message.splitlines())
    assert edits[::2] == [
        f"kubectl-edit changed {MIRROR}.args of DaemonSet m",
        f"kubectl-set changed {MIRROR}.resources.limits.memory of DaemonSet m",
        "kubectl-patch changed .data.key of Secret key",
    ]
    assert edits[3] == "to keep it, add --set resources.limits.memory=512Mi"
    assert "--force-conflicts" in last


@pytest.mark.parametrize("flags", ["--force", "--force-conflicts"], ids=["Helm 3", "Helm 4"])
def test_only_a_helm_that_has_conflicts_is_told_to_force_them(program, tmp_path, flags):
    program("helm", f'[ $2 = --help ] && echo {flags} || echo "$*" >{tmp_path}/call')

    write_release(Cluster("staging", "", "images", overwrites_edits=True), [])

    assert ("--force-conflicts" in (tmp_path / "call").read_text()) == (flags == "--force-conflicts")
