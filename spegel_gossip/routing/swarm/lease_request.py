"""Asks a blob's owners on the hash ring, one at a time, where to download the blob from.

An owner either names a peer or grants a lease, which is permission to fetch from the upstream registry.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, MutableMapping, Sequence
from dataclasses import replace
from typing import Final

from spegel_gossip.interfaces.keys import PackedKey
from spegel_gossip.routing.swarm.downloads import REPORT_INTERVAL
from spegel_gossip.routing.swarm.messages import FetchNeed, FetchRequest, FetchResponse, Verdict

RESEND_INTERVAL: Final = 0.15
"""Seconds to wait for a response before asking a ring owner again where to download a blob from.

This is also the minimum interval between two such requests for the same download.
"""

MAX_UNANSWERED: Final = 4
"""How many times a request is sent without a response before the blob's next ring owner is tried.

The attempts take 0.6 s in total, or 2 s if the owner has told this node to wait. Giving up on a busy owner
sooner could make two nodes fetch the blob from the registry.

The limit counts attempts instead of time, so that a pause of this process does not look like a failed owner.
"""

SILENT_PAUSE: Final = 10.0
"""Seconds for which a ring owner that timed out is moved to the end of the list of owners to try."""


class LeaseRequest:
    """The state of one request that asks a blob's ring owners where to download the blob from.

    It decides which owner to ask and when to retry. The caller sends the messages.
    """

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
        """Prepare a request to the first of the blob's ring owners that has not timed out recently.

        Args:
            key: the blob's key
            need: the request's payload, such as the number of bytes already downloaded
            owners: the names of the blob's live ring owners, in order of preference
            former: the blob's previous primary owner, if the ring changed recently
            silent_until: maps each owner that timed out to a deadline. Until then, that owner is tried last.
                All requests share this mapping.
            ids: yields message ids
            now: the current time
        """
        self.key = key
        self.response: FetchResponse | None = None

        self.owner = ""
        """The name of the ring owner being queried; empty when all of the blob's owners have been tried."""

        self.id = 0
        """The message id. It stays the same when the request is resent to the same owner."""

        self.is_waiting = False
        """Whether a ring owner has told this node to wait until there is somewhere to download from."""

        self.next_timer_at = -math.inf
        """The time at which the request is next sent or resent."""

        self.need = need
        """The request's payload, such as the number of bytes already downloaded and the peers to avoid."""

        self._former = None if former is None or silent_until.get(former, 0.0) > now else former
        self._is_ring_new = former is not None
        self._silent_until = silent_until
        self._ids = ids
        self._young_owners: list[str] = []
        self._is_last_attempt = False
        self._untried_owners = sorted(owners, key=lambda name: silent_until.get(name, 0.0) > now)
        self._try_next_owner(
            must_decide=not self._is_ring_new and self._untried_owners[:1] != list(owners[:1])
        )

    @property
    def is_over(self) -> bool:
        """Whether the request has its final response, or all ring owners have been tried."""
        return self.response is not None or not self.owner

    @property
    def is_unsent(self) -> bool:
        """Whether the request has yet to be sent to the current ring owner."""
        return not (self._unanswered_sends or self._has_responded)

    def must_send(self, now: float) -> bool:
        """Return whether the request must be sent now, and if so record the attempt.

        After too many unanswered attempts, the request moves on to the next ring owner.
        """
        if self.is_over or now < self.next_timer_at:
            return False
        if self._unanswered_sends >= MAX_UNANSWERED:
            self._silent_until[self.owner] = now + SILENT_PAUSE
            # A source that stalled may have recovered meanwhile.
            self.need = replace(self.need, stalled=())
            if self.owner == self._former:
                self._former = None
            # After a ring change the next owner may not know all holders yet, so it decides only as a last
            # resort.
            self._try_next_owner(must_decide=not (self._is_ring_new or self._young_owners))
            if not self.owner:
                return False
        self._unanswered_sends += 1
        self.next_timer_at = now + (REPORT_INTERVAL if self._has_responded else RESEND_INTERVAL)
        return True

    def message(self, view: int) -> FetchRequest:
        """Build the request message. `view` is a hash of this node's list of the blob's ring owners."""
        return FetchRequest(self.id, self.key, view, self.need, self._must_decide)

    def handle_response(self, owner: str, response: FetchResponse) -> bool:
        """Update the request's state from a response. Return False if it belongs to another request."""
        if self.is_over or (owner, response.id) != (self.owner, self.id):
            return False
        self._unanswered_sends, self._has_responded = 0, True
        if response.verdict == Verdict.WAIT and not self.need.is_lease_only:
            self.is_waiting = True
        elif response.verdict == Verdict.YOUNG and not self._is_last_attempt:
            self._young_owners.append(owner)
            self._try_next_owner(must_decide=self._queue_former_owner())
        else:
            self.response = response
        return True

    def gone(self, owner: str) -> None:
        """Handle the death or departure of `owner`: if it is being queried, try the next ring owner."""
        if owner == self.owner and not self.is_over:
            self._try_next_owner(must_decide=not self._young_owners)

    def _queue_former_owner(self) -> bool:
        """Query the blob's previous ring owner next. Return False if there is none left to query.

        Just after a membership change, nodes may disagree on which node owns the blob now. They still agree
        on which node owned it before.
        """
        former, self._former = self._former, None
        if former is None or former in self._young_owners:
            return False
        self._untried_owners = [former, *(name for name in self._untried_owners if name != former)]
        return True

    def _try_next_owner(self, *, must_decide: bool) -> None:
        """Direct the request to the next ring owner.

        An owner that may be missing records can decline to answer. `must_decide` forces it to answer. If no
        owner is left to try, the first owner that declined is asked again and forced to answer.
        """
        if not self._untried_owners and self._young_owners and not self._is_last_attempt:
            self._is_last_attempt, self._untried_owners, must_decide = True, self._young_owners[:1], True
        self.owner = self._untried_owners.pop(0) if self._untried_owners else ""
        self.id, self._must_decide = next(self._ids), must_decide
        self._unanswered_sends, self._has_responded, self.next_timer_at = 0, False, -math.inf
