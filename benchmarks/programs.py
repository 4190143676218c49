"""Runs mirrors, containerd and nginx on loopback."""

from __future__ import annotations

import base64
import os
import random
import re
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from benchmarks.client import Connection, get_json
from lab.containerd import Containerd, containerd_build
from lab.network import Namespace
from lab.node import PROGRAM
from lab.ports import free_port
from lab.process import Process, wait_until

START_TIMEOUT = 30.0
FILL_STEP = 4 << 20
INGEST_ATTEMPTS = 5
HOST = "127.0.0.1"


def checkouts() -> dict[str, str | None]:
    """Return the releases to compare: `ours` (None), and `before` (a path) if $BEFORE is set."""
    before = os.environ.get("BEFORE")
    return {"ours": None} | ({"before": before} if before else {})


@contextmanager
def running(checkout: str | None) -> Iterator[None]:
    """Make mirrors started in the block run another checkout's code, or this checkout's for None."""
    if checkout is None:
        yield
        return
    os.environ["PYTHONPATH"] = checkout
    try:
        yield
    finally:
        del os.environ["PYTHONPATH"]


class HostNamespace(Namespace):
    """The host's own network namespace."""

    def __init__(self) -> None:
        self.name = "here"
        self.address = HOST

    def argv(self, *argv: str) -> list[str]:
        """Return the command unchanged."""
        return list(argv)


class Node:
    """A mirror on loopback. The caller starts its containerd if the node must hold content."""

    def __init__(self, name: str, directory: Path, stack: ExitStack, *, containerd: str = "debian") -> None:
        self.name = name
        self.directory = directory / name
        self.directory.mkdir()
        self.registry, self.peers, self.status = free_port(), free_port(), free_port()
        self.log = self.directory / "node.log"
        self._stack = stack
        hosts = self.directory / "certs.d"
        hosts.mkdir()
        self._hosts = hosts
        self.containerd = Containerd(containerd_build(containerd), HostNamespace(), self.directory, hosts)
        self.containerd.socket.parent.mkdir(parents=True)
        self.containerd.root.mkdir(parents=True)
        self._process: Process | None = None

    @property
    def process(self) -> Process:
        if self._process is None:
            raise RuntimeError(f"node {self.name} was not started")
        return self._process

    def start(self, key: Path, seeds: Sequence[Node], *arguments: str) -> None:
        """Start the mirror without waiting for it."""
        state = self.directory / "state"
        state.mkdir(exist_ok=True)
        flags = [
            f"--node-name={self.name}",
            f"--advertise-address={HOST}",
            f"--registry-listen={HOST}:{self.registry}",
            f"--peer-listen={HOST}:{self.peers}",
            f"--status-listen={HOST}:{self.status}",
            f"--state-dir={state}",
            f"--cluster-key-file={key}",
            f"--containerd-address={self.containerd.socket}",
            f"--containerd-root={self.containerd.root}",
            f"--hosts-dir={self._hosts}",
            "--no-write-hosts",
            *(f"--seed={HOST}:{seed.peers}" for seed in seeds),
            *arguments,
        ]
        self._process = process = Process([str(PROGRAM), "run", *flags], log=self.log)
        self._stack.callback(process.kill)

    def wait_members(self, count: int) -> None:
        """Wait until the node sees `count` live members."""
        wait_until(
            lambda: self.alive() == count,
            what=f"node {self.name} to see {count} members",
            timeout=START_TIMEOUT,
            logs=[self.log],
            still_possible=self.process.is_running,
        )

    def wait_holder(self, digest: str, holder: str) -> None:
        """Wait until a lookup of the digest returns the named holder."""

        def found() -> bool:
            shape = get_json(HOST, self.status, f"/api/holders.json?key={digest}")
            return holder in [one["name"] for one in shape.get("holders", [])]

        wait_until(found, what=f"{holder} as holder of {digest}", timeout=START_TIMEOUT, logs=[self.log])

    def alive(self) -> int:
        """Return the number of members that the node sees as alive, or 0 if it is unreachable."""
        try:
            return int(get_json(HOST, self.status, "/api/status.json")["members"]["alive"])
        except (OSError, KeyError, ValueError):
            return 0

    def ingest(self, path: Path, digest: str) -> Path:
        """Add a file to containerd's content store, and return the blob's path."""
        ctr = [
            str(self.containerd.build.ctr),
            "--address",
            str(self.containerd.socket),
            "-n",
            "k8s.io",
            "content",
        ]
        for attempt in range(INGEST_ATTEMPTS):
            with path.open("rb") as content:
                subprocess.run(
                    [*ctr, "ingest", "--expected-digest", digest, f"layer-{digest}"],
                    stdin=content,
                    check=True,
                    capture_output=True,
                )
            # containerd may garbage-collect the blob before it is labelled, hence the retries.
            labelled = subprocess.run(
                [*ctr, "label", digest, "containerd.io/gc.root=1"],
                check=attempt + 1 == INGEST_ATTEMPTS,
                capture_output=True,
            )
            if labelled.returncode == 0:
                break
        return self.containerd.blob_path(digest)


class Nginx:
    """An nginx with one worker. `text` is the content of its `http` block."""

    def __init__(self, name: str, directory: Path, stack: ExitStack, text: str) -> None:
        self.directory = directory / name
        self.directory.mkdir()
        self._log = self.directory / "log"
        config = self.directory / "nginx.conf"
        temporary = "\n".join(
            f"{kind}_temp_path {self.directory}/{kind};"
            for kind in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
        )
        config.write_text(
            f"user root; worker_processes 1; daemon off; pid {self.directory}/pid;\n"
            f"error_log {self._log} warn; events {{ worker_connections 1024; }}\n"
            f"http {{ access_log off; sendfile on; tcp_nopush on; {temporary}\n{text} }}\n"
        )
        # Without these flags, Debian's nginx writes to /var/log before it reads the configuration.
        argv = ["nginx", "-e", str(self._log), "-p", str(self.directory), "-c", str(config)]
        self._process = Process(argv, log=self._log)
        # Unlike SIGKILL, SIGTERM also stops the worker.
        stack.callback(self._process.stop)

    def wait_listening(self, port: int) -> None:
        """Wait until nginx accepts connections."""

        def answers() -> bool:
            try:
                with Connection(HOST, port):
                    return True
            except OSError:
                return False

        wait_until(
            answers,
            what="nginx",
            timeout=START_TIMEOUT,
            logs=[self._log],
            still_possible=self._process.is_running,
        )

    def cpu_seconds(self) -> float:
        """Return the CPU time of the master and the worker."""
        pids = [self._process.pid, *children(self._process.pid)]
        return sum(cpu_seconds(pid) for pid in pids)


def cpu_seconds(pid: int) -> float:
    """User and system time of all threads of a process so far."""
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def peak_mebibytes(process: Process) -> int:
    """Return a process's peak resident memory, plus the private memory of its children."""
    rollups = "".join(Path(f"/proc/{pid}/smaps_rollup").read_text() for pid in children(process.pid))
    private = sum(int(kib) << 10 for kib in re.findall(r"^Private_\w+: +(\d+)", rollups, re.MULTILINE))
    return (process.peak_resident_bytes() + private) >> 20


def make_blob(path: Path, size: int, seed: int) -> str:
    """Write a file of numbered pseudorandom chunks, and return its digest."""
    piece = random.Random(seed).randbytes(FILL_STEP)
    with path.open("wb") as file:
        for number in range(-(-size // FILL_STEP)):
            left = size - number * FILL_STEP
            file.write((number.to_bytes(8, "big") + piece[8:])[:left])
    digest = subprocess.run(["sha256sum", str(path)], check=True, capture_output=True, text=True).stdout
    return f"sha256:{digest.split()[0]}"


def write_key(directory: Path) -> Path:
    """Write a new cluster key and return its path."""
    key = directory / "key"
    key.write_text(base64.b64encode(os.urandom(32)).decode() + "\n")
    key.chmod(0o600)
    return key


def children(pid: int) -> list[int]:
    """Return the child processes of all threads of a process."""
    found = []
    for path in Path(f"/proc/{pid}/task").glob("*/children"):
        with suppress(OSError):  # the thread has ended
            found += map(int, path.read_text().split())
    return found
