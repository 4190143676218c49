"""Runs mirrors and containerd on loopback, and reads what their processes use."""

import base64
import os
import re
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from http import HTTPStatus
from http.client import HTTPConnection
from pathlib import Path

import yaml

from benchmarks.harness import ROOT
from lab.containerd import Containerd, containerd_build
from lab.network import Namespace
from lab.node import PROGRAM
from lab.ports import free_port
from lab.process import Process, children

HTTP_TIMEOUT = 120.0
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
    installed = Path(checkout, "site").resolve()  # from scripts/make previous, with the generated modules
    os.environ["PYTHONPATH"] = str(installed if installed.exists() else Path(checkout).resolve())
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


class LoopbackMirror:
    """A mirror on loopback. The caller starts its containerd if the node must hold content."""

    program: Sequence[str] = (str(PROGRAM),)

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

    def start(self, key: Path, seed_ports: Sequence[int], *arguments: str) -> None:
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
            *(f"--seed={HOST}:{port}" for port in seed_ports),
            *arguments,
        ]
        self._process = process = Process([*self.program, "run", *flags], log=self.log)
        self._stack.callback(process.kill)


def chart_mebibytes(kind: str) -> int:
    """Return the mirror's memory in the chart's `requests` or `limits`."""
    values = yaml.safe_load((ROOT / "deploy" / "chart" / "values.yaml").read_bytes())
    return int(values["resources"][kind]["memory"].removesuffix("Mi"))


def busy_cpu_seconds() -> float:
    """Return the time for which this machine's average CPU has worked since it started."""
    user, nice, system, _, _, irq, softirq = map(int, Path("/proc/stat").read_text().split()[1:8])
    return (user + nice + system + irq + softirq) / os.sysconf("SC_CLK_TCK") / os.cpu_count()


def peak_mebibytes(process: Process) -> int:
    """Return a process's peak resident memory, plus the private memory of its children."""
    rollups = "".join(Path(f"/proc/{pid}/smaps_rollup").read_text() for pid in children(process.pid))
    private = sum(int(kib) << 10 for kib in re.findall(r"^Private_\w+: +(\d+)", rollups, re.MULTILINE))
    return (process.peak_resident_bytes() + private) >> 20


def anonymous_mebibytes(node: LoopbackMirror) -> float:
    """Return the anonymous memory of a mirror and its watchdog."""
    return sum(status_mebibytes(pid, "RssAnon") for pid in (node.process.pid, *children(node.process.pid)))


def status_mebibytes(pid: int, key: str) -> float:
    return int(re.search(rf"{key}:\s+(\d+)", Path(f"/proc/{pid}/status").read_text())[1]) / 1024


def get(port: int, path: str) -> str:
    """Return the body of a page on loopback, or raise OSError."""
    with closing(HTTPConnection(HOST, port, timeout=HTTP_TIMEOUT)) as connection:
        connection.request("GET", path)
        response = connection.getresponse()
        if response.status != HTTPStatus.OK:
            raise ConnectionError(f"port {port} responded to {path} with {response.status}")
        return response.read().decode()


def write_key(directory: Path) -> Path:
    """Write a new cluster key and return its path."""
    key = directory / "key"
    key.write_text(base64.b64encode(os.urandom(32)).decode() + "\n")
    key.chmod(0o600)
    return key
