"""The Quart application that serves the status page and the JSON API. Both are read-only."""

import base64
import hashlib
import json
import re
from collections.abc import AsyncGenerator, Awaitable, Callable, Container, Mapping
from functools import cache
from importlib.resources import files
from typing import Final

import trio
from quart import Response, abort, jsonify, request
from quart_trio import QuartTrio
from werkzeug.exceptions import HTTPException

from spegel_gossip.errors import SpegelGossipError
from spegel_gossip.net.http.probes import LIVE_HEADERS

INTERVALS: Final = {"status": 1.0, "activity": 1.0, "members": 3.0, "images": 10.0}
"""Seconds between updates of each type of server-sent event.

Unchanged data is not resent. `status` includes the uptime, so it also serves as a heartbeat.
"""

MAX_VIEWERS: Final = 16
"""Maximum number of concurrent event streams. Further browsers get an empty stream and retry."""

type Snapshot = Callable[[Mapping[str, str]], Awaitable[object]]


class EventStreams:
    """Streams changes in the node's state to open status pages as server-sent events."""

    def __init__(self, snapshots: Mapping[str, Snapshot], stopping: trio.Event) -> None:
        """Setting `stopping` ends all streams, so that shutdown can proceed."""
        self._snapshots = {name: snapshots[name] for name in INTERVALS if name in snapshots}
        self._stopping = stopping
        self._viewers = 0
        self._latest: dict[str, tuple[float, bytes]] = {}
        """Each type's latest event and its expiry. Viewers share it, because it can take megabytes."""

    async def events(self, names: Container[str] = INTERVALS) -> AsyncGenerator[bytes]:
        """Yield the server-sent events of the types in `names` for one browser."""
        if self._viewers >= MAX_VIEWERS:
            return
        self._viewers += 1
        sent: dict[str, bytes] = {}
        due_at = {name: trio.current_time() for name in self._snapshots if name in names}
        try:
            while due_at and not self._stopping.is_set():
                for name, at in due_at.items():
                    if at > trio.current_time():
                        continue
                    due_at[name] = trio.current_time() + INTERVALS[name]
                    try:
                        due_at[name], event = await self._event(name)
                    except SpegelGossipError:
                        continue  # The page keeps its previous data.
                    if sent.get(name) != event:
                        sent[name] = event
                        yield event
                with trio.move_on_at(min(due_at.values())):
                    await self._stopping.wait()
        finally:
            self._viewers -= 1
            if not self._viewers:
                self._latest.clear()

    async def _event(self, name: str) -> tuple[float, bytes]:
        now = trio.current_time()
        if name not in self._latest or now >= self._latest[name][0]:
            text = json.dumps(await self._snapshots[name]({}), separators=(",", ":"))
            self._latest[name] = now + INTERVALS[name], f"event: {name}\ndata: {text}\n\n".encode()
        return self._latest[name]


_INLINE = re.compile(r"<(script|style)>(.*?)</\1>", re.DOTALL)


@cache
def page() -> str:
    return files("spegel_gossip.diagnostics.status").joinpath("page.html").read_text(encoding="utf-8")


@cache
def content_security_policy() -> str:
    """Return a Content-Security-Policy that allows only the status page's inline script and stylesheet.

    This is a second defence against script injection: the page already inserts data from other nodes as plain
    text. The policy does not restrict styles that the script sets through the DOM.
    """
    sources: dict[str, list[str]] = {"script": [], "style": []}
    for kind, text in _INLINE.findall(page()):
        digest = base64.b64encode(hashlib.sha256(text.encode()).digest()).decode()
        sources[kind].append(f"'sha256-{digest}'")
    return (
        f"default-src 'none'; script-src {' '.join(sources['script'])}; "
        f"style-src {' '.join(sources['style'])}; connect-src 'self'; img-src data:; "
        "base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
    )


SNAPSHOT_TIMEOUT = 10.0
"""Seconds that an API request may take, including its requests to other nodes."""


def create_status_app(*, snapshots: Mapping[str, Snapshot], stopping: trio.Event | None = None) -> QuartTrio:
    """Create the application, which serves each snapshot at `/api/<name>.json`."""
    streams = EventStreams(snapshots, trio.Event() if stopping is None else stopping)
    app = QuartTrio(__name__, static_folder=None)

    @app.after_request
    async def add_headers(response: Response) -> Response:
        response.headers.update(LIVE_HEADERS)
        return response

    @app.errorhandler(HTTPException)
    async def render_error(error: HTTPException) -> tuple[Response, int, dict[str, str]]:
        # Keep only the Allow header of a 405.
        headers = {name: value for name, value in error.get_headers() if name == "Allow"}
        return jsonify(error=error.description or error.name), error.code or 500, headers

    @app.get("/")
    async def show_page() -> Response:
        headers = {"Content-Security-Policy": content_security_policy()}
        return Response(page(), headers=headers, content_type="text/html; charset=utf-8")

    @app.get("/api/live")
    async def stream_events() -> Response:
        response = Response(
            streams.events(request.args.getlist("event") or INTERVALS), content_type="text/event-stream"
        )
        response.timeout = None  # Quart's default would end the stream after a minute.
        return response

    @app.get("/api/<name>.json")
    async def api(name: str) -> tuple[Response, int]:
        snapshot = snapshots.get(name)
        if snapshot is None:
            abort(
                404, description=f"unknown snapshot {name[:64]!r}; available: {', '.join(sorted(snapshots))}"
            )
        try:
            with trio.fail_after(SNAPSHOT_TIMEOUT):
                return jsonify(await snapshot(request.args.to_dict())), 200
        except trio.TooSlowError:
            return jsonify(error="the request timed out; see the node's log"), 504
        except SpegelGossipError as exc:
            # Invalid input is a ValueError. Any other error means that the data is unavailable.
            return jsonify(error=str(exc)), 400 if isinstance(exc, ValueError) else 503

    return app
