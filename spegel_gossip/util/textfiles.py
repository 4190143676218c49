"""Decodes user-written text files, and parses TOML with resource limits.

Editors and shells use various encodings. PowerShell's `>`, for example, writes UTF-16.
"""

import json
import re
import tomllib
import unicodedata
from collections.abc import Mapping
from typing import Any, Final

from spegel_gossip.errors import SpegelGossipError, redact_url

MAX_TOML_DEPTH: Final = 16
"""Maximum nesting depth of TOML dotted keys and brackets. containerd's configuration is six levels deep."""

MAX_WORD: Final = 1000
"""Maximum length of an unquoted TOML key or value, in characters."""

QUOTED: Final = re.compile(
    r"""
      \"{3} (?: [^"\\]++ | \\. | "(?!"") )*+ \"{0,5}
    | '{3}  (?: [^']++ | '(?!'') )*+ '{0,5}
    | "     (?: [^"\\\n]++ | \\[^\n] )*+ "?
    | '     [^'\n]*+ '?
    | \#    [^\n]*+
    """,
    re.VERBOSE | re.DOTALL,
)
"""Matches TOML strings and comments, even unterminated ones, in linear time."""

_NOT_ASCII: Final = re.compile(r"[^\x00-\x7f]")
"""Matches non-ASCII characters, such as the typographic quotes and spaces in pasted text."""

_WORD: Final = re.compile(r"([^\[\]{}=,\n]*+)([\[\]{}=,\n]|\Z)")
"""Matches a TOML key or value, and the delimiter after it."""


class TextFileError(SpegelGossipError, ValueError):
    """A text file cannot be decoded, or is not acceptable TOML."""


class TomlLimitError(TextFileError):
    """A document may be valid TOML, but exceeds the limits of `parse_toml`."""


def decode_text(raw: bytes, *, name: str = "the file") -> str:
    """Return the text of a file, without its byte-order mark and with Unix line endings.

    `name` identifies the file in error messages.

    Raises:
        TextFileError: the file is not UTF-8, UTF-16 or UTF-32.
    """
    try:
        text = raw.decode(json.detect_encoding(raw))
    except UnicodeDecodeError as exc:
        raise TextFileError(f"{name} is not Unicode text", remedy="save it as UTF-8") from exc
    return text.replace("\r\n", "\n").replace("\r", "\n")


def parse_toml(text: str, *, name: str = "the file") -> dict[str, Any]:
    """Parse a TOML document. `name` identifies the file in error messages.

    Floats are returned as strings, so that an unquoted value such as `1.10` does not become `1.1`.

    Raises:
        TextFileError: the document is invalid, or nested deeply enough to exhaust memory or the stack.
    """
    _check_limits(text, name)
    try:
        return tomllib.loads(text, parse_float=str)
    except tomllib.TOMLDecodeError as exc:
        # tomllib quotes duplicate keys, and the keys of hosts.toml are URLs.
        reason = re.sub(
            r"""(["'])((?:\\.|[^\\])*?)\1""", lambda key: key[1] + redact_url(key[2]) + key[1], str(exc)
        )
        raise TextFileError(f"{name} is not TOML ({reason})", remedy="correct it") from exc


def lowercase_keys(table: Mapping[str, Any]) -> dict[str, Any]:
    """Return a TOML table as containerd sees it, whose parser ignores the case of a setting's name."""
    return {key.lower(): value for key, value in table.items()}


def _check_limits(text: str, name: str) -> None:
    """Reject TOML that is nested too deeply, or has overlong or non-ASCII text outside quotes.

    tomllib has no limits of its own. It recurses into brackets, and stores every prefix of a dotted key.
    """
    bare = QUOTED.sub(lambda found: '""' + "\n" * found[0].count("\n"), text)
    if (stray := _NOT_ASCII.search(bare)) is not None:
        character = unicodedata.name(stray[0], ascii(stray[0])).lower()
        line = bare.count("\n", 0, stray.start()) + 1
        raise TextFileError(
            f"{name} has a {character} outside of quotes in line {line}", remedy="retype it in ASCII"
        )
    depth, line = 0, 1
    for found in _WORD.finditer(bare):
        word, mark = found[1].strip(), found[2]
        if mark in {"[", "{"}:
            depth += 1
        elif mark in {"]", "}"}:
            depth -= 1
        if depth > MAX_TOML_DEPTH or word.count(".") >= MAX_TOML_DEPTH:
            raise TomlLimitError(
                f"{name} is nested more than {MAX_TOML_DEPTH} levels deep in line {line}",
                remedy="reduce the nesting",
            )
        if len(word) > MAX_WORD:
            raise TomlLimitError(
                f"{name} has an unquoted key or value of {len(word)} characters in line {line}",
                remedy="shorten or quote it",
            )
        if mark == "\n":
            line += 1
