"""The watchdog: a small process that releases containerd's pulls when the node's event loop is stuck.

A thread could not do this, because the loop may hold the GIL. Killing the node would not do either: its
sockets stay open while a thread waits for a hung disk. The watchdog therefore holds a duplicate of each
socket, and shuts it down. containerd sees a FIN and continues at the registry. The node listens again as soon
as its loop turns, so a false alarm costs no restart.

The event loop opens files in the content store itself, so a hang of containerd's disk can block the loop.
That is acceptable, because the same hang would block pulls with no mirror too.

This file runs as a script. To stay small, it imports little, and nothing from the package.
"""

# ruff: noqa: PTH123, PTH208, TID251

import _socket
import os
import select
import sys
import time

TICKS = 4
"""Sleeps per release timeout. None counts for more than its share, because the machine may be suspended."""

STACK_DELAY = 0.1
"""Seconds for the node to finish writing its stack."""

MAX_STACK_BYTES = 3_000
"""This keeps a log line within what a writable pipe takes without blocking."""


class Watchdog:
    def __init__(self, arguments: dict[str, str]) -> None:
        """`watchdog.py` supplies the arguments, and sends heartbeats and descriptors to standard input."""
        self._node = int(arguments["node"])
        self._stacks = int(arguments["stacks"])
        self._dump_signal = int(arguments["dump_signal"])
        self._exit_signal = int(arguments["exit_signal"])
        self._release_timeout = float(arguments["release_timeout"])
        self._exit_timeout = float(arguments["exit_timeout"])
        self._log_format = arguments["log_format"]
        self._channel = _socket.socket(fileno=0)
        self._sockets: dict[int, _socket.socket] = {}
        self._poll = select.poll()
        self._poll.register(0, select.POLLIN)
        self._poll.register(self._stacks, select.POLLIN)
        self._silent_for = self._stuck_for = self._cpu_seconds = 0.0

    def run(self) -> None:
        """Watch the node until it exits."""
        tick = self._release_timeout / TICKS
        while True:
            slept_at = time.monotonic()
            ready = dict(self._poll.poll(1000 * tick))
            slept = min(tick, time.monotonic() - slept_at)
            for descriptor in ready.keys() & self._sockets.keys():
                self._poll.unregister(descriptor)
                self._sockets.pop(descriptor).close()
            if ready.get(self._stacks, 0) & select.POLLIN:
                self._log_stack()
            if 0 not in ready:
                self._count_silence(slept)
            elif not self._receive():
                return

    def _receive(self) -> bool:
        message, attached, _, _ = self._channel.recvmsg(1, _socket.CMSG_SPACE(4))
        for _, _, data in attached:
            descriptor = int.from_bytes(data, sys.byteorder)
            self._sockets[descriptor] = _socket.socket(fileno=descriptor)
            self._poll.register(descriptor, select.POLLHUP)  # Either process has shut the socket down.
        self._silent_for = self._stuck_for = 0.0
        return bool(message)

    def _count_silence(self, seconds: float) -> None:
        if self._silent_for < self._release_timeout:
            self._silent_for += seconds
            if self._silent_for >= self._release_timeout:
                self._release()
        elif self._stuck_for < self._exit_timeout:
            self._stuck_for += self._time_stuck(seconds)
            if self._stuck_for >= self._exit_timeout:
                self._log("the event loop is still stuck, so the mirror exits")
                os.kill(self._node, self._exit_signal)

    def _release(self) -> None:
        # The listener goes first, because containerd reconnects at once.
        for sock in sorted(self._sockets.values(), key=_is_listening, reverse=True):
            try:
                sock.shutdown(_socket.SHUT_RDWR)
            except OSError:
                continue  # The client has gone.
        states, self._cpu_seconds = self._inspect()
        kernel_function = self._read("wchan")
        if "T" not in states:
            os.kill(self._node, self._dump_signal)
        self._log(
            "the event loop is stuck; containerd bypasses the mirror until it recovers",
            state=states[:1],
            wchan=kernel_function,
        )

    def _time_stuck(self, seconds: float) -> float:
        """Return the part of `seconds` in which the node was neither stopped nor waiting for a CPU."""
        before = self._cpu_seconds
        states, self._cpu_seconds = self._inspect()
        return min(seconds, self._cpu_seconds - before) if "R" in states or "T" in states else seconds

    def _inspect(self) -> tuple[str, float]:
        """Return the states of the node's threads, the loop's first, and its CPU seconds. See proc(5)."""
        threads = os.listdir(f"/proc/{self._node}/task")
        states = "".join(self._read(f"task/{one}/stat").rpartition(") ")[2][:1] for one in threads)
        ticks = self._read("stat").rpartition(") ")[2].split()[11:13]
        return states.upper(), sum(map(int, ticks)) / os.sysconf("SC_CLK_TCK")

    def _read(self, name: str) -> str:
        try:
            with open(f"/proc/{self._node}/{name}", errors="replace") as file:
                return file.read()
        except OSError:
            return ""

    def _log_stack(self) -> None:
        time.sleep(STACK_DELAY)
        stack = os.read(self._stacks, 1 << 16)[:MAX_STACK_BYTES]
        self._log("the event loop was stuck here", stack=stack.decode(errors="replace"))

    def _log(self, event: str, **fields: str) -> None:
        now = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())
        if self._log_format == "json":
            import json

            line = json.dumps({**fields, "event": event, "level": "error", "timestamp": now})
        else:
            line = " ".join([now, "[error    ]", event, *map("=".join, fields.items())])
        try:
            if select.select([], [2], [], 0)[1]:
                os.write(2, f"{line}\n".encode())
        except OSError:
            pass  # The log's reader has gone.


def _is_listening(sock: _socket.socket) -> int:
    return sock.getsockopt(_socket.SOL_SOCKET, _socket.SO_ACCEPTCONN)


if __name__ == "__main__":
    Watchdog(dict(argument.split("=") for argument in sys.argv[1:])).run()
