"""Runs `kubectl spegel-gossip` as a person does: with pipes or at a terminal, and with Ctrl-C."""

import os
import signal
import subprocess
import termios
import threading
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Self

from lab.process import WAIT_TIMEOUT, wait_until


class Job:
    """A running command. Each stream in `terminals` is its controlling terminal, and the others are pipes."""

    def __init__(self, argv: Sequence[str], terminals: Sequence[str] = ()) -> None:
        self._keyboard, screen = os.openpty()
        self.resize(100)
        # A test run in the background inherits an ignored SIGINT.
        wrapper = ["env", "--default-signal=INT", "setsid", *["--ctty"] * bool(terminals)]
        self.process = subprocess.Popen(
            [*wrapper, *argv],
            stdin=screen if terminals else subprocess.DEVNULL,
            **{name: screen if name in terminals else subprocess.PIPE for name in ("stdout", "stderr")},
        )
        os.close(screen)
        self._has_terminal = bool(terminals)
        pipes = {
            name: pipe.fileno() for name in ("stdout", "stderr") if (pipe := getattr(self.process, name))
        }
        self._output = {name: bytearray() for name in ("stdout", "stderr", "screen")}
        self._readers = [
            threading.Thread(target=self._read, args=source, daemon=True)
            for source in [*pipes.items(), ("screen", self._keyboard)]
        ]
        for reader in self._readers:
            reader.start()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.process.kill()
        self.wait()
        self.process.__exit__(None, None, None)
        os.close(self._keyboard)

    def _read(self, name: str, descriptor: int) -> None:
        with suppress(OSError):
            while content := os.read(descriptor, 65536):
                self._output[name] += content

    def text(self, name: str) -> str:
        """Return what `stdout`, `stderr` or the `screen` has received so far."""
        return self._output[name].decode(errors="surrogateescape").replace("\r\n", "\n")

    def wait_for(self, text: str) -> None:
        try:
            wait_until(lambda: any(text in self.text(name) for name in self._output), what=repr(text))
        except TimeoutError as error:
            error.add_note(repr(self._output))
            raise

    def resize(self, columns: int) -> None:
        termios.tcsetwinsize(self._keyboard, (30, columns))

    def type_line(self, text: str) -> None:
        os.write(self._keyboard, f"{text}\n".encode())

    def press_ctrl_c(self) -> None:
        """Without a terminal, signal the process group, as a shell does for a pipeline."""
        if self._has_terminal:
            os.write(self._keyboard, b"\x03")
        else:
            os.killpg(self.process.pid, signal.SIGINT)

    def wait(self) -> Result:
        code = self.process.wait(WAIT_TIMEOUT)
        for reader in self._readers:
            reader.join(WAIT_TIMEOUT)
        return Result(code, *map(self.text, self._output))


@dataclass(frozen=True)
class Result:
    code: int
    stdout: str
    stderr: str
    screen: str

    @property
    def sentence(self) -> str:
        """The message of a failure that printed one line, and nothing else."""
        [line] = self.stderr.splitlines()
        assert self.code != 0
        assert self.stdout == ""
        return line.removeprefix("kubectl spegel-gossip: ")


@dataclass(frozen=True)
class Laptop:
    plugin: Sequence[str]
    """The command line that stands for `kubectl spegel-gossip`."""

    def start(self, *arguments: str, terminals: Sequence[str] = ()) -> Job:
        return Job([*self.plugin, *arguments], terminals)

    def run(self, *arguments: str, terminals: Sequence[str] = ()) -> Result:
        with self.start(*arguments, terminals=terminals) as job:
            return job.wait()
