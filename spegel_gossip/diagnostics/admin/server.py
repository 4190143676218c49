"""HTTP/1.1 on a Unix socket: how the CLI asks the running node.

The mode of the socket's file is the only access control, which is why it is a Unix socket and not a port. The
file is never taken from a node that lives.
"""

from __future__ import annotations

import json
import os
import socket
import stat
from collections import deque
from collections.abc import Awaitable, Callable, Mapping
from pathlib import Path
from types import MappingProxyType
from typing import Any

import trio
from prometheus_client import Counter

from spegel_gossip.diagnostics.admin.client import has_listener
from spegel_gossip.diagnostics.admin.shapes import LogShape
from spegel_gossip.errors import ConfigError, SpegelGossipError
from spegel_gossip.net.http.connection import Exchange
from spegel_gossip.net.http.head import Request
from spegel_gossip.net.http.places import Limits
from spegel_gossip.net.http.server import HttpServer

REQUESTS = Counter(
    "spegel_gossip_admin_requests",
    "Requests on the admin socket, by status code.",
    ["status"],
)

Snapshot = Callable[[Mapping[str, str]], Awaitable[object]]
"""Gives what JSON can say of some part of the node; the query comes as the argument."""

Command = Callable[[Mapping[str, str]], Awaitable[object]]
"""Changes something, and gives what JSON can say of the outcome; takes the request's JSON object."""

LIMITS = Limits(max_connections=32)
MAX_BODY_BYTES = 64 * 1024
"""Of a command; a keyring file has as much at most."""

ANSWER_TIMEOUT = 30.0
"""Seconds for making the answer; a lookup asks other nodes."""

_Answer = tuple[int, object, dict[str, str]]
"""Status, what its JSON says, and more headers."""


class ArgumentError(SpegelGossipError, ValueError):
    """What came with a command is not what it wants."""


class AdminServer:
    """The one owner of the admin socket."""

    def __init__(
        self,
        path: Path,
        snapshots: Mapping[str, Snapshot],
        commands: Mapping[str, Command] = MappingProxyType({}),
    ) -> None:
        """Take where to listen, and by path what to answer to GET, and what to do for POST."""
        self._path = path
        self._routes = {"GET": snapshots, "POST": commands}

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Serve until cancelled, then take the socket's file away.

        Raises:
            ConfigError: the socket cannot be had; before `task_status` is started.
        """
        listener = listen_at(self._path)
        try:
            await HttpServer(listener, self._serve, LIMITS).run(task_status=task_status)
        finally:
            self._path.unlink(missing_ok=True)

    async def _serve(self, exchange: Exchange) -> None:
        answer: _Answer = 504, _error("that took too long: the node's log says why"), {}
        body = await exchange.read_body(MAX_BODY_BYTES)
        with trio.move_on_after(ANSWER_TIMEOUT):
            answer = await self._answer(exchange.request, body)
        status, value, headers = answer
        REQUESTS.labels(str(status)).inc()
        headers = {"Content-Type": "application/json", **headers}
        await exchange.answer(status, headers, json.dumps(value).encode())

    async def _answer(self, request: Request, body: bytes) -> _Answer:
        path, method = request.path, "GET" if request.method == "HEAD" else request.method
        allowed = [name for name, routes in self._routes.items() if path in routes]
        if not allowed:
            return 404, _error(f"nothing at {path!r}: is the CLI of another release?"), {}
        if method not in allowed:
            allow = ", ".join(allowed)
            return 405, _error(f"only {allow} is answered"), {"Allow": allow}
        try:
            arguments = request.query() if method == "GET" else _arguments_untrusted(body)
            return 200, await self._routes[method][path](arguments), {}
        except SpegelGossipError as exc:
            # Names that break a grammar are ValueErrors too; the rest could not find out.
            return 400 if isinstance(exc, ValueError) else 503, _error(str(exc)), {}


def _error(message: str) -> dict[str, str]:
    return {"error": message}


def _arguments_untrusted(body: bytes) -> dict[str, str]:
    """Return a command's arguments.

    Raises:
        ArgumentError: the body is not a JSON object of strings.
    """
    try:
        arguments = json.loads(body or b"{}")
    except (ValueError, RecursionError) as exc:
        raise ArgumentError("a command wants a JSON object") from exc
    if not isinstance(arguments, dict) or not all(isinstance(one, str) for one in arguments.values()):
        raise ArgumentError("a command wants a JSON object of strings")
    return arguments


_OWNER_ONLY = 0o600
_BACKLOG = 16


def listen_at(path: Path) -> socket.socket:
    """Return a listening, non-blocking socket at `path`; what a dead node left there is replaced.

    Raises:
        ConfigError: a living node has it, something else is there, or it cannot be made.
    """
    try:
        _clear(path)
        listener = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    except OSError as exc:
        raise _cannot(path, exc) from exc
    try:
        listener.setblocking(False)
        listener.bind(os.fspath(path))
        # Before listen(), so that there is no instant at which others could connect.
        path.chmod(_OWNER_ONLY)
        listener.listen(_BACKLOG)
    except OSError as exc:
        listener.close()
        raise _cannot(path, exc) from exc
    return listener


def _cannot(path: Path, error: OSError) -> ConfigError:
    return ConfigError(
        f"--admin-socket: cannot listen at {path} ({error.strerror or error}): "
        "give a path in a directory that this user may write to"
    )


def _clear(path: Path) -> None:
    try:
        mode = path.lstat().st_mode
    except FileNotFoundError:
        return
    if not stat.S_ISSOCK(mode):
        raise ConfigError(f"--admin-socket: {path} is not a socket: move it away, or give another path")
    if has_listener(path):
        raise ConfigError(
            f"--admin-socket: a running node answers at {path}: stop it, or give this one its own --state-dir"
        )
    path.unlink()


MAX_LOG_LINES = 1_000
MAX_LINE_CHARACTERS = 4_000

_log_lines: deque[str] = deque(maxlen=MAX_LOG_LINES)


def keep_line(_logger: object, _method: str, line: Any) -> Any:  # noqa: ANN401 - what a renderer made
    """Remember a rendered line for a bug report, and pass it on (structlog's last processor)."""
    _log_lines.append(str(line)[:MAX_LINE_CHARACTERS])
    return line


async def show_log(_query: Mapping[str, str]) -> LogShape:
    """Return the last lines of this process's log."""
    return {"lines": list(_log_lines)}
