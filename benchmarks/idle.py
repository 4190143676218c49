"""CPU, memory and gossip traffic of idle nodes on loopback.

Part `8` runs eight real nodes. Part `1000` runs one real node among 999 stub members.
"""

from __future__ import annotations

import json
import os
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from statistics import median

from prometheus_client.parser import text_string_to_metric_families

from benchmarks.harness import ROOT, Bench, run
from benchmarks.programs import Node, cpu_seconds, get, write_key
from lab.process import Process, wait_until

START_TIMEOUT = 180.0
SETTLE_SECONDS = 45.0
ROUND_SECONDS = 30.0
LIMITS = {"cpu_percent": 1.5, "sent_bytes_per_s": 500, "sent_packets_per_s": 3, "directory_packets": 0}

FRAME_BYTES = 28
"""The size of a datagram's IPv4 and UDP headers."""


def measure(bench: Bench) -> None:
    bench.run_part("8", measure_eight)
    bench.run_part("1000", measure_crowd)


@dataclass(frozen=True)
class Usage:
    """A process's resource usage during one round."""

    cpu_percent: float
    sent_bytes_per_s: float
    sent_packets_per_s: float
    directory_packets: float


class IdleNode(Node):
    """A mirror with an empty store."""

    def start(self, key: Path, seed_ports: Sequence[int]) -> None:
        super().start(key, seed_ports, "--store=layout", f"--layout-root={self.directory / 'layout'}")

    def alive(self) -> int:
        """Return the number of members that the node sees as alive, or 0 if it is unreachable."""
        try:
            return int(json.loads(get(self.status, "/api/status.json"))["members"]["alive"])
        except (OSError, KeyError, ValueError):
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


@contextmanager
def workspace() -> Iterator[tuple[Path, Path, ExitStack]]:
    """Yield a temporary directory, a cluster key file, and an exit stack for the processes."""
    with tempfile.TemporaryDirectory(prefix="membership-") as directory, ExitStack() as stack:
        yield Path(directory), write_key(Path(directory)), stack


def measure_eight(bench: Bench) -> None:
    with workspace() as (directory, key, stack):
        nodes = [IdleNode(f"node-{number:02d}", directory, stack) for number in range(8)]
        for node in nodes:
            node.start(key, [] if node is nodes[0] else [nodes[0].peers])
        report(bench, nodes, members=len(nodes))


def measure_crowd(bench: Bench) -> None:
    """Measure one real node among 999 stub members."""
    with workspace() as (directory, key, stack):
        port_file = directory / "port"
        argv = [
            sys.executable, "-m", "benchmarks.crowd", f"--key-file={key}", f"--port-file={port_file}",
        ]  # fmt: skip
        path = os.pathsep.join([str(ROOT), str(ROOT / "tests"), str(ROOT / "tests/support")])
        crowd = Process(argv, log=directory / "crowd.log", environment={"PYTHONPATH": path})
        stack.callback(crowd.kill)
        wait_until(
            port_file.exists, what="the crowd", timeout=START_TIMEOUT, logs=[crowd.log],
            still_possible=crowd.is_running,
        )  # fmt: skip
        node = IdleNode("node", directory, stack)
        node.start(key, [int(port_file.read_text())])
        report(bench, [node], members=1000)


def report(bench: Bench, nodes: Sequence[IdleNode], *, members: int) -> None:
    """Wait for the cluster to settle, then record the median node's usage in each round."""
    for node in nodes:
        node.wait_alive(members)
    time.sleep(0 if bench.is_short else SETTLE_SECONDS)
    rounds = [measure_usage(nodes, 2 if bench.is_short else ROUND_SECONDS) for _ in range(bench.rounds)]
    if any(node.alive() != members for node in nodes):
        raise RuntimeError("members failed during the measurement; rerun it on a less busy machine")
    for name, limit in LIMITS.items():
        values = [median(getattr(usage, name) for usage in usages) for usages in rounds]
        bench.figure(name, values)
        bench.at_most(name, max(values), limit)
    bench.figure("resident_mib", median(node.process.resident_bytes() for node in nodes) / 2**20)


if __name__ == "__main__":
    run("idle", __doc__ or "", measure)
