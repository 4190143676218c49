"""Parses and renders HTTP/1.1 message heads: the start line and headers (RFC 9112).

httptools parses a head in 3 µs, against 86 µs for h11. It is also stricter, and rejects folded lines, control
characters and duplicate lengths. It has no size limits, so the caller must enforce them.
"""

import json
import re
from collections.abc import Mapping
from dataclasses import dataclass
from http import HTTPStatus
from typing import Final
from urllib.parse import parse_qsl, unquote

import httptools

from spegel_gossip.errors import SpegelGossipError
from spegel_gossip.oci.request import origin_path

MAX_HEAD_BYTES: Final = 32 * 1024
"""Maximum size of the request line and headers. Browsers and registry clients send at most 8 KiB."""

MAX_LENGTH_DIGITS: Final = 20
"""Maximum digits in Content-Length. httptools accepts more leading zeros than `int` can parse."""

NO_HEADERS: Final[Mapping[str, str]] = frozendict()

type HeaderFields = Mapping[str, str | list[str]]
"""Headers to send. Each value in a list gets a line of its own, because commas cannot join `Set-Cookie`."""

BODYLESS: Final = frozenset({204, 304})
"""Statuses whose responses have no body."""

_METHOD = re.compile(rb"[A-Za-z][A-Za-z-]{0,31}")
_VERSIONS: Final = frozenset({"1.0", "1.1"})
_REASONS: Final = {status.value: status.phrase for status in HTTPStatus}


class BadRequestError(SpegelGossipError):
    """A request is malformed, and the connection cannot be used further."""

    def __init__(self, status: int, reason: str) -> None:
        self.status = status
        super().__init__(reason)


class BadResponseError(SpegelGossipError):
    """A response is malformed."""


@dataclass(frozen=True, slots=True)
class Request:
    """A parsed request line and headers."""

    method: str
    """The HTTP method, in upper case."""

    target: str
    """The raw request target, usually a path and query."""

    headers: Mapping[str, str]
    """The headers, with lower-case names. Repeated headers are joined with commas (RFC 9110, 5.3)."""

    content_length: int | None
    """Body size in bytes. None for a chunked body, which is not supported."""

    keeps_alive: bool
    """Whether the connection may be reused."""

    @property
    def path(self) -> str:
        """The percent-decoded path. If the target is an absolute URL, its scheme and host are removed."""
        return unquote(origin_path(self.target.partition("?")[0]))

    def query(self) -> dict[str, str]:
        """Parse the query string. The last value of a repeated name wins."""
        return dict(parse_qsl(self.target.partition("?")[2], keep_blank_values=True))


class _Fields:
    """Collects the results of httptools' callbacks."""

    __slots__ = ("headers", "target")

    def __init__(self) -> None:
        self.target = b""
        self.headers: dict[str, str] = {}

    def on_url(self, target: bytes) -> None:
        self.target += target

    def on_header(self, raw_name: bytes, raw_value: bytes) -> None:
        name = raw_name.decode("ascii").lower()
        value = raw_value.decode("latin-1")
        self.headers[name] = f"{self.headers[name]}, {value}" if name in self.headers else value


def parse_head_untrusted(data: bytes) -> Request:
    """Parse a request head, including its final blank line, or raise `BadRequestError`."""
    method, _, rest = data.partition(b" ")
    if not _METHOD.fullmatch(method):
        raise BadRequestError(400, "not an HTTP request")
    fields = _Fields()
    parser = httptools.HttpRequestParser(fields)
    try:
        # httptools accepts only known upper-case methods. Leave that check to the handler.
        parser.feed_data(b"GET " + rest)
    except httptools.HttpParserUpgrade:
        pass  # a server may ignore an Upgrade header (RFC 9110, section 7.8)
    except httptools.HttpParserError as exc:
        raise BadRequestError(400, f"malformed HTTP request: {exc}") from exc
    version = parser.get_http_version()
    headers = fields.headers
    if version not in _VERSIONS:
        raise BadRequestError(505, "unsupported HTTP version: use HTTP/1.1")
    host = headers.get("host")
    if (host is None and version == "1.1") or (host is not None and "," in host):
        raise BadRequestError(400, "exactly one Host header is required")
    if _has_overlong_length(headers):
        raise BadRequestError(400, "malformed HTTP request: Content-Length has too many digits")
    length = None if "transfer-encoding" in headers else int(headers.get("content-length", 0))
    keeps_alive = version == "1.1" and "close" not in headers.get("connection", "").lower()
    return Request(method.decode().upper(), fields.target.decode("latin-1"), headers, length, keeps_alive)


def parse_response_head_untrusted(data: bytes) -> tuple[int, Mapping[str, str]]:
    """Parse a response head into status and headers, or raise `BadResponseError`."""
    fields = _Fields()
    parser = httptools.HttpResponseParser(fields)
    try:
        parser.feed_data(data)
    except (httptools.HttpParserError, httptools.HttpParserUpgrade) as exc:
        raise BadResponseError(f"malformed HTTP response: {exc}") from exc
    if _has_overlong_length(fields.headers):
        raise BadResponseError("malformed HTTP response: Content-Length has too many digits")
    return parser.get_status_code(), fields.headers


def _has_overlong_length(headers: Mapping[str, str]) -> bool:
    return len(headers.get("content-length", "").strip()) > MAX_LENGTH_DIGITS


def render_request(method: str, target: str, headers: Mapping[str, str], body: bytes = b"") -> bytes:
    """Serialise a request, or raise `ValueError` if the target or a header contains a newline."""
    return _render(f"{method} {target} HTTP/1.1", headers) + body


def render_head(status: int, headers: HeaderFields, reason: str = "") -> bytes:
    """Serialise a response head with its blank line, or raise `ValueError` for a newline in a header."""
    return _render(f"HTTP/1.1 {status} {reason or _REASONS.get(status, '')}", headers)


def _render(first_line: str, headers: HeaderFields) -> bytes:
    lines = []
    for name, value in headers.items():
        if isinstance(value, list):
            lines += [f"{name}: {one}\r\n" for one in value]
        else:
            lines.append(f"{name}: {value}\r\n")
    text = f"{first_line}\r\n{''.join(lines)}\r\n"
    if text.count("\n") != len(lines) + 2:
        raise ValueError(f"an HTTP header or start line contains a newline; the headers are {headers!r}")
    return text.encode("latin-1")


def render_refusal(status: int, reason: str) -> bytes:
    """Serialise an error response that closes the connection."""
    body = render_error(reason)
    headers = {"Content-Type": "application/json", "Content-Length": str(len(body)), "Connection": "close"}
    return render_head(status, headers) + body


def render_error(reason: str) -> bytes:
    """Return the JSON body of an error response."""
    return json.dumps({"error": reason}).encode()
