"""Request rates, throughput and CPU cost on loopback, compared with nginx and Spegel.

The parts are `manifests`, `peer` and `large`. Each figure is the median of five rounds, in which the
contestants alternate. Spegel takes part if scripts/make spegel has built it, or if $SPEGEL names it.
"""

from __future__ import annotations

import io
import json
import os
import random
import re
import socket
import subprocess
import tarfile
import tempfile
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from statistics import median

from benchmarks.client import Connection, fetch_all
from benchmarks.contestants import record_version, spegel_program
from benchmarks.harness import Bench
from benchmarks.harness import run as run_benchmark
from benchmarks.programs import HOST, Nginx, Node, cpu_seconds, make_blob, write_key
from integration.net.wire.certificates import Authority
from lab import images
from lab.containerd import NEWEST
from lab.ports import free_port
from lab.process import Process, wait_until

REGISTRY = f"{HOST}:{free_port()}"
"""An unused loopback address, so that the nodes' registry probes stay on this machine."""

CONNECTIONS = 16
SMALL_BYTES = 10_000
START_TIMEOUT = 30.0
WINDOW_BYTES = 4 << 20
"""The client's receive buffer for large blobs. It is preset so that its growth does not limit the rate."""

Cpu = Callable[[], float]


@dataclass(frozen=True)
class Contestant:
    """A server's port, and a function that returns the CPU time of the processes behind it."""

    name: str
    port: int
    cpu: Cpu


class Content:
    """The content to serve: one large blob, and enough manifests and small layers for all rounds."""

    def __init__(self, directory: Path, seed: int, *, count: int, large: int) -> None:
        rng = random.Random(seed)
        config = images.Blob.of(images.CONFIG, b'{"architecture": "amd64", "os": "linux"}')
        self.layers = [images.Blob.of(images.LAYER, rng.randbytes(SMALL_BYTES)) for _ in range(count)]
        self.manifests = [self._manifest(config, [layer]) for layer in self.layers]
        described = [manifest.descriptor() for manifest in self.manifests]
        index = images.Blob.of(
            images.INDEX,
            json.dumps({"schemaVersion": 2, "mediaType": images.INDEX, "manifests": described}).encode(),
        )
        self.archive = directory / "content.tar"
        named = index.descriptor(annotations={"io.containerd.image.name": f"{REGISTRY}/bench:1"})
        blobs = [config, index, *self.layers, *self.manifests]
        files = {f"blobs/{blob.digest.replace(':', '/')}": blob.head for blob in blobs}
        files["oci-layout"] = b'{"imageLayoutVersion": "1.0.0"}'
        files["index.json"] = json.dumps({"schemaVersion": 2, "manifests": [named]}).encode()
        with tarfile.open(self.archive, "w") as tar:
            for name, content in files.items():
                entry = tarfile.TarInfo(name)
                entry.size = len(content)
                tar.addfile(entry, io.BytesIO(content))
        self.large_file = directory / "large"
        self.large = make_blob(self.large_file, large, seed)

    @staticmethod
    def _manifest(config: images.Blob, layers: Sequence[images.Blob]) -> images.Blob:
        document = {
            "schemaVersion": 2,
            "mediaType": images.MANIFEST,
            "config": config.descriptor(),
            "layers": [layer.descriptor() for layer in layers],
        }
        return images.Blob.of(images.MANIFEST, json.dumps(document).encode())


def rounds_of(bench: Bench) -> int:
    return 1 if bench.is_short else 5


def manifest_path(digest: str) -> str:
    """Return a manifest's URL path. Spegel requires the `ns` parameter."""
    return f"/v2/bench/manifests/{digest}?ns={REGISTRY}"


def blob_path(digest: str) -> str:
    return f"/v2/bench/blobs/{digest}?ns={REGISTRY}"


def measure(bench: Bench) -> None:
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="spegel-gossip-bench-")))
        count, mebibytes = (20, 64) if bench.is_short else (1000, 512)
        content = Content(directory, bench.seed, count=count, large=mebibytes << 20)
        store = Node("store", directory, stack, containerd=NEWEST)
        store.containerd.has_cri = True  # Spegel requires it
        store.containerd.start()
        stack.callback(store.containerd.kill)
        flags = ("--local", "--no-unpack", "--all-platforms")
        store.containerd.ctr("images", "import", *flags, str(content.archive), timeout=300)
        on_disk = store.ingest(content.large_file, content.large)
        holder, reader = start_pair("ours", stack, store, content)
        nginx, ports = start_nginx(directory, stack, content, on_disk)
        origin, proxy = (Contestant("nginx", port, nginx.cpu_seconds) for port in ports)
        spegel = start_spegel(directory, stack, store)
        local = [holder, origin, *([spegel] if spegel else [])]
        os.sync()
        bench.run_part("manifests", local_manifests, local, manifest_path(content.manifests[0].digest))
        bench.run_part("peer", small_from_peer, reader, content)
        if bench.wants("large"):
            with bench.part("large"):
                _, over_tls = start_pair("tls", stack, store, content, Authority(directory))
                large_blobs(bench, "local", local, content)
                large_blobs(bench, "from a peer", [reader, over_tls, proxy], content)


def start_pair(
    name: str, stack: ExitStack, store: Node, content: Content, authority: Authority | None = None
) -> tuple[Contestant, Contestant]:
    """Start a node that holds all content and an empty node. The second contestant counts the CPU of both."""
    directory = store.directory.with_name(name)
    directory.mkdir()
    key = write_key(directory)
    holder, reader = (Node(role, directory, stack) for role in ("holder", "reader"))
    for node, other in ((holder, reader), (reader, holder)):
        flags = list(_store_of(store)) if node is holder else []
        if authority is not None:
            files = authority.issue(node.name)
            flags += [
                f"--peer-tls-cert={files.certificate}",
                f"--peer-tls-key={files.key}",
                f"--peer-tls-ca={files.authority}",
            ]
        node.start(key, [other], *flags)
    for node in (holder, reader):
        node.wait_members(2)
    reader.wait_holder(content.large, "holder")
    for blob in (*content.layers[::20], *content.manifests[::20]):
        reader.wait_holder(blob.digest, "holder")
    return (
        Contestant(name, holder.registry, holder.process.cpu_seconds),
        Contestant(
            name, reader.registry, lambda: holder.process.cpu_seconds() + reader.process.cpu_seconds()
        ),
    )


def _store_of(node: Node) -> tuple[str, str]:
    return f"--containerd-address={node.containerd.socket}", f"--containerd-root={node.containerd.root}"


def start_nginx(
    directory: Path, stack: ExitStack, content: Content, on_disk: Path
) -> tuple[Nginx, list[int]]:
    """Start nginx with the large blob and a manifest. Its second port is a proxy for the first."""
    blobs, manifests = (directory / "www" / "v2" / "bench" / kind for kind in ("blobs", "manifests"))
    blobs.mkdir(parents=True)
    manifests.mkdir()
    os.link(on_disk, blobs / content.large)  # all servers share the same page cache
    (manifests / content.manifests[0].digest).write_bytes(content.manifests[0].head)
    ports = [free_port(), free_port()]
    text = f"""
        server {{ listen {HOST}:{ports[0]}; root {directory}/www; keepalive_requests 100000000; }}
        upstream origin {{ server {HOST}:{ports[0]}; keepalive 64; }}
        server {{ listen {HOST}:{ports[1]}; proxy_http_version 1.1; proxy_set_header Connection "";
                  proxy_max_temp_file_size 0; proxy_buffers 16 64k;
                  location / {{ proxy_pass http://origin; }} }}
    """
    nginx = Nginx("nginx", directory, stack, text)
    nginx.wait_listening(ports[1])
    return nginx, ports


def start_spegel(directory: Path, stack: ExitStack, store: Node) -> Contestant | None:
    """Start a single Spegel on the same containerd. Returns None if Spegel is not installed."""
    program = spegel_program()
    if program is None:
        return None
    port, metrics, router = free_port(), free_port(), free_port()
    log = directory / "spegel.log"
    process = Process(
        [
            str(program),
            "registry",
            "--bootstrap-kind=static",
            f"--registry-addr={HOST}:{port}",
            f"--metrics-addr={HOST}:{metrics}",
            f"--router-addr={HOST}:{router}",
            f"--containerd-sock={store.containerd.socket}",
            f"--containerd-content-path={store.containerd.content}",
            f"--containerd-registry-config-path={store.directory / 'certs.d'}",
            f"--data-dir={directory / 'spegel'}",
            "--log-level=ERROR",
        ],
        log=log,
    )
    stack.callback(process.kill)

    def responds() -> bool:
        try:
            with Connection(HOST, port) as connection:
                return connection.get("/v2/").status < 500
        except OSError:
            return False

    wait_until(responds, what="Spegel", timeout=START_TIMEOUT, logs=[log], still_possible=process.is_running)
    return Contestant("Spegel", port, lambda: cpu_seconds(process.pid))


def local_manifests(bench: Bench, contestants: Sequence[Contestant], path: str) -> None:
    """Request one locally stored manifest repeatedly with wrk."""
    seconds = 1 if bench.is_short else 2
    rates: dict[str, list[float]] = {contestant.name: [] for contestant in contestants}
    costs: dict[str, list[float]] = {contestant.name: [] for contestant in contestants}
    delays: dict[str, list[float]] = {contestant.name: [] for contestant in contestants}
    for _ in range(rounds_of(bench)):
        for contestant in contestants:
            cpu = contestant.cpu()
            count, rate, _ = wrk(contestant.port, path, connections=CONNECTIONS, seconds=seconds)
            costs[contestant.name].append((contestant.cpu() - cpu) / count * 1e6)
            rates[contestant.name].append(rate)
            delays[contestant.name].append(wrk(contestant.port, path, connections=1, seconds=1)[2])
    for name, values in rates.items():
        bench.figure(f"local manifests, {CONNECTIONS} connections, {name}: per second", median(values))
        bench.figure(f"local manifests, {CONNECTIONS} connections, {name}: CPU µs each", median(costs[name]))
        bench.figure(f"local manifests, 1 connection, {name}: p50 ms", median(delays[name]))
    bench.at_most("local manifests: CPU µs each", median(costs["ours"]), 180)
    if "Spegel" in rates:
        record_version(bench, "spegel")
        ratio = median([a / b for a, b in zip(rates["ours"], rates["Spegel"], strict=True)])
        bench.at_least("local manifests: rate relative to Spegel", ratio, 1.5)


def wrk(port: int, path: str, *, connections: int, seconds: int) -> tuple[int, float, float]:
    """Run wrk. Returns the request count, the requests per second, and the median latency in ms."""
    argv = ["wrk", "-t1", f"-c{connections}", f"-d{seconds}s", "--latency", f"http://{HOST}:{port}{path}"]
    output = subprocess.run(argv, check=True, capture_output=True, text=True).stdout
    count, rate = re.search(r"(\d+) requests in", output), re.search(r"Requests/sec:\s*([\d.]+)", output)
    delay = re.search(r"50%\s+([\d.]+)(us|ms|s)", output)
    if count is None or rate is None or delay is None or "Non-2xx" in output or "Socket errors" in output:
        raise RuntimeError(f"wrk reported failed requests:\n{output}")
    return int(count[1]), float(rate[1]), float(delay[1]) * {"us": 1e-3, "ms": 1.0, "s": 1e3}[delay[2]]


def small_from_peer(bench: Bench, reader: Contestant, content: Content) -> None:
    """Fetch each manifest and each small blob once through an empty node, on eight connections."""
    for kind, paths in {
        "manifests": [manifest_path(blob.digest) for blob in content.manifests],
        "blobs of 10 kB": [blob_path(blob.digest) for blob in content.layers],
    }.items():
        rates, costs = [], []
        for number in range(rounds_of(bench)):
            batch, cpu = paths[number :: rounds_of(bench)], reader.cpu()
            rates.append(len(batch) / fetch_all(reader.port, batch, connections=8))
            costs.append((reader.cpu() - cpu) / len(batch) * 1e3)
        bench.figure(f"{kind} from a peer, ours: per second", median(rates))
        bench.figure(f"{kind} from a peer, ours: CPU ms each, both nodes", median(costs))


def large_blobs(bench: Bench, route: str, contestants: Sequence[Contestant], content: Content) -> None:
    """Download the large blob from each contestant in turn."""
    size = content.large_file.stat().st_size
    rates: dict[str, list[float]] = {contestant.name: [] for contestant in contestants}
    costs: dict[str, list[float]] = {contestant.name: [] for contestant in contestants}
    for number in range(rounds_of(bench) + 1):
        for contestant in contestants if number % 2 else contestants[::-1]:
            cpu = contestant.cpu()
            began = time.monotonic()
            with Connection(HOST, contestant.port) as connection:
                connection.socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, WINDOW_BYTES)
                connection.request(blob_path(content.large))
                connection.drop_body()
            seconds = time.monotonic() - began
            if number:  # the first round warms up
                rates[contestant.name].append(size / seconds / 1e9)
                costs[contestant.name].append((contestant.cpu() - cpu) / size * 1e9)
    for name, values in rates.items():
        bench.figure(f"large blob, {route}, {name}: GB/s", median(values))
        bench.figure(f"large blob, {route}, {name}: CPU-s per GB", median(costs[name]))
    ratio = median([a / b for a, b in zip(rates["ours"], rates["nginx"], strict=True)])
    bench.at_least(f"large blob, {route}: rate relative to nginx", ratio, 1.0)


if __name__ == "__main__":
    run_benchmark("serving", __doc__ or "", measure)
