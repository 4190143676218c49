"""The admin API for the CLI: HTTP/1.1 on a Unix socket.

The API has no authentication. It uses a Unix socket so that file permissions restrict access. The status
page has a second such socket, which takes no commands.
"""

import json
import os
import socket
import stat
from collections import deque
from collections.abc import Awaitable, Callable, Mapping
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Any

import structlog
import trio
from prometheus_client import Counter

from spegel_gossip.diagnostics.admin.client import has_listener, page_socket_path
from spegel_gossip.diagnostics.admin.shapes import LogShape
from spegel_gossip.errors import ConfigError, SpegelGossipError
from spegel_gossip.net.http.connection import Exchange, Handler
from spegel_gossip.net.http.head import Request
from spegel_gossip.net.http.limits import Limits
from spegel_gossip.net.http.server import HttpServer
from spegel_gossip.util.resources import missing_resource, run_in_thread
from spegel_gossip.util.wakeups import sleep_until_beat

log = structlog.get_logger(__name__)

REQUESTS = Counter(
    "spegel_gossip_admin_requests",
    "Requests from commands such as `spegel-gossip status` to the mirror, by status code.",
    ["status"],
)

type Snapshot = Callable[[Mapping[str, str]], Awaitable[object]]
"""A GET handler, which takes the query parameters and returns a JSON-serializable value."""

type Command = Callable[[Mapping[str, str]], Awaitable[object]]
"""A POST handler, which takes the request's JSON object and returns a JSON-serializable result."""

LIMITS = Limits(max_connections=32)
MAX_BODY_BYTES = 64 * 1024
"""Maximum size of a request body. A body may carry a cluster key, so this matches the key file's limit."""

HANDLER_TIMEOUT = 30.0
"""Seconds that a request handler may take, including its requests to other nodes."""

UNLINK_TIMEOUT = 2.0

SOCKET_CHECK_INTERVAL = 10.0
"""Seconds between checks that the socket file still exists."""

type _Response = tuple[int, object, dict[str, str]]
"""Status, JSON body and extra headers."""


class ArgumentError(SpegelGossipError, ValueError):
    """A command's arguments are invalid."""


class AdminServer:
    """Serves the admin API on a Unix socket: GET requests read the node's state, and POST runs commands."""

    def __init__(
        self,
        path: Path,
        snapshots: Mapping[str, Snapshot],
        commands: Mapping[str, Command] = frozendict(),
    ) -> None:
        self._path = path
        self._routes = {"GET": snapshots, "POST": commands}

    async def run(
        self, page: Handler | None = None, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED
    ) -> None:
        """Serve until cancelled, then remove the socket files. Return if another program removes one.

        Raises:
            ConfigError: the admin socket cannot be created; raised before the task reports that it started.
        """
        listener = await run_in_thread(listen_at, self._path)
        paths = [self._path]
        try:
            async with trio.open_nursery() as nursery:
                await nursery.start(HttpServer(listener, self._serve, LIMITS).run)
                if page is not None and (second := await run_in_thread(_listen_for_page, self._path)):
                    paths.append(page_socket_path(self._path))
                    await nursery.start(HttpServer(second, page).run)
                task_status.started()
                while await run_in_thread(lambda: all(map(os.path.lexists, paths)), abandon_on_cancel=True):
                    await sleep_until_beat(SOCKET_CHECK_INTERVAL)
                nursery.cancel_scope.cancel()
        finally:
            with trio.move_on_after(UNLINK_TIMEOUT, shield=True):
                for path in reversed(paths):
                    await run_in_thread(partial(path.unlink, missing_ok=True), abandon_on_cancel=True)

    async def _serve(self, exchange: Exchange) -> None:
        response: _Response = 504, _error("the request timed out; see the node's log"), {}
        body = await exchange.read_body(MAX_BODY_BYTES)
        with trio.move_on_after(HANDLER_TIMEOUT):
            response = await self._dispatch(exchange.request, body)
        status, value, headers = response
        REQUESTS.labels(str(status)).inc()
        headers = {"Content-Type": "application/json", **headers}
        await exchange.respond(status, headers, json.dumps(value).encode())

    async def _dispatch(self, request: Request, body: bytes) -> _Response:
        path, method = request.path, "GET" if request.method == "HEAD" else request.method
        allowed = [name for name, routes in self._routes.items() if path in routes]
        if not allowed:
            return 404, _error(f"unknown route {path!r}: do the CLI and the node run the same release?"), {}
        if method not in allowed:
            allow = ", ".join(allowed)
            return 405, _error(f"method not allowed; use {allow}"), {"Allow": allow}
        try:
            arguments = request.query() if method == "GET" else _arguments_untrusted(body)
            return 200, await self._routes[method][path](arguments), {}
        except SpegelGossipError as exc:
            # Invalid input is a ValueError. Any other error means that the data is unavailable.
            return 400 if isinstance(exc, ValueError) else 503, _error(str(exc)), {}


def _error(message: str) -> dict[str, str]:
    return {"error": message}


def _arguments_untrusted(body: bytes) -> dict[str, str]:
    try:
        arguments = json.loads(body or b"{}")
    except (ValueError, RecursionError) as exc:
        raise ArgumentError("the request body must be a JSON object") from exc
    if not isinstance(arguments, dict) or not all(isinstance(value, str) for value in arguments.values()):
        raise ArgumentError("the request body must be a JSON object of strings")
    return arguments


_OWNER_ONLY = 0o600
_BACKLOG = 16


def listen_at(path: Path) -> socket.socket:
    """Return a non-blocking listener at `path`. An existing socket file is replaced only if it is stale.

    Raises:
        ConfigError: the path is in use, is not a socket, or cannot be created.
        OSError: the disk is full, or another resource is lacking.
    """
    try:
        _remove_stale_socket(path)
        with ExitStack() as on_failure:
            listener = on_failure.enter_context(socket.socket(socket.AF_UNIX, socket.SOCK_STREAM))
            listener.setblocking(False)
            listener.bind(os.fspath(path))
            # Restrict the mode before listen(), so that other users can never connect.
            path.chmod(_OWNER_ONLY)
            listener.listen(_BACKLOG)
            on_failure.pop_all()
    except OSError as exc:
        if missing_resource(exc):
            raise
        raise ConfigError(
            f"--admin-socket: cannot listen at {path} ({exc.strerror or exc}): "
            "give a path in a directory that this user may write to"
        ) from exc
    return listener


def _listen_for_page(admin_socket: Path) -> socket.socket | None:
    try:
        return listen_at(page_socket_path(admin_socket))
    except ConfigError as exc:
        log.warning("cannot serve the status page", problem=str(exc))
        return None


def _remove_stale_socket(path: Path) -> None:
    try:
        mode = path.lstat().st_mode
    except FileNotFoundError:
        return
    if not stat.S_ISSOCK(mode):
        raise ConfigError(f"--admin-socket: {path} is not a socket: move the file, or give another path")
    if has_listener(path):
        raise ConfigError(
            f"--admin-socket: a running node is listening at {path}: stop that node, or use a different "
            "--state-dir"
        )
    path.unlink()


MAX_LOG_LINES = 1_000
MAX_LINE_CHARACTERS = 4_000

_log_lines: deque[str] = deque(maxlen=MAX_LOG_LINES)


def record_log_line(_logger: object, _method: str, line: Any) -> Any:  # noqa: ANN401 - a structlog processor
    """Keep a rendered log line for support bundles. This is structlog's last processor."""
    _log_lines.append(str(line)[:MAX_LINE_CHARACTERS])
    return line


async def show_log(_query: Mapping[str, str]) -> LogShape:
    return {"lines": list(_log_lines)}
