"""The source's side of a blob's links: which pieces it offers to each reader.

The source suggests the wanted pieces that it has sent least, which spreads an entry point's uplink over
different pieces (BitTorrent's super-seeding).
"""

import math
from collections import defaultdict
from collections.abc import Hashable
from dataclasses import dataclass
from typing import Final

from spegel_gossip.swarm.pieces import NONE, REFUSED, WINDOW, Layout, Offer, Run, Want, lowest_piece
from spegel_gossip.swarm.window import OVERDUE_FACTOR, Window
from spegel_gossip.util.bounded import BoundedTable

FIRST_RUN_SECONDS: Final = 0.05
"""The time that a source assumes for a reader's runs until it has timed one."""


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
            piece = lowest_piece(rest)
            if load[piece] < least:
                first, least = piece, load[piece]
            rest &= rest - 1
        longest = min(upload.want.longest, lowest_piece(~(candidates >> first))) if candidates else 0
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
