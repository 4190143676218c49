"""Small answers, large blobs and a roll-out: beside nginx, Spegel and an earlier release, in one run.

Each figure is the median of five rounds, in which the contestants take turns. Spegel takes part where it is
in PATH or named by $SPEGEL; it wants containerd 2.2. An earlier release does where $BEFORE has its checkout.
"""

from __future__ import annotations

import io
import json
import os
import random
import re
import shutil
import socket
import subprocess
import tarfile
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path

from benchmarks.blob_stage import blob_path, temporary_directory
from benchmarks.client import Connection, drain_all, fetch_all
from benchmarks.harness import Bench, median
from benchmarks.harness import run as run_benchmark
from benchmarks.programs import HOST, Nginx, Node, cpu_seconds, free_port, make_blob, write_key
from lab import images
from lab.containerd import containerd_versions
from lab.process import Process, wait_until
from spegel_gossip.net.wire.client import OutgoingRequest, Signer
from spegel_gossip.net.wire.credentials import Credentials
from spegel_gossip.net.wire.keyring import load_keyring
from spegel_gossip.net.wire.signing import BodySealer
from spegel_gossip.routing.interface import Peer
from spegel_gossip.swim.address import Address
from spegel_gossip.transfer.holder import BLOBS_PATH

CONNECTIONS = 16
SMALL_BYTES = 10_000
START_TIMEOUT = 30.0
WINDOW_BYTES = 4 << 20
"""What a client of large blobs takes from the start: until its window has grown, it is what is waited for."""

Cpu = Callable[[], float]


def ask_registry(connection: Connection, digest: str) -> None:
    """Ask for a blob as containerd does."""
    connection.ask(blob_path(digest))


@dataclass(frozen=True)
class Contestant:
    """A way to the same bytes, and the CPU time of the programs on it so far."""

    name: str
    port: int
    cpu: Cpu
    ask: Callable[[Connection, str], None] = ask_registry


class Member:
    """Asks a holder for blobs as another node does."""

    def __init__(self, key: Path, cluster: str, holder: Node) -> None:
        credentials = Credentials("reader", 1, cluster, load_keyring(key))
        self._signer = Signer(credentials, BodySealer(credentials), time.time)
        self._holder = Peer(holder.name, "", (Address.make(HOST, holder.peers),))

    def ask(self, connection: Connection, digest: str) -> None:
        """Send a signed request."""
        request = OutgoingRequest(self._holder, "GET", f"{BLOBS_PATH}{digest}", {}, b"", is_sealed=False)
        connection.socket.sendall(self._signer.sign(request)[1])


class Content:
    """What node a's containerd holds: one large blob, and manifests and layers enough for all rounds."""

    def __init__(self, directory: Path, seed: int, *, count: int, large: int) -> None:
        rng = random.Random(seed)
        config = images.Blob.of(images.CONFIG, b'{"architecture": "amd64", "os": "linux"}')
        self.layers = [images.Blob.of(images.LAYER, rng.randbytes(SMALL_BYTES)) for _ in range(count)]
        self.medium = [images.Blob.of(images.LAYER, rng.randbytes(5_000_000)) for _ in range(20)]
        self.manifests = [self._manifest(config, [layer]) for layer in self.layers]
        whole = self._manifest(config, [*self.layers, *self.medium])
        described = [manifest.descriptor() for manifest in (*self.manifests, whole)]
        index = images.Blob.of(
            images.INDEX,
            json.dumps({"schemaVersion": 2, "mediaType": images.INDEX, "manifests": described}).encode(),
        )
        self.archive = directory / "content.tar"
        named = index.descriptor(annotations={"io.containerd.image.name": "bench.example/small:1"})
        blobs = [config, index, whole, *self.layers, *self.medium, *self.manifests]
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
    """How often the contestants take turns."""
    return 3 if bench.is_short else 5


def manifest_path(digest: str) -> str:
    """The path of a manifest at a registry; Spegel wants the `ns`."""
    return f"/v2/bench/manifests/{digest}?ns=bench.example"


def measure(bench: Bench) -> None:
    """Run all parts."""
    with ExitStack() as stack:
        directory = temporary_directory(stack)
        bench.progress("making content")
        content = Content(
            directory,
            bench.seed,
            count=100 if bench.is_short else 1000,
            large=(64 if bench.is_short else 512) << 20,
        )
        key = write_key(directory)
        newest = max(containerd_versions(), key=lambda version: [int(part) for part in version.split(".")])
        store = Node("store", directory, stack, has_containerd=False, containerd=newest)
        store.containerd.has_cri = True  # Spegel asks for it
        store.containerd.start()
        stack.callback(store.containerd.kill)
        bench.progress("containerd imports it")
        store.containerd.ctr(
            "images", "import", "--no-unpack", "--all-platforms", str(content.archive), timeout=120
        )
        on_disk = store.ingest(content.large_file, content.large)
        checkouts = {"ours": None, "before": os.environ.get("BEFORE")}
        pairs = {
            name: start_pair(name, directory, stack, key, store, content, checkout)
            for name, checkout in checkouts.items()
            if name == "ours" or checkout
        }
        nginx, ports = start_nginx(directory, stack, content, on_disk)
        if bench.wants("manifests"):
            here = [
                Contestant(name, holder.registry, holder.process.cpu_seconds)
                for name, (holder, _) in pairs.items()
            ]
            here.append(Contestant("nginx", ports[0], nginx.cpu_seconds))
            if (spegel := start_spegel(directory, stack, store)) is not None:
                here.append(spegel)
            local_manifests(bench, here, manifest_path(content.manifests[0].digest))
        through = [
            Contestant(
                name,
                asker.registry,
                lambda a=holder, b=asker: a.process.cpu_seconds() + b.process.cpu_seconds(),
            )
            for name, (holder, asker) in pairs.items()
        ]
        if bench.wants("peer"):
            from_a_peer(bench, through, "manifests", [manifest_path(one.digest) for one in content.manifests])
            from_a_peer(bench, through, "blobs of 10 kB", [blob_path(one.digest) for one in content.layers])
        if bench.wants("large"):
            here = [Contestant(name, a.registry, a.process.cpu_seconds) for name, (a, _) in pairs.items()]
            peers = [
                Contestant(name, a.peers, a.process.cpu_seconds, Member(key, name, a).ask)
                for name, (a, _) in pairs.items()
            ]
            origin = Contestant("nginx", ports[0], nginx.cpu_seconds)
            large_blobs(bench, "own mirror", [*here, origin], content)
            large_blobs(bench, "peer port", [*peers, origin], content)
            large_blobs(
                bench, "two hops", [*through, Contestant("nginx", ports[1], nginx.cpu_seconds)], content
            )
            memory(bench, pairs)
        if bench.wants("rollout"):
            herds = {
                name: start_herd(directory / f"rollout-{name}", stack, key, store, content, checkouts[name])
                for name in pairs
            }
            roll_out(bench, herds, [blob_path(layer.digest) for layer in content.medium])


def start_herd(
    directory: Path, stack: ExitStack, key: Path, store: Node, content: Content, checkout: str | None
) -> list[Node]:
    """Start nine nodes, of which the first holds everything."""
    directory.mkdir()
    nodes = [Node(f"n{number}", directory, stack, has_containerd=False) for number in range(9)]
    for node in nodes:
        node.checkout = checkout
        node.start(
            key,
            nodes[:1],
            f"--cluster-name={directory.name}",
            *(_store_of(store) if node is nodes[0] else ()),
        )
    for node in nodes:
        node.wait_members(len(nodes))
    for layer in content.medium:
        nodes[1].wait_holder(layer.digest, "n0")
    return nodes


def roll_out(bench: Bench, herds: dict[str, list[Node]], paths: Sequence[str]) -> None:
    """Give twenty layers of 5 MB to the clients of eight nodes at once, and take the nodes' CPU seconds.

    The herds take turns: what a second of CPU is worth changes within minutes on a shared machine.
    """
    costs: dict[str, list[float]] = {name: [] for name in herds}
    for _ in range(2 * rounds_of(bench)):
        for name, nodes in herds.items():
            before = sum(node.process.cpu_seconds() for node in nodes)
            with ThreadPoolExecutor(len(nodes)) as clients:
                for done in [clients.submit(drain_all, node.registry, paths) for node in nodes[1:]]:
                    done.result()
            costs[name].append(sum(node.process.cpu_seconds() for node in nodes) - before)
    for name, values in costs.items():
        bench.figure(f"twenty layers of 5 MB to eight nodes, {name}: CPU-s, all nodes", median(values))
    if "before" in costs:
        ratio = median([a / b for a, b in zip(costs["ours"], costs["before"], strict=True)])
        bench.at_most("roll-out: CPU, of the earlier release's", ratio, 0.6)


def start_pair(
    name: str,
    directory: Path,
    stack: ExitStack,
    key: Path,
    store: Node,
    content: Content,
    checkout: str | None,
) -> tuple[Node, Node]:
    """Start a node that holds everything, and one that holds nothing."""
    place = directory / name
    place.mkdir()
    holder, asker = (Node(role, place, stack, has_containerd=False) for role in ("holder", "asker"))
    for node, other in ((holder, asker), (asker, holder)):
        node.checkout = checkout
        node.start(key, [other], f"--cluster-name={name}", *(_store_of(store) if node is holder else ()))
    for node in (holder, asker):
        node.wait_members(2)
    asker.wait_holder(content.large, "holder")
    for blob in (*content.layers[::20], *content.manifests[::20], *content.medium):
        asker.wait_holder(blob.digest, "holder")
    return holder, asker


def _store_of(node: Node) -> tuple[str, str]:
    return f"--containerd-address={node.containerd.socket}", f"--containerd-root={node.containerd.root}"


def start_nginx(
    directory: Path, stack: ExitStack, content: Content, on_disk: Path
) -> tuple[Nginx, list[int]]:
    """Start an nginx that has the large blob and a manifest; the second port asks the first."""
    blobs, manifests = (directory / "www" / "v2" / "bench" / kind for kind in ("blobs", "manifests"))
    blobs.mkdir(parents=True)
    manifests.mkdir()
    os.link(on_disk, blobs / content.large)  # the very same pages of the page cache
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
    """Start Spegel on the same containerd, alone, if there is one."""
    program = os.environ.get("SPEGEL") or shutil.which("spegel")
    if program is None:
        return None
    port, metrics, router = free_port(), free_port(), free_port()
    log = directory / "spegel.log"
    process = Process(
        [
            program,
            "registry",
            "--bootstrap-kind=static",
            f"--registry-addr={HOST}:{port}",
            f"--metrics-addr={HOST}:{metrics}",
            f"--router-addr={HOST}:{router}",
            f"--containerd-sock={store.containerd.socket}",
            f"--containerd-content-path={store.containerd.content}",
            f"--containerd-registry-config-path={store.directory / 'certs.d'}",
            "--log-level=ERROR",
        ],
        log=log,
    )
    stack.callback(process.kill)

    def answers() -> bool:
        try:
            with Connection(HOST, port) as connection:
                return connection.get("/v2/").status < 500
        except OSError:
            return False

    wait_until(answers, what="Spegel", timeout=START_TIMEOUT, logs=[log], still_possible=process.is_running)
    return Contestant("Spegel", port, lambda: cpu_seconds(process.pid))


def local_manifests(bench: Bench, contestants: Sequence[Contestant], path: str) -> None:
    """The same manifest from the local store, by wrk."""
    seconds = 1 if bench.is_short else 2
    rates: dict[str, list[float]] = {one.name: [] for one in contestants}
    costs: dict[str, list[float]] = {one.name: [] for one in contestants}
    delays: dict[str, list[float]] = {one.name: [] for one in contestants}
    for _ in range(rounds_of(bench)):
        for one in contestants:
            cpu = one.cpu()
            count, rate, _ = wrk(one.port, path, connections=CONNECTIONS, seconds=seconds)
            costs[one.name].append((one.cpu() - cpu) / count * 1e6)
            rates[one.name].append(rate)
            delays[one.name].append(wrk(one.port, path, connections=1, seconds=1)[2])
    for name, values in rates.items():
        bench.figure(f"local manifests, {CONNECTIONS} connections, {name}: a second", median(values))
        bench.figure(f"local manifests, {CONNECTIONS} connections, {name}: CPU µs each", median(costs[name]))
        bench.figure(f"local manifests, 1 connection, {name}: p50 ms", median(delays[name]))
    bench.at_most("local manifests: CPU µs each", median(costs["ours"]), 180)
    if "Spegel" in rates:
        ratio = median([a / b for a, b in zip(rates["ours"], rates["Spegel"], strict=True)])
        bench.at_least("local manifests: rate, of Spegel's", ratio, 1.5)


def wrk(port: int, path: str, *, connections: int, seconds: int) -> tuple[int, float, float]:
    """Return how many requests were answered, how many a second, and the median delay in milliseconds."""
    argv = ["wrk", "-t1", f"-c{connections}", f"-d{seconds}s", "--latency", f"http://{HOST}:{port}{path}"]
    said = subprocess.run(argv, check=True, capture_output=True, text=True).stdout
    count, rate = re.search(r"(\d+) requests in", said), re.search(r"Requests/sec:\s*([\d.]+)", said)
    delay = re.search(r"50%\s+([\d.]+)(us|ms|s)", said)
    if count is None or rate is None or delay is None or "Non-2xx" in said or "Socket errors" in said:
        raise RuntimeError(f"wrk did not get its answers:\n{said}")
    return int(count[1]), float(rate[1]), float(delay[1]) * {"us": 1e-3, "ms": 1.0, "s": 1e3}[delay[2]]


def from_a_peer(bench: Bench, contestants: Sequence[Contestant], what: str, paths: Sequence[str]) -> None:
    """Small content through the mirror of a node that has none of it; each path is asked for once."""
    rates: dict[str, list[float]] = {one.name: [] for one in contestants}
    costs: dict[str, list[float]] = {one.name: [] for one in contestants}
    each = len(paths) // rounds_of(bench)
    for number in range(rounds_of(bench)):
        asked = paths[number * each : (number + 1) * each]
        for one in contestants:
            cpu = one.cpu()
            rates[one.name].append(each / fetch_all(one.port, asked, connections=8))
            costs[one.name].append((one.cpu() - cpu) / each * 1e3)
    for name, values in rates.items():
        bench.figure(f"{what} from a peer, {name}: a second", median(values))
        bench.figure(f"{what} from a peer, {name}: CPU ms each, both nodes", median(costs[name]))
    compare_with_before(bench, f"{what} from a peer: rate", rates, 2.0)


def compare_with_before(bench: Bench, what: str, rates: dict[str, list[float]], bar: float) -> None:
    """Hold our rate against the earlier release's, where that takes part."""
    if "before" in rates:
        ratio = median([a / b for a, b in zip(rates["ours"], rates["before"], strict=True)])
        bench.at_least(f"{what}, of the earlier release's", ratio, bar)


def large_blobs(bench: Bench, way: str, contestants: Sequence[Contestant], content: Content) -> None:
    """One large blob after the other."""
    size = content.large_file.stat().st_size
    rates: dict[str, list[float]] = {one.name: [] for one in contestants}
    costs: dict[str, list[float]] = {one.name: [] for one in contestants}
    for number in range(rounds_of(bench) + 1):
        for one in contestants if number % 2 else contestants[::-1]:
            cpu = one.cpu()
            began = time.monotonic()
            with Connection(HOST, one.port) as connection:
                connection.socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, WINDOW_BYTES)
                one.ask(connection, content.large)
                connection.drop_body()
            seconds = time.monotonic() - began
            if number:  # the first round warms up
                rates[one.name].append(size / seconds / 1e9)
                costs[one.name].append((one.cpu() - cpu) / size * 1e9)
    for name, values in rates.items():
        bench.figure(f"large blob, {way}, {name}: GB/s", median(values))
        bench.figure(f"large blob, {way}, {name}: CPU-s per GB", median(costs[name]))
    ratio = median([a / b for a, b in zip(rates["ours"], rates["nginx"], strict=True)])
    bench.at_least(f"large blob, {way}: rate, of nginx's", ratio, 1.0)


def memory(bench: Bench, pairs: dict[str, tuple[Node, Node]]) -> None:
    """What the nodes have taken by now, the larger of two."""
    sizes = {name: max(node.process.resident_bytes() for node in pair) for name, pair in pairs.items()}
    for name, size in sizes.items():
        bench.figure(f"memory afterwards, {name}: MiB resident", size / (1 << 20))
    if "before" in sizes:
        bench.at_most("memory, of the earlier release's", sizes["ours"] / sizes["before"], 1.0)


if __name__ == "__main__":
    run_benchmark("answers", __doc__ or "", measure)
