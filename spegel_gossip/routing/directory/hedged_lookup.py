"""Looks up a key on its ring owners with hedged requests.

One owner is queried first. The next is queried if the first is slow, or finds nothing while its records may
be incomplete. The lookup ends at the first conclusive response, or when all owners have found nothing.
"""

import hashlib
from collections.abc import Sequence
from enum import Enum
from typing import Final

from spegel_gossip.routing.directory.messages import KeyResult
from spegel_gossip.swim.names import name_hash

HEDGE_AFTER: Final = (0.025, 0.1)
"""Seconds after the start of a lookup at which the key's second and third ring owners are also asked."""

RETRY_AFTER: Final = 0.4
"""Seconds after the start of a lookup at which unanswered requests are repeated over TCP."""

LOOKUP_TIMEOUT: Final = 1.0
"""Total seconds allowed for a lookup."""


class LookupOutcome(Enum):
    """How a lookup ended."""

    FOUND = "found"
    NOT_FOUND = "nobody"
    UNREACHABLE = "unreachable"


def view_of(owners: Sequence[str]) -> int:
    """Hash a key's list of ring owners, so that two nodes can check that their rings agree on it."""
    hasher = hashlib.blake2b(digest_size=8)
    for owner in owners:
        hasher.update(name_hash(owner).to_bytes(8, "big"))
    return int.from_bytes(hasher.digest(), "big")


def query_order(owners: Sequence[str], requester: str) -> tuple[str, ...]:
    """Return the order in which the node `requester` queries a key's ring owners.

    A requester that is an owner queries itself first, which saves a packet. Otherwise, a hash of the
    requester's name selects the first owner, so that lookups of a popular key are spread over all owners.
    """
    if not owners:
        return ()
    first = owners.index(requester) if requester in owners else name_hash(requester) % len(owners)
    return (*owners[first:], *owners[:first])


class HedgedLookup:
    """Decides when to query each ring owner during one lookup, and when the lookup is finished."""

    def __init__(self, order: Sequence[str], now: float) -> None:
        """`order` lists the key's live ring owners, in the order in which to query them."""
        self._order = tuple(order)
        self._started_at = now
        self._queried: dict[str, None] = {}
        self._answered: dict[str, None] = {}
        self._failed: dict[str, None] = {}
        self._repeated = False
        self._wants_next = True
        self.outcome: tuple[KeyResult, LookupOutcome] | None = None
        """The final response and the outcome, or None while the lookup is running."""

    @property
    def hedges(self) -> int:
        """The number of hedged requests, that is, of ring owners that were queried after the first one."""
        return max(0, len(self._queried) - 1)

    def owners_to_query(self, now: float) -> list[str]:
        """Return the ring owners whose first request is now due, and mark them as queried."""
        owners = []
        due = 1 + sum(self._is_after(delay, now) for delay in HEDGE_AFTER)
        for owner in self._order:
            if owner in self._queried:
                continue
            if self.outcome is not None or (len(self._queried) >= due and not self._wants_next):
                break
            self._queried[owner] = None
            self._wants_next = False
            owners.append(owner)
        return owners

    def owners_to_retry(self, now: float) -> list[str]:
        """Return the unresponsive ring owners to retry over TCP. This happens once per lookup."""
        if self._repeated or not self._is_after(RETRY_AFTER, now) or self.outcome is not None:
            return []
        self._repeated = True
        return [owner for owner in self._queried if owner not in self._answered]

    def next_timer_at(self) -> float:
        """Return when the lookup next has to query another ring owner, retry a request, or time out."""
        queried = len(self._queried)
        after = [delay for count, delay in enumerate(HEDGE_AFTER, 1) if queried <= count < len(self._order)]
        if not self._repeated:
            after.append(RETRY_AFTER)
        after.append(LOOKUP_TIMEOUT)
        return self._started_at + min(after)

    def handle_timer(self, now: float) -> None:
        """End the lookup if it has timed out or there is no member to query."""
        if self._is_after(LOOKUP_TIMEOUT, now) or not self._order:
            # No authoritative answer arrived, so this does not count as a miss.
            self._give_up()

    def failed(self, owner: str) -> None:
        """Record that a ring owner is unreachable, so that the next owner is queried immediately."""
        if owner in self._queried and owner not in self._answered:
            self._wants_next = True
            self._failed[owner] = None
            if all(name in self._answered or name in self._failed for name in self._order):
                self._give_up()

    def answered(self, owner: str, answer: KeyResult) -> None:
        """Record a ring owner's response, and finish the lookup if the result is conclusive.

        A hit is always conclusive. A miss is conclusive if the owner's records are complete, or if all owners
        have reported a miss.
        """
        if owner not in self._order or self.outcome is not None:
            return
        self._answered[owner] = None
        if not answer.is_miss:
            self.outcome = (answer, LookupOutcome.FOUND)
        elif answer.is_authoritative or len(self._answered) == len(self._order):
            self.outcome = (answer, LookupOutcome.NOT_FOUND)
        else:
            self._wants_next = True

    def _give_up(self) -> None:
        if self.outcome is None:
            nothing = KeyResult(is_young=True, has_same_view=False)
            self.outcome = (nothing, LookupOutcome.UNREACHABLE)

    def _is_after(self, delay: float, now: float) -> bool:
        # Use the same sum as next_timer_at. A subtraction could round down and cause a busy loop.
        return now >= self._started_at + delay
