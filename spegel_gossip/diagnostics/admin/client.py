"""The CLI's synchronous client for the admin socket."""

import http.client
import json
import os
import socket
from collections.abc import Mapping
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

from spegel_gossip.errors import SpegelGossipError
from spegel_gossip.util.permissions import is_root

TIMEOUT = 35.0
"""Seconds to wait for the node's response. Slightly longer than the server's own timeout."""

MAX_RESPONSE_BYTES = 64 * 1024 * 1024
"""The response size limit, well above the largest response: a full list of the cluster's images."""

_REMEDY = "is the node running? Start it, or pass the same --admin-socket or --state-dir that the node uses"


class AdminError(SpegelGossipError):
    """A request to the running node failed."""


class NodeNotRunningError(AdminError):
    """No process listens on the admin socket: the node is stopped, or uses a different path."""


def page_socket_path(admin_socket: Path) -> Path:
    """Return where a node serves the status page. The plugin's `in_pod.py` repeats this rule."""
    return admin_socket.with_name(
        "page.sock" if admin_socket.name == "admin.sock" else f"{admin_socket.name}.page"
    )


def has_listener(path: Path) -> bool:
    """Return whether a process listens at `path`, even if its backlog is full.

    Raises:
        PermissionError: this user may not connect.
    """
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as probe:
        probe.setblocking(False)
        try:
            probe.connect(os.fspath(path))
        except BlockingIOError:
            return True
        except PermissionError:
            raise
        except OSError:
            return False
    return True


class _UnixConnection(http.client.HTTPConnection):
    def __init__(self, path: Path, timeout: float) -> None:
        super().__init__("spegel-gossip", timeout=timeout)
        self._path = path

    def connect(self) -> None:
        self.sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        self.sock.settimeout(self.timeout)
        self.sock.connect(os.fspath(self._path))


def admin_get(
    path: Path, route: str, query: Mapping[str, str] | None = None, *, timeout: float = TIMEOUT
) -> Any:  # noqa: ANN401 - JSON
    """Return the node's decoded JSON response, or raise `AdminError`."""
    return _exchange(path, "GET", f"{route}?{urlencode(query)}" if query else route, None, timeout)


def admin_post(path: Path, route: str, arguments: Mapping[str, str]) -> Any:  # noqa: ANN401 - JSON
    """Return the node's decoded JSON response, or raise `AdminError`."""
    return _exchange(path, "POST", route, json.dumps(arguments).encode(), TIMEOUT)


def _exchange(path: Path, method: str, target: str, content: bytes | None, timeout: float) -> Any:  # noqa: ANN401 - JSON
    connection = _UnixConnection(path, timeout)
    try:
        connection.request(method, target, body=content)
        response = connection.getresponse()
        body = response.read(MAX_RESPONSE_BYTES + 1)
    except FileNotFoundError as exc:
        raise NodeNotRunningError(f"{path} does not exist", remedy=_REMEDY) from exc
    except ConnectionRefusedError as exc:
        raise NodeNotRunningError(f"no process is listening at {path}", remedy=_REMEDY) from exc
    except PermissionError as exc:
        remedy = "run as root, or as the node's user"
        if is_root():
            remedy = "run as the node's user, or with the capability DAC_OVERRIDE"
        raise AdminError(f"permission denied for {path}", remedy=remedy) from exc
    except TimeoutError as exc:
        raise AdminError(
            f"the node at {path} did not respond within {timeout:.0f} s",
            remedy="check whether its process is stopped or starved of CPU, and see its log",
        ) from exc
    except (OSError, http.client.HTTPException) as exc:
        raise AdminError(f"the connection to the node at {path} failed ({exc})", remedy=_REMEDY) from exc
    finally:
        connection.close()
    return _value(path, response.status, body)


def _value(path: Path, status: int, body: bytes) -> Any:  # noqa: ANN401 - JSON
    try:
        value = json.loads(body[:MAX_RESPONSE_BYTES])
    except (ValueError, RecursionError) as exc:
        raise AdminError(
            f"the server at {path} is not a spegel-gossip node: its response is not JSON",
            remedy="check --admin-socket",
        ) from exc
    if status == http.client.OK:
        return value
    message = value.get("error") if isinstance(value, dict) else None
    raise AdminError(f"the node returned an error: {message or f'status {status}'}")
