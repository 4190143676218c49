"""Decides which piece of a blob moves on which link.

A link joins a reader to one source and carries one piece at a time, so a slow source delivers fewer pieces
without being diagnosed. The source suggests the wanted piece that it has sent least, which spreads an
entry point's uplink over different pieces (BitTorrent's super-seeding).

A set of pieces is an integer in which bit N stands for piece N.
"""

from __future__ import annotations

import math
import struct
from collections import Counter, deque
from dataclasses import dataclass
from typing import Final, NamedTuple

from spegel_gossip.errors import DecodeError

STEP_BYTES: Final = 1 << 20
"""containerd writes a blob in steps of this size, so a slower download shows no progress in between."""

PIECES_PER_BLOB: Final = 32
MIN_PIECE: Final = 64 << 10
MAX_PIECE: Final = 512 << 10

WINDOW: Final = 64
"""Maximum number of a blob's pieces that a reader keeps in memory: as many as a frame's mask has bits."""

MEMORY_BUDGET: Final = 64 << 20
"""Bytes of pieces that a node keeps in memory. Its downloads get equal shares."""

OVERDUE_FACTOR: Final = 3.0
"""A piece that takes this many times the median of the last `TIMED_PIECES` is wanted again."""

TIMED_PIECES: Final = 5

URGENT_AFTER: Final = 5.0
"""Seconds of waiting after which containerd's next piece goes first. containerd times out after 30."""

NONE: Final = -1
"""In place of a piece number: no piece."""

REFUSED: Final = -2
"""In `Offer.sent`: the source no longer has the piece that the reader took."""

END: Final = -3
"""In `Want.take`, and then in `Offer.sent`: the link ends, and its connection can be reused."""


def piece_size(size: int) -> int:
    """Return the piece size for a blob: a power of two, so that containerd's writes end between pieces."""
    return min(MAX_PIECE, max(MIN_PIECE, 1 << (size // PIECES_PER_BLOB).bit_length() >> 1))


class Layout:
    """The division of a blob into pieces."""

    def __init__(self, size: int) -> None:
        self.size = size
        self.piece_size = piece_size(size)
        self.count = -(-size // self.piece_size)

    def length_of(self, piece: int) -> int:
        return min(self.piece_size, self.size - piece * self.piece_size)

    def pieces_within(self, offset: int) -> int:
        """Return the number of whole pieces in the blob's first `offset` bytes."""
        return self.count if offset >= self.size else offset // self.piece_size


class Want(NamedTuple):
    """A reader's frame. It takes a piece, or else only asks for an `Offer`."""

    take: int
    wanted: int


class Offer(NamedTuple):
    """A source's frame. If `sent` is a piece number, that piece's bytes follow."""

    sent: int
    suggested: int
    have: int


FRAME: Final = struct.Struct("!iiIIQ")
"""Two piece numbers and a set: the number of leading pieces, then a first piece and a mask from there."""


def pack_frame(first: int, second: int, pieces: int) -> bytes:
    leading = (~pieces & (pieces + 1)).bit_length() - 1
    rest = pieces >> leading << leading
    base = max(0, (rest & -rest).bit_length() - 1)
    return FRAME.pack(first, second, leading, base, (rest >> base) & ((1 << WINDOW) - 1))


def unpack_frame_untrusted(data: bytes, layout: Layout) -> tuple[int, int, int]:
    """Reverse `pack_frame`.

    Raises:
        DecodeError: the frame names a piece that the blob does not have.
    """
    first, second, leading, base, mask = FRAME.unpack(data)
    is_within = max(first + 1, second + 1, leading, base + mask.bit_length()) <= layout.count
    if not is_within or first < END or second < NONE:
        raise DecodeError(f"a frame names a piece outside a blob of {layout.count} pieces")
    return first, second, (1 << leading) - 1 | mask << base


def _lowest(pieces: int) -> int:
    return (pieces & -pieces).bit_length() - 1


# The reader's side.


@dataclass(slots=True, eq=False)
class Link:
    """A reader's view of one source."""

    source: str
    have: int = 0
    suggested: int = NONE
    taking: int = NONE
    is_asking: bool = False
    """Whether a `Want` is unanswered."""

    asked_at: float = -math.inf


class Window:
    """The pieces that a reader has in memory or wants next.

    containerd needs the bytes in order, so pieces wait here for their predecessors. They stay until
    containerd has written them, so that peers can read them meanwhile.
    """

    def __init__(self, layout: Layout, offset: int) -> None:
        self.layout = layout
        self.links: dict[str, Link] = {}
        self.pieces: dict[int, bytes] = {}
        self.have = 0
        self._next = self._first = layout.pieces_within(offset)
        self._length = 1
        self._times: deque[float] = deque(maxlen=TIMED_PIECES)
        self._usual_time = math.inf
        self._awaited = NONE, 0.0
        """The piece that containerd needs next, and since when."""

    def move(self, *, offset: int, stored: int, share: int) -> None:
        """Move the window, and drop the pieces outside it.

        containerd has been sent `offset` bytes and has written `stored`. The window may use `share` bytes.
        """
        layout = self.layout
        self._length = min(WINDOW, max(1, share // layout.piece_size))
        self._next = layout.pieces_within(offset)
        # Unwritten pieces may fill only half, or a small window would wait for a write that needs more bytes.
        self._first = min(self._next, max(layout.pieces_within(stored), self._next - self._length // 2))
        outside = self.have & ~self._span(self._first)
        self.have ^= outside
        while outside:
            del self.pieces[_lowest(outside)]
            outside &= outside - 1

    def wanted(self, now: float) -> int:
        wanted = self._span(self._next) & ~self.have
        overdue_before = now - OVERDUE_FACTOR * self._usual_time
        for link in self.links.values():
            if link.taking != NONE and link.asked_at > overdue_before:
                wanted &= ~(1 << link.taking)
        return wanted

    def wants(self, now: float, *, keepalive: float) -> list[tuple[Link, Want]]:
        """Return the frames to send now. An idle link asks for an offer every `keepalive` seconds."""
        frames: list[tuple[Link, Want]] = []
        idle = [link for link in self.links.values() if not link.is_asking]
        wanted = self.wanted(now) if idle else 0
        if self._awaited[0] != self._next:
            self._awaited = self._next, now
        is_urgent = now >= self._awaited[1] + URGENT_AFTER
        for link in idle:
            available = link.have & wanted
            if not available and now < link.asked_at + keepalive:
                continue
            if available and link.suggested != NONE:
                choice = self._next if is_urgent and available >> self._next & 1 else link.suggested
                link.taking = choice if available >> choice & 1 else _lowest(available)
                wanted ^= 1 << link.taking
            link.is_asking, link.asked_at = True, now
            frames.append((link, Want(link.taking, wanted)))
        return frames

    def receive(self, link: Link, offer: Offer, data: bytes, now: float) -> bool:
        """Record a source's frame, and return whether it brought a piece that was missing."""
        link.have, link.suggested = offer.have, offer.suggested
        if offer.sent == NONE and link.taking != NONE:
            return False  # the offer crossed this reader's take
        link.taking, link.is_asking = NONE, False
        if offer.sent < 0 or not (self._span(self._next) & ~self.have) >> offer.sent & 1:
            return False
        self._times.append(now - link.asked_at)
        self._usual_time = sorted(self._times)[len(self._times) // 2]
        self.pieces[offer.sent] = data
        self.have |= 1 << offer.sent
        return True

    def _span(self, start: int) -> int:
        """Return the window's pieces from `start` on."""
        return (1 << min(self._first + self._length, self.layout.count)) - (1 << start)


# The source's side.


@dataclass(slots=True, eq=False)
class Upload:
    """A source's view of one reader."""

    reader: str = ""
    wanted: int = 0
    suggested: int = NONE
    told: int | None = None
    """The pieces listed in the last offer. None until the reader has sent its first frame."""


class Supply:
    """The pieces of one blob that this node can send, and how often it has sent each."""

    def __init__(self, layout: Layout) -> None:
        self.layout = layout
        self.uploads: set[Upload] = set()
        self.stored = 0
        """The number of bytes in the blob's file."""

        self.window: Window | None = None
        self._load: Counter[int] = Counter()
        """How often each piece was sent or is being suggested."""

    @property
    def have(self) -> int:
        in_file = (1 << self.layout.pieces_within(self.stored)) - 1
        return in_file if self.window is None else in_file | self.window.have

    def answer(self, upload: Upload, want: Want) -> Offer:
        """Return the response to a reader's frame. The caller sends the piece that it names."""
        upload.wanted, have, sent = want.wanted, self.have, want.take
        if sent >= 0 and have >> sent & 1:
            self._load[sent] += 1
        elif sent >= 0:
            sent = REFUSED
        return self._offer(upload, sent, have)

    def news(self, upload: Upload) -> Offer | None:
        """Return an offer if this node has gained a piece that the reader has not heard of, and may lack."""
        if upload.told is None:
            return None
        have, reverse = self.have, None if self.window is None else self.window.links.get(upload.reader)
        news = have & ~upload.told & ~(0 if reverse is None else reverse.have)
        return self._offer(upload, NONE, have) if news else None

    def close(self, upload: Upload) -> None:
        self._suggest(upload, NONE)
        self.uploads.discard(upload)

    def _offer(self, upload: Upload, sent: int, have: int) -> Offer:
        self._suggest(upload, NONE)
        candidates, best, least = have & upload.wanted, NONE, math.inf
        # A reader's set has at most `WINDOW` pieces, unless the reader is faulty.
        for _ in range(WINDOW):
            if not (candidates and least):
                break
            piece = _lowest(candidates)
            if self._load[piece] < least:
                best, least = piece, self._load[piece]
            candidates &= candidates - 1
        self._suggest(upload, best)
        upload.told = have
        return Offer(sent, best, have)

    def _suggest(self, upload: Upload, piece: int) -> None:
        self._load[upload.suggested] -= 1
        self._load[piece] += 1
        upload.suggested = piece
