"""The status lines and error bodies of a story's servers. Only the number of a status may count."""

import json
from http.client import responses

_OWN_PHRASES = {
    401: "UNAUTHORIZED",
    403: "denied",
    404: "not found",
    412: "Policy Violation",
    429: "Slow Down",
    500: "Domain Not Found",
    502: "Proxy Error",
    503: "first byte timeout",
    504: "GATEWAY_TIMEOUT",
    522: "<none>",
}
"""In the style of Fastly, Apache, S3, a load balancer, Cloudflare and Flask."""

POLICY_MESSAGE = "the image is not signed"
"""What a 412 says in the style `JSON`. No other response names a policy in its body."""

_LIKE_A_REFUSAL = "upstream: 404 Not Found, 401 Unauthorized, pull access denied, x509: manifest not found"
_LIKE_AN_OUTAGE = 'upstream: 503 Service Unavailable, failed to do request: "x": dial tcp: connection refused'
_PLAIN_MESSAGE = "this did not work"
_LONG_MESSAGE = "The request could not be satisfied. " * 30


def _decoy(status):
    """Return what a proxy says that quotes another server's error."""
    return _LIKE_A_REFUSAL if status >= 500 else _LIKE_AN_OUTAGE


def _errors(message):
    return json.dumps({"errors": [{"code": "UNKNOWN", "message": message}]})


_BODIES = {
    "JSON": ("application/json", lambda status: _errors(POLICY_MESSAGE if status == 412 else _PLAIN_MESSAGE)),
    "text": ("text/plain; charset=utf-8", lambda _status: _PLAIN_MESSAGE),
    "HTML": ("text/html", lambda _status: f"<html><body>{_PLAIN_MESSAGE}</body></html>"),
    "misleading JSON": ("application/json", lambda status: _errors(_decoy(status))),
    "misleading text": ("text/plain", _decoy),
    "long JSON": ("application/json", lambda status: _errors(_LONG_MESSAGE + _decoy(status))),
}
ERROR_BODIES = ("none", *_BODIES)


def status_line(style, status):
    """Return the status and its phrase. Tomcat sends no phrase, and some servers omit the space too."""
    standard = responses.get(status, "Unknown")
    phrase = {
        "standard": f" {standard}",
        "no phrase": " ",
        "no space": "",
        "own phrase": f" {_OWN_PHRASES.get(status, standard)}",
        "misleading": f" {_decoy(status) if status >= 400 else standard}",
    }[style]
    return f"{status}{phrase}"


def error_body(style, status):
    """Return the media type and the body of an error response."""
    media_type, body = _BODIES[style]
    return media_type, body(status).encode()


def without_server_text(error):
    """Return containerd's error without the words that a server has chosen."""
    for text in (_LIKE_A_REFUSAL, _LIKE_AN_OUTAGE):
        error = error.replace(text, "").replace(json.dumps(text)[1:-1], "")
    for status, phrase in _OWN_PHRASES.items():
        error = error.replace(f"{status} {phrase}", str(status))
    return error
