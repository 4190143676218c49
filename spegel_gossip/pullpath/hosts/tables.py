"""Finds the tables in the text of a valid TOML document, in one pass.

No TOML library can remove one `[host."URL"]` table if unrelated tables lie between the host tables.
"""

import re
import tomllib
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final

from spegel_gossip.util.textfiles import QUOTED

_LINE: Final = re.compile(r".+\n?|\n")


@dataclass(slots=True, kw_only=True)
class TableSpan:
    """Where a table stands in the text. Each offset is at the start of a line, or at the end of the text."""

    keys: tuple[str, ...]
    """The parts of the name in the table's header."""

    comment_start: int
    """The start of the comment directly above the header, or else of the header.

    A commented-out setting is no part of that comment, because it may be uncommented.
    """

    start: int
    end: int
    """The end of the last setting, before any comments and blank lines."""

    @property
    def host(self) -> str | None:
        """The URL of a `[host."URL"]` table, or of one of its subtables."""
        match self.keys:
            case ("host", url, *_):
                return url
            case _:
                return None


def find_tables(text: str) -> list[TableSpan]:
    """Return the tables that have a header. `parse_toml` must have accepted the text."""
    # Strings and comments can contain anything, so fill each with its first character.
    masked = QUOTED.sub(lambda found: found[0][0] * len(found[0]), text)
    tables: list[TableSpan] = []
    depth = comment_start = 0
    for found in _LINE.finditer(masked):
        line, (start, end) = found[0].strip(), found.span()
        if line.startswith("#") and "=" not in text[start:end]:
            continue
        # Inside an array, a line that looks like a header is a nested array.
        if depth == 0 and line.startswith("["):
            keys = tuple(_keys(text[start:end]))
            tables.append(TableSpan(keys=keys, comment_start=comment_start, start=start, end=end))
        elif line and not line.startswith("#") and tables:
            tables[-1].end = end
        depth += line.count("[") - line.count("]")
        comment_start = end
    return tables


def _keys(header: str) -> Iterator[str]:
    table: object = tomllib.loads(header)
    while isinstance(table, dict) and table:
        key, table = table.popitem()
        yield key
