"""What blobs cost besides their rate: many clients, cold disks, memory, TLS, and what a larger cluster adds.

`answers` has the rates beside nginx and Spegel.
"""

from __future__ import annotations

import random
import time
from contextlib import ExitStack
from pathlib import Path

from benchmarks.blob_lateness import lateness
from benchmarks.blob_stage import Stage, blob_path, set_up, temporary_directory
from benchmarks.client import Connection, drain_all
from benchmarks.harness import Bench, median, quantile, run
from benchmarks.programs import HOST, Node, make_blob, write_key
from lab import images
from shell.net.wire.certificates import Authority

GIGABYTE = 1e9


def measure(bench: Bench) -> None:
    """Run all parts."""
    size = 256 << 20 if bench.is_short else 1 << 30
    with ExitStack() as stack:
        directory = temporary_directory(stack)
        stage = set_up(bench, stack, directory, size)
        if bench.wants("idle"):
            time.sleep(2.0)
            memory(bench, stage, "idle", 88, 56)
        if bench.wants("clients"):
            many_clients(bench, stage)
        if bench.wants("memory"):
            after_traffic(bench, stage)
        if bench.wants("lateness"):
            lateness(bench, stage)
    if bench.wants("tls"):
        with ExitStack() as stack:
            over_tls(bench, stack, temporary_directory(stack), size)
    if bench.wants("scale"):
        for count in (8,) if bench.is_short else (8, 30):
            with ExitStack() as stack:
                cluster_of(bench, stack, temporary_directory(stack), count)


def over_tls(bench: Bench, stack: ExitStack, directory: Path, size: int) -> None:
    """What it costs to encrypt between the nodes."""
    bench.progress("two nodes with TLS between them")
    key, authority = write_key(directory), Authority(directory)
    a = Node("a", directory, stack, has_containerd=True)
    b = Node("b", directory, stack, has_containerd=True)
    source = directory / "blob"
    digest = make_blob(source, size, bench.seed)
    a.ingest(source, digest)
    for node, other in ((a, b), (b, a)):
        files = authority.issue(f"tls-{node.name}")
        node.start(
            key,
            [other],
            f"--peer-tls-cert={files.certificate}",
            f"--peer-tls-key={files.key}",
            f"--peer-tls-ca={files.authority}",
        )
    for node in (a, b):
        node.wait_members(2)
    b.wait_holder(digest, "a")
    rates, costs = [], []
    with Connection(HOST, b.registry) as connection:
        for _ in range(2 if bench.is_short else 5):
            cpu, began = a.process.cpu_seconds() + b.process.cpu_seconds(), time.monotonic()
            connection.drain(blob_path(digest))
            rates.append(size / (time.monotonic() - began) / GIGABYTE)
            cost = a.process.cpu_seconds() + b.process.cpu_seconds() - cpu
            costs.append(cost / size * GIGABYTE)
    bench.figure("two hops, TLS between the nodes: GB/s", median(rates))
    bench.figure("two hops, TLS between the nodes: CPU-s per GB", median(costs))


def many_clients(bench: Bench, stage: Stage) -> None:
    """1, 8 and 64 clients at once, each over a connection of its own."""
    total = (1 if bench.is_short else 4) << 30
    for clients in (1, 8, 64):
        for name, port in (
            ("one hop", stage.a.registry),
            ("one hop, nginx", stage.origin_port),
            ("two hops", stage.b.registry),
            ("two hops, nginx", stage.proxy_port),
        ):
            each = min(total // clients, stage.size)
            moved, began, spread = 0, time.monotonic(), 1.0
            while moved < total:
                done = drain_all(port, [stage.blob] * clients, count=each)
                moved += clients * each
                spread = done[-1] / done[0]
            rate = moved / (time.monotonic() - began) / GIGABYTE
            bench.figure(f"{name}, {clients} clients: GB/s", rate)
            if clients > 1:
                bench.figure(f"{name}, {clients} clients: last by first done", spread)


def after_traffic(bench: Bench, stage: Stage) -> None:
    """Memory after 10 GB through the mirror."""
    wanted = 1e9 if bench.is_short else 1e10
    with Connection(HOST, stage.b.registry) as connection:
        moved = 0
        while moved < wanted:
            moved += connection.drain(stage.blob)
    memory(bench, stage, f"after {wanted / 1e9:g} GB", 96, 56)


def memory(bench: Bench, stage: Stage, when: str, limit: float, anonymous_limit: float) -> None:
    """Resident memory of the nodes, the larger of both."""
    processes = [stage.a.process, stage.b.process]
    resident = max(process.resident_bytes() for process in processes) / (1 << 20)
    anonymous = max(process.anonymous_bytes() for process in processes) / (1 << 20)
    bench.figure(f"memory, {when}: MiB resident", resident)
    bench.figure(f"memory, {when}: MiB anonymous", anonymous)
    bench.at_most(f"memory, {when}: MiB resident", resident, limit)
    bench.at_most(f"memory, {when}: MiB anonymous", anonymous, anonymous_limit)


def cluster_of(bench: Bench, stack: ExitStack, directory: Path, count: int) -> None:
    """Manifests from a peer, and what nobody has, in a cluster of some size."""
    bench.progress(f"starting {count} nodes")
    key = write_key(directory)
    # Whose store is empty needs no containerd to say so.
    nodes = [Node(f"n{number}", directory, stack, has_containerd=number == 0) for number in range(count)]
    first, asker = nodes[0], nodes[1]
    wanted = 30 if bench.is_short else 100
    paths, last = [], ""
    for number in range(wanted):
        image = images.image(bench.seed * 10_000 + number)
        paths.append(ingest_manifest(first, image, directory))
        last = image.root.digest
    for node in nodes:
        node.start(key, nodes[:2])
    for node in nodes:
        node.wait_members(count)
    asker.wait_holder(last, first.name)
    time.sleep(3.0)  # what follows a join is not what is measured
    latencies(asker, [path_of_nothing(random.Random(0))] * 20)
    times, cpu = costed(nodes, asker, paths)
    bench.figure(f"manifest from a peer, {count} nodes: CPU ms, all nodes", cpu * 1e3)
    report(bench, f"manifest from a peer, {count} nodes", times, p50=4, p99=None)
    rng = random.Random(bench.seed)
    times, cpu = costed(nodes, asker, [path_of_nothing(rng) for _ in range(wanted * 3)], status=404)
    bench.figure(f"404, {count} nodes: CPU ms, all nodes", cpu * 1e3)
    report(bench, f"404, {count} nodes", times, p50=4, p99=15)


def costed(
    nodes: list[Node], asker: Node, paths: list[str], *, status: int | None = None
) -> tuple[list[float], float]:
    """Latencies, and the CPU seconds of one request in all nodes: what no neighbour can add to."""
    before = sum(node.process.cpu_seconds() for node in nodes)
    times = latencies(asker, paths, status=status)
    return times, (sum(node.process.cpu_seconds() for node in nodes) - before) / len(paths)


def report(bench: Bench, name: str, times: list[float], *, p50: float, p99: float | None) -> None:
    """Record a latency and hold it against its bars, in milliseconds."""
    bench.figure(f"{name}: p50 ms", median(times) * 1e3)
    bench.figure(f"{name}: p99 ms", quantile(times, 0.99) * 1e3)
    bench.at_most(f"{name}: p50 ms", median(times) * 1e3, p50)
    if p99 is not None:
        bench.at_most(f"{name}: p99 ms", quantile(times, 0.99) * 1e3, p99)


def path_of_nothing(rng: random.Random) -> str:
    """The path of a manifest that is nowhere."""
    return f"/v2/bench/manifests/sha256:{rng.getrandbits(256):064x}"


def ingest_manifest(node: Node, image: images.Artifact, directory: Path) -> str:
    """Put an image's manifest into a node's containerd, and return its path at a registry."""
    source = directory / "manifest"
    source.write_bytes(b"".join(image.root.chunks()))
    node.ingest(source, image.root.digest)
    return f"/v2/bench/manifests/{image.root.digest}"


def latencies(node: Node, paths: list[str], *, status: int | None = None) -> list[float]:
    """Seconds of each request, one after the other over one connection."""
    times = []
    with Connection(HOST, node.registry) as connection:
        for path in paths:
            began = time.monotonic()
            answer = connection.get(path)
            times.append(time.monotonic() - began)
            if status is not None and answer.status != status:
                raise RuntimeError(f"{path} answered {answer.status}")
    return times


if __name__ == "__main__":
    run("blobs", __doc__ or "", measure)
