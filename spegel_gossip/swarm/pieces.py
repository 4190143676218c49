"""Decides which piece of a blob moves on which link.

A link joins a reader to one source and carries one *run* of consecutive pieces at a time, so a slow source
delivers fewer pieces without being diagnosed. The source suggests the wanted pieces that it has sent least,
which spreads an entry point's uplink over different pieces (BitTorrent's super-seeding).

A set of pieces is an integer in which bit N stands for piece N.

If a piece takes far longer than usual, the reader requests it from another source, so that one slow link
cannot block containerd.
"""

from __future__ import annotations

import math
import struct
from collections import defaultdict, deque
from collections.abc import Callable, Hashable
from dataclasses import dataclass
from typing import Final, NamedTuple

from spegel_gossip.errors import DecodeError
from spegel_gossip.swarm.contention import Contention
from spegel_gossip.util.bounded import BoundedTable

STEP_BYTES: Final = 1 << 20
"""containerd writes a blob in steps of this size, so a slower download shows no progress in between."""

PIECES_PER_BLOB: Final = 32
MIN_PIECE: Final = 64 << 10
MAX_PIECE: Final = 512 << 10

WINDOW: Final = 64
"""Maximum number of a blob's pieces that a reader keeps in memory: as many as a frame's mask has bits.

At the limit, the download waits for containerd.
"""

MEMORY_BUDGET: Final = 32 << 20
"""Bytes of pieces that a node keeps in memory. Its downloads get equal shares."""

RUN_SECONDS: Final = 0.1
"""The time that a run of several pieces should take. Each run costs a round trip and a wake-up.

A node with busy CPUs stretches this time, because shorter runs would cost more CPU time.
"""

ROUND_TRIPS_PER_RUN: Final = 4
"""A run on a long link takes this many round trips instead, so that the link idles for only one of them."""

FIRST_RUN_SECONDS: Final = 0.05
"""The time that a source assumes for a reader's runs until it has timed one."""

OVERDUE_FACTOR: Final = 3.0
"""A run that takes this many times the median of the last `TIMED_RUNS` is wanted again."""

TIMED_RUNS: Final = 5

URGENT_AFTER: Final = 5.0
"""Seconds of waiting after which containerd's next piece goes first. containerd times out after 30 s."""

MAX_FOLLOWER_WAIT: Final = 5.0
"""Seconds after which a follower gets a run although pulls are still running, so that it does not starve."""


class Run(NamedTuple):
    """Consecutive pieces."""

    first: int
    length: int = 1

    @property
    def pieces(self) -> int:
        if not self.length:
            return 0
        return ((1 << self.length) - 1) << self.first


NONE: Final = Run(-1, 0)

REFUSED: Final = Run(-2, 0)
"""In `Offer.sent`: the source no longer has all of the run that the reader took."""

END: Final = Run(-3, 0)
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

    def length_of(self, first: int, count: int = 1) -> int:
        return min(count * self.piece_size, self.size - first * self.piece_size)

    def pieces_within(self, offset: int) -> int:
        """Return the number of whole pieces in the blob's first `offset` bytes."""
        return self.count if offset >= self.size else offset // self.piece_size


class Want(NamedTuple):
    """A frame from a reader. It requests the run `take`, or only an `Offer` if that is `NONE`."""

    take: Run
    wanted: int
    longest: int = 1
    """The longest run that the source may suggest."""


class Offer(NamedTuple):
    """A source's frame. The bytes of `sent` follow."""

    sent: Run
    suggested: Run
    have: int


FRAME: Final = struct.Struct("!iiIIQ")
"""Two numbers and a set: the number of leading pieces, then a first piece and a mask from there.

A run is its first piece, with the number of further pieces in the top byte.
"""


def pack_frame(frame: Want | Offer) -> bytes:
    if isinstance(frame, Want):
        run, second, pieces = frame.take, Run(frame.longest) if frame.longest > 1 else NONE, frame.wanted
    else:
        run, second, pieces = frame
    leading = (~pieces & (pieces + 1)).bit_length() - 1
    rest = pieces >> leading << leading
    base = max(0, _lowest(rest))
    numbers = (first + (max(0, length - 1) << 24) for first, length in (run, second))
    return FRAME.pack(*numbers, leading, base, (rest >> base) & ((1 << WINDOW) - 1))


def unpack_offer_untrusted(data: bytes, layout: Layout) -> Offer:
    """Reverse `pack_frame`.

    Raises:
        DecodeError: the frame names a piece that the blob does not have.
    """
    *numbers, leading, base, mask = FRAME.unpack(data)
    run, second = (Run(one, 0) if one < 0 else Run(one & 0xFFFFFF, 1 + (one >> 24)) for one in numbers)
    if (
        max(sum(run), sum(second), leading, base + mask.bit_length()) > layout.count
        or run < END
        or second < NONE
    ):
        raise DecodeError(f"a frame names a piece outside a blob of {layout.count} pieces")
    return Offer(run, second, (1 << leading) - 1 | mask << base)


def unpack_want_untrusted(data: bytes, layout: Layout) -> Want:
    take, longest, wanted = unpack_offer_untrusted(data, layout)
    return Want(take, wanted, min(WINDOW, max(1, longest.first)))


def _lowest(pieces: int) -> int:
    return (pieces & -pieces).bit_length() - 1


# The reader's side.


@dataclass(slots=True, eq=False)
class Link:
    """A reader's view of one source."""

    source: str
    have: int = 0
    suggested: Run = NONE
    taking: Run = NONE
    """The pieces that were requested on this link, and have not arrived yet."""

    longest: int = 1
    """The number of pieces that the link has shown it can move in the time that a run should take."""

    is_asking: bool = False
    """Whether a `Want` is unanswered."""

    asked_at: float = -math.inf


class Window:
    """The pieces that a reader has in memory or wants next.

    containerd needs the bytes in order, so pieces wait here for their predecessors. They stay until
    containerd has written them, so that peers can read them meanwhile.
    """

    def __init__(
        self,
        layout: Layout,
        offset: int,
        run_bytes: dict[str, int] | None = None,
        on_run: Callable[[str, int, float, float], None] = lambda *_: None,
        distance: Callable[[str], float] = lambda _source: 0.0,
        contention: Contention | None = None,
    ) -> None:
        """A node's windows share `run_bytes`, the size of each source's runs, so that links start warm.

        `on_run` gets the source, the bytes and the seconds of each run that arrives, and the time.
        """
        self.layout, self._run_bytes = layout, {} if run_bytes is None else run_bytes
        self._on_run, self._distance = on_run, distance
        self._contention = contention or Contention()
        self.links: dict[str, Link] = {}
        self.pieces: dict[int, memoryview] = {}
        self.have = 0
        self._next = self._first = layout.pieces_within(offset)
        self._length = 1
        self._times: deque[float] = deque(maxlen=TIMED_RUNS)
        self._usual_time = math.inf
        self._awaited = -1, 0.0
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

    @property
    def has_backlog(self) -> bool:
        """Whether a source has a piece that the window lacks and has room for."""
        return bool(self.sources_with_backlog(1))

    def sources_with_backlog(self, count: int) -> list[str]:
        """Return the sources that have at least `count` bytes that the window lacks and has room for."""
        missing = self._span(self._next) & ~self.have
        size = self.layout.piece_size
        return [
            name for name, link in self.links.items() if (link.have & missing).bit_count() * size >= count
        ]

    def wants(self, now: float, *, keepalive: float, may_take: bool = True) -> list[tuple[Link, Want]]:
        """Return the frames to send now. An idle link asks for an offer every `keepalive` seconds."""
        frames: list[tuple[Link, Want]] = []
        idle = [link for link in self.links.values() if not link.is_asking]
        wanted = self._wanted(now) if idle and may_take else 0
        if self._awaited[0] != self._next:
            self._awaited = self._next, now
        is_urgent = now >= self._awaited[1] + URGENT_AFTER
        for link in idle:
            if link.asked_at == -math.inf and (known := self._run_bytes.get(link.source)):
                link.longest = self._limited(min(known, STEP_BYTES) // self.layout.piece_size)
            available = link.have & wanted
            if not available and now < link.asked_at + keepalive:
                continue
            if available and link.suggested.length:
                first = self._next if is_urgent and available >> self._next & 1 else link.suggested.first
                if not available >> first & 1:
                    first = _lowest(available)
                length = min(link.longest, link.suggested.length, _lowest(~(available >> first)))
                link.taking = Run(first, length)
                wanted ^= link.taking.pieces
            link.is_asking, link.asked_at = True, now
            frames.append((link, Want(link.taking, wanted, link.longest)))
        return frames

    def add(self, link: Link, data: memoryview, now: float) -> bool:
        """Record the next piece of a link's run, and return whether it was missing."""
        piece, left = link.taking
        link.taking = Run(piece + 1, left - 1)
        if not (self._span(self._next) & ~self.have) >> piece & 1:
            return False
        if left == 1:
            self._times.append(now - link.asked_at)
            self._usual_time = sorted(self._times)[len(self._times) // 2]
        self.pieces[piece] = data
        self.have |= 1 << piece
        return True

    def pieces_from(self, first: int) -> list[memoryview]:
        """Return the consecutive pieces from `first` on, up to `MAX_PIECE` bytes."""
        count = min(_lowest(~(self.have >> first)), MAX_PIECE // self.layout.piece_size)
        return [self.pieces[piece] for piece in range(first, first + count)]

    def receive(self, link: Link, offer: Offer, now: float) -> None:
        """Record a source's frame, after its pieces."""
        link.have, link.suggested = offer.have, offer.suggested
        if offer.sent != NONE or link.taking == NONE:  # otherwise the offer crossed this reader's take
            link.taking, link.is_asking = NONE, False
        if offer.sent.length:
            seconds = max(now - link.asked_at, 1e-6)
            self._on_run(link.source, self.layout.length_of(*offer.sent), seconds, now)
            target = max(self._run_seconds, ROUND_TRIPS_PER_RUN * self._distance(link.source))
            fitting = int(offer.sent.length * target / seconds)
            link.longest = self._limited(min(fitting, 2 * link.longest))
            self._run_bytes[link.source] = min(fitting, link.longest) * self.layout.piece_size

    @property
    def _run_seconds(self) -> float:
        return RUN_SECONDS * self._contention.multiplier

    def _limited(self, length: int) -> int:
        return max(1, min(length, self._longest_run, self.layout.count - 1))

    @property
    def _longest_run(self) -> int:
        """More links mean a deeper herd, whose runs under way must all fit in the window.

        A blob that fits in the window may move in runs of `STEP_BYTES`, as its lease holder writes it.
        """
        unit = STEP_BYTES // self.layout.piece_size if self.layout.count <= self._length else 1
        return max(unit, self._length // (max(1, len(self.links)) + 1) ** 2)

    def _wanted(self, now: float) -> int:
        wanted, end = self._span(self._next) & ~self.have, self._first + self._length
        if end < self.layout.count:  # a full window must open by whole runs, or they would shrink to a piece
            wanted &= (1 << end - end % self._longest_run) - 1
        overdue = OVERDUE_FACTOR * self._usual_time
        for link in self.links.values():
            timeout = max(overdue, self._run_seconds) if link.longest > 1 else overdue
            if now - link.asked_at < timeout:
                wanted &= ~link.taking.pieces
        return wanted

    def _span(self, start: int) -> int:
        """Return the window's pieces from `start` on."""
        return (1 << min(self._first + self._length, self.layout.count)) - (1 << start)


# The source's side.


@dataclass(slots=True, eq=False)
class PieceUpload:
    """A source's view of one reader."""

    reader: str = ""
    zone: Hashable = ""
    """Equal for readers that pass pieces on to each other."""

    is_follower: bool = False
    waits_for_pull: bool = False
    """Whether the reader is offered nothing, because it is a follower and this node is sending to a pull."""

    want: Want = Want(NONE, 0)  # noqa: RUF009 - immutable
    suggested: Run = NONE
    run_began_at: float | None = None
    run_seconds: float = FIRST_RUN_SECONDS
    """How long the reader's latest run took."""

    told: int | None = None
    """The pieces listed in the last offer. None until the reader has sent its first frame."""

    def relays_to(self, other: PieceUpload) -> bool:
        return other is not self and other.zone == self.zone and (other.is_follower or not self.is_follower)


class Supply:
    """The pieces of one blob that this node can send, and how often it has sent each."""

    def __init__(self, layout: Layout) -> None:
        self.layout = layout
        self.uploads: set[PieceUpload] = set()
        self.stored = 0
        """The number of bytes in the blob's file."""

        self.window: Window | None = None
        self._load: defaultdict[int, int] = defaultdict(int)
        """How often each piece was sent or is being suggested."""

        self._pull_load: defaultdict[int, int] = defaultdict(int)
        """The same count without the pieces sent to followers, because no follower relays to a pull."""

        self._first_copies: BoundedTable[int, tuple[PieceUpload, float]] = BoundedTable(WINDOW)
        """For each recent piece: the reader that got its first copy, and when."""

    @property
    def have(self) -> int:
        in_file = (1 << self.layout.pieces_within(self.stored)) - 1
        return in_file if self.window is None else in_file | self.window.have

    def answer(self, upload: PieceUpload, want: Want, now: float) -> Offer:
        """Return the response to a reader's frame. The caller sends the run that it names."""
        sent = REFUSED if want.take.pieces & ~self.have else want.take
        if upload.run_began_at is not None:
            upload.run_seconds = now - upload.run_began_at
        upload.want, upload.run_began_at = want, now if sent.length else None
        self._withdraw_suggestion(upload)
        self._assign(upload, sent, now)
        return self._offer(upload, sent, self._shown_to(upload, now), now)

    def news(self, upload: PieceUpload, now: float) -> Offer | None:
        """Return an offer if this node has gained a piece that the reader has not heard of, and may lack."""
        if upload.told is None or not self.have & ~upload.told:
            return None
        have = self._shown_to(upload, now)
        reverse = None if self.window is None else self.window.links.get(upload.reader)
        news = have & ~upload.told & ~(0 if reverse is None else reverse.have)
        return self._offer(upload, NONE, have, now) if news else None

    def close(self, upload: PieceUpload) -> None:
        self._withdraw_suggestion(upload)
        self.uploads.discard(upload)

    def _shown_to(self, upload: PieceUpload, now: float) -> int:
        """Return the pieces to offer to a reader.

        A lease holder hides the pieces that it has just sent to another reader in the same zone, which will
        pass them on. Sending them twice would fill its uplink, and so delay the ACKs of its own download.
        """
        if upload.waits_for_pull:
            return 0
        if self.window is not None or self.stored >= self.layout.size:
            return self.have
        held_back, since = 0, now - OVERDUE_FACTOR * upload.run_seconds
        for piece, (reader, at) in reversed(self._first_copies.items()):
            if at <= since:
                break
            if reader.relays_to(upload):
                held_back |= 1 << piece
        return self.have & ~(held_back & upload.want.wanted)

    def _offer(self, upload: PieceUpload, sent: Run, have: int, now: float) -> Offer:
        self._withdraw_suggestion(upload)
        candidates = rest = have & upload.want.wanted
        first, least, length = -1, math.inf, 0
        load = self._load if upload.is_follower else self._pull_load
        # A reader's set has at most `WINDOW` pieces, unless the reader is faulty.
        for _ in range(WINDOW):
            if not (rest and least):
                break
            piece = _lowest(rest)
            if load[piece] < least:
                first, least = piece, load[piece]
            rest &= rest - 1
        longest = min(upload.want.longest, _lowest(~(candidates >> first))) if candidates else 0
        while length < longest and load[first + length] <= least:
            length += 1
        upload.suggested, upload.told = Run(first, length), have
        self._assign(upload, upload.suggested, now)
        return Offer(sent, upload.suggested, have)

    def _assign(self, upload: PieceUpload, run: Run, now: float) -> None:
        for piece in range(run.first, sum(run)):
            if self.window is None and not self._load[piece]:
                self._first_copies[piece] = upload, now
            self._load[piece] += 1
            if not upload.is_follower:
                self._pull_load[piece] += 1

    def _withdraw_suggestion(self, upload: PieceUpload) -> None:
        for piece in range(upload.suggested.first, sum(upload.suggested)):
            self._load[piece] -= 1
            if not upload.is_follower:
                self._pull_load[piece] -= 1
            if not self._load[piece]:
                self._first_copies.pop(piece, None)
        upload.suggested = NONE
