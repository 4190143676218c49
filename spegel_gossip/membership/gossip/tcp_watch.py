"""Detects members that respond over UDP but not over TCP.

Membership runs over UDP, so behind a firewall that blocks only TCP, every member looks alive but every
transfer stalls. A TCP probe opens a new connection and exchanges several packets. That is expensive, so
members are probed when they join, after a failed request, on demand, and otherwise rarely. If a port is
blocked later, a periodic membership table exchange fails and triggers a probe.
"""

import random
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import KW_ONLY, dataclass
from enum import Enum

import trio

from spegel_gossip.interfaces.routing import Peer
from spegel_gossip.net.wire.client import PeerClient
from spegel_gossip.net.wire.response import PeerNotConnectedError, PeerUnreachableError, WireError
from spegel_gossip.swim.address import Address
from spegel_gossip.swim.member_order import MemberOrder

IDLE_INTERVAL = 600.0
"""Average seconds between routine TCP probes, each of which checks one member."""

FAILURE_DELAY = 1.0
"""Seconds to pause after a failed TCP probe before probing the next queued member."""

RETRY_INTERVAL = 2.0
"""Seconds between TCP probes of a failing member, until it recovers or its port is considered blocked."""

FAILURE_THRESHOLD = 3
"""Number of consecutive failed probes after which a member's TCP port is considered blocked.

If the whole member is down, the failure detector suspects it before this number is reached.
"""

BLOCKED_INTERVAL = 10.0
"""Seconds between probes of a member whose TCP port is considered blocked.

The interval is long because the member may only be overloaded, and many nodes may be probing it.
"""

PROBE_TIMEOUT = 4.0
"""Timeout in seconds for one probe, including connecting."""

PADDING = 4096
"""Bytes that a probe sends in each direction. This exceeds one packet, to detect MTU problems."""

MAX_WATCHED = 1024
"""Maximum number of failing members that are tracked. If more fail, the problem is probably local.

At the limit, `doctor` omits some.
"""

TCP_CHECK_TIMEOUT = 10.0
"""Timeout in seconds for an on-demand connectivity check."""

MAX_SAMPLE = 30
"""Maximum number of members probed by an on-demand connectivity check.

This is also the largest cluster in which a member is probed as soon as it joins. In a larger cluster, the
probes from all the other members would flood it.
"""

PING_PATH = "/gossip/ping"

TLS_PING_PATH = "/ping"
"""This path is outside `/gossip/`, so a request for it uses TLS exactly if a pull's request does."""


class TcpFault(Enum):
    """The way in which a TCP probe failed. The enum names are sent to peers, so they must not change."""

    NO_CONNECTION = "the connection fails"
    NO_RESPONSE = "the TCP connection opens, but the request gets no response"
    LARGE_PACKETS_LOST = "small packets pass and large ones are lost"
    WRONG_SERVER = "the server at that address is not the expected node"
    TLS_BLOCKED = "gossip gets through, but the TLS connections that pulls need fail"


@dataclass(frozen=True, slots=True)
class TcpFailure:
    """Why a live member is unreachable over TCP."""

    member: str
    address: Address
    fault: TcpFault
    reason: str
    """The error from the last probe."""

    source_host: str = ""
    """The source IP of the member's packets, if known and different from its advertised addresses."""

    @property
    def is_misaddressed(self) -> bool:
        return bool(self.source_host) and self.fault in {TcpFault.NO_CONNECTION, TcpFault.WRONG_SERVER}

    @property
    def symptom(self) -> str:
        if self.is_misaddressed:
            return f"the node advertises {self.address.host}, but its traffic comes from {self.source_host}"
        return self.fault.value

    def remedy(self, members: str = "", *, source: str = "this node") -> str:
        """Return advice on fixing the failure.

        `source` and `members` are the names that the advice uses for the connecting node and the unreachable
        members. `members` defaults to this failure's member.
        """
        to, port = members or self.member, self.address.port
        if self.is_misaddressed:
            return (
                f"set --advertise-address {self.source_host} on {to}; "
                f"if {self.address.host} is the correct address (because of NAT or multiple interfaces), "
                f"allow or forward TCP port {port} instead"
            )
        match self.fault:
            case TcpFault.NO_CONNECTION:
                return f"allow TCP port {port} from {source} to {to}"
            case TcpFault.NO_RESPONSE:
                return f"check whether a proxy or firewall intercepts TCP {port} between {source} and {to}"
            case TcpFault.LARGE_PACKETS_LOST:
                return f"lower the MTU between {source} and {to}, or allow ICMP 'fragmentation needed'"
            case TcpFault.WRONG_SERVER:
                return (
                    f"check that TCP port {port} leads to spegel-gossip on {to}, and not to another "
                    "program, proxy or host"
                )
            case TcpFault.TLS_BLOCKED:
                return (
                    f"allow TLS on TCP port {port} from {source} to {to}, and exempt that port from any "
                    "proxy or firewall that expects HTTP or inspects TLS"
                )


@dataclass(slots=True)
class _Watched:
    has_failed: bool = True
    """Whether a request to the member failed. False if the probe is only a routine check."""

    failure_count: int = 0
    failure: TcpFailure | None = None
    """Why the member is unreachable. None until `FAILURE_THRESHOLD` probes in a row have failed."""


@dataclass(eq=False)
class TcpWatch:
    """Tracks which members are unreachable over TCP, and probes them until they recover."""

    probe: Callable[[Peer], Awaitable[TcpFailure | None]]
    _: KW_ONLY
    rng: random.Random
    peer_of: Callable[[str], Peer | None]
    """Looks up a member by name. Returns None unless the member is alive and not suspected."""

    on_blocked: Callable[[TcpFailure], None]
    """Called when a member becomes unreachable over TCP, or its probes start to fail in a different way."""

    on_recovered: Callable[[TcpFailure], None]
    """Called with the previous failure when a member recovers."""

    def __post_init__(self) -> None:
        self._order = MemberOrder(lambda name: self.peer_of(name) is not None, rng=self.rng)
        self._watched: dict[str, _Watched] = {}
        self._has_work = trio.Event()

    def joined(self, name: str) -> None:
        """Clear the recorded failures of a member that joined. In a small cluster, also probe it."""
        self.forget(name)
        self._order.insert(name)
        if len(self._order) <= MAX_SAMPLE:
            self.probe_soon(name)

    def forget(self, name: str) -> None:
        """Forget a member that died, left or changed its addresses."""
        self._watched.pop(name, None)

    def request_failed(self, name: str) -> None:
        """Mark a member as failing until a probe succeeds, and schedule that probe."""
        self._watch(name, has_failed=True)

    def probe_soon(self, name: str) -> None:
        """Schedule a probe of a member, without marking the member as failing."""
        self._watch(name, has_failed=False)

    def _watch(self, name: str, *, has_failed: bool) -> None:
        if name in self._watched:
            self._watched[name].has_failed |= has_failed
        elif len(self._watched) < MAX_WATCHED and self.peer_of(name) is not None:
            self._watched[name] = _Watched(has_failed)
            self._has_work.set()

    def fails(self, name: str) -> bool:
        """Return whether a TCP request to the member failed, and no TCP probe has succeeded since."""
        watched = self._watched.get(name)
        return watched is not None and watched.has_failed

    def failure(self, name: str) -> TcpFailure | None:
        watched = self._watched.get(name)
        return None if watched is None else watched.failure

    def failures(self) -> list[TcpFailure]:
        return [watched.failure for watched in self._watched.values() if watched.failure is not None]

    async def run(self) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._run_routine_probes)
            nursery.start_soon(self._run_retries)

    async def probe_now(self, names: Iterable[str]) -> None:
        """Probe the named members concurrently, until each has responded or is considered blocked."""
        with trio.move_on_after(TCP_CHECK_TIMEOUT):
            async with trio.open_nursery() as nursery:
                for name in names:
                    nursery.start_soon(self._probe_until_decided, name)

    async def _probe_until_decided(self, name: str) -> None:
        await self._probe_once(name)
        while name in self._watched and self._watched[name].failure is None:
            await trio.sleep(RETRY_INTERVAL)
            await self._probe_once(name)

    async def _run_routine_probes(self) -> None:
        while True:
            await trio.sleep(IDLE_INTERVAL * self.rng.uniform(0.5, 1.5))
            name = self._order.next_member()
            if name is not None and name not in self._watched:
                await self._probe_once(name)

    async def _run_retries(self) -> None:
        while True:
            if not self._watched:
                await self._has_work.wait()
            self._has_work = trio.Event()
            for name in list(self._watched):
                await self._probe_once(name)
                await trio.sleep(FAILURE_DELAY if name in self._watched else 0)
            is_settled = all(watched.failure for watched in self._watched.values())
            with trio.move_on_after(BLOCKED_INTERVAL if is_settled else RETRY_INTERVAL - FAILURE_DELAY):
                await self._has_work.wait()

    async def _probe_once(self, name: str) -> None:
        peer = self.peer_of(name)
        if peer is None:
            return
        failure = await self.probe(peer)
        if failure is None:
            watched = self._watched.pop(name, None)
            if watched is not None and watched.failure is not None:
                self.on_recovered(watched.failure)
            return
        self.request_failed(name)
        watched = self._watched.get(name)
        if watched is None:
            return
        watched.failure_count += 1
        if watched.failure_count < FAILURE_THRESHOLD or self.peer_of(name) is None:
            return  # if the member is down, the failure detector reports that instead
        has_changed = watched.failure is None or watched.failure.fault is not failure.fault
        watched.failure = failure
        if has_changed:
            self.on_blocked(failure)


async def probe_tcp(client: PeerClient, peer: Peer) -> TcpFailure | None:
    """Send a large ping over a new TCP connection, and then test TLS. Return the failure, or None on success.

    The ping in clear comes first, because a failed handshake could also mean a wrong key or lost packets.
    """
    path = f"{PING_PATH}?bytes={PADDING}"
    try:
        await client.call(peer, "POST", path, body=bytes(PADDING), timeout=PROBE_TIMEOUT, bypass_pool=True)
    except PeerNotConnectedError as exc:
        fault, reason = TcpFault.NO_CONNECTION, exc.reason
    except PeerUnreachableError as exc:
        fault, reason = TcpFault.NO_RESPONSE, exc.reason
        if await _responds_to_small_ping(client, peer):
            fault = TcpFault.LARGE_PACKETS_LOST
    except WireError as exc:
        fault, reason = TcpFault.WRONG_SERVER, exc.reason
    else:
        return await _probe_tls(client, peer)
    return TcpFailure(peer.name, peer.addresses[0], fault, reason)


async def _probe_tls(client: PeerClient, peer: Peer) -> TcpFailure | None:
    if client.uses_tls(peer, PING_PATH) == client.uses_tls(peer, TLS_PING_PATH):
        return None  # the first ping has travelled as pulls do
    try:
        await client.call(peer, "GET", TLS_PING_PATH, timeout=PROBE_TIMEOUT, bypass_pool=True)
    except WireError as exc:
        # The peer has just accepted this node's key, so a refusal's guess that the keys differ is wrong.
        reason = str(exc.__cause__ or exc.reason)
        return TcpFailure(peer.name, peer.addresses[0], TcpFault.TLS_BLOCKED, reason)
    return None


async def _responds_to_small_ping(client: PeerClient, peer: Peer) -> bool:
    try:
        await client.call(peer, "GET", PING_PATH, timeout=PROBE_TIMEOUT, bypass_pool=True)
    except WireError:
        return False
    return True
