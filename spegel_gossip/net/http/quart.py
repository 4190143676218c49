"""Runs a Quart application directly on `HttpServer`'s connections, without an ASGI server in between.

The caller sends the application's response, so it can stream a blob and choose the reason phrase.
"""

from contextlib import ExitStack
from typing import cast

import quart
import trio
from hypercorn.typing import HTTPScope
from quart import Quart, Response
from quart.typing import ResponseReturnValue, ResponseTypes
from quart.wrappers import BaseRequestWebsocket
from quart_trio import QuartTrio
from quart_trio.wrappers import TrioRequest
from werkzeug.datastructures import Headers, ImmutableMultiDict
from werkzeug.exceptions import HTTPException, NotFound
from werkzeug.routing import MapAdapter, RequestRedirect

from spegel_gossip.net.http.connection import Exchange
from spegel_gossip.net.http.head import HeaderFields


class ExchangeRequest(TrioRequest):
    """Quart's view of an `Exchange`. The body stays in the socket until a view calls `exchange.read_body`."""

    def __init__(self, exchange: Exchange, until_sent: ExitStack) -> None:
        head = exchange.request
        super().__init__(
            method=head.method,
            scheme="http",
            path=head.path,
            query_string=head.target.partition("?")[2].encode("latin-1"),
            headers=Headers(head.headers),
            root_path="",
            http_version="1.1",
            scope=cast("HTTPScope", {"type": "http"}),
            body_timeout=0,  # Quart never receives a body, so it must not wait for one
            send_push_promise=_ignore_push_promise,
        )
        # Werkzeug would take the first value of a repeated name, and so disagree with `head`.
        self.args = ImmutableMultiDict(head.query())
        # Quart takes the address from the header `Remote-Addr`, which only an ASGI server overwrites.
        self.remote_addr = exchange.peer[0] if isinstance(exchange.peer, tuple) else None
        self.exchange = exchange
        self.until_sent = until_sent
        """Closed once the response has been sent. Quart's teardown functions run before that."""


request = cast("ExchangeRequest", quart.request)
"""Quart's current request, with the type that it has in an `ExchangeApp`."""


class ExchangeApp(QuartTrio):
    """A Quart application that serves exactly its routes, and leaves unhandled exceptions to `HttpServer`."""

    # QuartTrio's versions pick one exception from a group and drop the rest, even a bug or a cancellation.
    handle_request = Quart.handle_request
    full_dispatch_request = Quart.full_dispatch_request
    handle_user_exception = Quart.handle_user_exception  # type: ignore[assignment]

    def __init__(self, import_name: str) -> None:
        super().__init__(import_name, static_folder=None)
        self.config.update(PROPAGATE_EXCEPTIONS=True, PROVIDE_AUTOMATIC_OPTIONS=False)
        self.url_map.merge_slashes = False
        self.before_request(_require_exact_path)

    async def handle_exchange(self, exchange: Exchange, until_sent: ExitStack) -> ResponseTypes:
        """Return the response to a request. The caller sends it, and then closes `until_sent`.

        Raises:
            BrokenResourceError: the client disconnected, which has cancelled the view.
        """
        with exchange.cancel_on_disconnect():
            return await self.handle_request(ExchangeRequest(exchange, until_sent))
        raise trio.BrokenResourceError("the client disconnected before the response was ready")

    async def make_response(self, result: ResponseReturnValue | HTTPException) -> ResponseTypes:
        """Keep repeated names in a view's list of headers, as Flask does. Quart keeps only the last value."""
        if isinstance(result, tuple) and isinstance(headers := result[-1], list):
            result = cast("ResponseReturnValue", (*result[:-1], Headers(headers)))
        return await super().make_response(result)

    def create_url_adapter(self, request: BaseRequestWebsocket | None) -> MapAdapter | None:
        """Route by method and path alone. Quart would fail on a `Host` that is not a valid DNS name."""
        if request is None:
            return None
        return self.url_map.bind("", path_info=request.path, default_method=request.method)


async def send_response(exchange: Exchange, response: ResponseTypes) -> None:
    """Send a response whose whole body fits in memory."""
    body = await response.get_data(as_text=False) if isinstance(response, Response) else response.get_data()
    await exchange.respond(response.status_code, header_fields(response), body)


def header_fields(response: ResponseTypes) -> HeaderFields:
    fields: dict[str, list[str]] = {}
    for name, value in response.headers:
        fields.setdefault(name, []).append(value)
    return fields


async def _require_exact_path() -> None:
    """Refuse a path that matches only after Werkzeug has removed a leading slash, or added a trailing one."""
    is_rewritten = request.path != request.exchange.request.path
    if is_rewritten or isinstance(request.routing_exception, RequestRedirect):
        request.routing_exception = NotFound()
        raise request.routing_exception


async def _ignore_push_promise(_path: str, _headers: Headers) -> None:
    """Do nothing, because HTTP/1.1 has no server push."""
