"""Parses a `hosts.toml` as containerd does (see its `remotes/docker/config/hosts.go`).

containerd ignores a key that it does not know, whatever its value. It ignores the whole file if a known key
has an invalid value. Where releases differ, the file is read: a pull that it sends to the mirror shows that
this release accepts it.
"""

import posixpath
import re
from collections.abc import Callable, Iterator
from typing import Any, Final
from urllib.parse import urlsplit

from spegel_gossip.errors import SpegelGossipError, redact_url
from spegel_gossip.pullpath.hosts.document import UneditableFileError, decode_hosts, hosts_of
from spegel_gossip.pullpath.hosts.tables import find_tables
from spegel_gossip.util.textfiles import QUOTED, TextFileError, TomlLimitError, lowercase_keys, parse_toml

_CAPABILITIES: Final = ("pull", "resolve", "push", "referrers")

_TOKEN: Final = re.compile(rf"{QUOTED.pattern} | \w+ | .", QUOTED.flags)
_ESCAPE: Final = re.compile(r"\\(.)", re.DOTALL)

_AUTHORITY: Final = re.compile(r"[^:/?#]+://(?:[^/?#]*@)?([^/?#]*)")
_GO_HOST: Final = re.compile(r"(?:\[[^\]]+\]|[^\x00-\x20\x7f\[\]\\^`{|}:]*)(?::[0-9]*)?")

DIAL_TIMEOUT_SINCE: Final = (2, 1)
"""From this release, every containerd knows `dial_timeout`. So do the late patches of 2.0."""

REFERRERS_SINCE: Final = (2, 2)

_NANOSECONDS: Final = {
    "ns": 1,
    **dict.fromkeys(["us", "\N{MICRO SIGN}s", "\N{GREEK SMALL LETTER MU}s"], 1e3),
    "ms": 1e6,
    "s": 1e9,
    "m": 60e9,
    "h": 3600e9,
}
_DURATION_PART: Final = re.compile(rf"([0-9]+(?:\.[0-9]*)?|\.[0-9]+)({'|'.join(_NANOSECONDS)})")
_DURATION: Final = re.compile(rf"(?:[-+]?(?:0|(?:{_DURATION_PART.pattern})+))?")


class UnreadableHostsError(SpegelGossipError, ValueError):
    """The mirror cannot read a hosts.toml that containerd may accept."""


def parse_hosts_file(content: bytes) -> dict[str, Any]:
    """Parse a hosts.toml that any release of containerd accepts.

    Raises:
        UneditableFileError: the file is invalid, so containerd ignores all of it.
        UnreadableHostsError: the file is beyond this parser.
    """
    document = _document(content)
    root = lowercase_keys(document)
    for name, table in [("the server", root), *document.get("host", {}).items()]:
        url = root.get("server", "") if table is root else name
        for mistake, remedy in _mistakes(url, table):
            raise UneditableFileError(
                f"the file has {mistake} for {redact_url(name)}, so containerd ignores the file",
                remedy=remedy,
            )
        try:
            urlsplit(api_url(url, override_path=False))
        except ValueError as exc:
            key = "server" if table is root else f"host.'{redact_url(name)}'"
            raise UnreadableHostsError(
                f"the file has a URL in {key} that the mirror cannot parse", remedy="write the URL in ASCII"
            ) from exc
    return document


def api_url(url: str, *, override_path: bool) -> str:
    """Return the root of the distribution API for a URL in hosts.toml, or "" if containerd finds no host."""
    url = _with_scheme(url)
    if (authority := _AUTHORITY.match(url)) is None or not authority[1]:
        return ""
    path = re.split(r"[?#]", url[authority.end() :])[0]
    path = posixpath.normpath(f"/{path.lstrip('/')}").rstrip("/")
    if not override_path and not path.endswith("/v2"):
        path += "/v2"
    return f"{url.partition(':')[0]}://{authority[1]}{path}"


def _with_scheme(url: str) -> str:
    """To containerd, a name such as `http-cache.example` is already a URL, which has no host."""
    return url if url.startswith("http") else f"https://{url}"


def _document(content: bytes) -> dict[str, Any]:
    decoded = decode_hosts(content)
    try:
        document = parse_toml(_without_comments(decoded.text))
        if decoded.is_utf8 and isinstance(document.get("host", {}), dict):
            return document
    except TomlLimitError as exc:
        raise UnreadableHostsError(exc.explanation.summary, remedy=exc.explanation.remedy) from exc
    except TextFileError:
        pass
    hosts_of(content)  # Its error has the line's number in the original text.
    return parse_toml(decoded.text)


def needs_toml_1_1(content: bytes) -> bool:
    """Return whether a parsed file uses TOML 1.1. `tomllib` cannot tell, because it reads both versions.

    In TOML 1.1, an inline table may span lines and end with a comma, and a string has two more escapes.
    """
    brackets: list[str] = []
    previous = ""
    for part in _TOKEN.findall(_without_comments(decode_hosts(content).text)):
        if brackets[-1:] == ["{"] and (part == "\n" or (previous, part) == (",", "}")):
            return True
        if part.startswith('"') and not {"e", "x"}.isdisjoint(_ESCAPE.findall(part)):
            return True
        if part in {"[", "{"}:
            brackets.append(part)
        elif part in {"]", "}"}:
            brackets.pop()
        previous = part.strip() or previous
    return False


def _without_comments(text: str) -> str:
    """Return the text without comments, and with Unix line endings.

    Unlike `tomllib`, containerd 1.6 allows any character in a comment, and a lone carriage return.
    """
    return QUOTED.sub(lambda found: "" if found[0][0] == "#" else found[0], re.sub(r"\r\n?", "\n", text))


def _is_strings(value: object) -> bool:
    return isinstance(value, str) or (isinstance(value, list) and all(isinstance(one, str) for one in value))


def _is_client(value: object) -> bool:
    if not isinstance(value, list):
        return isinstance(value, str)
    return all(isinstance(one, str) or (_is_strings(one) and len(one) == 2) for one in value)


def _is_headers(value: object) -> bool:
    return isinstance(value, dict) and all(map(_is_strings, value.values()))


_SETTINGS: Final[dict[str, tuple[Callable[[object], bool], str]]] = {
    "capabilities": (lambda value: isinstance(value, list), "a list"),
    "ca": (_is_strings, "the path of a CA certificate, or a list of such paths"),
    "client": (_is_client, "the path of a client certificate, or a list of client certificates"),
    "skip_verify": (lambda value: isinstance(value, bool), "true or false"),
    "override_path": (lambda value: isinstance(value, bool), "true or false"),
    "header": (_is_headers, "a table of strings"),
}


SETTING_NAMES: Final = frozenset({*_SETTINGS, "dial_timeout"})


def invalid_dial_timeouts(document: dict[str, Any]) -> list[str]:
    """Return the hosts that make a parsed file invalid from `DIAL_TIMEOUT_SINCE`."""
    return [name for name, table in _tables(document) if not _is_duration(table.get("dial_timeout", ""))]


def referrers_hosts(document: dict[str, Any]) -> list[str]:
    """Return the hosts that make a parsed file invalid before `REFERRERS_SINCE`."""
    return [
        name
        for name, table in _tables(document)
        if "referrers" in (str(one).lower() for one in table.get("capabilities", []))
    ]


def _tables(document: dict[str, Any]) -> Iterator[tuple[str, dict[str, Any]]]:
    yield "the server", lowercase_keys(document)
    for url, table in document.get("host", {}).items():
        yield redact_url(url), lowercase_keys(table)


def _is_duration(value: object) -> bool:
    """Return whether a value is empty, or a string that Go's `time.ParseDuration` accepts."""
    if not isinstance(value, str) or not _DURATION.fullmatch(value):
        return False
    parts = _DURATION_PART.findall(value)
    return sum(float(number) * _NANOSECONDS[unit] for number, unit in parts) < 2**63


def host_tables(content: bytes) -> list[str]:
    """Return the hosts of a parsed file that have a table header. containerd 2.x ignores the others."""
    tables = find_tables(_without_comments(decode_hosts(content).text))
    return [*dict.fromkeys(table.host for table in tables if table.host is not None)]


def _mistakes(url: object, table: object) -> Iterator[tuple[str, str]]:
    """Yield what makes a host invalid, each with its remedy. The caller must stop at the first."""
    if not isinstance(url, str) or (
        (authority := _AUTHORITY.match(_with_scheme(url))) and not _GO_HOST.fullmatch(authority[1])
    ):
        yield "an invalid URL", "write the URL as 'https://HOST' or 'https://HOST:PORT'"
    if not isinstance(table, dict):
        yield "a plain value instead of a table", "write the host as a [host.'URL'] table"
        return
    settings = lowercase_keys(table)
    for key, (is_valid, expected) in _SETTINGS.items():
        if key in settings and not is_valid(settings[key]):
            yield f"an invalid {key} setting", f"set {key} to {expected}"
    for name in settings.get("capabilities", []):
        if str(name).lower() not in _CAPABILITIES:
            yield f"the unknown capability {name!r}", "change the capability to pull, resolve or push"
