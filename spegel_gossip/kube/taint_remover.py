"""The remover of `startupTaint.addToNewNodes`. Every call blocks.

The API server taints a Node only while this process holds the lease (`taint_lease.py`). It renews the lease
only after it has watched the Nodes and removed every overdue taint. Whatever ends that, whether a failure,
the value or a signal, it revokes the lease and then removes the taint from all Nodes.

Import this module lazily, for the reason given in `net/api_server.py`.
"""

import time
from collections.abc import Callable
from contextlib import suppress
from typing import Final, NoReturn

from spegel_gossip.errors import SpegelGossipError
from spegel_gossip.kube.output import PrintLine
from spegel_gossip.kube.taint_lease import TaintLease
from spegel_gossip.kube.taints import StartupTaint
from spegel_gossip.net.api_server import NoSuchObjectError

RENEW_INTERVAL: Final = 10.0

REVOCATION_LAG: Final = 4.0
"""Seconds for which an API server may still honour a lease that was revoked."""

SHORTEST_WATCH: Final = 1.0
"""Seconds. The API server takes a watch's duration in whole seconds."""

ATTEMPTS: Final = 3
RETRY_INTERVAL: Final = 0.5
"""One failure is routine: a watch expires, another patch comes first, or a new right is not in effect."""

EXIT_TIMEOUT: Final = 20.0
"""Seconds for which a stopping pod retries, during which it delays the deletion of its namespace."""


class TaintRemover:
    def __init__(self, lease: TaintLease, taint: StartupTaint, *, timeout: float, report: PrintLine) -> None:
        """`taint` must use the lease's token."""
        self._lease = lease
        self._taint = taint
        self._timeout = timeout
        self._report = report
        self._created_at: dict[str, float] = {}
        """The tainted Nodes, with their creation on the monotonic clock."""

        self._is_released = False
        """False at first, because an earlier pod may have died with the lease."""

    def run(self) -> NoReturn:
        """Hold the lease whenever it is wanted. Call `stop` after interrupting this."""
        while True:
            try:
                if not self._is_released or self._lease.is_wanted():
                    self._is_released = False
                    self._hold()
            except SpegelGossipError as exc:
                self._report(f"new nodes get no taint, because {exc}")
            self._release()
            _sleep(RENEW_INTERVAL)

    def stop(self) -> bool:
        """Give up the lease, and return whether no Node is left with a taint from it."""
        deadline = time.monotonic() + EXIT_TIMEOUT
        if not (self._is_released or self._lease.is_held):
            with suppress(SpegelGossipError):  # The result then says that taints may be left.
                self._lease.acquire()
        while self._lease.is_held and time.monotonic() < deadline:
            self._release()
        return self._is_released

    def _hold(self) -> None:
        _retry(self._lease.acquire)
        _retry(lambda: self._sweep(SHORTEST_WATCH, timeout=self._timeout))
        if _retry(self._lease.renew):
            self._report(f"new nodes get the taint {self._taint.key}, for at most {self._timeout:g} s")
            while True:
                _retry(lambda: self._sweep(RENEW_INTERVAL, timeout=self._timeout))
                if not _retry(self._lease.renew):
                    break
        self._report("new nodes get no taint, because the mirror's DaemonSet does not ask for it")

    def _release(self) -> None:
        if not self._lease.is_held:
            return
        try:
            _retry(self._lease.revoke)
            _retry(lambda: self._sweep(REVOCATION_LAG, timeout=0.0))
            _retry(self._lease.delete)
        except SpegelGossipError as exc:
            self._report(f"a node may still have the taint {self._taint.key}, because {exc}")
        else:
            self._is_released = True

    def _sweep(self, duration: float, *, timeout: float) -> None:
        """For `duration` seconds, remove the taint from the Nodes that are older than `timeout`.

        Raises:
            SpegelGossipError: the watch failed, or a removal did. In that case, the others were still tried.
        """
        ends_at = time.monotonic() + duration
        while (now := time.monotonic()) < ends_at:
            # No Node that joins during the watch becomes due before `now + timeout`.
            due_at = min([now, *self._created_at.values()]) + timeout
            for node in self._taint.watch(duration=max(SHORTEST_WATCH, min(ends_at, due_at) - now)):
                if node.has_taint:
                    self._created_at[node.name] = time.monotonic() - max(0.0, node.age)
                else:
                    self._created_at.pop(node.name, None)
            self._remove_older_than(timeout)
            _sleep(now + SHORTEST_WATCH - time.monotonic())  # A watch may end at once.

    def _remove_older_than(self, timeout: float) -> None:
        now = time.monotonic()
        overdue = [name for name, created_at in self._created_at.items() if created_at + timeout <= now]
        if not overdue:
            return
        failure = None
        with self._taint.pool() as pool:
            for name in overdue:
                try:
                    with suppress(NoSuchObjectError):
                        if self._taint.remove(name, pool=pool):
                            self._report(f"removed taint {self._taint.key} from {name}")
                    del self._created_at[name]
                except SpegelGossipError as exc:
                    failure = SpegelGossipError(f"the taint cannot be removed from {name}: {exc}")
        if failure:
            raise failure


def _retry[Result](call: Callable[[], Result]) -> Result:
    for _ in range(ATTEMPTS - 1):
        with suppress(SpegelGossipError):
            return call()
        _sleep(RETRY_INTERVAL)
    return call()


def _sleep(seconds: float) -> None:
    time.sleep(max(0.0, seconds))  # noqa: TID251 - this process has no event loop
