"""Lets one node at a time survey a registry, because the registry may see the whole cluster as one address.

Two facts make the lock. The node that has the *turn* publishes one, and the next node *bids* in the other
with the rank of its most urgent survey. Only the highest bidder watches the turn. The other nodes back off,
so that the load on the facts' owners does not grow with the number of nodes that wait.

A node's facts leave the directory with the node, so the lock needs no timeout. Nodes that cannot see each
other take turns separately.
"""

import random
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

import trio

from spegel_gossip.interfaces.facts import Fact, FactKey, FactKind
from spegel_gossip.interfaces.routing import Facts
from spegel_gossip.util.backoff import backoff

BID_DELAY: Final = 0.1
"""Seconds that a bid gets to reach the directory, so that two nodes do not both find the turn free."""

WATCH_INTERVAL: Final = 0.5
"""Seconds between the highest bidder's checks of the turn, and until a node that is outbid tries again."""

POLLS_PER_SECOND: Final = 20.0
"""How often all nodes that are outbid try again, together."""

JOIN_TIMEOUT: Final = 30.0
"""Seconds after its start for which a node that is still joining takes no turn."""

RANK_BITS: Final = 45
_TIE_BITS: Final = 63 - RANK_BITS
"""Equal bids would both win, so each ends in random bits."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Rivals:
    """The nodes that may want a turn."""

    rng: random.Random

    count: Callable[[], int]
    """Returns the number of live members, including this node."""

    is_joining: Callable[[], bool]
    """Returns whether this node expects peers whose facts it cannot look up yet."""


NO_RIVALS: Final = Rivals(rng=random.Random(0), count=lambda: 1, is_joining=lambda: False)


class SurveyTurn:
    def __init__(self, registry: str, facts: Facts, rivals: Rivals, *, started_at: float) -> None:
        self._facts = facts
        self._rivals = rivals
        self._joins_until = started_at + JOIN_TIMEOUT
        self._turn = FactKey(FactKind.SURVEYING, registry)
        self._bid = FactKey(FactKind.SURVEY_BID, registry)
        self._tie_breaker = rivals.rng.getrandbits(_TIE_BITS)
        self._losses = 0

    async def try_to_take(self, rank: int) -> bool:
        """Return True if this node has the turn. Otherwise wait for the next try, and return False."""
        if self._rivals.is_joining() and trio.current_time() < self._joins_until:
            await trio.sleep(WATCH_INTERVAL)
            return False
        bid = Fact(rank << _TIE_BITS | self._tie_breaker)
        best, own = await self._facts.lookup(self._bid), self._facts.own(self._bid)
        if best is not None and best != own and best.version > bid.version:
            await self._back_off()
        elif self._facts.own(self._turn):
            return True
        elif own != bid:
            self._facts.publish(self._bid, bid)
            await trio.sleep(BID_DELAY if self._rivals.count() > 1 else 0)
        elif await self._facts.lookup(self._turn):
            await trio.sleep(WATCH_INTERVAL)
        else:
            self._facts.publish(self._turn, Fact(1))
            self._losses = 0
            return True
        return False

    async def rest(self, seconds: float) -> None:
        """Keep the whole cluster from surveying the registry, while other nodes bid for the next turn."""
        self._facts.withdraw(self._bid)
        await trio.sleep(seconds)

    def leave(self) -> None:
        self._facts.withdraw(self._bid)
        self._facts.withdraw(self._turn)

    async def _back_off(self) -> None:
        self.leave()
        longest = max(WATCH_INTERVAL, self._rivals.count() / POLLS_PER_SECOND)
        delay = backoff(self._losses, first=WATCH_INTERVAL, longest=longest)
        self._losses += 1
        await trio.sleep(delay * self._rivals.rng.uniform(0.5, 1.5))
