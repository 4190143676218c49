import pytest

from spegel_gossip.net.http.head import (
    BadRequestError,
    BadResponseError,
    parse_head_untrusted,
    parse_response_head_untrusted,
    render_head,
    render_request,
)


def head(line: bytes = b"GET / HTTP/1.1", *fields: bytes, host: bytes = b"Host: a") -> bytes:
    return b"\r\n".join([line, *([host] if host else []), *fields, b"", b""])


def test_a_containerd_request_is_parsed() -> None:
    request = parse_head_untrusted(
        head(
            b"GET /v2/x/blobs/sha256:0a?ns=docker.io HTTP/1.1",
            b"Range: bytes=5-",
            b"Accept: a/b",
            b"accept: */*",
        )
    )

    assert (request.method, request.path, request.query()) == (
        "GET",
        "/v2/x/blobs/sha256:0a",
        {"ns": "docker.io"},
    )
    assert request.headers == {"host": "a", "range": "bytes=5-", "accept": "a/b, */*"}
    assert (request.content_length, request.keeps_alive) == (0, True)


@pytest.mark.parametrize(
    ("target", "path"),
    [
        (b"/a%20b%3Ac?x=%2F", "/a b:c"),
        (b"http://registry:5000/v2/", "/v2/"),
        (b"HTTP://a/v2/?ns=b", "/v2/"),
        (b"http://a", "/"),
        (b"*", "*"),
        (b"//v2/", "//v2/"),
    ],
)
def test_the_path_is_extracted_from_every_target_form(target: bytes, path: str) -> None:
    assert parse_head_untrusted(head(b"GET " + target + b" HTTP/1.1")).path == path


@pytest.mark.parametrize(
    ("line", "field", "keeps_alive"),
    [
        (b"GET / HTTP/1.1", b"Connection: keep-alive", True),
        (b"GET / HTTP/1.1", b"CONNECTION: Close", False),
        (b"GET / HTTP/1.0", b"Connection: keep-alive", False),
        (b"GET / HTTP/1.1", b"Connection: Upgrade, HTTP2-Settings\r\nUpgrade: h2c\r\nHTTP2-Settings: ", True),
    ],
)
def test_keep_alive_detection(line: bytes, field: bytes, keeps_alive: bool) -> None:
    assert parse_head_untrusted(head(line, field)).keeps_alive is keeps_alive


@pytest.mark.parametrize(
    ("sent", "method"), [(b"get", "GET"), (b"HEAD", "HEAD"), (b"Brew", "BREW"), (b"PURGE", "PURGE")]
)
def test_any_method_is_passed_to_the_handler(sent: bytes, method: str) -> None:
    assert parse_head_untrusted(head(sent + b" / HTTP/1.1")).method == method


@pytest.mark.parametrize(
    ("field", "length"),
    [(b"Content-Length: 12", 12), (b"Transfer-Encoding: chunked", None), (b"X: \xe9", 0)],
)
def test_the_length_of_the_body(field: bytes, length: int | None) -> None:
    assert parse_head_untrusted(head(b"POST / HTTP/1.1", field)).content_length == length


@pytest.mark.parametrize(
    ("data", "status"),
    [
        (head(b"GET / SMTP/1.0"), 400),
        (head(b"GET /a b HTTP/1.1"), 400),
        (head("GET /\u00e9 HTTP/1.1".encode()), 400),
        (head(b"GET /\x01 HTTP/1.1"), 400),
        (head(b"G\x00T / HTTP/1.1"), 400),
        (head(b"GET /"), 505),
        (head(b"GET / HTTP/2.0"), 505),
        (b"PRI * HTTP/2.0\r\n\r\n", 505),
        (head(host=b""), 400),
        (head(host=b"Host: a\r\nHost: b"), 400),
        (head(b"GET / HTTP/1.1", b"X Y: a"), 400),
        (head(b"GET / HTTP/1.1", b"X : a"), 400),
        (head(b"GET / HTTP/1.1", b"X: a\x00b"), 400),
        (head(b"GET / HTTP/1.1", b"X: a\rb"), 400),
        (head(b"GET / HTTP/1.1", b"X: a\r\n folded"), 400),
        (head(b"POST / HTTP/1.1", b"Content-Length: ten"), 400),
        (head(b"POST / HTTP/1.1", b"Content-Length: +1"), 400),
        (head(b"POST / HTTP/1.1", b"Content-Length: " + b"9" * 5000), 400),
        pytest.param(head(b"POST / HTTP/1.1", b"Content-Length: " + b"0" * 5000), 400, id="zeros"),
        (head(b"POST / HTTP/1.1", b"Content-Length: 1", b"Content-Length: 2"), 400),
        (head(b"POST / HTTP/1.1", b"Content-Length: 1", b"Transfer-Encoding: chunked"), 400),
        (head(b"POST / HTTP/1.1", b"Transfer-Encoding: gzip"), 400),
    ],
)
def test_malformed_requests_are_rejected(data: bytes, status: int) -> None:
    with pytest.raises(BadRequestError) as caught:
        parse_head_untrusted(data)

    assert caught.value.status == status


def test_a_newline_in_a_header_is_rejected() -> None:
    with pytest.raises(ValueError, match="newline"):
        render_head(200, {"Content-Type": "a\r\nSet-Cookie: b"})


def test_rendering_a_response_head() -> None:
    assert render_head(206, {"A": "b"}) == b"HTTP/1.1 206 Partial Content\r\nA: b\r\n\r\n"


def test_a_response_round_trips() -> None:
    status, headers = parse_response_head_untrusted(render_head(206, {"A": "b", "Content-Length": "5"}))

    assert (status, headers) == (206, {"a": "b", "content-length": "5"})


@pytest.mark.parametrize(
    "data",
    [
        b"HTTP/1.1 two\r\n\r\n",
        b"HTTP/1.1 200 OK\r\nContent-Length: +5\r\n\r\n",
        pytest.param(b"HTTP/1.1 200 OK\r\nContent-Length: " + b"0" * 5000 + b"\r\n\r\n", id="zeros"),
        b"HTTP/1.1 200 OK\r\nContent-Length: 5\r\nContent-Length: 6\r\n\r\n",
        b"HTTP/1.1 200 OK\r\nA: b\r\n folded\r\n\r\n",
    ],
)
def test_malformed_responses_are_rejected(data: bytes) -> None:
    with pytest.raises(BadResponseError):
        parse_response_head_untrusted(data)


def test_a_request_round_trips() -> None:
    request = parse_head_untrusted(render_request("PUT", "/a%20b?c=d", {"Host": "a", "X": "y"}))

    assert (request.method, request.path, request.query()) == ("PUT", "/a b", {"c": "d"})
    with pytest.raises(ValueError, match="newline"):
        render_request("GET", "/ HTTP/1.1\r\nX: y", {})
