"""Finds the members that answer UDP and not TCP, before a pull has to find out.

Membership lives on datagrams, so a firewall that opens the peer port for UDP alone leaves
every member alive and every transfer waiting. So each member is now and then asked over a
new connection, with more bytes both ways than one packet takes.
"""

from __future__ import annotations

import random
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import KW_ONLY, dataclass
from enum import Enum

import trio

from spegel_gossip.net.wire.client import PeerClient
from spegel_gossip.net.wire.response import PeerNotConnectedError, PeerUnreachableError, WireError
from spegel_gossip.routing.interface import Peer
from spegel_gossip.swim.address import Address
from spegel_gossip.swim.member_order import MemberOrder

ROUND = 30.0
"""Seconds in which every member is tried once, if that takes no more than one try each `SPACING`."""

SPACING = 1.0
"""Least seconds between two tries. In a cluster of any size a member is tried about once a second."""

RETRY_INTERVAL = 2.0
"""Seconds until a member that failed is tried again, until there is a verdict."""

FAILURES_WANTED = 3
"""Tries that fail in a row before a member counts as blocked. Within that time a node that is down is
suspected, and then nothing is said about its port."""

BLOCKED_INTERVAL = 10.0
"""Seconds until a blocked member is tried again. It may only be busy, and all of a large cluster try it."""

TRY_TIMEOUT = 4.0
"""Seconds for one try, connecting included. A busy member may take longer, but not three times in a row."""

PADDING = 4096
"""Bytes that go each way: more than a packet holds, or a path that loses large packets looks sound."""

MAX_DOUBTED = 1024
"""Members that are looked at more closely; if more fail, the fault is no single member's."""

JUDGING_TIMEOUT = 10.0
"""Seconds for which somebody who asks waits for the verdict; three tries and the pauses between take less."""

MAX_TRIED_AT_ONCE = 30
"""Members up to which a newcomer is tried at once. In a larger cluster, all would do so in one second."""

PING_PATH = "/gossip/ping"


class TcpFault(Enum):
    """How a member fails to answer over TCP."""

    NO_CONNECTION = "it takes no connection"
    NO_ANSWER = "it takes connections and does not answer"
    LARGE_PACKETS_LOST = "small packets pass and large ones are lost"
    SOMEBODY_ELSE = "somebody else answers"


@dataclass(frozen=True, slots=True)
class TcpTrouble:
    """Why this node does not reach a live member over TCP."""

    member: str
    address: Address
    fault: TcpFault
    reason: str
    """What the last try ended with."""

    def remedy(self, members: str = "") -> str:
        """Return what to do about it; `members` are others in the same trouble, this one with them."""
        to, port = members or self.member, self.address.port
        match self.fault:
            case TcpFault.NO_CONNECTION:
                return f"open TCP {port} from this node to {to}"
            case TcpFault.NO_ANSWER:
                return f"find the proxy or firewall that takes TCP {port} between this node and {to}"
            case TcpFault.LARGE_PACKETS_LOST:
                return (
                    f"lower the MTU between this node and {to}, or let ICMP 'fragmentation needed' pass there"
                )
            case TcpFault.SOMEBODY_ELSE:
                return f"find what answers on TCP {port} in place of {to}"


@dataclass(slots=True)
class _Doubt:
    has_failed: bool = True
    """A request to it failed; False for a newcomer that is only looked at."""

    failures: int = 0
    trouble: TcpTrouble | None = None
    """None until there is a verdict."""


@dataclass(eq=False)
class TcpWatch:
    """Tries members one at a time, and those that failed again until that is settled."""

    try_over_tcp: Callable[[Peer], Awaitable[TcpTrouble | None]]
    """Returns what keeps a member from answering, None if nothing does."""

    _: KW_ONLY
    rng: random.Random
    peer_of: Callable[[str], Peer | None]
    """Returns a member as long as it is alive and not suspected."""

    on_blocked: Callable[[TcpTrouble], None]
    """Told of a member that is not reached from now on, or for another reason."""

    on_open: Callable[[TcpTrouble], None]
    """Told of one that is reached again, with what was wrong."""

    def __post_init__(self) -> None:
        """Try nobody before `run`."""
        self._order = MemberOrder(lambda name: self.peer_of(name) is not None, rng=self.rng)
        self._doubts: dict[str, _Doubt] = {}
        self._has_doubts = trio.Event()

    def joined(self, name: str) -> None:
        """Try a new member, at once if there are few; what failed in its former life counts no more."""
        self.gone(name)
        self._order.insert(name)
        if len(self._order) <= MAX_TRIED_AT_ONCE:
            self._look_at(name, has_failed=False)

    def gone(self, name: str) -> None:
        """Forget what was found about a member that died, left, or has other addresses now."""
        self._doubts.pop(name, None)

    def doubt(self, name: str) -> None:
        """Try a member soon, because a request to it failed."""
        self._look_at(name, has_failed=True)

    def _look_at(self, name: str, *, has_failed: bool) -> None:
        if name in self._doubts:
            self._doubts[name].has_failed |= has_failed
        elif len(self._doubts) < MAX_DOUBTED and self.peer_of(name) is not None:
            self._doubts[name] = _Doubt(has_failed)
            self._has_doubts.set()

    def fails(self, name: str) -> bool:
        """Return whether a request to a member failed, and no try has succeeded since."""
        doubt = self._doubts.get(name)
        return doubt is not None and doubt.has_failed

    def trouble(self, name: str) -> TcpTrouble | None:
        """Return what is wrong with the way to a member; None if nothing is known to be."""
        doubt = self._doubts.get(name)
        return None if doubt is None else doubt.trouble

    def troubles(self) -> list[TcpTrouble]:
        """Return what is wrong with the ways to all members."""
        return [doubt.trouble for doubt in self._doubts.values() if doubt.trouble is not None]

    async def run(self) -> None:
        """Try for ever."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._try_each_in_turn)
            nursery.start_soon(self._settle_doubts)

    async def judge(self, names: Iterable[str]) -> None:
        """Try these members now, until it is known of each whether it is reached."""
        with trio.move_on_after(JUDGING_TIMEOUT):
            async with trio.open_nursery() as nursery:
                for name in names:
                    nursery.start_soon(self._judge, name)

    async def _judge(self, name: str) -> None:
        await self._try(name)
        while name in self._doubts and self._doubts[name].trouble is None:
            await trio.sleep(RETRY_INTERVAL)
            await self._try(name)

    async def _try_each_in_turn(self) -> None:
        while True:
            # Before the try: all of a large cluster hear of a newcomer within the same second.
            await trio.sleep(max(SPACING, ROUND / max(1, len(self._order))) * self.rng.uniform(0.5, 1.5))
            name = self._order.next_member()
            if name is not None and name not in self._doubts:
                await self._try(name)

    async def _settle_doubts(self) -> None:
        while True:
            if not self._doubts:
                await self._has_doubts.wait()
            self._has_doubts = trio.Event()
            for name in list(self._doubts):
                await self._try(name)
                await trio.sleep(SPACING)
            is_settled = all(doubt.trouble for doubt in self._doubts.values())
            with trio.move_on_after(BLOCKED_INTERVAL if is_settled else RETRY_INTERVAL - SPACING):
                await self._has_doubts.wait()

    async def _try(self, name: str) -> None:
        peer = self.peer_of(name)
        if peer is None:
            return
        trouble = await self.try_over_tcp(peer)
        if trouble is None:
            doubt = self._doubts.pop(name, None)
            if doubt is not None and doubt.trouble is not None:
                self.on_open(doubt.trouble)
            return
        self.doubt(name)
        doubt = self._doubts.get(name)
        if doubt is None:
            return
        doubt.failures += 1
        if doubt.failures < FAILURES_WANTED or self.peer_of(name) is None:
            return  # it may have gone down; then it is suspected by now, or soon
        is_news = doubt.trouble is None or doubt.trouble.fault is not trouble.fault
        doubt.trouble = trouble
        if is_news:
            self.on_blocked(trouble)


async def try_over_tcp(client: PeerClient, peer: Peer) -> TcpTrouble | None:
    """Ask a member over a new connection; return what keeps it from answering, None if nothing does."""
    path = f"{PING_PATH}?bytes={PADDING}"
    try:
        await client.call(peer, "POST", path, body=bytes(PADDING), timeout=TRY_TIMEOUT, anew=True)
    except PeerNotConnectedError as exc:
        fault, reason = TcpFault.NO_CONNECTION, exc.reason
    except PeerUnreachableError as exc:
        fault, reason = TcpFault.NO_ANSWER, exc.reason
        if await _answers_briefly(client, peer):
            fault = TcpFault.LARGE_PACKETS_LOST
    except WireError as exc:
        fault, reason = TcpFault.SOMEBODY_ELSE, exc.reason
    else:
        return None
    return TcpTrouble(peer.name, peer.addresses[0], fault, reason)


async def _answers_briefly(client: PeerClient, peer: Peer) -> bool:
    try:
        await client.call(peer, "GET", PING_PATH, timeout=TRY_TIMEOUT, anew=True)
    except WireError:
        return False
    return True
