"""Takes the mirror's entry out of a hosts.toml in which another program has changed the entry's lines.

The file may no longer be TOML, so each line is judged by its looks, whatever its spaces and quotes, and even
if it is commented out. The entries of earlier releases are recognised too.

A line that a program has put into the mirror's table goes with that table. Without the mirror there would
have been no such line, and at the top level it would change the registry's settings. A table that a program
has put there stays, and so does whatever follows the entry's last line.
"""

import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import pairwise, takewhile
from typing import Final

from spegel_gossip.pullpath.hosts.entry import EARLIER_CERTIFICATE_KEY, MODE_KEY, PEM_END, in_clear

_TRACE: Final = re.compile(
    rf"""(?:>>>|<<<)\ spegel-gossip | \#\ spegel-gossip:\ fall | {EARLIER_CERTIFICATE_KEY}
    | CA\s*=\s*["']hosts\.toml | {re.escape(PEM_END)}""",
    re.VERBOSE,
)

# The patterns below are for lines without white space and without a leading `#`, and with double quotes.
_BEGIN: Final = re.compile(r"\W*>>>spegel-gossip", re.IGNORECASE)
_END: Final = re.compile(r"\W*<<<spegel-gossip", re.IGNORECASE)
_HEADER: Final = re.compile(r'\[+"?[\w-]+"?(?:\.(?:"(?P<url>[^"]*)"|[\w-]+))?[^,=\]]*\]+(?:#.*)?\Z')
_BROKEN_HEADER: Final = re.compile(r"host\W+(?:https?\W+)?[0-9.]+:[0-9]+")
_OWN_SERVER: Final = re.compile(r'server"?=""#spegel-gossip:')

_OWN: Final = re.compile(
    rf"""\W*(?:CAPABILITIES=\["?(?:PULL|\Z) | HEADER=\{{Cookie | DIAL_TIMEOUT="200ms" | {MODE_KEY}=
    | (?i: (?:ca|client)="hosts\.toml" | resolve\"\"\" | pem=" | {EARLIER_CERTIFICATE_KEY}=
         | capabilities=\["pull",\"\"\" | {PEM_END.replace(" ", "")} | M[a-z0-9+/]{{150}} ))""",
    re.VERBOSE,
)
"""A line of the mirror's table that no operator writes."""

_LIKELY: Final = re.compile(
    r'''(?: -----(?:BEGIN|END)[A-Z]+----- | [A-Za-z0-9+/]+={0,2} | """ | "server"=""
    | header=\{Cookie="spegel-gossip=1"\} ) (?:\#.*)? \Z''',
    re.VERBOSE,
)
"""A line that is the mirror's if it is between the markers, or next to a line of the mirror."""

_TOP_LEVEL: Final = re.compile(r'"(?:server|ca|client)"=')
_EARLIER_SIGN: Final = re.compile(r'override_path=false|dial_timeout="200ms"')
_EARLIER: Final = re.compile(rf'{_EARLIER_SIGN.pattern}|capabilities=\["pull","resolve"\]')


@dataclass(frozen=True, slots=True, kw_only=True)
class _Line:
    text: str
    bare: str
    is_enclosed: bool
    """Whether it stands between two markers."""

    @property
    def is_comment(self) -> bool:
        return not self.bare or self.text.lstrip().startswith("#")

    @property
    def is_marker(self) -> bool:
        return bool(_BEGIN.match(self.bare) or _END.match(self.bare))

    @property
    def has_own_spelling(self) -> bool:
        return self.bare.startswith('["host".')

    @property
    def url(self) -> str | None:
        """The host that a table's header names, "" for another header, and None for other lines."""
        if self.is_comment and not (self.is_enclosed or self.has_own_spelling):
            return None
        return (found["url"] or "") if (found := _HEADER.match(self.bare)) else None


def has_traces(text: str) -> bool:
    """Return whether a text has a marker or the mirror's certificate, which no operator would copy."""
    return _TRACE.search(text) is not None


def without_entry(text: str, mirror: str) -> str:
    """Return the text without the mirror's lines. The entry may have an earlier address than `mirror`."""
    lines = _split(text)
    starts = [0, *(number for number, line in enumerate(lines) if line.url is not None), len(lines)]
    top, *tables = (range(*bounds) for bounds in pairwise(starts))
    own_tables = _own_tables(lines, tables, mirror)
    own = {number for number, line in enumerate(lines) if _OWN.match(line.bare)}
    own |= {table.start for table in own_tables}
    own |= {*_likely_neighbours(lines, own)}
    for table in own_tables:
        own.update(_contents(lines, table, own))
    # Without their header, the entry's settings are at the top level.
    if stray := [number for number in top if _OWN.match(lines[number].bare)]:
        own.update(range(stray[0], stray[-1]))
    for number in top:
        line = lines[number]
        if _is_earlier(line) or (line.is_enclosed and _TOP_LEVEL.match(line.bare)):
            own.add(number)
    return "".join(line.text for number, line in enumerate(lines) if not (number in own or _is_extra(line)))


def _is_extra(line: _Line) -> bool:
    """Return whether a line is the mirror's, whichever table it is in."""
    if line.is_marker or _OWN_SERVER.search(line.bare):
        return True
    if line.is_comment or not line.is_enclosed:
        return False
    return bool(_LIKELY.match(line.bare) or (line.url is None and _BROKEN_HEADER.search(line.bare)))


def _split(text: str) -> list[_Line]:
    texts = re.findall(r".+\n?|\n", text)
    bares = ["".join(one.split()).lstrip("#").replace("'", '"') for one in texts]
    enclosed: set[int] = set()
    begin = None
    for number, bare in enumerate(bares):
        if _BEGIN.match(bare):
            begin = number
        elif begin is not None and _END.match(bare):
            enclosed.update(range(begin + 1, number))
            begin = None
    return [
        _Line(text=one, bare=bare, is_enclosed=number in enclosed)
        for number, (one, bare) in enumerate(zip(texts, bares, strict=True))
    ]


def _own_tables(lines: Sequence[_Line], tables: Sequence[range], mirror: str) -> list[range]:
    """Return the table that looks most like the mirror's, with its subtables and its repetitions."""
    if any(line.is_enclosed for line in lines):
        tables = [table for table in tables if lines[table.start].is_enclosed]

    def likeness(table: range) -> tuple[bool, ...]:
        header, *settings = (lines[number] for number in table)
        url = in_clear(header.url or "")
        is_local = url.startswith("http://127.0.0.1:")
        is_signed = any(
            _OWN.match(line.bare) or (line.is_enclosed and _EARLIER_SIGN.match(line.bare))
            for line in settings
        )
        is_marked = is_signed or header.is_enclosed
        return (
            header.has_own_spelling and is_marked,
            url == mirror,
            is_local and is_marked,
            is_signed,
        )

    best = max(tables, key=likeness, default=None)
    if best is None or not any(likeness(best)):
        return []
    return [table for table in tables if lines[table.start].url == lines[best.start].url]


def _likely_neighbours(lines: Sequence[_Line], own: set[int]) -> Iterator[int]:
    for numbers in (range(len(lines)), reversed(range(len(lines)))):
        previous = None
        for number in numbers:
            line = lines[number]
            if number in own:
                previous = line
            elif previous and previous.is_comment == line.is_comment and _LIKELY.match(line.bare):
                yield number
            else:
                previous = None


def _contents(lines: Sequence[_Line], table: range, own: set[int]) -> range:
    """A table in another spelling has no known last line, so it ends with its last setting."""
    is_spelled = lines[table.start].has_own_spelling
    before_marker = takewhile(lambda number: not lines[number].is_marker, table)
    last = max(
        number
        for number in before_marker
        if number in own or not (is_spelled or lines[number].is_comment) or _is_earlier(lines[number])
    )
    return range(table.start, last + 1)


def _is_earlier(line: _Line) -> bool:
    return line.is_enclosed and _EARLIER.match(line.bare) is not None
