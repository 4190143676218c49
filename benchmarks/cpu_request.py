"""What a pull costs when the mirror gets no more CPU than it requests, on two real containerds.

The pulling node's mirror shares one core with a busy loop. Their cgroups have the weights that the kubelet
gives to the request and to the rest of the core, as on a node whose pods use all that they requested.
Each part is a request, such as `250m`. `idle` has no busy loop. Needs cgroup v1.
"""

from __future__ import annotations

import itertools
import os
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from benchmarks import weights
from benchmarks.harness import Bench, run
from lab import images
from lab.cluster import Lab
from lab.containerd import NEWEST
from lab.images import MIB

REQUESTS = {"idle": 0, "20m": 20, "100m": 100, "250m": 250}
LAYERS = [10 * MIB] * 10


@contextmanager
def held_to(millicores: int, pid: int) -> Iterator[None]:
    """Make the process compete for its core with a loop that has the rest of the core's weight."""
    with (
        weights.exclusive() as parent,
        weights.cgroup(parent / "core", weights.EXCLUSIVE) as core,
        weights.cgroup(core / "mirror", weights.weight_of(millicores or 1000), pid),
        weights.busy_loops(1 if millicores else 0) as loops,
        weights.cgroup(core / "workload", weights.weight_of(1000 - millicores), *loops),
    ):
        for loop in loops:
            os.sched_setaffinity(loop, os.sched_getaffinity(pid))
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
    weights.require_cgroups()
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
