"""Measures how far away each member is. A *distance* is the round-trip time of an idle path, in seconds.

A ping's round trip is only an upper bound, because it includes the time for which both processes wait for a
CPU. So an ack can shorten a distance, but only the kernel's timing of a new connection can lengthen it.

Gossip needs a thousand seconds to ping a thousand members. A node therefore connects to a sample of them at
once, and to all others only if one turns out to be at another site.

With 1,000 nodes and 160 ms between two regions, measuring all members takes up to 11 s. If only a few members
are far away, the sample may miss them all. The node measures such a member later, after a gossip ping to that
member has been slow.
"""

import math
import random
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Final

import trio

from spegel_gossip.interfaces.routing import SITE_RADIUS, Peer
from spegel_gossip.membership.gossip.tcp_watch import MAX_SAMPLE

DISTANCE_TTL: Final = 600.0
"""Seconds after which a distance that no ack has confirmed is measured again, as the route may be new."""

MEASURE_TIMEOUT: Final = 2.0

SECONDS_PER_MEMBER: Final = 0.005
"""Spreads the connections that a new member gets from all others over this time for each of them."""


@dataclass(slots=True)
class _Member:
    peer: Peer
    distance: float = math.inf
    confirmed_at: float = -math.inf
    is_tried: bool = False
    is_doubted: bool = False
    """Whether an ack took longer than `distance` can explain."""


class Distances:
    """The table has one entry for each live member, so the membership table bounds it."""

    def __init__(
        self, name: str, measure: Callable[[Peer], Awaitable[float | None]], rng: random.Random
    ) -> None:
        """`measure` returns the kernel's round-trip time to a member, or None if it is unreachable."""
        self._name, self._measure, self._rng = name, measure, rng
        self._members: dict[str, _Member] = {}
        self._nearest: dict[str, float] | None = None
        self._has_work = trio.Event()

    def of(self, name: str) -> float:
        """Return a member's distance. An unmeasured one counts as the nearest of its zone, or else as 0."""
        if (member := self._members.get(name)) is None:
            return 0.0
        if member.distance < math.inf:
            return member.distance
        if self._nearest is None:
            farthest_first = sorted(self._measured(), key=lambda one: -one.distance)
            self._nearest = {one.peer.zone: one.distance for one in farthest_first}
        return self._nearest.get(member.peer.zone, 0.0)

    def put(self, peer: Peer) -> None:
        """Add a member, or start over with one that has changed its addresses or zone."""
        known = self._members.get(peer.name)
        if peer.name != self._name and (known is None or known.peer != peer):
            self._members[peer.name], self._nearest = _Member(peer), None
            self._has_work.set()

    def remove(self, name: str) -> None:
        self._members.pop(name, None)
        self._nearest = None

    def acked(self, name: str, round_trip: float) -> None:
        """Record the round trip of a ping."""
        if (member := self._members.get(name)) is None:
            return
        if round_trip <= SITE_RADIUS + (member.distance if member.distance < math.inf else 0.0):
            self._record(member, min(round_trip, member.distance))
        elif trio.current_time() >= member.confirmed_at + DISTANCE_TTL:
            member.is_doubted = True
            self._has_work.set()

    async def run(self) -> None:
        while True:
            while pending := self._pending():
                await self._measure_at_once(self._rng.sample(pending, min(MAX_SAMPLE, len(pending))))
            self._has_work = trio.Event()
            await self._has_work.wait()
            await trio.sleep(self._rng.uniform(0, SECONDS_PER_MEMBER * len(self._measured())))

    def _measured(self) -> list[_Member]:
        return [one for one in self._members.values() if one.distance < math.inf]

    def _pending(self) -> list[_Member]:
        members = self._members.values()
        has_sample = sum(one.is_tried for one in members) >= MAX_SAMPLE
        is_one_site = has_sample and all(one.distance <= SITE_RADIUS for one in self._measured())
        return [one for one in members if one.is_doubted or not (one.is_tried or is_one_site)]

    async def _measure_at_once(self, members: list[_Member]) -> None:
        """Measure some members beside the nearest one, whose delay reveals a queue on this node's link."""
        results: dict[str, float] = {}

        async def measure(peer: Peer) -> None:
            if (seconds := await self._measure(peer)) is not None:
                results[peer.name] = seconds

        others = (one for one in self._measured() if not one.is_doubted and one not in members)
        control = min(others, key=lambda one: one.distance, default=None)
        with trio.move_on_after(MEASURE_TIMEOUT):
            async with trio.open_nursery() as nursery:
                for member in filter(None, (control, *members)):
                    nursery.start_soon(measure, member.peer)
        queued = 0.0 if control is None else max(0.0, results.get(control.peer.name, 0.0) - control.distance)
        for member in members:
            member.is_tried, member.is_doubted = True, False
            if (seconds := results.get(member.peer.name)) is not None:
                self._record(member, max(0.0, seconds - queued))

    def _record(self, member: _Member, distance: float) -> None:
        member.distance, member.confirmed_at, member.is_tried = distance, trio.current_time(), True
        self._nearest = None
