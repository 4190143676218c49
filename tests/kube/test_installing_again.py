"""The installer can be run again after any interruption. The tests share one release, in this order."""

import json
import os
import signal
import subprocess
from contextlib import contextmanager, suppress

import pytest

from kube.documents import command
from kube.release import IMAGE, NAME, NAMESPACE, Release
from kubelab.cluster import holds_yet
from lab.process import CommandError, wait_until

pytestmark = [pytest.mark.matrix, pytest.mark.timeout(1200)]

INSTALL = command("README.md", "scripts/install")


@pytest.fixture(scope="module")
def cluster(new_cluster):
    with new_cluster(nodes=1) as cluster:
        yield cluster


@contextmanager
def job(cluster, script):
    """Start a command in its own process group, as a terminal's shell does, and kill it afterwards."""
    argv = cluster.shell_argv(f"exec env {script} 2>&1")
    with subprocess.Popen(argv, stdout=subprocess.PIPE, text=True, process_group=0) as process:
        try:
            yield process
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)


def press_ctrl_c(cluster, after):
    with job(cluster, INSTALL) as process:
        output = ""
        while after not in output and (line := process.stdout.readline()):
            output += line
        os.killpg(process.pid, signal.SIGINT)
        output += process.stdout.read()
    assert after in output, output
    assert "Aborted!" in output, output


def record(cluster):
    return json.loads(cluster.helm("status", NAME, "-n", NAMESPACE, "-o", "json"))


def kill_helm_and_follow_the_advice(cluster, arguments, status):
    def has_status():
        return record(cluster)["info"]["status"] == status

    with job(cluster, f"helm {arguments} -n {NAMESPACE}"):
        wait_until(lambda: holds_yet(has_status), what=f"the release to be {status}")
    with pytest.raises(CommandError, match=f"the release is {status}") as refusal:
        cluster.shell(INSTALL)
    cluster.shell(refusal.value.output.partition("the installer again:\n")[2].splitlines()[0])


def test_an_install_that_is_interrupted_at_each_step_ends_with_one_rollout(cluster, tmp_path):
    press_ctrl_c(cluster, after="pushing")
    press_ctrl_c(cluster, after="trying the mirror")
    helm = tmp_path / "helm"
    helm.write_text(
        f'#!/bin/sh\n[ $1 != upgrade ] || (sleep 0.3; kill -INT -$PPID)\nexec {cluster.program("helm")} "$@"'
    )
    helm.chmod(0o755)
    with job(cluster, f'PATH="{tmp_path}:$PATH" {INSTALL}') as process:
        assert "waiting for Helm" in process.stdout.read()
    assert record(cluster)["info"]["status"] == "deployed"
    press_ctrl_c(cluster, after="mirrors are up to date")
    press_ctrl_c(cluster, after="checking the cluster")

    assert "spegel-gossip is installed" in cluster.shell(INSTALL)
    assert len(cluster.get("controllerrevisions", "-n", NAMESPACE)["items"]) == 1
    assert len(cluster.get("pods", "-n", NAMESPACE)["items"]) == 1


def test_an_upgrade_passes_a_killed_helm_and_a_dead_node_and_keeps_the_users_hints(cluster):
    release, (dead,) = Release(cluster, IMAGE), cluster.add_nodes()
    release.wait_ready(2)
    dead.machine.power_off()
    cluster.wait_node(dead, is_ready=False)
    upgrade = f"upgrade {NAME} deploy/chart --reuse-values --set 'discovery.seedHints={{{dead.address}}}'"
    cluster.shell(f"helm {upgrade} -n {NAMESPACE}")
    kill_helm_and_follow_the_advice(cluster, f"{upgrade} --wait", "pending-upgrade")

    output = cluster.shell(f"{INSTALL} --set podLabels.new=yes")

    assert "1 of 2 mirrors are up to date" in output
    assert release.pods()["n1"]["metadata"]["labels"]["new"] == "yes"
    assert record(cluster)["config"]["discovery"]["seedHints"] == [dead.address]


def test_a_first_install_passes_a_killed_uninstall_a_killed_install_and_a_dead_node(cluster):
    kill_helm_and_follow_the_advice(cluster, f"uninstall {NAME}", "uninstalling")
    never_ready = f"install {NAME} deploy/chart --wait --set image.pullPolicy=Never"
    kill_helm_and_follow_the_advice(cluster, never_ready, "pending-install")

    assert "spegel-gossip is installed" in cluster.shell(INSTALL)
