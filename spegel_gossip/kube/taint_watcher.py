"""Removes the startup taint from every Node that is older than the timeout.

A new node's own sidecar normally removes the taint sooner (`taint_sidecar.py`). This module covers a pod that
never starts, and a taint that returns later.

Only a few members, the *watchers*, talk to the API server, because a watch from every node would burden it.
Every member ranks the live members by the hash of their names, and the first ones that have `--startup-taint`
watch. They need no agreement and no handover, because a removal is idempotent, and its deadline follows from
the Node's age.

A mirror without peers would always rank first, and with the peer port closed that is every mirror. It
therefore ranks the addresses that its seeds list instead. Static seeds list only a few nodes, which may all
be gone, so a mirror that is not listed draws lots for a turn.
"""

from collections.abc import Awaitable, Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from http import HTTPStatus
from itertools import islice
from math import inf
from typing import Final

import structlog
import trio
from prometheus_client import Gauge

from spegel_gossip.errors import SpegelGossipError
from spegel_gossip.interfaces.routing import Peer
from spegel_gossip.net.wire.client import PeerClient
from spegel_gossip.net.wire.response import WireError
from spegel_gossip.net.wire.server import PeerExchange, PeerRequest, PeerServer
from spegel_gossip.swim.address import Address
from spegel_gossip.swim.introspection import MemberDetail
from spegel_gossip.swim.member import MemberRecord
from spegel_gossip.swim.names import name_hash
from spegel_gossip.util.backoff import backoff
from spegel_gossip.util.findings import MAX_ABOUT, Check, Finding, format_names
from spegel_gossip.util.resources import run_in_thread
lazy from spegel_gossip.kube.taints import StartupTaint

log = structlog.get_logger(__name__)

WATCHERS: Final = 3

MAX_UNREACHABLE: Final = 3
"""Members ahead that are passed over if they do not respond. Further ones are assumed to watch."""

CANDIDATE_PATH: Final = "/startup-taint"
"""Only a member with `--startup-taint` has this route. A mirror that systemd runs, for example, has not."""

CANDIDATE_TIMEOUT: Final = 2.0

RANK_INTERVAL: Final = 10.0
"""Seconds between rankings, and before the first, so that a starting node has found its peers."""

TURN_DURATION: Final = 240.0
"""Seconds for which a drawn lot holds."""

SWEEP_INTERVAL: Final = 1.0
MAX_RETRY_INTERVAL: Final = 15.0

FAILURES_BEFORE_WARNING: Final = 2
"""One failure is routine: a watch expires, or another watcher's patch comes first."""

STRANDED = Gauge(
    "spegel_gossip_startup_taint_stuck",
    "1 for each Node from which the mirror repeatedly fails to remove the startup taint. That taint keeps "
    "pods off a new Node until the Node's mirror is ready.",
    ["tainted_node"],
)


class _Lottery:
    """Gives turns to `WATCHERS` mirrors on average, without any exchange between them."""

    def __init__(self, own_name: str, count_nodes: Callable[[], Awaitable[int]]) -> None:
        self._own_name = own_name
        self._count_nodes = count_nodes
        self._fewest_nodes = inf
        """Later Nodes do not lower the odds, because they may be the ones whose mirror cannot start."""

        self._turn = 0
        self._turn_ends_at = -inf

    async def has_won(self) -> bool:
        if trio.current_time() >= self._turn_ends_at:
            self._turn = self._turn + 1
            self._turn_ends_at = trio.current_time() + TURN_DURATION
            try:
                self._fewest_nodes = min(self._fewest_nodes, max(1, await self._count_nodes()))
            except SpegelGossipError as exc:
                log.warning("cannot count the Nodes, to share the watch for startup taints", reason=str(exc))
        lot = name_hash(f"{self._own_name} {self._turn}")
        return self._fewest_nodes < inf and lot % self._fewest_nodes < WATCHERS


class WatcherRanking:
    """Decides whether this member is one of the watchers."""

    def __init__(
        self,
        own_name: str,
        members: Callable[[], Sequence[MemberDetail]],
        client: PeerClient,
        server: PeerServer,
        *,
        listed: Callable[[], Sequence[Address]],
        count_nodes: Callable[[], Awaitable[int]],
    ) -> None:
        """`listed` returns the addresses of the latest seed lookup, whether or not a mirror runs there."""
        self._lottery = _Lottery(own_name, count_nodes)
        self._listed = listed
        self._seniors: frozenset[Address] = frozenset()
        """The addresses that were listed when this mirror started."""

        self._own_hash = name_hash(own_name)
        self._members = members
        self._client = client
        self._candidates: dict[MemberRecord, bool] = {}
        """Whether each member ahead can watch. Its settings change only with its record, at a restart."""

        server.route(CANDIDATE_PATH, _serve_candidate)

    async def is_watcher(self) -> bool:
        live = {name_hash(one.member.name): one for one in self._members() if one.member.is_live}
        self._seniors = self._seniors or frozenset(self._listed())
        if live.keys() == {self._own_hash}:
            listed = self._listed()
            addresses = live[self._own_hash].member.record.addresses
            own = next((one for one in addresses if one in listed), None)
            return await self._lottery.has_won() if own is None else self._leads(own, listed)
        known = self._candidates
        self._candidates = {}
        unreachable = 0
        for detail in (live[rank] for rank in sorted(live) if rank < self._own_hash):
            record = detail.member.record
            try:
                self._candidates[record] = known[record] if record in known else await self._ask(detail)
            except WireError:
                unreachable += 1  # One watcher too many is cheaper than one too few.
            watchers = [one for one, can_watch in self._candidates.items() if can_watch]
            if len(watchers) + max(0, unreachable - MAX_UNREACHABLE) == WATCHERS:
                return False
        return True

    def _leads(self, own: Address, listed: Sequence[Address]) -> bool:
        """Rank this mirror among its seniors. Later pods may be the very ones that cannot start.

        If the nodes came one by one, the number of watchers therefore grows with the logarithm of theirs.
        """
        # A dual-stack name lists each node twice.
        rivals = (one for one in listed if one in self._seniors and (":" in one.host) == (":" in own.host))
        ahead = (one for one in rivals if name_hash(str(one)) < name_hash(str(own)))
        return len(list(islice(ahead, WATCHERS))) < WATCHERS

    async def _ask(self, detail: MemberDetail) -> bool:
        response = await self._client.call(Peer.of(detail), "GET", CANDIDATE_PATH, timeout=CANDIDATE_TIMEOUT)
        return response.status != HTTPStatus.NOT_FOUND


async def _serve_candidate(_request: PeerRequest, exchange: PeerExchange) -> None:
    await exchange.respond(HTTPStatus.OK, sealed=True)


@dataclass(slots=True)
class _Attempts:
    """The consecutive failures of a request, and when to send it next."""

    due_at: float = 0.0
    failures: int = 0
    error: str = ""

    @property
    def keeps_failing(self) -> bool:
        return self.failures >= FAILURES_BEFORE_WARNING

    def failed(self, error: Exception) -> None:
        delay = backoff(self.failures, first=SWEEP_INTERVAL, longest=MAX_RETRY_INTERVAL)
        self.due_at = trio.current_time() + delay
        self.failures = self.failures + 1
        self.error = str(error)


def _connect(key: str) -> StartupTaint:
    return StartupTaint(key)


class TaintWatcher:
    def __init__(
        self, key: str, timeout: float, *, connect: Callable[[str], StartupTaint] = _connect
    ) -> None:
        self._key = key
        self._timeout = timeout
        self._connect = connect
        self._tainted: dict[str, _Attempts] = {}
        self._watches = _Attempts()

    async def run(self, ranking: WatcherRanking) -> None:
        """Watch the Nodes whenever this member is one of the watchers, until cancelled."""
        while True:
            await trio.sleep(RANK_INTERVAL)
            if await ranking.is_watcher():
                log.info("watching Nodes for overdue startup taints", taint=self._key)
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(self.watch)
                    while await ranking.is_watcher():  # noqa: ASYNC110 - ranks periodically
                        await trio.sleep(RANK_INTERVAL)
                    nursery.cancel_scope.cancel()
                self._watches = _Attempts()

    async def count_nodes(self) -> int:
        return await run_in_thread(lambda: self._connect(self._key).count_nodes(), abandon_on_cancel=True)

    async def watch(self) -> None:
        """Remove overdue taints, until cancelled."""
        while True:
            try:
                taint = await run_in_thread(self._connect, self._key, abandon_on_cancel=True)
                async with trio.open_nursery() as nursery:
                    has_begun = trio.Event()
                    nursery.start_soon(self._sweep, taint, has_begun)
                    await self._follow(taint, has_begun)
            except* SpegelGossipError as group:
                self._watches.failed(group.exceptions[0])
            finally:
                self._tainted.clear()
                STRANDED.clear()
            await trio.sleep_until(self._watches.due_at)

    def findings(self) -> Iterator[Finding]:
        if stranded := self._stranded():
            failure = Check.STARTUP_TAINT.fail(
                f"the startup taint keeps pods off {format_names(stranded)}, and cannot be removed",
                f"run `kubectl taint node {stranded[0]} {self._key}-`; {self._tainted[stranded[0]].error}",
            )
            yield replace(failure, about=tuple(stranded[:MAX_ABOUT]))
        elif self._watches.keeps_failing:
            yield Check.STARTUP_TAINT.warn(
                f"cannot watch Nodes for overdue startup taints: {self._watches.error}",
                "restore this pod's access to the API server, or a new node may stay tainted",
                cause="cannot watch Nodes for overdue startup taints",
            )
        elif self._tainted:
            names = format_names(sorted(self._tainted))
            yield Check.STARTUP_TAINT.ok(f"the startup taint is on {names}, for at most {self._timeout:g} s")
        else:
            yield Check.STARTUP_TAINT.ok("this node knows of no overdue startup taint")

    def _stranded(self) -> list[str]:
        return sorted(name for name, removal in self._tainted.items() if removal.keeps_failing)

    async def _follow(self, taint: StartupTaint, has_begun: trio.Event) -> None:
        while True:
            changes = taint.watch()
            while node := await run_in_thread(next, changes, None, abandon_on_cancel=True):
                has_begun.set()
                if node.has_taint:
                    due_at = trio.current_time() - node.age + self._timeout
                    self._tainted.setdefault(node.name, _Attempts(due_at))
                else:
                    self._tainted.pop(node.name, None)
            await trio.sleep(SWEEP_INTERVAL)

    async def _sweep(self, taint: StartupTaint, has_begun: trio.Event) -> None:
        await has_begun.wait()
        # Only the watch takes a Node off the table, so a taint that returns during a removal is not missed.
        while True:
            await trio.sleep(SWEEP_INTERVAL)
            self._watches = _Attempts()  # A watch that ends at once has not recovered.
            for name in list(self._tainted):
                if (removal := self._tainted.get(name)) and removal.due_at <= trio.current_time():
                    await self._remove(taint, name, removal)
            STRANDED.clear()
            for name in self._stranded()[:MAX_ABOUT]:
                STRANDED.labels(name).set(1)

    async def _remove(self, taint: StartupTaint, name: str, removal: _Attempts) -> None:
        try:
            if await run_in_thread(taint.remove, name, abandon_on_cancel=True):
                log.warning("removed an overdue startup taint; check the mirror's pod there", node=name)
        except SpegelGossipError as exc:
            removal.failed(exc)
        else:
            removal.due_at = trio.current_time() + MAX_RETRY_INTERVAL
            removal.failures = 0
