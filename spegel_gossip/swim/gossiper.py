"""Gossip rounds, which send queued membership updates to a few random members."""

import random

from spegel_gossip.swim.config import SwimConfig
from spegel_gossip.swim.courier import Courier
from spegel_gossip.swim.member import MemberState
from spegel_gossip.swim.members import Entry
from spegel_gossip.swim.view import View

RECENTLY_DEAD = 16
"""Maximum number of former members, most recent first, to consider as recipients of gossip.

A member that was just declared dead still receives gossip, so that it can object if it is alive.
"""


class Gossiper:
    """Runs gossip rounds while membership changes are queued. An idle cluster runs no rounds."""

    def __init__(self, view: View, courier: Courier, config: SwimConfig, rng: random.Random) -> None:
        self._view = view
        self._courier = courier
        self._config = config
        self._rng = rng
        self._round_at: float | None = None

    def next_timer_at(self) -> float | None:
        return self._round_at

    def schedule(self, now: float) -> None:
        """Schedule a gossip round if claims are queued. Call this whenever the queue may have changed."""
        if len(self._view.queue) == 0:
            self._round_at = None
        elif self._view.table.n == 1:
            # There are no peers. A member that joins later gets the state by push-pull.
            self._view.queue.clear()
            self._round_at = None
        elif self._round_at is None:
            self._round_at = now + self._config.gossip_interval

    def hurry(self, now: float) -> None:
        """Make the next gossip round due immediately. This is used when the local member leaves."""
        self._round_at = now
        self.schedule(now)

    def handle_timer(self, now: float) -> None:
        self.schedule(now)
        if self._round_at is None or self._round_at > now:
            return
        for entry in self._targets(now):
            if len(self._view.queue) == 0:
                break
            self._courier.send(None, to=entry.address, target=entry.name, now=now)
        self._round_at = now + self._config.gossip_interval
        self.schedule(now)

    def _targets(self, now: float) -> list[Entry]:
        fanout = self._config.gossip_fanout
        live = self._next_live(fanout)
        since = now - self._config.gossip_to_the_dead_timeout
        dead = [
            entry
            for entry in self._view.table.latest_ex_members(RECENTLY_DEAD)
            if entry.state is MemberState.DEAD and entry.since_at > since
        ]
        if not dead:
            return live
        candidates = live + self._rng.sample(dead, min(fanout, len(dead)))
        return self._rng.sample(candidates, min(fanout, len(candidates)))

    def _next_live(self, count: int) -> list[Entry]:
        """Return the next `count` live members in a shuffled round-robin order.

        Round robin spreads gossip evenly. With independent random choices, some members would be missed: in a
        cluster of eight, each member would miss about 2 % of the updates.
        """
        table = self._view.table
        chosen: dict[str, Entry] = {}
        # A name can repeat across a reshuffle.
        for _ in range(2 * count):
            if len(chosen) == min(count, table.n - 1):
                break
            name = self._view.gossip_order.next_member()
            if name is None:
                break
            chosen[name] = table[name]
        return list(chosen.values())
