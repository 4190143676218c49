"""Heads of HTTP/1.1 messages: a request's as a value, an answer's as bytes (RFC 9112).

httptools parses them. It needs 3 µs where h11 needs 86, and refuses more: folded lines, control
characters, two lengths. It keeps no bounds, so whoever reads the bytes does.
"""

from __future__ import annotations

import json
import re
from collections.abc import Mapping
from dataclasses import dataclass
from http import HTTPStatus
from types import MappingProxyType
from typing import Final
from urllib.parse import parse_qsl, unquote

import httptools

from spegel_gossip.errors import SpegelGossipError
from spegel_gossip.oci.request import origin_path

MAX_HEAD_BYTES: Final = 32 * 1024
"""Bytes of a request's head; browsers and registries' clients send 8 KiB at the most."""

NO_HEADERS: Final[Mapping[str, str]] = MappingProxyType({})

BODYLESS: Final = frozenset({204, 304})
"""Statuses whose answers have no body."""

_METHOD = re.compile(rb"[A-Za-z][A-Za-z-]{0,31}")
_VERSIONS: Final = frozenset({"1.0", "1.1"})
_REASONS: Final = {status.value: status.phrase for status in HTTPStatus}


class BadRequestError(SpegelGossipError):
    """What came is no request that can be answered, and nothing after it can be trusted."""

    def __init__(self, status: int, reason: str) -> None:
        """Keep the status of the answer; `reason` goes into it."""
        self.status = status
        super().__init__(reason)


class BadAnswerError(SpegelGossipError):
    """What came is no answer to a request."""


@dataclass(frozen=True, slots=True)
class Request:
    """The head of a request."""

    method: str
    """In capitals, however it came."""

    target: str
    """As it came: a path with its query, mostly."""

    headers: Mapping[str, str]
    """By lower-case name; what came several times is joined by commas, as RFC 9110 (section 5.3) has it."""

    content_length: int | None
    """Bytes of the body; None for one in chunks, which nobody here reads."""

    keeps_alive: bool
    """Whether the client may ask again on this connection."""

    @property
    def path(self) -> str:
        """The target's path, decoded; also where the target is a whole URL, as one through a proxy is."""
        return unquote(origin_path(self.target.partition("?")[0]))

    def query(self) -> dict[str, str]:
        """Return the query's fields; of several with one name the last."""
        return dict(parse_qsl(self.target.partition("?")[2], keep_blank_values=True))


class _Fields:
    """What httptools calls back with."""

    __slots__ = ("headers", "target")

    def __init__(self) -> None:
        self.target = b""
        self.headers: dict[str, str] = {}

    def on_url(self, target: bytes) -> None:
        self.target += target

    def on_header(self, raw_name: bytes, raw_value: bytes) -> None:
        name, value = raw_name.decode("ascii").lower(), raw_value.decode("latin-1")
        self.headers[name] = f"{self.headers[name]}, {value}" if name in self.headers else value


def parse_head_untrusted(data: bytes) -> Request:
    """Return the request whose head `data` is, with the empty line at its end.

    Raises:
        BadRequestError: it is none.
    """
    method, _, rest = data.partition(b" ")
    if not _METHOD.fullmatch(method):
        raise BadRequestError(400, "this is no HTTP request")
    fields = _Fields()
    parser = httptools.HttpRequestParser(fields)
    try:
        # httptools has a list of methods, in capitals. Which of them is served, the handler says.
        parser.feed_data(b"GET " + rest)
    except httptools.HttpParserUpgrade:
        pass  # nothing is upgraded here; a client that offers it takes HTTP/1.1 too (RFC 9110, section 7.8)
    except httptools.HttpParserError as exc:
        raise BadRequestError(400, f"no HTTP/1.1 request: {exc}") from exc
    version, headers = parser.get_http_version(), fields.headers
    if version not in _VERSIONS:
        raise BadRequestError(505, "the version is not HTTP/1.1")
    host = headers.get("host")
    if (host is None and version == "1.1") or (host is not None and "," in host):
        raise BadRequestError(400, "a request names its host, once")
    length = None if "transfer-encoding" in headers else int(headers.get("content-length", 0))
    keeps_alive = version == "1.1" and "close" not in headers.get("connection", "").lower()
    return Request(method.decode().upper(), fields.target.decode("latin-1"), headers, length, keeps_alive)


def parse_answer_head_untrusted(data: bytes) -> tuple[int, Mapping[str, str]]:
    """Return the status and the headers of the answer whose head `data` is, with the empty line at its end.

    Raises:
        BadAnswerError: it is none.
    """
    fields = _Fields()
    parser = httptools.HttpResponseParser(fields)
    try:
        parser.feed_data(data)
    except (httptools.HttpParserError, httptools.HttpParserUpgrade) as exc:
        raise BadAnswerError(f"no HTTP answer: {exc}") from exc
    return parser.get_status_code(), fields.headers


def render_request(method: str, target: str, headers: Mapping[str, str], body: bytes = b"") -> bytes:
    """Return a whole request.

    Raises:
        ValueError: the target or a header would end its line early.
    """
    return _render(f"{method} {target} HTTP/1.1", headers) + body


def render_head(status: int, headers: Mapping[str, str], reason: str = "") -> bytes:
    """Return the head of an answer, with the empty line at its end.

    Raises:
        ValueError: a header would end its line early.
    """
    return _render(f"HTTP/1.1 {status} {reason or _REASONS.get(status, '')}", headers)


def _render(first_line: str, headers: Mapping[str, str]) -> bytes:
    lines = [f"{name}: {value}\r\n" for name, value in headers.items()]
    text = f"{first_line}\r\n{''.join(lines)}\r\n"
    if text.count("\n") != len(lines) + 2:
        raise ValueError(f"a header of more than one line: {headers!r}")
    return text.encode("latin-1")


def render_refusal(status: int, reason: str) -> bytes:
    """Return a whole answer to what cannot be served, after which the connection ends."""
    body = render_error(reason)
    headers = {"Content-Type": "application/json", "Content-Length": str(len(body)), "Connection": "close"}
    return render_head(status, headers) + body


def render_error(reason: str) -> bytes:
    """Return the body of an answer that says what went wrong."""
    return json.dumps({"error": reason}).encode()
