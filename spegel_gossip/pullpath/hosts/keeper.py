"""Restores the mirror's entry in `hosts.toml` when another program, such as k3s, overwrites the file."""

from __future__ import annotations

import errno
import math
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import closing
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Final, NoReturn, Protocol

import structlog
import trio
from prometheus_client import Counter, Gauge

from spegel_gossip.errors import ConfigError
from spegel_gossip.pullpath.hosts.files import Change, HostsConfig, remove_hosts, write_hosts
from spegel_gossip.pullpath.hosts.plan import HostsEntry, HostsState
from spegel_gossip.util.findings import Check, Finding
from spegel_gossip.util.inotify import Inotify, Mask
from spegel_gossip.util.node_files import locate
from spegel_gossip.util.resources import run_in_thread

CHANGES = Counter(
    "spegel_gossip_hosts_changes",
    "hosts.toml files written or removed to restore the mirror's configuration.",
    ["change"],
)
FAILURES = Counter(
    "spegel_gossip_hosts_failures",
    "Failed attempts to update hosts.toml.",
)
BLOCKED = Gauge(
    "spegel_gossip_hosts_blocked",
    "hosts.toml files that should list the mirror but cannot be edited.",
)

log = structlog.get_logger(__name__)

_FOLDER_EVENTS: Final = Mask.CREATE | Mask.MOVED_TO | Mask.DELETE | Mask.MOVED_FROM
_FILE_EVENTS: Final = _FOLDER_EVENTS | Mask.CLOSE_WRITE

POLL_INTERVAL: Final = 1.0
"""Seconds between checks when inotify is unavailable."""

CONFLICT_REPAIRS: Final = 5
"""How many times in a row hosts.toml is restored before warning that another program keeps changing it."""


class Runtime(Protocol):
    """containerd's configuration, as far as it decides where hosts.toml goes."""

    changed: trio.Event

    async def search_path(self, hosts_dirs: Sequence[Path]) -> tuple[Path, ...]: ...


class HostsKeeper:
    """Watches the hosts.toml files, and adds the mirror back when another program removes it.

    Two programs that undo each other's changes would loop forever. Repairs therefore back off
    exponentially, until the files stay unchanged for a full interval.

    A paused mirror is removed from the files. Pulls that have begun keep the hosts that they have read.
    """

    def __init__(
        self,
        config: HostsConfig,
        runtime: Runtime | None = None,
        *,
        remove_on_exit: bool = False,
        is_paused: Callable[[], bool] = lambda: False,
    ) -> None:
        self._config = config
        self._runtime = runtime
        self._reconfigured = trio.Event()
        self._remove_on_exit = remove_on_exit
        self._is_paused = is_paused
        self._is_listed = True
        self.on_listed: Callable[[float], None] = lambda _since: None
        """Called with the time from which containerd should ask the mirror: infinity in a pause."""

        self._requested, self._updated = trio.Event(), trio.Event()
        self._write_error = ""
        self._entries: Sequence[HostsEntry] = ()
        self._logged: object = None
        self._watch_error = ""
        self._repairs = 0
        self._last_file = ""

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
            changes, _ = await run_in_thread(partial(remove_hosts, self._config, marked_only=True))
        except ConfigError as exc:
            log.warning("cannot remove the mirror from hosts.toml", reason=str(exc))
        else:
            log.info("removed the mirror from hosts.toml", files=len(changes))

    async def _keep(self, task_status: trio.TaskStatus[None]) -> NoReturn:
        with closing(Watch()) as watch:
            await self._repair(watch)
            task_status.started()
            repaired_at = trio.current_time()
            while True:
                await self._wait(watch)
                watch.drain()
                if self._requested.is_set():
                    updated, self._requested, self._updated = self._updated, trio.Event(), trio.Event()
                    await self._repair(watch)
                    updated.set()
                elif await self._repair(watch):
                    self._repairs += 1
                    repaired_at = trio.current_time()
                    if self._repairs == CONFLICT_REPAIRS:
                        log.warning(
                            "another program keeps removing the mirror from hosts.toml", file=self._last_file
                        )
                elif trio.current_time() - repaired_at >= self._config.recheck_interval:
                    self._repairs = 0

    async def _wait(self, watch: Watch) -> None:
        """Wait until a file or containerd's configuration changes, or a check is requested or due."""

        async def end_after(wait: Callable[[], Awaitable[None]]) -> None:
            await wait()
            await trio.sleep(self._config.repair_delay(self._repairs))
            nursery.cancel_scope.cancel()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(end_after, partial(watch.wait, self._config.recheck_interval))
            nursery.start_soon(end_after, self._reconfigured.wait)
            await self._requested.wait()
            nursery.cancel_scope.cancel()

    async def _edit_files(self) -> list[Change]:
        if is_listed := not self._is_paused():
            changes, self._entries = await run_in_thread(write_hosts, self._config)
        else:
            changes, _ = await run_in_thread(partial(remove_hosts, self._config, marked_only=True))
            self._entries = ()
        if is_listed != self._is_listed:
            self._is_listed = is_listed
            self.on_listed(trio.current_time() if is_listed else math.inf)
        return changes

    async def _repair(self, watch: Watch) -> bool:
        """Bring every hosts.toml up to date, and return whether any file changed."""
        own = self._config.hosts_dir.directories
        if self._runtime is not None:
            self._config = replace(self._config, search_path=await self._runtime.search_path(own))
            self._reconfigured = self._runtime.changed
        # Watch before reading, so that no change is missed.
        await run_in_thread(watch.renew, [*own, *filter(None, map(locate, self._config.search_path))])
        if watch.error and not self._watch_error:
            log.warning("cannot watch hosts.toml with inotify; polling instead", reason=watch.error)
        self._watch_error = watch.error
        try:
            changes = await self._edit_files()
        except ConfigError as exc:
            FAILURES.inc()
            if self._write_error != str(exc):
                self._write_error = str(exc)
                log.warning("hosts.toml cannot be written", reason=self._write_error)
            return False
        self._write_error = ""
        for change in changes:
            kind = "removed" if change.is_removed else "written"
            CHANGES.labels(kind).inc()
            log.info("updated the mirror's hosts.toml configuration", change=kind, file=str(change.file))
            self._last_file = str(change.file)
        blocked = {f"{entry.directory}/{entry.folder}": entry.note for entry in self._blocked()}
        BLOCKED.set(len(blocked))
        if blocked and self._logged != blocked:
            log.warning("cannot edit hosts.toml; containerd is bypassing the mirror", folders=blocked)
        self._logged = blocked
        return bool(changes)

    def _blocked(self) -> list[HostsEntry]:
        return [entry for entry in self._entries if entry.is_wanted and entry.state is HostsState.FOREIGN]

    def findings(self) -> Iterator[Finding]:
        blocked = self._blocked()
        if self._write_error:
            summary, _, remedy = self._write_error.rpartition(": ")
            yield Check.HOSTS_WRITTEN.fail(summary, remedy)
        elif not self._is_listed:
            yield Check.HOSTS_WRITTEN.ok("the mirror is removed from hosts.toml while it is paused")
        elif self._repairs >= CONFLICT_REPAIRS:
            yield Check.HOSTS_WRITTEN.warn(
                f"another program keeps removing the mirror from {self._last_file}",
                "stop that program, or run the mirror with --no-write-hosts",
            )
        elif blocked:
            others = f" (and {len(blocked) - 1} more: see `spegel-gossip hosts show`)" if blocked[1:] else ""
            reason, _, remedy = blocked[0].note.rpartition(": ")
            yield Check.HOSTS_WRITTEN.warn(
                f"{blocked[0].directory}/{blocked[0].folder} is {reason}{others}", remedy
            )
        elif self._watch_error:
            yield Check.HOSTS_WRITTEN.warn(
                f"hosts.toml is polled every second, because inotify is unavailable ({self._watch_error})",
                "raise the sysctls fs.inotify.max_user_instances and fs.inotify.max_user_watches",
            )
        else:
            count = sum(entry.is_wanted for entry in self._entries)
            summary = f"mirror configured in {count} hosts.toml files under {self._config.hosts_dir}"
            yield Check.HOSTS_WRITTEN.ok(summary)


class Watch:
    """Watches the directories that contain hosts.toml files, with inotify or else by polling."""

    def __init__(self) -> None:
        self._inotify: Inotify | None = None
        self.error = ""
        """The error that prevents the use of inotify, or an empty string while inotify works."""

    def renew(self, directories: Sequence[Path]) -> None:
        """Add inotify watches for these directories and their subdirectories. This call blocks."""
        self.error = ""
        for directory in directories:
            try:
                self._inotify = self._inotify or Inotify()
                self._watch(self._inotify, directory)
            except OSError as exc:
                # A missing or unreadable directory is reported when the files are written.
                if self._inotify is None or exc.errno in {errno.ENOSPC, errno.ENOMEM}:
                    self.error = exc.strerror or str(exc)

    def _watch(self, inotify: Inotify, directory: Path) -> None:
        if not directory.exists():
            inotify.watch(next(filter(Path.exists, directory.parents)), _FOLDER_EVENTS)
        inotify.watch(directory, _FOLDER_EVENTS | Mask.MOVE_SELF)
        for folder in directory.iterdir():
            if folder.is_dir() and not folder.is_symlink():
                inotify.watch(folder, _FILE_EVENTS)

    async def wait(self, seconds: float) -> None:
        """Wait for a file change, for at most `seconds`."""
        with trio.move_on_after(min(seconds, POLL_INTERVAL) if self.error else seconds):
            if self._inotify is None:
                await trio.sleep_forever()
            else:
                await self._inotify.wait()

    def drain(self) -> None:
        while self._inotify is not None and any(True for _ in self._inotify.read()):
            pass

    def close(self) -> None:
        if self._inotify is not None:
            self._inotify.close()
