"""CPU, memory and gossip traffic of idle nodes on loopback.

Part `8` runs eight real nodes. Part `1000` runs one real node among 999 stub members. The nodes share one
empty containerd. If $BEFORE names a checkout, a cluster of that release runs at the same time.
"""

import json
import os
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from statistics import median

from prometheus_client.parser import text_string_to_metric_families

from benchmarks.harness import ROOT, Bench, product_commit, run
from benchmarks.programs import LoopbackMirror, checkouts, cpu_seconds, get, running, write_key
from lab.containerd import NEWEST, Containerd
from lab.page import read_page
from lab.process import Process, wait_until

START_TIMEOUT = 180.0
SETTLE_SECONDS = 45.0
ROUND_SECONDS = 30.0
LIMITS = {"cpu_percent": 1.5, "sent_bytes_per_s": 500, "sent_packets_per_s": 3, "directory_packets": 0}

FRAME_BYTES = 28
"""The size of a datagram's IPv4 and UDP headers."""


def measure(bench: Bench) -> None:
    bench.run_part("8", measure_clusters, start_eight, 8)
    bench.run_part("1000", measure_clusters, start_in_crowd, 1000)


@dataclass(frozen=True)
class Usage:
    """A process's resource usage during one round."""

    cpu_percent: float
    sent_bytes_per_s: float
    sent_packets_per_s: float
    directory_packets: float


class IdleNode(LoopbackMirror):
    """A mirror with an empty store, which keeps its hosts.toml as a default installation does."""

    def __init__(self, name: str, directory: Path, stack: ExitStack, containerd: Containerd) -> None:
        super().__init__(name, directory, stack)
        self.containerd = containerd

    def start(self, key: Path, seed_ports: Sequence[int]) -> None:
        super().start(key, seed_ports, "--write-hosts")

    def alive(self) -> int:
        """Return the number of members that the node sees as alive, or 0 if it is unreachable."""
        try:
            return int(
                json.loads(read_page(self.directory / "state", "/api/status.json")[1])["members"]["alive"]
            )
        except OSError, KeyError, ValueError:
            return 0

    def wait_alive(self, count: int, *, timeout: float = START_TIMEOUT) -> float:
        """Wait until the node sees `count` live members, and return the seconds waited."""
        return wait_until(
            lambda: self.alive() == count,
            what=f"{self.name} to see {count} members",
            timeout=timeout,
            logs=[self.log],
            still_possible=self.process.is_running,
        )

    def sent(self, what: str, kind: str = "") -> float:
        """Return the `datagrams` or `datagram_bytes` sent so far, optionally of one kind."""
        text = get(self.status, "/metrics")
        return sum(
            sample.value
            for family in text_string_to_metric_families(text)
            for sample in family.samples
            if sample.name == f"spegel_gossip_wire_{what}_total"
            and sample.labels["direction"] == "sent"
            and kind in {"", sample.labels["kind"]}
        )


def measure_usage(nodes: Sequence[IdleNode], seconds: float) -> list[Usage]:
    """Measure each node's resource usage over the given time."""
    # Scraping metrics costs CPU time, so the CPU interval excludes both scrapes.
    before = [counters(node) for node in nodes]
    began = [(time.monotonic(), cpu_seconds(node.process.pid)) for node in nodes]
    time.sleep(seconds)
    ended = [(time.monotonic(), cpu_seconds(node.process.pid)) for node in nodes]
    after = [counters(node) for node in nodes]
    return [
        Usage(
            cpu_percent=100 * (last[1] - first[1]) / (last[0] - first[0]),
            sent_bytes_per_s=(new[1] - old[1] + FRAME_BYTES * (new[2] - old[2])) / (new[0] - old[0]),
            sent_packets_per_s=(new[2] - old[2]) / (new[0] - old[0]),
            directory_packets=new[3] - old[3],
        )
        for old, new, first, last in zip(before, after, began, ended, strict=True)
    ]


def counters(node: IdleNode) -> tuple[float, float, float, float]:
    """Return the current time, and the bytes, datagrams and directory datagrams that the node has sent."""
    sent = node.sent("datagram_bytes"), node.sent("datagrams"), node.sent("datagrams", "directory")
    return time.monotonic(), *sent


def start_eight(directory: Path, containerd: Containerd, stack: ExitStack) -> list[IdleNode]:
    key = write_key(directory)
    nodes = [IdleNode(f"node-{number:02d}", directory, stack, containerd) for number in range(8)]
    for node in nodes:
        node.start(key, [] if node is nodes[0] else [nodes[0].peers])
    return nodes


def start_in_crowd(directory: Path, containerd: Containerd, stack: ExitStack) -> list[IdleNode]:
    """Start one real node among 999 stub members."""
    key, port_file = write_key(directory), directory / "port"
    argv = [sys.executable, "-m", "benchmarks.crowd", f"--key-file={key}", f"--port-file={port_file}"]
    path = os.pathsep.join([str(ROOT), str(ROOT / "tests"), str(ROOT / "tests/support")])
    crowd = Process(argv, log=directory / "crowd.log", environment={"PYTHONPATH": path})
    stack.callback(crowd.kill)
    wait_until(
        port_file.exists, what="the crowd", timeout=START_TIMEOUT, logs=[crowd.log],
        still_possible=crowd.is_running,
    )  # fmt: skip
    node = IdleNode("node", directory, stack, containerd)
    node.start(key, [int(port_file.read_text())])
    return [node]


def measure_clusters(bench: Bench, start: Callable[..., list[IdleNode]], members: int) -> None:
    with tempfile.TemporaryDirectory(prefix="idle-") as parent, ExitStack() as stack:
        containerd = LoopbackMirror("store", Path(parent), stack, containerd=NEWEST).containerd
        stack.callback(containerd.kill)
        containerd.start()
        containerd.ctr("namespaces", "create", "k8s.io")  # Until it exists, mirrors poll for it.
        clusters = {}
        for release, checkout in checkouts().items():
            (directory := Path(parent, release)).mkdir()
            with running(checkout):
                clusters[release] = start(directory, containerd, stack)
        report(bench, clusters, members=members)


def report(bench: Bench, clusters: dict[str, list[IdleNode]], *, members: int) -> None:
    """Wait for the clusters to settle, then record the median node's usage in each round."""
    nodes = [node for cluster in clusters.values() for node in cluster]
    for node in nodes:
        node.wait_alive(members)
    time.sleep(0 if bench.is_short else SETTLE_SECONDS)
    seconds = 2 if bench.is_short else ROUND_SECONDS
    rounds = [dict(zip(nodes, measure_usage(nodes, seconds), strict=True)) for _ in range(bench.rounds)]
    if any(node.alive() != members for node in nodes):
        raise RuntimeError("members failed during the measurement; rerun it on a less busy machine")

    def medians(release: str, name: str) -> list[float]:
        return [median(getattr(usages[node], name) for node in clusters[release]) for usages in rounds]

    for name, limit in LIMITS.items():
        bench.figure(name, values := medians("ours", name))
        bench.at_most(name, max(values), limit)
    bench.figure("resident_mib", median(node.process.resident_bytes() for node in clusters["ours"]) / 2**20)
    if checkout := checkouts().get("before"):
        bench.figure("earlier commit", product_commit(checkout))
        bench.figure("cpu_percent, before", before := medians("before", "cpu_percent"))
        bench.relative_figure("cpu_percent", medians("ours", "cpu_percent"), before)


if __name__ == "__main__":
    run("idle", __doc__ or "", measure)
