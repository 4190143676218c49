"""Reads from the kernel how long the mirror has waited for a CPU, and how long its limit has throttled it."""

import os
from functools import lru_cache
from pathlib import Path
from typing import Final

from spegel_gossip.swarm.contention import CpuDelay
from spegel_gossip.util.paths import exists, is_dir

MAX_FILE_BYTES: Final = 4_096

_THROTTLED_UNITS: Final = {"throttled_usec": 1e-6, "throttled_time": 1e-9}
"""The counters of cgroup v2 and v1, and their units in seconds."""


def read_cpu_delay(proc: str = "/proc", cgroups: str = "/sys/fs/cgroup") -> CpuDelay | None:
    """Return the calling thread's delays, or None if the kernel does not show both."""
    try:
        waiting = int(_read(f"{proc}/thread-self/schedstat").split()[1]) / 1e9
        try:
            return CpuDelay(waiting, _throttled_seconds(proc, cgroups))
        except OSError:
            # Without a view of the cgroup, any wait beside an idle CPU may be due to a limit.
            return CpuDelay(waiting, _idle_seconds(proc), sees_limit=False)
    except OSError, ValueError, LookupError:
        return None


def _throttled_seconds(proc: str, cgroups: str) -> float:
    words = _read(_statistics_file(_read(f"{proc}/thread-self/cgroup"), cgroups)).split()
    counters = dict(zip(words[::2], words[1::2], strict=True))
    # A cgroup without the CPU controller has neither the counter nor a limit.
    return sum(int(counters.get(name, 0)) * unit for name, unit in _THROTTLED_UNITS.items())


def _idle_seconds(proc: str) -> float:
    idle, waiting_for_io = _read(f"{proc}/stat").split(maxsplit=6)[4:6]
    return (int(idle) + int(waiting_for_io)) / os.sysconf("SC_CLK_TCK")


@lru_cache(1)
def _statistics_file(memberships: str, cgroups: str) -> str:
    """Return the file with the CPU statistics of the cgroup that `memberships` names."""
    lines = (line.split(":", 2) for line in memberships.splitlines())
    paths = {controller: path for _, controllers, path in lines for controller in controllers.split(",")}
    mount, path = (Path(cgroups, "cpu"), paths["cpu"]) if "cpu" in paths else (Path(cgroups), paths[""])
    group = mount / path.lstrip("/")
    if not is_dir(group):  # a container's mount may begin at its own cgroup
        group = mount
    # From Linux 6.6, the first file also counts the limits of the cgroup's ancestors.
    local = group / "cpu.stat.local"
    return str(local if exists(local) else group / "cpu.stat")


def _read(path: str) -> str:
    descriptor = os.open(path, os.O_RDONLY)
    try:
        return os.fsdecode(os.read(descriptor, MAX_FILE_BYTES))
    finally:
        os.close(descriptor)
