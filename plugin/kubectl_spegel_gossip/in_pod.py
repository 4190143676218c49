"""The pod's end of a session. `places` runs this file in the Python interpreter of the mirror's image.

`kubectl exec` alone is not enough. Without a terminal it passes on no signal, so a command outlives Ctrl-C.
With a terminal it mixes standard error into standard output, and takes over the keyboard. Therefore:

- The end of standard input means Ctrl-C. That also stops the command if the laptop goes away.
- The command gets a pseudo-terminal for exactly those streams that are terminals on the laptop.
- Output and exit status travel in frames, so the plugin can tell them from kubectl's own.
- A command with a timeout is stopped when that expires, so a stuck command cannot keep a place.

The file uses only the standard library, and so works with the image of every release.
"""

import json
import os
import signal
import socket
import struct
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from pathlib import Path
from typing import IO, Any, Final

CONTROL: Final = 0
"""The channel for JSON messages, such as the exit status."""

STDOUT: Final = 1
STDERR: Final = 2
FIRST_CONNECTION: Final = 3
"""Each forwarded TCP connection has a channel of its own, from this one up. An empty frame closes it."""

MAX_FRAME_BYTES: Final = 64 * 1024

STOP_TIMEOUT: Final = 10.0
"""Seconds that an interrupted command gets to clean up before it is killed."""

REPORT_TIMEOUT: Final = 2.0
"""Seconds that a killed command's last output and exit status get to leave the pod."""

CONNECT_TIMEOUT: Final = 5.0

RESPONSE_TIMEOUT: Final = 35.0
"""Seconds for the mirror's response on its admin socket. The mirror's own limit is a little lower."""

_HEADER: Final = struct.Struct("!II")


def read_frames(stream: IO[bytes]) -> Iterator[tuple[int, bytes]]:
    """Yield each frame's channel and content, until the stream ends or holds something else."""
    while len(header := stream.read(_HEADER.size)) == _HEADER.size:
        channel, length = _HEADER.unpack(header)
        if length > MAX_FRAME_BYTES or len(content := stream.read(length)) < length:
            return
        yield channel, content


class FrameWriter:
    """Writes frames from any thread. It ignores a closed stream, which the reading side notices."""

    def __init__(self, stream: IO[bytes]) -> None:
        self._stream = stream
        self._lock = threading.Lock()

    def send(self, channel: int, content: bytes) -> None:
        with self._lock, suppress(OSError, ValueError):
            self._stream.write(_HEADER.pack(channel, len(content)) + content)
            self._stream.flush()

    def send_message(self, **fields: object) -> None:
        self.send(CONTROL, json.dumps(fields).encode())

    def copy(self, channel: int, read: Callable[[int], bytes]) -> None:
        """Send what `read` returns, until it returns nothing or fails, as a closed terminal does."""
        with suppress(OSError):
            while content := read(MAX_FRAME_BYTES):
                self.send(channel, content)


class Connections:
    """The forwarded TCP connections at either end of a session."""

    def __init__(self, writer: FrameWriter) -> None:
        self._writer = writer
        self._sockets: dict[int, socket.socket] = {}

    def add(self, channel: int, connection: socket.socket) -> None:
        self._sockets[channel] = connection
        in_background(lambda: self._serve(channel, connection))

    def _serve(self, channel: int, connection: socket.socket) -> None:
        with connection:
            self._writer.copy(channel, connection.recv)
            del self._sockets[channel]
        self._writer.send(channel, b"")

    def deliver(self, channel: int, content: bytes) -> None:
        with suppress(KeyError, OSError):
            if content:
                self._sockets[channel].sendall(content)
            else:
                self._sockets[channel].shutdown(socket.SHUT_RDWR)

    def close(self) -> None:
        for channel in list(self._sockets):
            self.deliver(channel, b"")


def in_background(work: Callable[[], object]) -> threading.Thread:
    thread = threading.Thread(target=work, daemon=True)
    thread.start()
    return thread


def _admin_socket() -> Path:
    state = os.environ.get("SPEGEL_GOSSIP_STATE_DIR") or "/var/lib/spegel-gossip"
    return Path(os.environ.get("SPEGEL_GOSSIP_ADMIN_SOCKET") or f"{state}/admin.sock")


def _page_socket() -> Path:
    admin = _admin_socket()
    return admin.with_name("page.sock" if admin.name == "admin.sock" else f"{admin.name}.page")


def _connect(path: Path) -> socket.socket:
    with socket.socket(socket.AF_UNIX) as connection:
        connection.settimeout(CONNECT_TIMEOUT)
        connection.connect(os.fspath(path))
        return connection.dup()


def _forward(frames: Iterator[tuple[int, bytes]], writer: FrameWriter) -> None:
    connections = Connections(writer)
    for channel, content in frames:
        if channel != CONTROL:
            connections.deliver(channel, content)
            continue
        opened = json.loads(content)["open"]
        try:
            connection = _connect(_page_socket())
        except OSError:
            writer.send(opened, b"")
        else:
            connection.settimeout(None)
            connections.add(opened, connection)


def _post_each(request: dict[str, Any], frames: Iterator[tuple[int, bytes]], writer: FrameWriter) -> None:
    """Post each frame to the admin socket, and send back the response or an error."""
    import http.client  # Only this kind of session needs it, and it is a large import.

    # The alarm ends the process, so that a laptop that has gone to sleep cannot keep a place.
    signal.signal(signal.SIGALRM, signal.SIG_DFL)
    signal.setitimer(signal.ITIMER_REAL, request["timeout"])
    for _, body in frames:
        signal.setitimer(signal.ITIMER_REAL, request["timeout"])
        try:
            with closing(http.client.HTTPConnection("spegel-gossip")) as mirror:
                mirror.sock = _connect(_admin_socket())
                mirror.sock.settimeout(RESPONSE_TIMEOUT)
                mirror.request("POST", request["post"], body)
                response = mirror.getresponse()
                value = json.load(response)
        except (OSError, ValueError, http.client.HTTPException) as exc:
            writer.send_message(error=f"no response on {_admin_socket()}: {exc}")
        else:
            writer.send_message(**({"value": value} if response.status == http.client.OK else value))


def _run(
    argv: list[str], request: dict[str, Any], frames: Iterator[tuple[int, bytes]], writer: FrameWriter
) -> None:
    # Imported late, because the laptop also imports this module, and may not have them.
    import termios
    import tty

    terminals: list[int] = request["terminals"]
    # Streams that share the laptop's terminal share one here too, which keeps their lines in order.
    controller, terminal = os.openpty()
    tty.setraw(terminal)
    termios.tcsetwinsize(controller, request["size"])
    pipes = {channel: os.pipe() for channel in (STDOUT, STDERR) if channel not in terminals}
    ends = dict.fromkeys(terminals, terminal) | {channel: pipe[1] for channel, pipe in pipes.items()}
    sources = dict.fromkeys(terminals[:1], controller) | {channel: pipe[0] for channel, pipe in pipes.items()}
    # The command would inherit an ignored SIGINT from the container runtime.
    signal.signal(signal.SIGINT, signal.default_int_handler)
    command = subprocess.Popen(  # noqa: S603
        argv,
        stdin=subprocess.PIPE,
        stdout=ends[STDOUT],
        stderr=ends[STDERR],
        env=os.environ | request["environment"],
    )
    for descriptor in {terminal, *ends.values()}:
        os.close(descriptor)

    first_output_at: dict[int, float] = {}

    def copy(channel: int) -> threading.Thread:
        def read(size: int) -> bytes:
            content = os.read(sources[channel], size)
            first_output_at.setdefault(channel, time.time())
            return content

        return in_background(lambda: writer.copy(channel, read))

    def stop() -> None:
        command.send_signal(signal.SIGINT)
        time.sleep(STOP_TIMEOUT)
        command.kill()
        # A process that waits for a hung disk does not die, and a laptop that sleeps reads no output.
        time.sleep(REPORT_TIMEOUT)
        os._exit(0)

    def follow_laptop() -> None:
        for _, message in frames:
            termios.tcsetwinsize(controller, json.loads(message)["size"])
        stop()

    expired = threading.Event()

    def expire() -> None:
        time.sleep(request["timeout"])
        if command.returncode is None:
            expired.set()
        stop()

    if request["timeout"] is not None:
        in_background(expire)
    copiers = [copy(channel) for channel in sources]
    in_background(follow_laptop)
    command.communicate(bytes.fromhex(request["input"]))
    for copier in copiers:
        copier.join()
    code = command.returncode if command.returncode >= 0 else 128 - command.returncode
    answered_at = first_output_at.get(STDOUT, time.time())
    writer.send_message(exit=code, has_expired=expired.is_set(), answered_at=answered_at)


def main(encoded_request: bytes) -> None:
    request = json.loads(encoded_request)
    frames, writer = read_frames(sys.stdin.buffer), FrameWriter(sys.stdout.buffer)
    if "forward" in request:
        _forward(frames, writer)
    elif "post" in request:
        _post_each(request, frames, writer)
    else:
        _run(sys.argv[1:], request, frames, writer)
    # A normal exit would wait for the thread that reads standard input.
    os._exit(0)
