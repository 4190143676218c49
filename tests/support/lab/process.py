"""Child processes with log files, waits with timeouts, and process resource usage.

Each child runs in its own session, so Ctrl-C reaches only the test run, which then shuts the lab down in
order. A child dies with the thread that started it (`setpriv --pdeathsig`), so none outlives a killed run.
"""

import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

BASE_PYTHON = str(Path(sys.base_prefix, "bin/python3").resolve())
"""The interpreter behind `.venv`. Some tests run it as another user, so it must be outside root's home."""

WAIT_TIMEOUT = 90.0
"""The default timeout in seconds. It is generous because the machine may be busy."""

STOP_TIMEOUT = 40.0
"""Seconds between SIGTERM and SIGKILL; our node drains for up to 25."""

CHILD_TIMEOUT = 5.0

POLL_INTERVAL = 0.02
MAX_POLL_INTERVAL = 0.2
POLL_SHARE = 0.04
"""The interval grows to this share of the time waited, because each poll takes CPU time from the lab."""

LOG_TAIL = 3_000
"""Characters of each log that an error shows."""


class CommandError(RuntimeError):
    """A command exited with a nonzero status. The message includes the end of its output."""

    def __init__(self, argv: Sequence[str], returncode: int, output: str) -> None:
        super().__init__(f"{' '.join(argv)} exited {returncode}:\n{output[-LOG_TAIL:]}")
        self.returncode = returncode
        self.output = output


def run(*argv: str, timeout: float = WAIT_TIMEOUT, input_text: str | None = None) -> str:
    """Run a command to completion and return its standard output.

    Raises:
        CommandError: its status was not 0.
        subprocess.TimeoutExpired: it took longer than `timeout` seconds, and was killed.
    """
    done = subprocess.run(
        argv,
        stdin=subprocess.DEVNULL if input_text is None else None,
        input=input_text,
        capture_output=True,
        text=True,
        timeout=timeout,
        check=False,
    )
    if done.returncode:
        raise CommandError(argv, done.returncode, done.stdout + done.stderr)
    return done.stdout


def tail(log: Path, length: int = LOG_TAIL) -> str:
    """Return the end of a log, headed by its path."""
    text = log.read_text(errors="replace") if log.exists() else "(no such file)"
    return f"--- {log} ---\n{text[-length:]}"


def wait_until(
    condition: Callable[[], bool],
    *,
    what: str,
    timeout: float = WAIT_TIMEOUT,
    logs: Sequence[Path] = (),
    still_possible: Callable[[], bool] = lambda: True,
) -> float:
    """Poll until `condition` holds, and return the seconds waited.

    `what` names the awaited event in the error message, which also shows the tails of `logs`.

    Raises:
        TimeoutError: after `timeout` seconds, or as soon as `still_possible` returns False.
    """
    started_at = time.monotonic()
    while not condition():
        waited = time.monotonic() - started_at
        possible = still_possible()
        if waited > timeout or not possible:
            why = "" if possible else ", because a process has exited"
            shown = "\n".join(tail(log) for log in logs)
            raise TimeoutError(f"gave up after {waited:.1f} s of waiting for {what}{why}\n{shown}")
        time.sleep(min(max(POLL_INTERVAL, POLL_SHARE * waited), MAX_POLL_INTERVAL))
    return time.monotonic() - started_at


def children(pid: int) -> list[int]:
    """Return the child processes of all threads of a process."""
    found = []
    for path in Path(f"/proc/{pid}/task").glob("*/children"):
        with suppress(OSError):  # the thread has ended
            found += map(int, path.read_text().split())
    return found


@contextmanager
def awaiting_children(pid: int) -> Iterator[None]:
    """After the block, give the present children of a process a few seconds to exit."""
    present = children(pid)
    yield
    with suppress(TimeoutError):
        wait_until(lambda: all(map(_has_exited, present)), what="children to exit", timeout=CHILD_TIMEOUT)


def _has_exited(pid: int) -> bool:
    try:
        return "\nState:\tZ" in Path(f"/proc/{pid}/status").read_text()
    except OSError:
        return True


class Process:
    """A child process whose output goes to a log file."""

    def __init__(
        self, argv: Sequence[str], *, log: Path, environment: Mapping[str, str] | None = None
    ) -> None:
        self.log = log
        with log.open("ab") as sink:
            self._popen = subprocess.Popen(
                ["setpriv", "--pdeathsig", "KILL", "--", *argv],
                stdin=subprocess.DEVNULL,
                stdout=sink,
                stderr=sink,
                start_new_session=True,
                env={**os.environ, **(environment or {})},
            )

    @property
    def pid(self) -> int:
        """The program's process ID. The wrappers (setpriv, ip netns exec) exec the program."""
        return self._popen.pid

    @property
    def returncode(self) -> int | None:
        """The exit status: negative for a signal, None while the process runs."""
        return self._popen.poll()

    def is_running(self) -> bool:
        return self._popen.poll() is None

    def signal(self, number: signal.Signals) -> None:
        """Send a signal, unless the process has exited."""
        self._popen.send_signal(number)

    def wait(self, timeout: float = WAIT_TIMEOUT) -> int:
        """Wait for the process to exit, and return its status.

        Raises:
            TimeoutError: if it does not exit in time. The process is left running.
        """
        try:
            return self._popen.wait(timeout)
        except subprocess.TimeoutExpired:
            raise TimeoutError(
                f"process {self.pid} still runs after {timeout:.0f} s\n{tail(self.log)}"
            ) from None

    def stop(self, timeout: float = STOP_TIMEOUT) -> int:
        """Send SIGTERM, then SIGKILL after `timeout` seconds. Returns the exit status."""
        self.signal(signal.SIGTERM)
        try:
            return self._popen.wait(timeout)
        except subprocess.TimeoutExpired:
            return self.kill()

    def kill(self) -> int:
        """Send SIGKILL and return the exit status."""
        self.signal(signal.SIGKILL)
        return self._popen.wait(WAIT_TIMEOUT)

    def resident_bytes(self) -> int:
        """Resident memory, in bytes (VmRSS)."""
        return self._status_kib("VmRSS") * 1024

    def peak_resident_bytes(self) -> int:
        """The highest resident memory since the start, in bytes (VmHWM)."""
        return self._status_kib("VmHWM") * 1024

    def cpu_seconds(self) -> float:
        """Return the user and system CPU time of all threads."""
        fields = Path(f"/proc/{self.pid}/stat").read_text().rpartition(")")[2].split()
        return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")

    def _status_kib(self, key: str) -> int:
        for line in Path(f"/proc/{self.pid}/status").read_text().splitlines():
            name, _, value = line.partition(":")
            if name == key:
                return int(value.split()[0])
        raise LookupError(f"/proc/{self.pid}/status has no {key}")
