"""The asker's side: one request's question to a blob's owners, until one of them has decided."""

from __future__ import annotations

import math
from collections.abc import Iterator, MutableMapping, Sequence
from dataclasses import replace
from typing import Final

from spegel_gossip.routing.directory.keys import PackedKey
from spegel_gossip.routing.swarm.downloads import REPORT_INTERVAL
from spegel_gossip.routing.swarm.messages import FetchNeed, FetchRequest, FetchResponse, Verdict

RESEND_INTERVAL: Final = 0.15
"""Seconds after which a question without an answer is sent again, or the next one asked at the earliest."""

MAX_UNHEARD: Final = 4
"""Times in a row that a question may go out in vain: then the next owner is asked to decide.

After 0.6 s, or where the owner had us wait, after 2. Longer than an owner's worst turn of the loop: a
second lease costs the registry the blob again, and this wait is paid once, because a silent owner is passed
over for a while. Counted, not timed: after a turn that took as long here, an answer may lie unread.
"""

SILENT_PAUSE: Final = 10.0
"""Seconds for which an owner that was silent is asked last."""


class LeaseRequest:
    """Whom a request asks, how often, and what comes of it. Whoever drives it sends what is due."""

    def __init__(
        self,
        key: PackedKey,
        need: FetchNeed,
        owners: Sequence[str],
        *,
        former: str | None = None,
        silent_until: MutableMapping[str, float],
        ids: Iterator[int],
        now: float,
    ) -> None:
        """Begin with the first owner, or with the first that was not silent of late.

        Args:
            key: the blob
            need: what is lacked of it
            owners: the live ones, the first in front
            former: who was the first until a moment ago, where the ring has changed
            silent_until: until when owners are asked last; shared by all requests of a node
            ids: for the questions
            now: the time
        """
        self.key = key
        self.answer: FetchResponse | None = None
        """What was decided."""

        self.owner = ""
        """Who is asked; empty once nobody is left."""

        self.id = 0
        """Of the question to that owner; said again, it keeps it."""

        self.is_held = False
        """An owner has said to wait."""

        self.next_timer_at = -math.inf
        """When the question goes out next."""

        self.need = need
        """What is lacked; the question says it as it was when it was first asked."""

        self._former = None if former is None or silent_until.get(former, 0.0) > now else former
        self._is_ring_new = former is not None
        self._silent_until = silent_until
        self._ids = ids
        self._young: list[str] = []
        self._is_last = False
        self._left = sorted(owners, key=lambda name: silent_until.get(name, 0.0) > now)
        self._ask_next(must_decide=not self._is_ring_new and self._left[:1] != list(owners[:1]))

    @property
    def is_over(self) -> bool:
        """Whether an owner has decided, or none is left."""
        return self.answer is not None or not self.owner

    def must_send(self, now: float) -> bool:
        """Return whether the question goes out now, for the first time or again; count it."""
        if self.is_over or now < self.next_timer_at:
            return False
        if self._unheard >= MAX_UNHEARD:
            self._silent_until[self.owner] = now + SILENT_PAUSE
            # By now a source that stalled then may have got more, and be the one that all others read.
            self.need = replace(self.need, stalled=())
            if self.owner == self._former:
                self._former = None
            # Of a new ring the next one may be young: it decides only after the former one, or all others.
            self._ask_next(must_decide=not (self._is_ring_new or self._young))
            if not self.owner:
                return False
        self._unheard += 1
        self.next_timer_at = now + (REPORT_INTERVAL if self._is_heard else RESEND_INTERVAL)
        return True

    def message(self, view: int) -> FetchRequest:
        """Return the question.

        Args:
            view: hash of the blob's owners as this node sees them
        """
        return FetchRequest(self.id, self.key, view, self.need, self._must_decide)

    def told(self, owner: str, told: FetchResponse) -> bool:
        """Take in what an owner says; return whether it answers this question."""
        if self.is_over or (owner, told.id) != (self.owner, self.id):
            return False
        self._unheard, self._is_heard = 0, True
        if told.verdict == Verdict.WAIT and not self.need.is_lease_only:
            self.is_held = True
        elif told.verdict == Verdict.YOUNG and not self._is_last:
            self._young.append(owner)
            self._ask_next(must_decide=self._turn_to_former())
        else:
            self.answer = told
        return True

    def gone(self, owner: str) -> None:
        """Take in that a member is dead or left."""
        if owner == self.owner and not self.is_over:
            self._ask_next(must_decide=not self._young)

    def _turn_to_former(self) -> bool:
        """Have the former owner asked next, if it was not yet, and return whether it is.

        All askers agree on it, whichever of the new owners they know of.
        """
        former, self._former = self._former, None
        if former is None or former in self._young:
            return False
        self._left = [former, *(name for name in self._left if name != former)]
        return True

    def _ask_next(self, *, must_decide: bool) -> None:
        """Ask the next owner; in the end the first of those that may not know of every holder yet."""
        if not self._left and self._young and not self._is_last:
            self._is_last, self._left, must_decide = True, self._young[:1], True
        self.owner = self._left.pop(0) if self._left else ""
        self.id, self._must_decide = next(self._ids), must_decide
        self._unheard, self._is_heard, self.next_timer_at = 0, False, -math.inf
