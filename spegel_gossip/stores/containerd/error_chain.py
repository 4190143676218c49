"""Reads the error of a failed pull, which containerd reports only as text.

The text is a chain in Go's style, `outer: inner: innermost`. It has a cause only if each of its links is
known, from the first to the last. An unknown link can change the meaning of all that follows it. For example,
a plugin that fails to reach its own server says `connection refused` too.
"""

import re
from dataclasses import dataclass, replace
from enum import Enum, auto
from typing import Final


class Cause(Enum):
    UNKNOWN = auto()
    """Such an error is evidence of nothing."""

    STATUS = auto()
    NOT_FOUND = auto()

    DENIED = auto()
    """The host demands a login, or has rejected a token."""

    PLAIN_TEXT = auto()
    """The host has resolved the name to plain text, which containerd takes for a manifest of schema 1."""

    NO_CONNECTION = auto()

    DIAL_TIMEOUT = auto()
    """A connection attempt has met its deadline, which may be a `dial_timeout` in hosts.toml."""

    NO_RESPONSE = auto()
    HANDSHAKE = auto()

    POLICY = auto()
    """containerd's destination policy has refused a request."""

    MESSAGE = auto()
    """A redirect's `Location` is no URL. The mirror declines a name in this way."""


@dataclass(frozen=True, slots=True)
class ErrorChain:
    cause: Cause = Cause.UNKNOWN
    status: int = 0

    requests: tuple[str, ...] = ()
    """The URLs that the error names. For a status, containerd 1.6 names only the host, as `//HOST/`."""

    is_at_token: bool = False

    is_resolved: bool = False
    """Whether the pull had got past the image's name."""


_QUOTED: Final = r'"(?:[^"\\]|\\.)*"'

_LINK: Final = re.compile(
    rf"""(?:
      failed\ to\ pull\ and\ unpack\ image\ {_QUOTED}
    | failed\ to\ resolve\ (?:reference\ {_QUOTED}|image)
    | pull\ access\ denied,\ repository\ does\ not\ exist\ or\ may\ require\ authorization
    | failed\ to\ do\ request | destination\ policy | not\ implemented
    | (?P<token>failed\ to\ authorize(?:\ redirect)? | failed\ to\ fetch\ (?:oauth|anonymous)\ token)
    | (?P<download>failed\ to\ copy | httpReadSeeker | failed\ open)
    | (?:Head|Get|Post)\ (?P<url>{_QUOTED})
    | net/http:\ HTTP/1\.x\ transport\ connection\ broken
    ):\ | rpc\ error:\ code\ =\ \w+\ desc\ =\x20""",
    re.VERBOSE,
)

STATUS: Final = re.compile(
    r"(?:unexpected status(?:(?: from \w+ request to| code) (?P<url>\S+))?"
    r"|pulling from host (?P<host>\S+) failed with status code \[[^\]]*\]): (?P<status>\d{3})\b"
)
"""Ends a chain. Any text after it is the registry's, and can say anything."""

_DIAL: Final = r"(?:proxyconnect tcp: )?dial tcp"
_ERRNO: Final = (
    r"(?:(?:connect|read|write): (?:connection (?:refused|reset by peer|timed out)|broken pipe"
    r"|no route to host|network is (?:unreachable|down)|operation not permitted|permission denied"
    r"|invalid argument|cannot assign requested address)|socket: address family not supported by protocol)"
)
"""Go reports the error of a host's first address, which may be one of IPv6 on a node without IPv6."""

_SOCKET_ERROR: Final = rf"(?:dial|read|write) (?:tcp|udp)(?: \S+)?: (?:{_ERRNO}|i/o timeout)"
_LOOKUP_ERROR: Final = (
    rf"{_SOCKET_ERROR}|no such host|server misbehaving|i/o timeout|no answer from DNS server|lame referral"
    r"|Temporary failure in name resolution|Try again"
)
_PROXY_PHRASE: Final = (
    r"Internal Server Error|Unable to connect|Bad Gateway|Service Unavailable|Gateway Time-?out"
)
"""Go reports a proxy's response to `CONNECT` by its phrase alone."""

_ENDINGS: Final = {
    Cause.NOT_FOUND: (
        r"(?:\S+/\S+|content at \S+ not found|could not fetch content descriptor .* from remote"
        r"|no match for platform in manifest(?: \S+)?): not found"
    ),
    Cause.DENIED: (
        r"server message: .*: authorization failed|authorization failed: no basic auth credentials"
        r"|no basic auth credentials"
    ),
    Cause.PLAIN_TEXT: r'schema 1 image manifests are no longer supported.*|media type "\S*v1\+prettyjws".*',
    Cause.DIAL_TIMEOUT: rf"{_DIAL}(?:: lookup)? \S+: i/o timeout",
    Cause.NO_CONNECTION: (
        rf"{_DIAL}(?: \S+: {_ERRNO}|: lookup \S+(?: on \S+)?: (?:{_LOOKUP_ERROR}))|{_PROXY_PHRASE}"
        r"|proxyconnect tcp: (?:unexpected )?EOF"
    ),
    Cause.NO_RESPONSE: (
        rf"{_SOCKET_ERROR}|(?:unexpected )?EOF|http: server closed idle connection"
        r"|(?:net/http|http2): (?:timeout awaiting response headers|TLS handshake timeout)"
        r"|http2: (?:client connection lost|server sent GOAWAY .*)|stream error: stream ID \d+; .*"
        r"|malformed HTTP .*|unable to decode token response: .*"
    ),
    Cause.HANDSHAKE: r"(?:remote error: )?(?:tls|x509): .*|http: server gave HTTP response to HTTPS client",
    Cause.POLICY: r"(?:dial tcp(?: \S+)?: )?callscreen: blocked .*",
    Cause.MESSAGE: r"failed to parse Location header .*",
}
"""The innermost errors of containerd 1.6 to 2.4. The first that matches counts."""


def read_error(text: str) -> ErrorChain:
    chain, position = ErrorChain(), 0
    while link := _LINK.match(text, position):
        position = link.end()
        chain = replace(
            chain,
            requests=(*chain.requests, link["url"][1:-1]) if link["url"] else chain.requests,
            is_at_token=chain.is_at_token or bool(link["token"]),
            is_resolved=chain.is_resolved or bool(link["download"]),
        )
    if end := STATUS.match(text, position):
        named = [end["url"], end["host"] and f"//{end['host']}/"]
        requests = (*chain.requests, *filter(None, named))
        return replace(chain, cause=Cause.STATUS, status=int(end["status"]), requests=requests)
    innermost = text[position:]
    cause = next((one for one, ending in _ENDINGS.items() if re.fullmatch(ending, innermost)), Cause.UNKNOWN)
    # A connection's error is a host's only if it belongs to a request.
    needs_request = cause in {Cause.NO_CONNECTION, Cause.DIAL_TIMEOUT, Cause.NO_RESPONSE, Cause.HANDSHAKE}
    if needs_request and not (chain.requests or chain.is_at_token):
        return chain
    return replace(chain, cause=cause)
