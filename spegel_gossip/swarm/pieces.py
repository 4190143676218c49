"""The pieces of a blob, and the frames with which a reader and a source move them.

A link joins a reader to one source, and carries *runs* of consecutive pieces. `window` is the reader's side,
and `supply` is the source's side.

A set of pieces is an integer in which bit N stands for piece N.
"""

import struct
from typing import Final, NamedTuple

from spegel_gossip.errors import DecodeError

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
    base = max(0, lowest_piece(rest))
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


def lowest_piece(pieces: int) -> int:
    return (pieces & -pieces).bit_length() - 1
