"""Text files that people write for us: their encoding, and TOML within bounds.

Editors and shells save the same text in several ways, PowerShell's `>` in UTF-16. What
a file marks itself is taken; what it does not mark is named and never guessed. Every
message is the rest of a sentence that begins with the file's name.
"""

from __future__ import annotations

import codecs
import re
import tomllib
import unicodedata
from typing import Any, Final

from spegel_gossip.errors import SpegelGossipError

MAX_DEPTH: Final = 16
"""Parts of a dotted key, and brackets within brackets. containerd's own configuration has six."""

MAX_WORD: Final = 1000
"""Characters of a key or a number without quotes."""

_MARKS: Final = (
    # UTF-32's begins as UTF-16's does.
    (codecs.BOM_UTF32_LE, "utf-32-le"),
    (codecs.BOM_UTF32_BE, "utf-32-be"),
    (codecs.BOM_UTF8, "utf-8"),
    (codecs.BOM_UTF16_LE, "utf-16-le"),
    (codecs.BOM_UTF16_BE, "utf-16-be"),
)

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
"""TOML's strings and comments. Possessive, and never without a match: one pass, whatever is in the file."""

_NOT_ASCII: Final = re.compile(r"[^\x00-\x7f]")
"""Outside of strings and comments only typography: the quotes and spaces of web pages and word processors."""

_WORD: Final = re.compile(r"([^\[\]{}=,\n]*+)([\[\]{}=,\n]|\Z)")
"""A key or a value, and the mark after it."""


class TextFileError(SpegelGossipError, ValueError):
    """A file is not the text that it should be; the message begins with a verb and ends with the remedy."""


def byte_order_mark(raw: bytes) -> tuple[bytes, str]:
    """Return the mark at the start of a file and the encoding that it stands for; without one, UTF-8."""
    return next((one for one in _MARKS if raw.startswith(one[0])), (b"", "utf-8"))


def decode_text(raw: bytes) -> str:
    """Return the text of a file, without its byte-order mark and with Unix line ends.

    Raises:
        TextFileError: it is neither UTF-8 nor marked as something else.
    """
    mark, encoding = byte_order_mark(raw)
    if not mark and b"\0" in raw[:2]:
        raise TextFileError("is UTF-16 without a byte-order mark: save it as UTF-8")
    try:
        text = raw[len(mark) :].decode(encoding)
    except UnicodeDecodeError as exc:
        if encoding != "utf-8":
            raise TextFileError(f"is damaged {encoding[:6].upper()}: save it as UTF-8") from exc
        line = raw.count(b"\n", 0, exc.start + len(mark)) + 1
        raise TextFileError(f"is not UTF-8 from line {line} on: save it as UTF-8") from exc
    return text.replace("\r\n", "\n").replace("\r", "\n")


def parse_toml(text: str) -> dict[str, Any]:
    """Return what a TOML document says. Numbers with a point stay text: `1.10` may be a name.

    Raises:
        TextFileError: it is none, or so nested that reading it would take a gigabyte or end in a traceback.
    """
    _check_shape(text)
    try:
        return tomllib.loads(text, parse_float=str)
    except tomllib.TOMLDecodeError as exc:
        raise TextFileError(f"is not TOML ({exc}): correct it") from exc


def _check_shape(text: str) -> None:
    """Refuse what tomllib has no bound for: it recurses into brackets, and keeps each beginning of a key."""
    bare = QUOTED.sub(lambda found: '""' + "\n" * found[0].count("\n"), text)
    if (stray := _NOT_ASCII.search(bare)) is not None:
        name = unicodedata.name(stray[0], ascii(stray[0])).lower()
        line = bare.count("\n", 0, stray.start()) + 1
        raise TextFileError(f"has a {name} outside of quotes in line {line}: type it anew")
    depth, line = 0, 1
    for found in _WORD.finditer(bare):
        word, mark = found[1].strip(), found[2]
        depth += (mark in {"[", "{"}) - (mark in {"]", "}"})
        if depth > MAX_DEPTH or word.count(".") >= MAX_DEPTH:
            raise TextFileError(f"is nested more than {MAX_DEPTH} deep in line {line}: write it flatter")
        if len(word) > MAX_WORD:
            raise TextFileError(
                f"has a word of {len(word)} characters without quotes in line {line}: shorten or quote it"
            )
        line += mark == "\n"
