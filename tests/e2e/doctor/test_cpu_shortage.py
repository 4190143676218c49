"""A busy program takes the CPU from a real mirror, while that mirror passes a layer on to containerd."""

import json
import os
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import pytest

from lab import images, kubelet
from lab.cgroups import Cgroup, cgroup_of
from lab.process import Process, wait_until

pytestmark = pytest.mark.matrix

NODES = 2
NICENESS = 17
"""Beside a busy loop, the mirror then gets 2 % of the time of one CPU."""


def schedule(pid, niceness, cpus):
    for thread in Path(f"/proc/{pid}/task").iterdir():
        with suppress(ProcessLookupError):
            os.setpriority(os.PRIO_PROCESS, int(thread.name), niceness)
            os.sched_setaffinity(int(thread.name), cpus)


@contextmanager
def beside_a_busy_loop(lab, pid):
    """Priorities count only within a cgroup, so the two programs share one."""
    cpus, home = os.sched_getaffinity(0), cgroup_of(pid, "cpu")
    group = Cgroup(f"{lab.network.prefix}-busy")
    with ExitStack() as stack:
        stack.callback(group.delete)
        loop = Process(group.argv("sh", "-c", "ulimit -t 60; while :; do :; done"), log=Path(os.devnull))
        stack.callback(loop.kill)
        stack.callback((home / "cgroup.procs").write_text, str(pid))
        stack.callback(schedule, pid, 0, cpus)
        (group.path("cpu") / "cgroup.procs").write_text(str(pid))
        schedule(loop.pid, 0, {min(cpus)})
        schedule(pid, NICENESS, {min(cpus)})
        yield


def seconds_without_a_cpu(pid):
    return int(Path(f"/proc/{pid}/schedstat").read_text().split()[1]) / 1e9


def test_doctor_names_the_wait_for_a_cpu(lab):
    holder, node = lab.nodes
    kubelet.enable_cri(lab.nodes)
    name = lab.registry.push(images.image(18850, [100_000_000]), "team/starved", "v1")
    assert kubelet.pull(holder, name).error == ""
    lab.start_nodes()
    node.wait_holders(name, holder.name)
    holder.namespace.limit_bandwidth(40)
    pid = node.process.pid

    with kubelet.pulling(node, name) as pull:
        wait_until(lambda: node.pull_record(name).get("peers", 0) > 1_000_000, what="bytes from the holder")
        with beside_a_busy_loop(lab, pid):
            enough = seconds_without_a_cpu(pid) + 14
            wait_until(lambda: seconds_without_a_cpu(pid) > enough, what="the mirror to wait for a CPU")
        holder.namespace.lift_bandwidth_limit()
        pull.result()
    node.wait_pull(name)

    findings = json.loads(node.doctor(name, "--json")[1])["findings"]
    assert [one["image_cause"]["code"] for one in findings if "image_cause" in one] == ["slow-cpu"]
    assert "the mirror waits for a CPU" in [one["cause"] for one in findings]
