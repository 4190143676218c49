"""The plugin as a process, with a fake kubectl. Its pods are one real mirror on loopback."""

import json
import shlex
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

from fakes.kube_objects import mirror_pod, node
from fakes.kubectl_server import serving_kubectl
from kubectl_spegel_gossip.main import run_cli
from lab.laptop import Laptop, Result
from lab.ports import free_ports
from lab.process import Process, wait_until
from spegel_gossip.diagnostics.admin.client import AdminError, admin_get

PLUGIN = Path(__file__).parents[3] / "plugin"
MIRROR_PROGRAM = "from spegel_gossip.cli.main import main; main()"


def write_program(path, *argv):
    path.write_text(f'#!/bin/sh\nexec {shlex.join([sys.executable, *argv])} "$@"\n')
    path.chmod(0o755)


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


class FakeCluster:
    def __init__(self, directory, state, port):
        self.directory, self.port = directory, port
        self.replace_command(MIRROR_PROGRAM)
        self._facts = {"environment": {"PATH": str(directory), "SPEGEL_GOSSIP_STATE_DIR": str(state)}}
        self._facts["pid_file"] = str(directory / "session.pid")
        self.set(pods=[mirror_pod(name, port=port) for name in ("n1", "n2")], nodes=[node("n1"), node("n2")])

    def set(self, **facts):
        self._facts |= facts
        (self.directory / "next.json").write_text(json.dumps(self._facts))
        (self.directory / "next.json").replace(self.directory / "cluster.json")

    def describe(self):
        return json.loads((self.directory / "cluster.json").read_text())

    def replace_command(self, source):
        """Make `spegel-gossip` in the pods run this Python source."""
        write_program(self.directory / "spegel-gossip", "-c", source)

    def laptop(self, entry_point="main"):
        environment = [
            f"PATH={self.directory}",
            f"FAKE_CLUSTER={self.directory}/cluster.json",
            f"PYTHONPATH={PLUGIN}",
            f"HOME={self.directory}",
            f"TMPDIR={self.directory}",
        ]
        source = f"from kubectl_spegel_gossip.main import {entry_point}; {entry_point}()"
        return Laptop(["env", "-i", "TERM=xterm", *environment, sys.executable, "-c", source])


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
