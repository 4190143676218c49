"""Keeps Cilium's agent inside its machine.

The agent attaches programs to the root of its cgroup v2 mount, and removes others that it finds there. It
also changes settings of the whole kernel. Unconfined, it would do both to the host.
"""

from collections.abc import Sequence
from pathlib import Path

from kubelab.machine import Machine
from lab.cgroups import Cgroup

CGROUP_MOUNT = "/run/cilium/cgroupv2"
_BPF_MOUNT = "/sys/fs/bpf"
_SCRIPT = Path("/opt/kubelab/confine.sh")
_MASKED = ("/proc/sys/kernel/unprivileged_bpf_disabled", "/proc/sys/kernel/timer_migration")
_SYS_MODULE = 1 << 16

CONFINED = ("unshare", "--mount", "--propagation=slave", "sh", str(_SCRIPT))
"""Goes before a command on a machine that `prepare_confinement` has set up."""


class NotConfinedError(RuntimeError):
    """An agent could change the host, so it must not start."""


def prepare_confinement(machine: Machine, cgroup: Cgroup) -> None:
    """Give a machine that has just booted the agent's mounts."""
    if cgroup.unified is None:
        raise NotConfinedError("Cilium needs cgroup v2, at /sys/fs/cgroup or /sys/fs/cgroup/unified")
    machine.copy(Path(__file__).with_name(_SCRIPT.name), _SCRIPT)
    machine.run("mkdir", "-p", CGROUP_MOUNT)
    machine.run("mount", "-t", "cgroup2", "cgroup2", CGROUP_MOUNT)
    machine.run("mount", "-t", "bpf", "bpf", _BPF_MOUNT)


def check_confinement(machine: Machine, cgroup: Cgroup, wrapper: Sequence[str]) -> None:
    """Raise `NotConfinedError` unless a command behind `wrapper` stays in the machine. This only reads."""

    def ask(script: str) -> str:
        return machine.run(*wrapper, "sh", "-ec", script).strip()

    def is_same(inside: str, outside: Path) -> bool:
        status = outside.stat()
        return ask(f"stat -L -c %d:%i {inside}") == f"{status.st_dev}:{status.st_ino}"

    problems = []
    if cgroup.unified is None or not is_same(CGROUP_MOUNT, cgroup.unified):
        problems.append(f"{CGROUP_MOUNT} is not the machine's own cgroup")
    if not is_same("/proc/self/ns/net", Path("/run/netns", machine.namespace.name)):
        problems.append("the network is not the machine's own")
    if ask(f"stat -f -c %T {_BPF_MOUNT}") != "bpf_fs" or is_same(_BPF_MOUNT, Path(_BPF_MOUNT)):
        problems.append(f"{_BPF_MOUNT} is not the machine's own")
    problems += [f"{one} is not masked" for one in _MASKED if ask(f"stat -f -c %T {one}") == "proc"]
    writable = ask("find /proc/sys/kernel/printk /sys/kernel -maxdepth 0 -writable")
    problems += [f"{one} is writable" for one in writable.split()]
    if int(ask("grep CapEff /proc/self/status").split()[1], 16) & _SYS_MODULE:
        problems.append("kernel modules can be loaded")
    if problems:
        raise NotConfinedError(f"refusing to start Cilium on {machine.name}: {'; '.join(problems)}")
