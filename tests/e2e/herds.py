"""Helpers for pulling one image on many nodes: simultaneously, staggered, or after one node has it.

The tests assert byte counts and digests; `benchmarks/pulls.py` measures the times.
"""

import signal
import threading
import time
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from types import TracebackType
from typing import Self

from lab.cluster import Lab
from lab.images import Artifact
from lab.node import Node
from lab.process import WAIT_TIMEOUT, Process, wait_until

SAMPLE_INTERVAL = 0.04
"""Seconds between samples of download progress, chosen so that two cores can sample eight nodes."""


@dataclass(frozen=True)
class Links:
    """The bandwidth limits of the registry and of each node, in Mbit/s."""

    registry: float
    node: float | None = None


@dataclass(frozen=True)
class PullResult:
    """The result of one node's pull."""

    succeeded: bool
    seconds: float


@dataclass(frozen=True)
class HerdResult:
    """The results of all nodes' pulls of one image."""

    size: int
    pulls: Mapping[str, PullResult]
    blob_bytes: int
    """The blob bytes that the registry sent according to its log, which lists only finished requests."""

    sent_bytes: int
    """All bytes that the registry sent, including headers and retransmissions."""

    @property
    def seconds(self) -> float:
        """The duration of the slowest pull."""
        return max(pull.seconds for pull in self.pulls.values())

    @property
    def failed(self) -> list[str]:
        """The names of the nodes whose pull failed, did not finish, or stored corrupt blobs."""
        return [name for name, pull in self.pulls.items() if not pull.succeeded]

    @property
    def egress(self) -> float:
        """The blob bytes that the registry sent, as a multiple of the image size."""
        return self.blob_bytes / self.size

    @property
    def sent(self) -> float:
        """All bytes that the registry sent, as a multiple of the image size."""
        return self.sent_bytes / self.size


@dataclass
class _Pull:
    process: Process
    started_at: float
    log: Path
    ended_at: float | None = None
    arrived: int = 0


class Herd:
    """A context manager that runs pulls of one image on several nodes and samples their progress."""

    def __init__(self, lab: Lab, image: Artifact, reference: str) -> None:
        self.lab = lab
        self.image = image
        self.reference = reference
        self.size = sum(blob.size for blob in image.blobs)
        self._pulls: dict[Node, _Pull] = {}
        self._sent_before = lab.registry.namespace.bytes_sent()
        self._ended = threading.Event()
        self._thread = threading.Thread(target=self._watch)

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._ended.set()
        self._thread.join()
        for pull in self._pulls.values():
            if pull.process.is_running():
                pull.process.kill()

    def begin(self, *nodes: Node, apart: float = 0.0, arguments: Sequence[str] = ()) -> None:
        """Start or restart a pull on each node, `apart` seconds after the previous node."""
        for number, node in enumerate(nodes):
            if number and apart:
                self.let_pass(apart)
            log = Path(self.lab.directory, f"pull-{node.name}.log")
            process = node.containerd.begin_pull(self.reference, log=log, arguments=arguments)
            before = self._pulls.get(node)
            if before is None:
                self._pulls[node] = _Pull(process, time.monotonic(), log)
            else:
                self._pulls[node] = replace(before, process=process, ended_at=None)

    def let_pass(self, seconds: float) -> None:
        """Sleep while the pulls continue."""
        self._ended.wait(seconds)

    def pull_of(self, node: Node) -> Process:
        """Return the process that runs a node's pull."""
        return self._pulls[node].process

    def arrived(self, node: Node) -> int:
        """Return the highest number of the image's bytes observed on a node."""
        return self._pulls[node].arrived

    def wait_for(self, size: int, nodes: Collection[Node] | None = None) -> None:
        """Wait until each of `nodes` (default: all pulling nodes) has received `size` bytes."""
        asked = self._pulls if nodes is None else nodes
        wait_until(
            lambda: all(self.arrived(node) >= size for node in asked),
            what=f"{size} bytes at {', '.join(node.name for node in asked)}",
            logs=[log for node in asked for log in (self._pulls[node].log, node.log)],
            still_possible=lambda: any(self._pulls[node].process.is_running() for node in asked),
        )

    def fetching(self) -> list[Node]:
        """The nodes to which the registry is sending at this moment."""
        sending = self.lab.registry.sending_to()
        return [node for node in self._pulls if node.address in sending]

    def wait_fetching(self, node: Node) -> None:
        """Wait until the registry is seen sending to a node. A single sample can miss the transfer."""
        wait_until(
            lambda: node in self.fetching(),
            what=f"the registry to send to node {node.name}",
            logs=[self._pulls[node].log, node.log],
            still_possible=self._pulls[node].process.is_running,
        )

    def wait_ended(self, nodes: Collection[Node] | None = None, *, timeout: float = WAIT_TIMEOUT) -> None:
        """Wait until the pulls on `nodes` (default: all) have succeeded or failed."""
        asked = self._pulls if nodes is None else nodes
        wait_until(
            lambda: all(self._pulls[node].ended_at is not None for node in asked),
            what="the pulls to end",
            timeout=timeout,
            logs=[log for node in asked for log in (self._pulls[node].log, node.log)],
        )

    def end(self, nodes: Collection[Node], *, timeout: float = WAIT_TIMEOUT) -> None:
        """Wait for the pulls on `nodes`, and send SIGINT to those still running after `timeout` seconds."""
        try:
            self.wait_ended(nodes, timeout=timeout)
        except TimeoutError:
            for node in nodes:
                if self.pull_of(node).is_running():
                    self.pull_of(node).signal(signal.SIGINT)
            self.wait_ended(nodes)

    def result(self, nodes: Collection[Node] | None = None) -> HerdResult:
        """Return the results of the pulls on `nodes` (default: all)."""
        registry = self.lab.registry
        asked = self._pulls if nodes is None else nodes
        return HerdResult(
            self.size,
            {node.name: self._result_of(node) for node in asked},
            registry.blob_bytes(self.image),
            registry.namespace.bytes_sent() - self._sent_before,
        )

    def _result_of(self, node: Node) -> PullResult:
        pull = self._pulls[node]
        ended_at = pull.ended_at
        if ended_at is None:
            return PullResult(succeeded=False, seconds=time.monotonic() - pull.started_at)
        succeeded = pull.process.returncode == 0 and not node.containerd.wrong_digests(self.image.digests)
        return PullResult(succeeded, ended_at - pull.started_at)

    def _watch(self) -> None:
        while not self._ended.wait(SAMPLE_INTERVAL):
            for node, pull in list(self._pulls.items()):
                if pull.ended_at is not None:
                    continue
                pull.arrived = max(pull.arrived, self._bytes_at(node))
                if not pull.process.is_running():
                    pull.ended_at = time.monotonic()

    def _bytes_at(self, node: Node) -> int:
        here = node.containerd.ingested_bytes()
        for blob in self.image.blobs:
            with suppress(FileNotFoundError):
                here += node.containerd.blob_path(blob.digest).stat().st_size
        return here


def start(lab: Lab, *flags: str) -> None:
    """Start the mirror on all nodes, and wait until the content directory has settled."""
    lab.start_nodes(*flags)
    lab.nodes[0].wait_settled()


def limit(lab: Lab, links: Links) -> None:
    """Apply the bandwidth limits, and reset the registry's request log."""
    lab.registry.namespace.limit_bandwidth(links.registry)
    if links.node is not None:
        for node in lab.nodes:
            node.namespace.limit_bandwidth(links.node)
    lab.registry.forget()


def lift(lab: Lab) -> None:
    """Remove the bandwidth limits from the registry and all nodes."""
    for namespace in (lab.registry.namespace, *(node.namespace for node in lab.nodes)):
        namespace.lift_bandwidth_limit()
