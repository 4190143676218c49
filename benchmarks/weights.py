"""Divides the CPUs among a benchmark's programs by weight, as the kubelet does. Needs cgroup v1."""

import os
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from lab.cgroups import own_cgroups
from lab.cluster import missing_for_lab
from lab.process import Process, children

CORE = 1024
"""The weight of a request for one core, and the default weight of a cgroup such as system.slice."""

EXCLUSIVE = 100_000
"""A weight that keeps this machine's other processes off the CPUs that a cgroup uses."""

LOOP_SECONDS = 120
"""The CPU time after which a busy loop ends by itself."""


def require_cgroups() -> None:
    """Exit with the reason if this machine cannot run a lab with weights."""
    if reason := missing_for_lab() or (None if "cpu" in own_cgroups() else "cgroup v1 is missing"):
        raise SystemExit(f"not run: {reason}")


def weight_of(millicores: int) -> int:
    return millicores * CORE // 1000


@contextmanager
def exclusive() -> Iterator[Path]:
    """Yield a parent for a measurement's cgroups. This process and its other children share one of them."""
    with (
        cgroup(own_cgroups()["cpu"] / f"benchmark-{os.getpid()}", EXCLUSIVE) as parent,
        cgroup(parent / "lab", EXCLUSIVE, os.getpid()),
    ):
        yield parent


@contextmanager
def cgroup(path: Path, weight: int, *pids: int) -> Iterator[Path]:
    """Keep processes and their descendants in a new cgroup, and then move them to where this process was."""
    home = own_cgroups()["cpu"]
    path.mkdir()
    try:
        (path / "cpu.shares").write_text(str(weight))
        _move(_with_descendants(pids), path)
        yield path
    finally:
        while members := (path / "cgroup.procs").read_text().split():
            _move(map(int, members), home)
        path.rmdir()


@contextmanager
def busy_loops(count: int) -> Iterator[list[int]]:
    """Run busy loops, each in its own session like the lab's programs, and yield their process IDs."""
    argv = ["sh", "-c", f"ulimit -t {LOOP_SECONDS}; while :; do :; done"]
    with ExitStack() as stack:
        pids = []
        for _ in range(count):
            loop = Process(argv, log=Path(os.devnull))
            stack.callback(loop.kill)
            pids.append(loop.pid)
        yield pids


def _move(pids: Iterable[int], path: Path) -> None:
    for pid in pids:
        with suppress(ProcessLookupError):
            (path / "cgroup.procs").write_text(str(pid))


def _with_descendants(pids: Iterable[int]) -> Iterator[int]:
    for pid in pids:
        yield pid
        yield from _with_descendants(children(pid))
