"""The table of a node's long-lived tasks, and the supervisor that runs them.

All nodes see the same images, so a bug that ends one node can end them all. A task is therefore essential
only if pulls could hang or get a wrong image without it. Its failure ends the process, and containerd goes on
to the registry. Any other task is restarted, so it must be able to run again on the same object.
"""

from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Final

import structlog
import trio
from prometheus_client import Counter

from spegel_gossip.errors import ConfigError, first_of
from spegel_gossip.interfaces.content import ContentEvent, Emit
from spegel_gossip.util.backoff import backoff
from spegel_gossip.util.findings import Check, Finding, format_count
from spegel_gossip.util.resources import missing_resource

log = structlog.get_logger(__name__)


@dataclass(frozen=True, slots=True)
class Task:
    purpose: str
    """Completes the phrase "the task, which ..."."""

    is_essential: bool = False


DIAGNOSTIC_TASKS: Final = {
    "admin": Task("serves the admin socket and the status page"),
    "status": Task("serves the metrics and the health probes"),
    "loop-lag": Task("measures event loop lag"),
    "findings": Task("collects the health checks"),
    "file-checks": Task("checks the state directory, the key file and the free space"),
    "member-log": Task("logs changes of membership"),
    "inbound-check": Task("checks that other members can reach this node"),
    "pull-log": Task("logs pulls"),
    "early-pulls": Task("counts the pulls from before the mirror ran"),
    "mirror-use": Task("checks that containerd uses the mirror"),
    "missing-layers": Task("looks for base layers that no node has"),
    "cover": Task("looks for images without outage cover"),
    "traffic": Task("saves and shares traffic totals"),
    "cluster-view": Task("reports on the whole cluster"),
    "cover-count": Task("exports how many images in use lack outage cover"),
    "speed": Task("exports how fast peers are beside the registry"),
}
"""The tasks that only listen. A pull behaves the same if they are dead or raise."""

TASKS: Final = {
    # Without these, the node would resolve names from stale knowledge, or miss a purge.
    "store": Task("follows the content store", is_essential=True),
    "resolver": Task("resolves image names", is_essential=True),
    "directory": Task("advertises and finds content", is_essential=True),
    "declarations": Task("shares pauses, outages and purges", is_essential=True),
    "gossip": Task("tracks the members and the cluster's clock", is_essential=True),
    # Without these, requests would wait for a response that never comes.
    "registry": Task("serves containerd", is_essential=True),
    "pod-port": Task("serves builds inside pods", is_essential=True),
    "swarm": Task("schedules downloads", is_essential=True),
    "datagrams": Task("receives UDP messages", is_essential=True),
    "peer-server": Task("serves other nodes", is_essential=True),
    "peer-tls": Task("reloads the certificates for TLS between nodes", is_essential=True),
    # Upkeep.
    "watchdog": Task("releases pulls if the event loop is stuck"),
    "heap": Task("returns freed memory to the kernel"),
    "hosts": Task("keeps the mirror in hosts.toml"),
    "running-pulls": Task("lets pulls finish if the entry's key is replaced"),
    "mounts": Task("restarts the mirror when the node replaces a mounted directory"),
    "containerd-config": Task("reads containerd's configuration"),
    "ledger": Task("records pulls"),
    "verifier": Task("discards corrupt downloads"),
    "joiner": Task("contacts the seeds"),
    "first-join": Task("keeps a starting node unready until its ring has the members"),
    "member-cache": Task("saves the members' addresses"),
    "facts-file": Task("saves how and when images entered the cluster"),
    "doubts-file": Task("saves which blobs the local images list without provenance"),
    "fact-sharing": Task("copies facts about images between nodes"),
    "manifest_downloads": Task("notices which manifests the registry has sent"),
    "bursts": Task("follows containerd's download queue"),
    "rates-file": Task("saves the measured rates of registries"),
    "tcp-watch": Task("probes members over TCP"),
    "distances": Task("measures how far away the members are"),
    "keyring": Task("reloads the cluster key"),
    "startup-taint": Task("removes overdue startup taints"),
    # Content that is held for later.
    "retention": Task("deletes what the mirror stores when disk space is short"),
    "pull-space": Task("keeps each pull's layers, and frees the space that it needs"),
    "spare-receiver": Task("downloads spare copies"),
    "spare-replicator": Task("places spare copies"),
    "spare-cleanup": Task("removes unwanted spare copies"),
    "pull-announcer": Task("announces first pulls for warming"),
    "warm-announcer": Task("announces new images for warming"),
    "node-labels": Task("reads the Node's labels for warming"),
    "warmer": Task("warms images"),
    "pod-downloads": Task("downloads and stores images for builds inside pods"),
    "base-expiry": Task("deletes the images that builds no longer use"),
    "prefetch-jobs": Task("pulls images for `prefetch`"),
    "prefetched-images": Task("removes the names and copies that a private prefetch leaves"),
    "prefetch-campaigns": Task("coordinates `prefetch`"),
    **DIAGNOSTIC_TASKS,
}

FAILURES = Counter(
    "spegel_gossip_task_failures",
    "Unhandled exceptions in background tasks, such as updating hosts.toml. The task restarts, and the "
    "mirror keeps running.",
    ["task"],
)

FIRST_RESTART_DELAY: Final = 1.0
MAX_RESTART_DELAY: Final = 60.0

FAILURE_TTL: Final = 900.0
"""Seconds without a failure after which `doctor` stops warning about a task, and its backoff starts over."""

type TaskFunction = Callable[..., Awaitable[object]]


@dataclass(slots=True)
class _Failures:
    count: int = 0
    error: str = ""
    failed_at: float = 0.0


class TaskFailures:
    """The recent exceptions of the optional tasks, and of code that runs on their behalf."""

    def __init__(self) -> None:
        self._failures: dict[str, _Failures] = {}

    def count(self, name: str) -> int:
        return self._failures[name].count

    @contextmanager
    def guard(self, name: str) -> Iterator[None]:
        """Treat an exception in the block as a failure of the task `name`."""
        try:
            yield
        except Exception as exc:  # noqa: BLE001 - logged or raised again
            self.record(name, exc)

    def findings(self) -> Iterator[Finding]:
        for name, failures in self._failures.items():
            if (age := trio.current_time() - failures.failed_at) < FAILURE_TTL:
                yield Check.NODE.warn(
                    f"the task {name}, which {TASKS[name].purpose}, has failed "
                    f"{format_count(failures.count, 'time')} ({failures.error}); it restarts by itself",
                    "unless the node is short of a resource, report a bug with the traceback from its log",
                    age=age,
                    cause=f"the task {name} has failed",
                )

    def record(self, name: str, exc: Exception) -> None:
        """Count and log an exception of an optional task. That of an essential task is raised again."""
        if TASKS[name].is_essential:
            raise exc
        now, failures = trio.current_time(), self._failures.get(name)
        if failures is None or now - failures.failed_at >= FAILURE_TTL:
            failures = self._failures[name] = _Failures()
        first = first_of(exc) if isinstance(exc, ExceptionGroup) else exc
        failures.count += 1
        failures.error, failures.failed_at = f"{type(first).__name__}: {first}", now
        FAILURES.labels(name).inc()
        # A listener may fail on every event, so only failures 1, 2, 4, 8 and so on are logged.
        if failures.count.bit_count() > 1:
            return
        if resource := missing_resource(exc):
            log.warning("an optional task lacks a resource, and will restart", task=name, resource=resource)
        else:
            log.error(
                "unhandled exception in an optional task", task=name, failures=failures.count, exc_info=exc
            )


class Supervisor:
    """Runs tasks, and passes the content store's events to them, under their names in `TASKS`."""

    def __init__(self, nursery: trio.Nursery, failures: TaskFailures) -> None:
        self._nursery = nursery
        self._listeners: list[tuple[str, Emit]] = []
        self._failures = failures

    def start_soon(self, name: str, run: TaskFunction, *args: object) -> None:
        self._nursery.start_soon(self.supervise, name, run, *args, name=name)

    async def start(self, name: str, run: TaskFunction, *args: object) -> None:
        """Start a task that takes `task_status`, and wait until it has started or failed once.

        Raises:
            ConfigError: the task cannot start with these settings.
        """
        attempted = trio.Event()
        refusals: list[ConfigError] = []

        async def attempt() -> None:
            async with trio.open_nursery() as nursery:
                try:
                    await nursery.start(run, *args)
                except ConfigError as exc:
                    if attempted.is_set():
                        raise
                    refusals.append(exc)
                finally:
                    attempted.set()

        self.start_soon(name, attempt)
        await attempted.wait()
        if refusals:
            raise refusals[0]

    async def supervise(self, name: str, run: TaskFunction, *args: object) -> None:
        """Run a task until it returns. An optional one is restarted after each exception."""
        if not TASKS[name].is_essential:
            FAILURES.labels(name)  # An alert sees the first increase only if the series began at zero.
        while True:
            try:
                await run(*args)
            except Exception as exc:  # noqa: BLE001 - logged or raised again
                self._failures.record(name, exc)
            else:
                return
            restarts = self._failures.count(name) - 1
            await trio.sleep(backoff(restarts, first=FIRST_RESTART_DELAY, longest=MAX_RESTART_DELAY))

    def subscribe(self, name: str, listener: Emit) -> None:
        """Add a listener for the store's events. Its exceptions count as failures of the task `name`."""
        self._listeners.append((name, listener))

    async def emit(self, event: ContentEvent) -> None:
        for name, listener in self._listeners:
            try:
                await listener(event)
            except Exception as exc:  # noqa: BLE001 - logged or raised again
                self._failures.record(name, exc)
