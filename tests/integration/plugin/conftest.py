"""The plugin as a process, with a fake kubectl. Its pods are one real mirror on loopback."""

import sys
from types import SimpleNamespace

import pytest

from fakes.kube_cluster import MIRROR_PROGRAM, FakeCluster
from fakes.kubectl_server import serving_kubectl
from kubectl_spegel_gossip.main import run_cli
from lab.laptop import Result
from lab.ports import free_ports
from lab.process import Process, wait_until
from spegel_gossip.diagnostics.admin.client import AdminError, admin_get


@pytest.fixture(scope="session")
def real_mirror(tmp_path_factory):
    """The state directory and the status port of a running mirror called n1."""
    state, ports = tmp_path_factory.mktemp("mirror"), free_ports(3)
    listeners = [
        f"--{name}-listen=127.0.0.1:{port}"
        for name, port in zip(("status", "peer", "registry"), ports, strict=True)
    ]
    flags = [
        "--node-name=n1",
        "--store=layout",
        f"--state-dir={state}",
        "--plaintext",
        "--advertise-address=127.0.0.1",
    ]
    process = Process([sys.executable, "-c", MIRROR_PROGRAM, "run", *flags, *listeners], log=state / "log")

    def is_ready():
        try:
            return admin_get(state / "admin.sock", "/status")["ready"]
        except AdminError:
            return False

    wait_until(is_ready, what="the mirror", logs=[process.log], still_possible=process.is_running)
    yield state, ports[0]
    process.kill()


@pytest.fixture
def cluster(tmp_path, real_mirror):
    cluster = FakeCluster(tmp_path, *real_mirror)
    with serving_kubectl(tmp_path / "kubectl", cluster.describe):
        yield cluster


@pytest.fixture
def laptop(cluster):
    return cluster.laptop()


@pytest.fixture
def plugin(cluster, monkeypatch, capfd):
    """Runs the plugin in this process, which is quicker than `laptop` but has no terminal and no signals."""
    monkeypatch.setenv("PATH", str(cluster.directory))
    monkeypatch.setenv("HOME", str(cluster.directory))
    monkeypatch.setenv("FAKE_CLUSTER", str(cluster.directory / "cluster.json"))
    return SimpleNamespace(run=lambda *arguments: Result(run_cli(arguments), *capfd.readouterr(), screen=""))
