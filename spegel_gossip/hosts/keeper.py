"""Looks after `hosts.toml` while the node runs: k3s and others write theirs anew when they start."""

from __future__ import annotations

import errno
from collections.abc import Iterator, Sequence
from contextlib import closing
from pathlib import Path
from typing import Final, NoReturn

import structlog
import trio
from prometheus_client import Counter, Gauge

from spegel_gossip.errors import ConfigError
from spegel_gossip.findings import Check, Finding
from spegel_gossip.hosts.files import Change, HostsConfig, write_hosts
from spegel_gossip.hosts.plan import HostsEntry, HostsState
from spegel_gossip.inotify import Inotify, Mask

CHANGES = Counter(
    "spegel_gossip_hosts_changes",
    "hosts.toml files written or removed because they were not as wanted.",
    ["change"],
)
FAILURES = Counter(
    "spegel_gossip_hosts_failures",
    "Rounds in which hosts.toml could not be looked after.",
)
BLOCKED = Gauge(
    "spegel_gossip_hosts_blocked",
    "Folders where our mirror is wanted and a hosts.toml had to be left alone.",
)

log = structlog.get_logger(__name__)

_FOLDER_EVENTS: Final = Mask.CREATE | Mask.MOVED_TO | Mask.DELETE | Mask.MOVED_FROM
_FILE_EVENTS: Final = _FOLDER_EVENTS | Mask.CLOSE_WRITE

POLL_INTERVAL: Final = 1.0
"""Seconds between checks when inotify is unavailable."""

MANY_ANSWERS: Final = 5
"""Answers, each after twice the pause of the one before, from which on somebody works against us."""


class HostsKeeper:
    """Puts this mirror back into the files whenever it is missing there.

    Two programs that each undo what the other did would write without end. So each answer comes
    later than the one before, until the files have been left in peace for a whole interval.
    """

    def __init__(self, config: HostsConfig) -> None:
        """Touch nothing yet."""
        self._config = config
        self._trouble = ""
        self._entries: Sequence[HostsEntry] = ()
        self._told: object = None
        self._watch_error = ""
        self._answers = 0
        self._changed: Change | None = None

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> NoReturn:
        """Write the files, and again when they are found changed, until cancelled.

        Started once the first attempt was made, whether or not it succeeded: a directory
        that cannot be written to is logged once, and tried again.
        """
        with closing(Watch()) as watch:
            await self._look(watch)
            task_status.started()
            answered_at = trio.current_time()
            while True:
                await watch.wait(self._config.recheck_interval)
                await trio.sleep(self._config.pause_after(self._answers))
                watch.forget()
                if await self._look(watch):
                    self._answers += 1
                    answered_at = trio.current_time()
                    self._tell_of_others()
                elif trio.current_time() - answered_at >= self._config.recheck_interval:
                    self._answers = 0

    async def _look(self, watch: Watch) -> bool:
        """Bring the files to what is wanted; return whether somebody had changed them."""
        # Watched before they are read: nothing falls in between.
        await trio.to_thread.run_sync(watch.renew, self._config.hosts_dir.directories)
        if watch.error and not self._watch_error:
            log.warning("cannot watch hosts.toml with inotify; polling instead", reason=watch.error)
        self._watch_error = watch.error
        try:
            changes, self._entries = await trio.to_thread.run_sync(write_hosts, self._config)
        except ConfigError as exc:
            FAILURES.inc()
            if self._trouble != str(exc):
                self._trouble = str(exc)
                log.warning("hosts.toml cannot be written", reason=self._trouble)
            return False
        self._trouble = ""
        for change in changes:
            kind = "removed" if change.is_removed else "written"
            CHANGES.labels(kind).inc()
            log.info("hosts.toml changed", change=kind, file=str(change.file))
            self._changed = change
        blocked = {f"{entry.directory}/{entry.folder}": entry.note for entry in self._blocked()}
        BLOCKED.set(len(blocked))
        if blocked and self._told != blocked:
            log.warning("hosts.toml left alone: containerd passes this mirror by", folders=blocked)
        self._told = blocked
        return bool(changes)

    def _tell_of_others(self) -> None:
        if self._answers == MANY_ANSWERS and self._changed is not None:
            log.warning("another program keeps taking this mirror out", file=str(self._changed.file))

    def _blocked(self) -> list[HostsEntry]:
        return [entry for entry in self._entries if entry.is_wanted and entry.state is HostsState.FOREIGN]

    def findings(self) -> Iterator[Finding]:
        """Return whether our lines stand where they should."""
        blocked = self._blocked()
        if self._trouble:
            summary, _, remedy = self._trouble.rpartition(": ")
            yield Check.HOSTS_WRITTEN.fail(summary, remedy)
        elif self._answers >= MANY_ANSWERS and self._changed is not None:
            yield Check.HOSTS_WRITTEN.warn(
                f"another program keeps taking this mirror out of {self._changed.file}",
                "let one of the two write it: stop that program, or give --no-write-hosts",
            )
        elif blocked:
            others = f" ({len(blocked) - 1} others too: `spegel-gossip hosts show`)" if blocked[1:] else ""
            why, _, remedy = blocked[0].note.rpartition(": ")
            yield Check.HOSTS_WRITTEN.warn(
                f"{blocked[0].directory}/{blocked[0].folder} is {why}{others}", remedy
            )
        elif self._watch_error:
            yield Check.HOSTS_WRITTEN.warn(
                f"hosts.toml is polled every second, because inotify is unavailable ({self._watch_error})",
                "raise the sysctls fs.inotify.max_user_instances and fs.inotify.max_user_watches",
            )
        else:
            count = sum(entry.is_wanted for entry in self._entries)
            summary = f"this mirror stands in {count} hosts.toml beneath {self._config.hosts_dir}"
            yield Check.HOSTS_WRITTEN.ok(summary)


class Watch:
    """Watches directories and their folders; where the kernel gives no watches, time has to do."""

    def __init__(self) -> None:
        self._inotify: Inotify | None = None
        self.error = ""
        """Why changes may go unnoticed; empty while inotify works."""

    def renew(self, directories: Sequence[Path]) -> None:
        """Add watches for these directories and their current folders. Blocks."""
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
            inotify.watch(directory.parent, _FOLDER_EVENTS)
        inotify.watch(directory, _FOLDER_EVENTS | Mask.MOVE_SELF)
        for folder in directory.iterdir():
            if folder.is_dir() and not folder.is_symlink():
                inotify.watch(folder, _FILE_EVENTS)

    async def wait(self, seconds: float) -> None:
        """Return when something has changed, or after this time."""
        with trio.move_on_after(min(seconds, POLL_INTERVAL) if self.error else seconds):
            if self._inotify is None:
                await trio.sleep_forever()
            else:
                await self._inotify.wait()

    def forget(self) -> None:
        """Take what has changed so far as seen."""
        while self._inotify is not None and any(True for _ in self._inotify.read()):
            pass

    def close(self) -> None:
        """Give the instance back."""
        if self._inotify is not None:
            self._inotify.close()
