"""Boots a node on which systemd starts the mirror and then k3s (docs/tasks/new-nodes.md#before-the-kubelet).

systemd runs as root's user manager, because as PID 1 it would change kernel settings of the host. The unit
is unmodified, and its ordering, readiness and sandbox work the same way.
"""

import json
import subprocess
from collections.abc import Sequence
from pathlib import Path

from kubelab.archives import read_archive
from kubelab.cluster import ROOT
from kubelab.machine import BIN, Machine
from kubelab.node import KubeNode
from lab.built import image_archive
from lab.process import BASE_PYTHON

LABEL = "spegel-gossip/systemd=true"
UNIT = "spegel-gossip.service"
PROGRAM = Path("/opt/spegel-gossip/bin/spegel-gossip")

_SHIPPED = ROOT / "deploy" / "systemd"
_UNITS = Path("/etc/lab-units")
_ENVIRONMENT = (
    *("HOME=/run/manager", "XDG_RUNTIME_DIR=/run/manager"),
    # Where a user manager creates a StateDirectory, depending on its version.
    *("XDG_CONFIG_HOME=/var/lib", "XDG_STATE_HOME=/var/lib"),
    # None of the host's units and generators may run.
    *(
        f"SYSTEMD_UNIT_PATH={_UNITS}",
        "SYSTEMD_GENERATOR_PATH=/none",
        "SYSTEMD_ENVIRONMENT_GENERATOR_PATH=/none",
    ),
)
_LAB_UNITS = {
    "basic.target": "[Unit]\n",
    "network-online.target": "[Unit]\n",
    "default.target": f"[Unit]\nWants={UNIT} k3s-agent.service\n",
    # With INVOCATION_ID, k3s would ask the system's manager for cgroups.
    "k3s-agent.service": (
        f"[Service]\nExecStart={BIN}/k3s agent\nDelegate=yes\n"
        "UnsetEnvironment=INVOCATION_ID XDG_RUNTIME_DIR\n"
        f"Environment=PATH={BIN}:/usr/sbin:/usr/bin:/sbin:/bin\n"
    ),
}


def install(node: KubeNode, *, key: str, seeds: Sequence[str]) -> None:
    """Power on an agent from `KubeCluster.prepare_nodes`, and install the units without starting them."""
    machine = node.machine
    machine.begin_boot()
    machine.wait_booted()
    _install_program(machine)
    config = (_SHIPPED / "config-k3s.toml").read_text()
    machine.write(Path("/etc/spegel-gossip/config.toml"), f"{config}seed = {json.dumps(seeds)}\n")
    machine.write(Path("/etc/spegel-gossip/key"), key)
    machine.path(Path("/etc/spegel-gossip/key")).chmod(0o600)
    machine.run("mkdir", "-p", "/var/lib/rancher/k3s/agent/containerd", str(node.runtime.hosts))
    machine.copy(_SHIPPED / UNIT, _UNITS / UNIT)
    for name, text in _LAB_UNITS.items():
        machine.write(_UNITS / name, text)


def start(node: KubeNode) -> None:
    machine = node.machine
    machine.run("mkdir", "-p", "/run/systemd/system", "/run/manager")
    # The sandbox of a unit that runs as root looks for these files where PID 1 creates them.
    machine.run("ln", "-s", "/run/manager/systemd/inaccessible", "/run/systemd/")
    # There is no journal, so both services write to the log that k3s has on other nodes.
    output = ("--log-target=console", "--default-standard-output=inherit", "--default-standard-error=inherit")
    machine.start("k3s", "env", *_ENVIRONMENT, "/lib/systemd/systemd", "--user", *output)


def unit_property(node: KubeNode, name: str) -> str:
    show = ("systemctl", "--user", "show", "--value", f"--property={name}", UNIT)
    return node.machine.run("env", *_ENVIRONMENT, *show).strip()


def _install_program(machine: Machine) -> None:
    """Create the virtual environment. Its packages come from the image, because pip has no network here."""
    top = PROGRAM.parents[1]
    machine.run(BASE_PYTHON, "-m", "venv", "--without-pip", str(top))
    site = machine.path(top / "lib/python3.15/site-packages")
    unpack = ["tar", "-xzC", site, "--strip-components=5", "usr/local/lib/python3.15/site-packages"]
    subprocess.run(unpack, input=read_archive(image_archive()).blobs[-1].head, check=True)
    machine.write(PROGRAM, f"#!{top}/bin/python\nfrom spegel_gossip.cli.main import main\n\nmain()\n")
    machine.path(PROGRAM).chmod(0o755)
