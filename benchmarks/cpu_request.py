"""What a pull costs when the mirror gets no more CPU than it requests, on two real containerds.

The pulling node's mirror shares one core with a busy loop. Their cgroups have the weights that the kubelet
gives to the request and to the rest of the core, as on a node whose pods use all that they requested.
Each part is a request, such as `250m`. `idle` has no busy loop. Needs cgroup v1.
"""

from __future__ import annotations

import itertools
import os
import subprocess
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from benchmarks.harness import Bench, run
from lab import images
from lab.cgroups import own_cgroups
from lab.cluster import Lab, missing_for_lab
from lab.containerd import NEWEST
from lab.images import MIB

REQUESTS = {"idle": 0, "20m": 20, "100m": 100, "250m": 250}
LAYERS = [10 * MIB] * 10
CORE_WEIGHT = 100_000
"""The weight of the contested core's cgroup, which keeps this machine's other processes off that core."""


@contextmanager
def _cgroup(path: Path, weight: int, pid: int | None = None) -> Iterator[Path]:
    path.mkdir()
    try:
        (path / "cpu.shares").write_text(str(weight))
        if pid is not None:
            (path / "cgroup.procs").write_text(str(pid))
        yield path
    finally:
        for member in (path / "cgroup.procs").read_text().split():
            (own_cgroups()["cpu"] / "cgroup.procs").write_text(member)
        path.rmdir()


@contextmanager
def held_to(millicores: int, pid: int) -> Iterator[None]:
    """Make the process compete for its core with a loop that has the rest of the core's weight."""
    with ExitStack() as stack:
        core = stack.enter_context(_cgroup(own_cgroups()["cpu"] / f"cpu-request-{pid}", CORE_WEIGHT))
        stack.enter_context(_cgroup(core / "mirror", millicores or 1000, pid))
        if millicores:
            loop = stack.enter_context(subprocess.Popen(["sh", "-c", "while :; do :; done"]))
            stack.callback(loop.kill)
            os.sched_setaffinity(loop.pid, os.sched_getaffinity(pid))
            stack.enter_context(_cgroup(core / "workload", 1000 - millicores, loop.pid))
        yield


def pulls(bench: Bench, lab: Lab, seeds: Iterator[int], millicores: int) -> None:
    """Pull new images: some that no node has, and some that the peer has."""
    puller, peer = lab.nodes
    for source in ("registry", "peer"):
        seconds, cpu_seconds, from_registry = [], [], []
        for seed in itertools.islice(seeds, bench.rounds):
            image = images.image(seed, LAYERS)
            name = lab.registry.push(image, f"app{seed}")
            if source == "peer":
                peer.containerd.fetch(name)
                puller.wait_holders(name, peer.name)
            lab.registry.forget()
            with held_to(millicores, puller.process.pid):
                started_at, used = time.monotonic(), puller.cpu_seconds()
                puller.containerd.fetch(name)
                seconds.append(time.monotonic() - started_at)
                cpu_seconds.append(puller.cpu_seconds() - used)
            from_registry.append(lab.registry.blob_bytes(image) / MIB)
        bench.figure(f"seconds, from the {source}", seconds)
        bench.figure(f"mirror's CPU seconds, from the {source}", cpu_seconds)
        bench.figure(f"MiB that the registry sent, from the {source}", from_registry)


def measure(bench: Bench) -> None:
    """Run all parts on one cluster."""
    if reason := missing_for_lab() or (None if "cpu" in own_cgroups() else "cgroup v1 is missing"):
        raise SystemExit(f"not run: {reason}")
    with Lab(nodes=2, containerd=NEWEST) as lab:
        lab.start_nodes()
        for node in lab.nodes:
            node.wait_settled()
        core = {max(os.sched_getaffinity(0))}
        for thread in Path(f"/proc/{lab.nodes[0].process.pid}/task").iterdir():
            os.sched_setaffinity(int(thread.name), core)
        seeds = itertools.count(bench.seed)
        for part, millicores in REQUESTS.items():
            bench.run_part(part, pulls, lab, seeds, millicores)


if __name__ == "__main__":
    run("cpu_request", __doc__ or "", measure)
