"""Restores the mirror's entry in `hosts.toml` when another program, such as k3s, overwrites the file."""

import math
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Final, NoReturn, Protocol

import structlog
import trio
from prometheus_client import Counter, Gauge

from spegel_gossip.errors import ConfigError, Explanation
from spegel_gossip.pullpath.hosts.document import has_markers
from spegel_gossip.pullpath.hosts.exposure import ExposureGuard
from spegel_gossip.pullpath.hosts.files import (
    Change,
    HostsConfig,
    is_behind_firewall,
    remove_hosts,
    write_hosts,
)
from spegel_gossip.pullpath.hosts.key import EntryKey
from spegel_gossip.pullpath.hosts.link import LinkError, create_link
from spegel_gossip.pullpath.hosts.nerdctl import visible_directories
from spegel_gossip.pullpath.hosts.plan import ADD_OWN_ENTRY, Folder, HostsEntry, HostsState
from spegel_gossip.pullpath.hosts.settling import NEW_FOLDER_GRACE, Settling, remaining_grace
from spegel_gossip.pullpath.hosts.watch import POLL_INTERVAL, Watch
from spegel_gossip.util.backoff import backoff
from spegel_gossip.util.findings import Check, Finding, format_names
from spegel_gossip.util.node_files import locate, node_root
from spegel_gossip.util.paths import exists
from spegel_gossip.util.resources import run_in_thread
from spegel_gossip.util.series import start_at_zero
from spegel_gossip.util.wakeups import sleep_until_beat

CHANGES = Counter(
    "spegel_gossip_hosts_changes",
    "hosts.toml files that the running mirror changed: `written` or `removed`.",
    ["change"],
)
start_at_zero(CHANGES, change=("written", "removed"))
FAILURES = Counter(
    "spegel_gossip_hosts_failures",
    "Failed attempts to update hosts.toml.",
)
BLOCKED = Gauge(
    "spegel_gossip_hosts_blocked",
    "hosts.toml files that should list the mirror but cannot be edited.",
)

log = structlog.get_logger(__name__)

FIREWALL_INTERVAL: Final = 5.0
"""Seconds between checks of whether the node drops connections to the mirror."""

MENDING_INTERVAL: Final = 0.4
"""The minimum seconds between repairs of damaged entries while other repairs back off."""

CONFLICT_REPAIRS: Final = 5
"""How many times in a row one file is restored before warning that another program keeps changing it."""


class Runtime(Protocol):
    """containerd's configuration, as far as it decides where hosts.toml goes."""

    changed: trio.Event

    async def search_path(self, hosts_dirs: Sequence[Path]) -> tuple[Path, ...]: ...

    def path_to_link(self, hosts_dir: Path) -> str: ...


@dataclass(frozen=True, slots=True)
class _Repairs:
    """How often in a row the mirror was added to one file."""

    count: int = 0
    last_at: float = 0.0


class HostsKeeper:
    """Watches the hosts.toml files, and adds the mirror back when another program removes it.

    Two programs that undo each other's changes would loop forever. Repairs therefore back off
    exponentially, until the files stay unchanged for a full interval. A damaged entry is repaired in the
    meantime too, because it can fail pulls, or hide the operator's settings.

    A paused mirror is removed from the files. So is one behind a firewall, for which containerd would wait
    30 s at every request. Pulls that have begun keep the hosts that they have read.
    """

    def __init__(
        self,
        config: HostsConfig,
        runtime: Runtime | None = None,
        *,
        key: EntryKey | None = None,
        remove_on_exit: bool = False,
        keeps_link: bool = False,
        is_paused: Callable[[], bool] = lambda: False,
        on_listed: Callable[[float], None] = lambda _since: None,
    ) -> None:
        """`on_listed` gets the time from which containerd should ask the mirror: infinity in a pause."""
        self._on_listed = on_listed
        self._config = config
        self._guard = None if key is None else ExposureGuard(key)
        self._runtime = runtime
        self._reconfigured = trio.Event()
        self._remove_on_exit = remove_on_exit
        self._is_paused = is_paused
        self._keeps_link = keeps_link
        self._is_listed = True
        self._is_behind_firewall = False
        self._is_first = True
        self._has_directory = False
        self._waiting: dict[Path, float] = {}
        self._requested, self._updated = trio.Event(), trio.Event()
        self._has_started = False
        self._write_error: Explanation | None = None
        self._failed_writes = 0
        self._entries: Sequence[HostsEntry] = ()
        self._unremovable: dict[Path, str] = {}
        self._logged: object = None
        self._watch_error = ""
        self._repairs: dict[Path, _Repairs] = {}

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> NoReturn:
        """Add the mirror to the hosts.toml files, and restore it whenever it is removed, until cancelled.

        The task counts as started after the first attempt, even if it failed. A write error is logged once
        and retried.
        """
        try:
            await self._keep(task_status)
        finally:
            if self._remove_on_exit:
                with trio.CancelScope(shield=True):
                    await self._remove()

    async def update(self) -> None:
        """Have the files checked now, and wait for that. The caller sets the timeout."""
        self._requested.set()
        await self._updated.wait()

    async def _remove(self) -> None:
        try:
            changes = await self._remove_entries()
        except ConfigError as exc:
            log.warning("cannot remove the mirror from hosts.toml", reason=str(exc))
        else:
            log.info("removed the mirror from hosts.toml", files=len(changes))

    async def _remove_entries(self) -> list[Change]:
        changes, left = await run_in_thread(partial(remove_hosts, self._config, marked_only=True))
        for file, reason in sorted(left.items() - self._unremovable.items()):
            log.warning("cannot remove the mirror from hosts.toml", file=str(file), reason=reason)
        self._unremovable = left
        return changes

    async def _keep(self, task_status: trio.TaskStatus[None]) -> NoReturn:
        with closing(Watch()) as watch:
            await self._repair(watch)
            self._has_started = True
            task_status.started()
            while True:
                await self._wait(watch)
                watch.drain()
                if self._requested.is_set():
                    updated, self._requested, self._updated = self._updated, trio.Event(), trio.Event()
                    await self._repair(watch)
                    updated.set()
                else:
                    self._count_repairs(await self._repair(watch))

    def _count_repairs(self, files: Sequence[Path]) -> None:
        now = trio.current_time()
        for file in files:
            self._repairs[file] = _Repairs(self._repairs.get(file, _Repairs()).count + 1, now)
            if self._repairs[file].count == CONFLICT_REPAIRS:
                log.warning("another program keeps removing the mirror from hosts.toml", file=str(file))
        self._repairs = {
            file: repairs
            for file, repairs in self._repairs.items()
            if now - repairs.last_at < self._config.recheck_interval
        }

    async def _wait(self, watch: Watch) -> None:
        """Wait until a file or containerd's configuration changes, or a check is requested or due."""
        repairs = max((one.count for one in self._repairs.values()), default=0)
        due_in = min([self._config.recheck_interval, *self._waiting.values()])
        if self._write_error:
            # A new owner or mode ends the wait, but free space on the disk does not.
            due_in = backoff(self._failed_writes - 1, first=POLL_INTERVAL, longest=due_in)

        async def end_after(wait: Callable[[], Awaitable[None]]) -> None:
            await wait()
            await trio.sleep(self._config.repair_delay(repairs))
            nursery.cancel_scope.cancel()

        async def mend_after_changes() -> None:
            await changed.wait()
            while True:
                await trio.sleep(MENDING_INTERVAL)
                watch.drain()
                await run_in_thread(self._mend, trio.current_time())
                await watch.wait(math.inf)

        async def wait_for_change() -> None:
            await watch.wait(due_in)
            changed.set()

        changed = trio.Event()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(end_after, wait_for_change)
            if self._is_listed:
                nursery.start_soon(mend_after_changes)
            nursery.start_soon(end_after, self._reconfigured.wait)
            nursery.start_soon(end_after, self._wait_for_firewall_change)
            await self._requested.wait()
            nursery.cancel_scope.cancel()

    def _mend(self, now: float) -> None:
        """Update only the files that still have lines of the mirror. This call blocks."""
        settling = Settling(is_first=False)

        def is_left_alone(path: Path, folder: Folder | None) -> bool:
            return folder is None or not has_markers(folder.content or b"") or settling.is_busy(path, folder)

        with suppress(ConfigError):  # The next full pass reports it.
            write_hosts(self._config, is_left_alone, partial(self._review, now))

    def _review(self, now: float, config: HostsConfig) -> HostsConfig:
        """Return `config` with a key that no file exposes. This call blocks."""
        return config if self._guard is None else self._guard.review(config, now)

    async def _check_firewall(self) -> bool:
        return self._config.is_on_loopback and await run_in_thread(is_behind_firewall, self._config)

    async def _wait_for_firewall_change(self) -> None:
        await sleep_until_beat(FIREWALL_INTERVAL)
        while await self._check_firewall() == self._is_behind_firewall:
            await sleep_until_beat(FIREWALL_INTERVAL)

    async def _edit_files(self) -> list[Change]:
        now = trio.current_time()
        # The key must also be replaced in a pause, and if the files cannot be written.
        self._config = await run_in_thread(self._review, now, self._config)
        self._is_behind_firewall = await self._check_firewall()
        was_complete = self._is_listed and not self._waiting
        settling = Settling(is_first=self._is_first)
        self._is_listed, self._waiting = not (self._is_paused() or self._is_behind_firewall), {}
        self._is_first = not self._is_listed
        if self._is_listed:
            changes, self._entries = await run_in_thread(self._write, settling, now)
            self._waiting = settling.waiting
        else:
            changes = await self._remove_entries()
            self._entries = ()
        if self._waiting or not self._is_listed:
            self._on_listed(math.inf)
        elif not was_complete or (not settling.is_first and self._repaired(changes)):
            self._on_listed(trio.current_time())
        return changes

    def _write(self, settling: Settling, now: float) -> tuple[list[Change], list[HostsEntry]]:
        """Bring the directory, its files and the link up to date. This call blocks."""
        first = self._config.hosts_dir.first
        with suppress(OSError):  # `write_hosts` reports it
            if exists(first):
                self._has_directory = True
            elif self._has_directory and not remaining_grace(NEW_FOLDER_GRACE, first.parent):
                first.mkdir()
        written = write_hosts(self._config, settling.is_busy, partial(self._review, now))
        if self._keeps_link and self._runtime and (path := self._runtime.path_to_link(first)):
            with suppress(LinkError):  # The check hosts-read reports the missing link.
                if create_link(path, node_root(first)):
                    log.info("linked containerd's config_path to the hosts directory", link=path)
        return written

    def _repaired(self, changes: Sequence[Change]) -> list[Path]:
        return [change.file for change in changes if change.adds(self._config)]

    def _watched_directories(self) -> list[Path]:
        """This call blocks."""
        own = self._config.hosts_dir.directories
        of_nerdctl = [*visible_directories(own).values()]
        if not set(own).intersection(of_nerdctl):
            of_nerdctl = []
        return [*own, *filter(None, map(locate, self._config.search_path)), *of_nerdctl]

    async def _repair(self, watch: Watch) -> list[Path]:
        """Bring every hosts.toml up to date, and return the files to which the mirror was added."""
        own = self._config.hosts_dir.directories
        if self._runtime is not None:
            self._config = replace(self._config, search_path=await self._runtime.search_path(own))
            self._reconfigured = self._runtime.changed
        # Watch before reading, so that no change is missed.
        await run_in_thread(lambda: watch.renew(self._watched_directories()))
        if watch.error and not self._watch_error:
            log.warning("cannot watch hosts.toml with inotify; polling instead", reason=watch.error)
        self._watch_error = watch.error
        try:
            changes = await self._edit_files()
        except ConfigError as exc:
            FAILURES.inc()
            self._failed_writes += 1
            if self._write_error != exc.explanation:
                self._write_error = exc.explanation
                log.warning("hosts.toml cannot be written", reason=str(exc))
            return []
        self._write_error = None
        self._failed_writes = 0
        for change in changes:
            kind = "removed" if change.is_removed else "written"
            CHANGES.labels(kind).inc()
            log.info("updated the mirror's hosts.toml configuration", change=kind, file=str(change.file))
        blocked = {f"{entry.directory}/{entry.folder}": entry.note for entry in self._blocked()}
        BLOCKED.set(len(blocked))
        if blocked and self._logged != blocked:
            log.warning("cannot edit hosts.toml; containerd is bypassing the mirror", folders=blocked)
        self._logged = blocked
        return self._repaired(changes)

    def _blocked(self) -> list[HostsEntry]:
        return [entry for entry in self._entries if entry.is_wanted and entry.state is HostsState.FOREIGN]

    def findings(self) -> Iterator[Finding]:
        if not self._has_started:
            return
        blocked = self._blocked()
        contested = [str(file) for file, one in self._repairs.items() if one.count >= CONFLICT_REPAIRS]
        exposing = self._guard.contested_files(trio.current_time()) if self._guard else []
        if self._write_error:
            yield Check.HOSTS_WRITTEN.fail(self._write_error.summary, self._write_error.remedy)
        elif self._unremovable and not self._is_listed:
            yield Check.HOSTS_WRITTEN.warn(
                f"the mirror cannot remove itself from {format_names([*map(str, self._unremovable)])}",
                next(iter(self._unremovable.values())),
            )
        elif self._is_behind_firewall:  # The check hosts-read has the remedy.
            yield Check.HOSTS_WRITTEN.ok("the mirror is removed from hosts.toml while a firewall blocks it")
        elif not self._is_listed:
            yield Check.HOSTS_WRITTEN.ok("the mirror is removed from hosts.toml while it is paused")
        elif exposing:
            yield Check.HOSTS_WRITTEN.warn(
                f"another program keeps exposing the entry's key in {format_names([*map(str, exposing)])}, "
                "so the mirror withholds the key, and private images come from the registry",
                "have that program keep the mode 600, and then restart the mirror or wait for its next try",
            )
        elif contested:
            yield Check.HOSTS_WRITTEN.warn(
                f"another program keeps removing the mirror from {format_names(contested)}",
                f"stop that program, or have it {ADD_OWN_ENTRY}; the warning ends within two minutes",
            )
        elif blocked and (obstacle := blocked[0].obstacle):
            others = f" (and {len(blocked) - 1} more: see `spegel-gossip hosts show`)" if blocked[1:] else ""
            yield Check.HOSTS_WRITTEN.warn(
                f"{blocked[0].directory}/{blocked[0].folder} is {obstacle.summary}{others}", obstacle.remedy
            )
        elif self._watch_error:
            yield Check.HOSTS_WRITTEN.warn(
                f"hosts.toml is polled every second, because inotify is unavailable ({self._watch_error})",
                "raise the sysctls fs.inotify.max_user_instances and fs.inotify.max_user_watches",
            )
        else:
            count = sum(entry.is_wanted and entry.state is HostsState.CURRENT for entry in self._entries)
            summary = f"mirror configured in {count} hosts.toml files under {self._config.hosts_dir}"
            if names := format_names([path.name for path in self._waiting]):
                summary += f"; {names} will follow within a minute of another program's last change"
            yield Check.HOSTS_WRITTEN.ok(summary)
