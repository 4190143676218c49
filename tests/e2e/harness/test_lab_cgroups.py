"""Tests the labs' cgroups on this host. tests/guest repeats this file on cgroup v2, also in a container."""

import os
import shutil
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

from kubelab.machine import BIN, Machine
from lab.absent import not_run
from lab.cgroups import Cgroup, is_version_2
from lab.network import Network
from lab.process import CommandError
from lab.sickness import no_new_threads

START_THREADS = """
import sys, threading
for _ in sys.stdin:
    try:
        threading.Thread().start()
        print("started", flush=True)
    except RuntimeError:
        print("refused", flush=True)
"""


@pytest.fixture(autouse=True)
def _root():
    if os.geteuid() != 0:
        not_run("cgroups need root")


def test_a_process_gets_no_new_threads_until_the_fault_ends():
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen([sys.executable, "-c", START_THREADS], text=True, **pipes) as process:

        def start_thread():
            print(file=process.stdin, flush=True)
            return process.stdout.readline().strip()

        with no_new_threads(process.pid):
            assert start_thread() == "refused"
        assert start_thread() == "started"


def test_a_machine_can_limit_its_programs_after_each_boot_and_leaves_no_cgroup(tmp_path):
    # An init that needs no compiler. A machine has booted once its first process is a program named pause.
    (init := tmp_path / "init").write_text("#!/bin/sh\nexec /opt/pause infinity\n")
    init.chmod(0o755)
    pod = "/sys/fs/cgroup/pod" if is_version_2() else "/sys/fs/cgroup/pids/pod"
    with Network() as network, ExitStack() as stack:
        stack.callback(Cgroup(network.prefix).delete)
        cgroup = Cgroup(f"{network.prefix}/n1")
        machine = Machine("n1", network.add("n1", 11, open_ports=[]), tmp_path, cgroup)
        stack.callback(machine.delete)
        machine.prepare({BIN / "pause": init, Path("/opt/pause"): Path(shutil.which("sleep"))})

        for _ in range(2):
            machine.begin_boot()
            machine.wait_booted()
            machine.run("sh", "-ec", f"mkdir {pod}; echo 1 >{pod}/pids.max")

            assert (cgroup.path("pids") / "pod/pids.max").read_text() == "1\n"
            with pytest.raises(CommandError, match="fork"):
                machine.run("sh", "-ec", f"echo $$ >{pod}/cgroup.procs; true & wait")
            machine.power_off()

    assert not cgroup.path("pids").parent.exists()
