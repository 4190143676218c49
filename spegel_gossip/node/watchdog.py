"""Starts the watchdog (`watchdog_process.py`), and sends it heartbeats and the sockets."""

import ctypes
import faulthandler
import os
import signal
import socket
import subprocess
import sys
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from functools import partial
from typing import Final, NoReturn

from spegel_gossip.config.values import LogFormat
from spegel_gossip.net.http.server import HttpServer
from spegel_gossip.node import watchdog_process
from spegel_gossip.util.resources import run_in_thread
from spegel_gossip.util.wakeups import sleep_until_beat

HEARTBEAT_INTERVAL: Final = 1.0

RELEASE_TIMEOUT: Final = 5.0
"""Seconds without a heartbeat after which the sockets are shut down."""

EXIT_TIMEOUT: Final = 30.0
"""Further seconds of being blocked or busy after which the node is ended, so that it gets restarted."""

DUMP_SIGNAL: Final = signal.SIGUSR1
EXIT_SIGNAL: Final = signal.SIGUSR2


async def run_watchdog(servers: Sequence[HttpServer], log_format: LogFormat) -> NoReturn:
    """Keep a watchdog over `servers` until cancelled.

    Raises:
        OSError: the watchdog cannot start, or has died.
    """
    _exit_on(EXIT_SIGNAL)
    with ExitStack() as stack:
        channel, far_end = map(stack.enter_context, socket.socketpair(type=socket.SOCK_SEQPACKET))
        channel.setblocking(False)
        reader, writer = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
        stack.callback(os.close, reader)
        stack.callback(os.close, writer)
        faulthandler.register(DUMP_SIGNAL, writer, all_threads=False)
        stack.callback(faulthandler.unregister, DUMP_SIGNAL)
        process = stack.enter_context(await run_in_thread(_spawn, far_end, reader, log_format))
        stack.callback(process.kill)
        far_end.close()
        for server in servers:
            stack.enter_context(server.sharing_sockets(partial(_share, channel)))
        while True:
            with suppress(BlockingIOError):
                channel.send(b".")
            await sleep_until_beat(HEARTBEAT_INTERVAL)


def _spawn(channel: socket.socket, stacks: int, log_format: LogFormat) -> subprocess.Popen[bytes]:
    arguments = [
        f"node={os.getpid()}",
        f"stacks={stacks}",
        f"dump_signal={DUMP_SIGNAL.value}",
        f"exit_signal={EXIT_SIGNAL.value}",
        f"release_timeout={RELEASE_TIMEOUT}",
        f"exit_timeout={EXIT_TIMEOUT}",
        f"log_format={log_format.value}",
    ]
    # systemd sends SIGTERM to the whole service, but the node still drains. The child inherits this mask.
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM})
    try:
        return subprocess.Popen(  # noqa: S603
            [sys.executable, "-I", "-S", watchdog_process.__file__, *arguments],
            stdin=channel.fileno(),
            stdout=subprocess.DEVNULL,
            pass_fds=[stacks],
            start_new_session=True,
        )
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)


def _share(channel: socket.socket, descriptor: int) -> None:
    with suppress(OSError):  # A request must not depend on the watchdog.
        socket.send_fds(channel, [b"."], [descriptor])


def _exit_on(number: signal.Signals) -> None:
    """Make a signal end the process, with the signal's number as its exit status.

    PID 1 is immune to a SIGKILL from its own container, and a handler in Python would need the GIL.
    """
    libc = ctypes.CDLL(None)
    libc.signal(number.value, libc._exit)
