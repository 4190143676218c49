"""The memory that the kernel cannot reclaim from an overloaded mirror.

In the only part, `crowded-ours`, one mirror has 60 downloads and all the uploads that it accepts. The
downloads start fast, so that their buffers grow, and then all readers crawl. Its containerd then slowly pulls
three layers in pieces.
"""

import os
import re
import socket
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from pathlib import Path

from benchmarks import contestants
from benchmarks.harness import Bench, run
from e2e.herds import Herd
from lab import images
from lab.cluster import Lab
from lab.containerd import NEWEST
from lab.node import Node
from lab.process import children
from lab.registry import HOST
from spegel_gossip.transfer.config import TransferConfig

MIB = 1 << 20
LAYER = 64 * MIB
DOWNLOADS = 60
UPLOADS = TransferConfig().max_uploads
FAST_START = 2 * MIB
CRAWL = 256 << 10
"""The bytes that a slow reader takes between two samples."""

ARRIVING_AT_ONCE = 4
SAMPLES = 8
MAX_PULL_SAMPLES = 120
WORST_CASE_TARGET = 256


def measure(bench: Bench) -> None:
    with Lab(nodes=3, containerd=NEWEST) as lab:
        held = [images.image(bench.seed + number, [LAYER]) for number in range(2)]
        for node, image in zip(lab.nodes, held, strict=False):
            node.containerd.pull(lab.registry.push(image, "bench", node.name))
        digests = [image.blobs[-1].digest for image in held]
        bench.run_part("crowded-ours", crowded, lab, digests)


def crowded(bench: Bench, lab: Lab, digests: Sequence[str]) -> None:
    holder, node, neighbour = lab.nodes
    image = images.image(bench.seed + 2, [LAYER] * 3)
    reference = lab.registry.push(image, "bench/herd")
    holder.containerd.pull(reference)
    with contestants.started(lab, "ours", flags=["--no-bypass-slow-peers"]), ExitStack() as stack:
        contestants.wait_advertised("ours", holder, [node, neighbour], image)
        node.wait_holders(digests[0], holder.name)
        neighbour.wait_holders(digests[1], node.name)
        bench.figure("idle MiB", sum(unreclaimable(node).values()))
        readers, samples = [], []

        def sample() -> None:
            for reader in readers:
                with suppress(BlockingIOError):
                    os.read(reader.fileno(), CRAWL)  # beneath TLS, because the bytes are discarded
            samples.append(unreclaimable(node))

        # The first readers must crawl while the others arrive, or they would time out.
        requests = [(node, digests[0], FAST_START)] * DOWNLOADS + [(neighbour, digests[1], 0)] * UPLOADS
        with ThreadPoolExecutor(ARRIVING_AT_ONCE) as pool:
            for start in range(0, len(requests), DOWNLOADS):
                group = requests[start : start + DOWNLOADS]
                readers += map(stack.enter_context, pool.map(lambda request: _read(*request), group))
                sample()
        transfers = node.metrics()["spegel_gossip_transfer_in_flight"]
        herd = stack.enter_context(Herd(lab, image, reference))
        for _ in range(SAMPLES):
            herd.let_pass(1.0)
            sample()
        bench.figure("worst sample before the pull, MiB", max(sum(one.values()) for one in samples))
        for puller in (node, neighbour):
            loopback = ("dev", "lo", "root")
            rate = ("tbf", "rate", "200mbit", "burst", "256kb", "limit", "64mb")
            puller.namespace.run("tc", "qdisc", "add", *loopback, *rate)
            stack.callback(puller.namespace.run, "tc", "qdisc", "del", *loopback)
        herd.begin(node, neighbour)
        for _ in range(MAX_PULL_SAMPLES):
            if not herd.pull_of(node).is_running():
                break
            herd.let_pass(1.0)
            sample()
    bench.figure("tcp_rmem", node.namespace.run("sysctl", "-n", "net.ipv4.tcp_rmem").split()[-1])
    peak = {part: max(sample[part] for sample in samples) for part in samples[0]}
    for part, mebibytes in peak.items():
        bench.figure(f"{part}, MiB", mebibytes)
    bench.figure("worst sample, MiB", worst := max(sum(one.values()) for one in samples))
    bench.at_most("worst sample, MiB", worst, WORST_CASE_TARGET)
    bench.at_least("slow transfers", transfers, DOWNLOADS + UPLOADS)


def _read(node: Node, digest: str, count: int) -> socket.socket:
    """Request a blob from a node's mirror, discard the first `count` bytes, and return the connection."""
    sock = node.connect_to_mirror()
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, CRAWL)
    headers = "Host: localhost\r\nCookie: spegel-gossip=1"
    sock.sendall(f"GET /v2/bench/blobs/{digest}?ns={HOST} HTTP/1.1\r\n{headers}\r\n\r\n".encode())
    if (status := sock.recv(12)) != b"HTTP/1.1 200":
        raise ConnectionError(f"node {node.name} responded with {status!r}")
    buffer = bytearray(MIB)
    while count > 0:
        if not (moved := socket.socket.recv_into(sock, buffer, MIB, socket.MSG_TRUNC)):
            raise ConnectionError(f"the response of node {node.name} ended early")
        count -= moved
    return sock


def unreclaimable(node: Node) -> dict[str, float]:
    """Return the MiB of a mirror and its watchdog by kind. Reading them from /proc needs no cgroup v2."""
    pid = node.process.pid
    status = "".join(Path(f"/proc/{one}/status").read_text() for one in (pid, *children(pid)))
    sockets = node.namespace.run(
        "ss", "--tcp", "--udp", "--unix", "--all", "--memory", "--processes", "--oneline"
    )
    pattern = rf"pid={pid},.*skmem:\(r(\d+),rb\d+,t(\d+),tb\d+,f(\d+),w(\d+)"
    buffers = [tuple(map(int, found)) for found in re.findall(pattern, sockets)]
    sizes = {
        "process": sum(int(kib) << 10 for kib in re.findall(r"(?:RssAnon|RssShmem|VmPTE):\s+(\d+)", status)),
        "receive buffers": sum(received + reserved for received, _, reserved, _ in buffers),
        "send buffers": sum(max(sending, queued) for _, sending, _, queued in buffers),
    }
    return {kind: size / MIB for kind, size in sizes.items()}


if __name__ == "__main__":
    run("memory", __doc__ or "", measure)
