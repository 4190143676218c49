"""Readiness, and the health checks that belong to no single component.

A node without peers is ready, because otherwise the first node of a cluster never would be. A node whose
containerd is down stays ready while the content is readable on disk.
"""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field

import trio

from spegel_gossip.config import NodeConfig
from spegel_gossip.config.values import Store
from spegel_gossip.diagnostics.doctor import disk, machine
from spegel_gossip.errors import ConfigError
from spegel_gossip.interfaces.content import ContentStore
from spegel_gossip.membership.gossip.joining import SeedFailure
from spegel_gossip.net.wire.keyring import load_keyring
from spegel_gossip.util.findings import Check, Finding, Level, format_names
from spegel_gossip.util.health import Health
from spegel_gossip.util.resources import run_in_thread, shortage
from spegel_gossip.util.wakeups import sleep_until_beat

SEED_TIMEOUT = 1.0
"""Seconds after startup to wait for a seed before reporting ready without one."""

PUBLISH_TIMEOUT = 60.0
"""Seconds after startup for which a node is not ready while it lists and publishes its images."""

MAX_REMEDIES = 3
"""Maximum number of failed seeds for which a suggested fix is shown."""

STALL_WARNING_INTERVAL = 900.0
"""Seconds for which `doctor` keeps warning after the process stalled or ran out of a resource."""

WARNING_ENDS = f"the warning ends {STALL_WARNING_INTERVAL / 60:.0f} minutes after the last time"

FILES_INTERVAL = 15.0
FILES_TIMEOUT = 2.0


@dataclass(slots=True, kw_only=True)
class Readiness:
    store: ContentStore
    needs_seed: Callable[[], bool]
    """Returns whether the configured seeds include a node other than this one."""

    has_peers: Callable[[], bool]
    """Returns whether this node has reached a seed or knows another member."""

    former_peers: Sequence[str]
    """The peer addresses known before the last restart, used to warn if this node is now alone.

    Empty if DNS or Kubernetes discovery supplies the current list of all nodes.
    """

    seed_failures: Callable[[], Sequence[SeedFailure]]
    startup_warnings: Sequence[str]
    """Warnings added to every readiness response, such as that plaintext mode is enabled."""

    _listening_at: float | None = field(default=None, init=False)
    _is_stopping: bool = field(default=False, init=False)
    _is_publishing: Callable[[], bool] | None = field(default=None, init=False)
    _is_joining: Callable[[], bool] | None = field(default=None, init=False)

    def listening(
        self,
        now: float,
        *,
        is_publishing: Callable[[], bool] | None = None,
        is_joining: Callable[[], bool] | None = None,
    ) -> None:
        """Record that all listeners are open.

        The node is first ready once `is_publishing` is False, and is not ready while `is_joining` is True.
        """
        self._is_publishing, self._is_joining = is_publishing, is_joining
        self._listening_at = now

    def stopping(self) -> None:
        self._is_stopping = True

    def check(self) -> Health:
        if self._is_stopping:
            return Health(is_ready=False, reasons=("shutting down",))
        if self._listening_at is None:
            return Health(is_ready=False, reasons=("starting: the listeners are not open yet",))
        reasons: list[str] = []
        is_ready = True
        availability = self.store.availability()
        if availability.reason:
            reasons.append(availability.reason)
            is_ready = availability.is_readable
        if self._is_publishing is not None and is_ready:
            is_listing = not availability.is_connected and not availability.reason
            is_early = trio.current_time() < self._listening_at + PUBLISH_TIMEOUT
            if is_early and (is_listing or self._is_publishing()):
                return Health(is_ready=False, reasons=("starting: announcing the images on this node",))
            self._is_publishing = None  # a later reconnection does not make the node unready
        if self._is_joining is not None and self._is_joining():
            return Health(is_ready=False, reasons=(*reasons, "starting: adding the members to the hash ring"))
        isolation = self._isolation()
        if isolation is not None:
            if trio.current_time() < self._listening_at + SEED_TIMEOUT:
                is_ready = False
            reasons.append(f"{isolation.summary}: the node serves its local content and keeps trying to join")
        return Health(is_ready=is_ready, reasons=(*reasons, *self.startup_warnings))

    def findings(self) -> Iterator[Finding]:
        summary = (
            "joined the cluster"
            if self.has_peers()
            else "this node is alone: no other node is configured as a seed"
        )
        yield self._isolation() or Check.SEEDS.ok(summary)

    def _isolation(self) -> Finding | None:
        """Return a warning or failure if this node expects peers and has found none."""
        if self.has_peers():
            return None
        if self.needs_seed():
            failures = self.seed_failures()
            reasons = [f"{failure.seed}: {failure.reason}" for failure in failures]
            remedies = list(dict.fromkeys(failure.remedy for failure in failures[:MAX_REMEDIES]))
            return Check.SEEDS.fail(
                f"no seed reached ({format_names(reasons)})" if reasons else "no seed reached yet",
                "; ".join(remedies) or "wait a moment, or check that the seeds are running",
                cause="no seed reached",
            )
        if not self.former_peers:
            return None
        return Check.SEEDS.warn(
            f"this node is alone: its former peers at {format_names(self.former_peers)} do not respond",
            "check that those nodes are running; if they were removed, no action is needed",
            cause="former peers do not respond",
        )


def ambiguity_findings(ambiguities: Sequence[str]) -> Iterator[Finding]:
    for text in ambiguities:
        yield Check.SETTINGS.warn(text, "give the value its unit, as in 20GiB or 30s")


class NodeChecks:
    """Health checks of the node's process, files and content store."""

    def __init__(self, config: NodeConfig, store: ContentStore) -> None:
        self._config = config
        self._store = store
        self._stalled_at = -STALL_WARNING_INTERVAL
        self._stall_seconds = 0.0
        self._files: list[Finding] = []
        self._reading_since: float | None = None
        self._thread = trio.CapacityLimiter(1)

    async def run(self) -> None:
        while True:
            await self.refresh()
            await sleep_until_beat(FILES_INTERVAL)

    async def refresh(self) -> None:
        """Check the files again. That takes a thread, because their disk may hang."""
        if self._reading_since is None:
            self._reading_since = trio.current_time()
        with trio.move_on_after(FILES_TIMEOUT):
            self._files = await run_in_thread(self._check_files, limiter=self._thread, abandon_on_cancel=True)
            self._reading_since = None

    def record_stall(self, seconds: float) -> None:
        self._stalled_at, self._stall_seconds = trio.current_time(), seconds

    def findings(self) -> Iterator[Finding]:
        yield self._content()
        yield from self._files
        yield self._node()
        yield self._plaintext()
        is_reading = self._thread.borrowed_tokens
        if is_reading and (since := self._reading_since) and trio.current_time() - since >= FILES_TIMEOUT:
            yield Check.STATE_DIR.fail(
                f"the disk that holds {self._config.state_dir}, the key file or the images does not respond",
                "check the node's disks and mounts",
            )
        if (age := trio.current_time() - shortage().seen_at) < STALL_WARNING_INTERVAL:
            yield Check.NODE.warn(
                f"this process ran out of {shortage().resource}; pulls bypass the mirror during a shortage",
                "raise the limit of the mirror's service or pod, or find the program that uses them up; "
                + WARNING_ENDS,
                age=age,
            )

    def _check_files(self) -> list[Finding]:
        found = [
            machine.state_dir(self._config.state_dir),
            *self._key_file(),
            *machine.unreserved_ports(self._config),
        ]
        if self._config.store is Store.CONTAINERD and (full := disk.full_disk(self._config.containerd_root)):
            found.append(full)
        return found

    def _key_file(self) -> Iterator[Finding]:
        if (path := self._config.cluster_key_file) is None:
            return
        try:
            load_keyring(path)
        except ConfigError as exc:
            yield Check.SETTINGS.fail(
                f"this node would fail to start if it were restarted: {exc.explanation.summary}",
                "restore the key file from another node or from the Secret; a new key would isolate this "
                "node",
            )
        else:
            yield Check.SETTINGS.ok("the cluster key file is valid")

    def _content(self) -> Finding:
        kind = "containerd" if self._config.store is Store.CONTAINERD else "the image layout"
        availability = self._store.availability()
        if availability.problem is None:
            name = f"{kind} {availability.version}".strip()
            return Check.CONTAINERD.ok(f"{name} responds, and its content is readable")
        level = Level.WARN if availability.is_connected and availability.is_readable else Level.FAIL
        return machine.finding_from(Check.CONTAINERD, availability.problem, level=level)

    def _node(self) -> Finding:
        age = trio.current_time() - self._stalled_at
        if age < STALL_WARNING_INTERVAL:
            return Check.NODE.warn(
                f"this process stalled for {self._stall_seconds:.0f} s ({age:.0f} s ago); "
                "peers may consider this node dead",
                f"check for a paused machine or container, or CPU starvation; {WARNING_ENDS}",
                cause="the process stalled recently",
            )
        return Check.NODE.ok("the node is running and responsive")

    def _plaintext(self) -> Finding:
        if not self._config.plaintext:
            return Check.PLAINTEXT.ok("peers authenticate with the cluster key")
        return Check.PLAINTEXT.warn(
            "the peer port accepts unauthenticated traffic (--plaintext)",
            plaintext_remedy(self._config),
        )


def plaintext_remedy(config: NodeConfig) -> str:
    if config.cluster_key_file is None:
        return "set --cluster-key-file on all nodes"
    return "once all nodes have the key, remove --plaintext"
