"""The cluster that `fakes.kubectl` serves. Its mirror pods all share one real mirror's state directory."""

import json
import shlex
import sys
from pathlib import Path

from fakes.kube_objects import mirror_pod, node
from lab.laptop import Laptop

PLUGIN = Path(__file__).parents[3] / "plugin"
MIRROR_PROGRAM = "from spegel_gossip.cli.main import main; main()"


def write_program(path, *argv):
    path.write_text(f'#!/bin/sh\nexec {shlex.join([sys.executable, *argv])} "$@"\n')
    path.chmod(0o755)


class FakeCluster:
    def __init__(self, directory, state, port):
        self.directory, self.port = directory, port
        self.replace_command(MIRROR_PROGRAM)
        self._facts = {"environment": {"PATH": str(directory), "SPEGEL_GOSSIP_STATE_DIR": str(state)}}
        self._facts["pid_file"] = str(directory / "session.pid")
        self.set(pods=[mirror_pod(name) for name in ("n1", "n2")], nodes=[node("n1"), node("n2")])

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
