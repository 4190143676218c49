"""Requests status and image reports directly from each cluster member, and serves this node's reports."""

from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from http import HTTPStatus
from typing import Final

import trio

from spegel_gossip.errors import DecodeError
from spegel_gossip.interfaces.routing import Peer
from spegel_gossip.net.wire.client import PeerClient
from spegel_gossip.net.wire.response import WireError
from spegel_gossip.net.wire.server import PeerExchange, PeerRequest, PeerServer
from spegel_gossip.swim.address import Address

STATUS_PATH: Final = "/report/status"
CHECKUP_PATH: Final = "/report/checkup"
"""Like `STATUS_PATH`, but the member reruns its health checks before it responds."""

IMAGES_PATH: Final = "/report/images"
PULLER_PATH: Final = "/report/puller"

IDENTIFY_PATH: Final = "/gossip/identify"
"""The path requested to learn which member listens at an address.

The path has no handler, because the signed 404 response already carries the member's name. A request must
normally name its recipient, which is unknown here. Paths under /gossip/ are exempt from that in every
release.
"""

REPORT_TIMEOUT: Final = 3.0
IDENTIFY_TIMEOUT: Final = 2.0

RETRY_INTERVAL: Final = 0.05
"""Seconds between requests to a member that responds that its report is not ready yet."""

STARTS_PER_TURN: Final = 4
"""Number of requests to start before yielding to the event loop, so that pulls are not delayed."""

MAX_REQUESTS: Final = 512
MAX_LIST_REQUESTS: Final = 128
"""The most requests that all polls together keep open: for short responses, and for image lists.

They bound the memory. They are high, because an unreachable member holds its place for `REPORT_TIMEOUT`.

At the limit, further requests wait.
"""

type ReportSource = Callable[[], Awaitable[bytes | None]]
"""Returns this node's encoded report, or None if the report is not ready and the caller should retry."""


@dataclass(slots=True)
class MissingReports:
    """The members that supplied no report."""

    failed: dict[str, str] = field(default_factory=dict)
    """Why the request failed, by member name."""

    unreachable: set[str] = field(default_factory=set)
    """The members in `failed` that gave no response at all."""

    unchecked: list[str] = field(default_factory=list)
    """The members for which the poll had no time left. They do not count as failed."""

    @property
    def count(self) -> int:
        return len(self.failed) + len(self.unchecked)


class Collector:
    def __init__(
        self, own_name: str, client: PeerClient, server: PeerServer, sources: Mapping[str, ReportSource]
    ) -> None:
        self._own_name = own_name
        self._client = client
        self._sources = sources
        self._requests, self._list_requests = trio.Semaphore(MAX_REQUESTS), trio.Semaphore(MAX_LIST_REQUESTS)
        for path in sources:
            server.route(path, partial(self._serve, path))

    async def collect(
        self, peers: Sequence[Peer], path: str, accept: Callable[[Peer, bytes], None], *, deadline: float
    ) -> MissingReports:
        """Request the report at `path` from `peers` until `deadline`, and return those that supplied none.

        `accept` is called with each report as it arrives, and may reject it by raising `DecodeError`.
        """
        gaps, pending = MissingReports(), dict.fromkeys(peer.name for peer in peers)

        async def collect_from(peer: Peer) -> None:
            try:
                while (response := await self._request(peer, path))[0] == HTTPStatus.ACCEPTED:
                    gaps.failed[peer.name] = "the node is still preparing its report; try again"
                    await trio.sleep(RETRY_INTERVAL)
                gaps.failed.pop(peer.name, None)
                status, body = response
                if status == HTTPStatus.OK:
                    accept(peer, body)
                else:
                    gaps.failed[peer.name] = f"the report request failed with HTTP status {status}"
            except WireError as exc:
                gaps.failed[peer.name] = exc.reason
                gaps.unreachable.add(peer.name)
            except DecodeError as exc:
                gaps.failed[peer.name] = str(exc)
            del pending[peer.name]

        with trio.move_on_at(deadline):
            own_first = sorted(peers, key=lambda peer: peer.name != self._own_name)
            await _fan_out(
                own_first, collect_from, self._list_requests if path == IMAGES_PATH else self._requests
            )
        gaps.unchecked = [name for name in pending if name not in gaps.failed]
        return gaps

    async def find_non_members(
        self, addresses: Iterable[Address], is_member: Callable[[str], bool]
    ) -> dict[Address, str]:
        """Return the addresses at which no member responds, each with the reason."""
        non_members = {}

        async def identify(address: Address) -> None:
            peer = Peer("", "", (address,))
            try:
                response = await self._client.call(peer, "GET", IDENTIFY_PATH, timeout=IDENTIFY_TIMEOUT)
            except WireError as exc:
                non_members[address] = exc.reason.removeprefix(f"{address}: ")
            else:
                if not is_member(response.sender):
                    non_members[address] = (
                        f"{response.sender or 'a server'} responds but is not a member of this cluster"
                    )

        await _fan_out(addresses, identify, self._requests)
        return non_members

    async def _request(self, peer: Peer, path: str) -> tuple[int, bytes]:
        if peer.name == self._own_name:
            return await self._own_report(path)
        response = await self._client.call(peer, "GET", path, timeout=REPORT_TIMEOUT)
        return response.status, response.body

    async def _own_report(self, path: str) -> tuple[int, bytes]:
        body = await self._sources[path]()
        return (HTTPStatus.ACCEPTED, b"") if body is None else (HTTPStatus.OK, body)

    async def _serve(self, path: str, _request: PeerRequest, exchange: PeerExchange) -> None:
        status, body = await self._own_report(path)
        await exchange.respond(status, body=body, sealed=True)


async def _fan_out[Item](
    items: Iterable[Item], work: Callable[[Item], Awaitable[None]], places: trio.Semaphore
) -> None:
    async def work_and_release(item: Item) -> None:
        try:
            await work(item)
        finally:
            places.release()

    async with trio.open_nursery() as nursery:
        for started, item in enumerate(items, start=1):
            try:
                places.acquire_nowait()
            except trio.WouldBlock:
                await places.acquire()
            nursery.start_soon(work_and_release, item)
            if started % STARTS_PER_TURN == 0:
                await trio.lowlevel.checkpoint()
