"""A cluster of real SWIM engines on a simulated network, in one thread and in virtual time."""

import random
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial

from engines.swim.network import SimNetwork
from spegel_gossip.errors import DecodeError
from spegel_gossip.swim.address import Address
from spegel_gossip.swim.config import SwimConfig
from spegel_gossip.swim.engine import Swim
from spegel_gossip.swim.events import MembershipEvent
from spegel_gossip.swim.member import MemberRecord, MemberState
from spegel_gossip.swim.outbox import Datagram, PushPull, Stream, TcpPing

PORT = 29501
EPOCH_MS = 1_700_000_000_000
"""The wall clock when the simulation starts, in unix milliseconds."""

MAX_INBOX = 256
"""Maximum number of datagrams queued for a paused node. The rest are dropped, as by a socket buffer."""

SETTLE_STEP = 0.1

OnEvent = Callable[[float, str, MembershipEvent], None]


@dataclass(slots=True)
class SimNode:
    """A simulated machine, with its engine and the input that arrived while it was paused."""

    name: str
    address: Address
    engine: Swim
    is_running: bool = True
    is_paused: bool = False
    is_stalling: bool = False
    held: list[Callable[[], None]] = field(default_factory=list)
    inbox: list[tuple[bytes, Address, str]] = field(default_factory=list)
    timer_at: float | None = None

    @property
    def is_awake(self) -> bool:
        """Whether the node is currently processing messages."""
        return self.is_running and not self.is_paused


class SimCluster:
    """`n` nodes, n0 to n<n-1>, that join through n0 at time 0."""

    def __init__(
        self,
        n: int,
        *,
        seed: int,
        config: SwimConfig | None = None,
        loss: float = 0.0,
        duplication: float = 0.0,
        on_event: OnEvent | None = None,
    ) -> None:
        """Start the nodes at time 0.

        Args:
            n: the number of nodes
            seed: the random seed
            config: the SWIM parameters
            loss: the probability that a datagram is lost
            duplication: the probability that a datagram arrives twice
            on_event: receives (time, observer, event) instead of `log`, which is too large for 1,000 nodes
        """
        self._rng = random.Random(seed)
        self._config = config or SwimConfig()
        self.network = SimNetwork(self._rng, loss=loss, duplication=duplication)
        self.log: list[tuple[float, str, MembershipEvent]] = []
        self._on_event = on_event or self._log_event
        self.on_datagram: Callable[[str, Datagram], None] | None = None
        """Called with (source, datagram) for every datagram sent."""
        self.nodes: dict[str, SimNode] = {}
        self._by_address: dict[Address, SimNode] = {}
        self._addresses = 0
        for index in range(n):
            self.add(f"n{index}")

    @property
    def now(self) -> float:
        """The simulated time in seconds."""
        return self.network.now

    def add(self, name: str, *, seeds: Sequence[str] = ("n0",), address: Address | None = None) -> SimNode:
        """Start another node that knows the addresses of `seeds`, not their names."""
        node = self._create_node(name, address or self._new_address())
        self.nodes[name] = node
        self._begin(node, seeds)
        return node

    def twin(self, name: str, *, seeds: Sequence[str] = ("n0",)) -> SimNode:
        """Start a second process with the name of a running node. `nodes` still lists the first."""
        node = self._create_node(name, self._new_address())
        self._begin(node, seeds)
        return node

    def restart(self, name: str, *, seeds: Sequence[str] = ("n0", "n1"), moved: bool = False) -> None:
        """Restart a node with a new boot number, at its old address or a new one."""
        node = self.nodes[name]
        if moved:
            del self._by_address[node.address]
            node.address = self._new_address()
            self._by_address[node.address] = node
        node.engine = self._engine(name, node.address)
        node.is_running, node.is_paused, node.is_stalling, node.timer_at = True, False, False, None
        node.held.clear()
        node.inbox.clear()
        self._begin(node, seeds)

    def stop(self, name: str) -> None:
        """Kill a node without announcing its departure."""
        self.nodes[name].is_running = False

    def pause(self, name: str) -> None:
        """Pause a node, like SIGSTOP. Its incoming messages are queued."""
        self.nodes[name].is_paused = True

    def stall(self, name: str) -> None:
        """Make a node block on its next send. Its incoming messages are then queued."""
        self.nodes[name].is_stalling = True

    def unstall(self, name: str) -> None:
        """Unblock a stalled node. Its overdue timers run before it reads the queued refutations."""
        node = self.nodes[name]
        held, node.held = node.held, []
        node.is_stalling = node.is_paused = False
        for effect in held:
            effect()
        self._run_timer(node)
        self.resume(name)

    def resume(self, name: str) -> None:
        """Resume a paused node. It reads its queued messages before it runs its overdue timers."""
        node = self.nodes[name]
        node.is_paused = False
        inbox, node.inbox = node.inbox, []
        for data, sender, sender_name in inbox:
            self._receive(node, data, sender, sender_name)
        self._run_timer(node)

    def leave(self, name: str) -> None:
        """Make a node leave gracefully, and stop it once the announcement is sent."""
        node = self.nodes[name]
        node.engine.leave(self.now)
        self._flush(node)

    def run_until(self, when: float) -> None:
        self.network.run_until(when)

    def run_for(self, seconds: float) -> None:
        self.run_until(self.now + seconds)

    def run_until_true(self, condition: Callable[[], bool], *, within: float) -> float:
        """Advance time until `condition` is true, and return the seconds elapsed.

        Raises:
            TimeoutError: the condition is still false after `within` seconds.
        """
        began_at = self.now
        while not condition():
            if self.now - began_at > within:
                raise TimeoutError(f"not within {within} s of simulated time")
            self.run_for(SETTLE_STEP)
        return self.now - began_at

    def settle(self, *, within: float = 30.0) -> float:
        """Advance time until the cluster has converged, and return the seconds elapsed."""
        return self.run_until_true(self.is_settled, within=within)

    def is_settled(self) -> bool:
        """Whether each running node sees exactly the running nodes as ALIVE, and has no gossip queued."""
        running = {name for name, node in self.nodes.items() if node.is_running}
        return all(
            self.alive_seen_by(name) == running and self.nodes[name].engine.queue_length == 0
            for name in running
        )

    def alive_seen_by(self, name: str) -> set[str]:
        """Return the members that a node considers ALIVE, including itself."""
        members = self.nodes[name].engine.members()
        return {member.name for member in members if member.state is MemberState.ALIVE}

    def state_of(self, name: str, *, seen_by: str) -> MemberState | None:
        """Return the state of `name` in the table of `seen_by`, or None if it is unknown there."""
        member = self.nodes[seen_by].engine.get(name)
        return None if member is None else member.state

    def events_of(self, kind: type[MembershipEvent], *, since: float = 0.0) -> list[tuple[float, str, str]]:
        """Return (time, observer, member) for all events of a kind."""
        return [
            (at, name, _subject(event)) for at, name, event in self.log if type(event) is kind and at >= since
        ]

    def _create_node(self, name: str, address: Address) -> SimNode:
        node = SimNode(name, address, self._engine(name, address))
        self._by_address[address] = node
        return node

    def _new_address(self) -> Address:
        number, self._addresses = self._addresses, self._addresses + 1
        return Address(f"10.{number >> 16}.{number >> 8 & 255}.{number & 255}", PORT)

    def _engine(self, name: str, address: Address) -> Swim:
        boot = EPOCH_MS + int(self.now * 1000)
        rng = random.Random(self._rng.random())
        return Swim(MemberRecord(name, boot, (address,)), self._config, rng)

    def _begin(self, node: SimNode, seeds: Sequence[str]) -> None:
        node.engine.start(self.now)
        node.engine.join([self.nodes[seed].address for seed in seeds], self.now)
        self._flush(node)

    def _log_event(self, at: float, name: str, event: MembershipEvent) -> None:
        self.log.append((at, name, event))

    def _flush(self, node: SimNode) -> None:
        """Process the engine's pending output, and schedule its next timer."""
        engine = node.engine
        for datagram in engine.datagrams_to_send():
            self._run_or_defer(node, partial(self._send, node, datagram))
        for stream in engine.streams_to_open():
            self._run_or_defer(node, partial(self._open, node, engine, stream))
        for event in engine.events():
            self._on_event(self.now, node.name, event)
        if engine.has_left:
            node.is_running = False
        timer_at = engine.next_timer_at()
        if timer_at is not None and timer_at != node.timer_at:
            node.timer_at = timer_at
            self.network.at(timer_at, lambda: self._on_timer(node, engine, timer_at))

    def _run_or_defer(self, node: SimNode, effect: Callable[[], None]) -> None:
        if not node.is_stalling:
            effect()
            return
        node.is_paused = True
        if len(node.held) < MAX_INBOX:
            node.held.append(effect)

    def _on_timer(self, node: SimNode, engine: Swim, timer_at: float) -> None:
        if node.engine is engine and node.timer_at == timer_at and node.is_awake:
            self._run_timer(node)

    def _run_timer(self, node: SimNode) -> None:
        node.timer_at = None
        if node.is_awake:
            node.engine.handle_timer(self.now)
            self._flush(node)

    def _send(self, node: SimNode, datagram: Datagram) -> None:
        if self.on_datagram is not None:
            self.on_datagram(node.name, datagram)
        target = self._by_address.get(datagram.to)
        if target is None:
            return
        self.network.carry_datagram(
            node.name,
            target.name,
            len(datagram.data),
            lambda: self._arrive(target, datagram, node.address, node.name),
        )

    def _arrive(self, node: SimNode, datagram: Datagram, sender: Address, sender_name: str) -> None:
        if not node.is_running or datagram.target not in {"", node.name}:
            return
        if not node.is_paused:
            self._receive(node, datagram.data, sender, sender_name)
        elif len(node.inbox) < MAX_INBOX:
            node.inbox.append((datagram.data, sender, sender_name))

    def _receive(self, node: SimNode, data: bytes, sender: Address, sender_name: str) -> None:
        if not node.is_running:
            return
        node.engine.receive_datagram(data, sender, sender_name, self.now)
        self._flush(node)

    def _open(self, node: SimNode, engine: Swim, stream: Stream) -> None:
        target = next(
            (self._by_address[address] for address in stream.addresses if address in self._by_address), None
        )

        def fail() -> None:
            if isinstance(stream, PushPull) and node.engine is engine and node.is_running:
                engine.push_pull_failed(stream, self.now)
                self._flush(node)

        if target is None:
            self.network.wait_for_timeout(fail)
        elif stream.peer not in {"", target.name}:
            fail()
        elif isinstance(stream, TcpPing):
            self._request(node, target, lambda: b"", lambda _: self._tcp_answered(node, engine, stream), fail)
        else:
            body = engine.push_pull_hashes(self.now)
            self._request(
                node,
                target,
                lambda: target.engine.answer_push_pull(body, node.name, self.now),
                lambda answer: self._exchange_claims(node, target, engine, stream, answer, fail),
                fail,
            )

    def _exchange_claims(
        self, node: SimNode, target: SimNode, engine: Swim, stream: PushPull, answer: bytes,
        fail: Callable[[], None],
    ) -> None:  # fmt: skip
        try:
            claims = engine.push_pull_claims(answer, stream, self.now)
        except DecodeError:
            fail()
            return

        def done(_answer: bytes) -> None:
            engine.push_pull_done(stream, self.now)
            self._flush(node)

        if claims is None:
            done(b"")
            return
        self._flush(node)
        self._request(
            node, target, lambda: target.engine.answer_push_pull(claims, node.name, self.now), done, fail
        )

    def _tcp_answered(self, node: SimNode, engine: Swim, ping: TcpPing) -> None:
        engine.tcp_ping_answered(ping, self.now)
        self._flush(node)

    def _request(
        self, node: SimNode, target: SimNode, answer: Callable[[], bytes],
        on_response: Callable[[bytes], None], fail: Callable[[], None],
    ) -> None:  # fmt: skip
        """Simulate a TCP request and its response."""
        engine = node.engine

        def arrive() -> None:
            if not target.is_running:
                self.network.carry_message(target.name, node.name, fail, fail)
                return
            if target.is_paused:
                self.network.wait_for_timeout(fail)
                return
            body = answer()
            self._flush(target)
            self.network.carry_message(target.name, node.name, lambda: receive_response(body), fail)

        def receive_response(body: bytes) -> None:
            if node.is_awake and node.engine is engine:
                on_response(body)

        self.network.carry_message(node.name, target.name, arrive, fail)


def _subject(event: MembershipEvent) -> str:
    member = getattr(event, "member", None)
    return str(getattr(event, "name", "")) if member is None else str(member.name)
