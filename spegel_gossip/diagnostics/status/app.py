"""The status listener: metrics, readiness, JSON, and a page that stays up to date. It changes nothing."""

from __future__ import annotations

import base64
import hashlib
import json
import re
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterator, Mapping, Sequence
from functools import cache
from importlib.resources import files
from typing import Final

import trio
from prometheus_client import REGISTRY, CollectorRegistry, Gauge, disable_created_metrics
from prometheus_client.exposition import choose_encoder
from prometheus_client.metrics_core import GaugeMetricFamily, Metric
from prometheus_client.registry import Collector
from quart import Response, abort, jsonify, request
from quart_trio import QuartTrio
from werkzeug.exceptions import HTTPException

from spegel_gossip.errors import SpegelGossipError
from spegel_gossip.net.http.quart import add_probes
from spegel_gossip.util.findings import Finding, Level
from spegel_gossip.util.health import HealthCheck
from spegel_gossip.version import __version__

# A series for each counter that says when the process began: `process_start_time_seconds` says it once.
disable_created_metrics()  # type: ignore[no-untyped-call]

BUILD_INFO = Gauge("spegel_gossip_build_info", "Always 1; the label says which release runs.", ["version"])
BUILD_INFO.labels(__version__).set(1)

_VALUES = {Level.OK: 0, Level.WARN: 1, Level.FAIL: 2}

INTERVALS: Final = {"status": 1.0, "activity": 1.0, "members": 3.0, "images": 10.0}
"""Seconds between two looks at each part. The first changes with each look, so that silence means trouble."""

MAX_VIEWERS: Final = 16
"""Pages that are kept up to date at once; the next hears nothing, and comes again."""

Snapshot = Callable[[Mapping[str, str]], Awaitable[object]]


class Live:
    """Tells any number of pages, up to a bound, until the node stops."""

    def __init__(self, snapshots: Mapping[str, Snapshot], stopping: trio.Event) -> None:
        """Take what can be shown, and what ends it: an open page must not hold up the node's end."""
        self._snapshots = {name: snapshots[name] for name in INTERVALS if name in snapshots}
        self._stopping = stopping
        self._viewers = 0

    async def events(self) -> AsyncGenerator[bytes]:
        """Yield events for one page; none where as many look as may."""
        if self._viewers >= MAX_VIEWERS:
            return
        self._viewers += 1
        sent: dict[str, str] = {}
        due_at = dict.fromkeys(self._snapshots, trio.current_time())
        try:
            while not self._stopping.is_set():
                for name, snapshot in self._snapshots.items():
                    if due_at[name] > trio.current_time():
                        continue
                    due_at[name] = trio.current_time() + INTERVALS[name]
                    try:
                        text = json.dumps(await snapshot({}), separators=(",", ":"))
                    except SpegelGossipError:
                        continue  # it could not find out: what the page has is the best there is
                    if sent.get(name) != text:
                        sent[name] = text
                        yield f"event: {name}\ndata: {text}\n\n".encode()
                with trio.move_on_at(min(due_at.values())):
                    await self._stopping.wait()
        finally:
            self._viewers -= 1


_INLINE = re.compile(r"<(script|style)>(.*?)</\1>", re.DOTALL)


@cache
def page() -> str:
    """Return the page."""
    return files("spegel_gossip.diagnostics.status").joinpath("page.html").read_text(encoding="utf-8")


@cache
def content_security_policy() -> str:
    """Return the policy under which a browser runs nothing but the page's own script and style.

    Member names on it come from other nodes; this is the net beneath setting them as
    text only. Styles set by the script need no permission.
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
"""Seconds for one snapshot: those that ask other nodes take a second at the worst."""

_HEADERS = {"Cache-Control": "no-store", "X-Content-Type-Options": "nosniff"}


def create_status_app(
    *,
    health: HealthCheck,
    snapshots: Mapping[str, Snapshot],
    registry: CollectorRegistry = REGISTRY,
    stopping: trio.Event | None = None,
) -> QuartTrio:
    """Return the status listener's application.

    Args:
        health: asked anew for each `/readyz`
        snapshots: by name, what `/api/<name>.json` answers
        registry: the metrics to export
        stopping: ends what is sent to open pages
    """
    live = Live(snapshots, trio.Event() if stopping is None else stopping)
    app = QuartTrio(__name__, static_folder=None)

    @app.after_request
    async def add_headers(response: Response) -> Response:
        response.headers.update(_HEADERS)
        return response

    @app.errorhandler(HTTPException)
    async def tell(error: HTTPException) -> tuple[Response, int, dict[str, str]]:
        # Allow comes with a 405, and is the only header of these that says anything.
        headers = {name: value for name, value in error.get_headers() if name == "Allow"}
        return jsonify(error=error.description or error.name), error.code or 500, headers

    @app.get("/")
    async def show_page() -> Response:
        headers = {"Content-Security-Policy": content_security_policy()}
        return Response(page(), headers=headers, content_type="text/html; charset=utf-8")

    @app.get("/metrics")
    async def metrics() -> Response:
        encode, content_type = choose_encoder(request.headers.get("Accept", ""))
        return Response(encode(registry), content_type=content_type)

    add_probes(app, health)

    @app.get("/api/live")
    async def tell_live() -> Response:
        response = Response(live.events(), content_type="text/event-stream")
        response.timeout = None  # Quart's own would end it after a minute
        return response

    @app.get("/api/<name>.json")
    async def api(name: str) -> tuple[Response, int]:
        snapshot = snapshots.get(name)
        if snapshot is None:
            abort(
                404, description=f"there is no {name[:64]!r} here; there are {', '.join(sorted(snapshots))}"
            )
        return await _take(snapshot, request.args.to_dict())

    return app


async def _take(snapshot: Snapshot, query: Mapping[str, str]) -> tuple[Response, int]:
    try:
        with trio.fail_after(SNAPSHOT_TIMEOUT):
            return jsonify(await snapshot(query)), 200
    except trio.TooSlowError:
        return jsonify(error="that took too long: the node's log says why"), 504
    except SpegelGossipError as exc:
        # A name that breaks a grammar is a ValueError too; anything else could not find out.
        return jsonify(error=str(exc)), 400 if isinstance(exc, ValueError) else 503


class FindingsCollector(Collector):
    """Exports the worst that each check found."""

    def __init__(self, read: Callable[[], Sequence[Finding]]) -> None:
        self._read = read

    def describe(self) -> list[Metric]:
        """Return nothing: the registry then does not ask before the node runs."""
        return []

    def collect(self) -> Iterator[Metric]:
        """Yield the family."""
        family = GaugeMetricFamily(
            "spegel_gossip_check",
            "What `spegel-gossip doctor` finds, by check: 0 is well, 1 a warning, 2 a failure.",
            labels=["check"],
        )
        worst: dict[str, int] = {}
        for finding in self._read():
            worst[finding.check.value] = max(worst.get(finding.check.value, 0), _VALUES[finding.level])
        for check, value in worst.items():
            family.add_metric([check], value)
        yield family


async def export_findings(read: Callable[[], Sequence[Finding]]) -> None:
    """Have the metrics include the findings until cancelled."""
    collector = FindingsCollector(read)
    REGISTRY.register(collector)
    try:
        await trio.sleep_forever()
    finally:
        REGISTRY.unregister(collector)
