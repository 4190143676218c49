"""Finds seeds, the addresses through which a node joins the cluster.

This module defines the `SeedSource` interface, implements it for DNS names, and combines several sources.
"""

import contextvars
import socket
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from contextlib import suppress
from dataclasses import dataclass
from math import inf
from typing import Protocol

import structlog
import trio
from prometheus_client import Counter, Gauge

from spegel_gossip.errors import ConfigError, SpegelGossipError
from spegel_gossip.swim.address import Address
from spegel_gossip.util.cluster_domain import in_cluster_domain

SEEDS = Gauge(
    "spegel_gossip_discovery_seeds",
    "Addresses through which to join the cluster, as found by the latest discovery round.",
)
FAILURES = Counter(
    "spegel_gossip_discovery_failures",
    "Failed queries to DNS or the API server for addresses through which to join the cluster.",
)

log = structlog.get_logger(__name__)

INITIAL_TIMEOUT = 2.0
"""Initial timeout in seconds for querying a seed source, so that a hung source does not delay the rest."""

MAX_TIMEOUT = 20.0
"""Maximum timeout in seconds for querying a seed source. The timeout doubles each time it expires.

A DNS lookup takes 5 s if the first name server drops packets.
"""

MAX_QUERIES = 16
"""Maximum number of worker threads that wait for DNS. Pulls need the rest of trio's 40."""

_QUERY_SLOTS: trio.lowlevel.RunVar[trio.Semaphore] = trio.lowlevel.RunVar("seed query slots")


class DiscoveryError(SpegelGossipError):
    """A query to a seed source or to the Kubernetes API failed. A retry may succeed."""


class SeedSource(Protocol):
    """A source of addresses through which to join the cluster, such as DNS or the Kubernetes API."""

    @property
    def name(self) -> str:
        """The label of this seed source in logs: the command-line flag and value that configure it."""

    @property
    def lists_all_nodes(self) -> bool:
        """Whether the latest answer names every node, and not only some through which to join."""

    async def find(self) -> Sequence[Address]:
        """Return the current seed addresses. The list may be empty.

        Raises:
            DiscoveryError: the source is unavailable.
        """


async def resolve(host: str, port: int) -> list[Address]:
    """Resolve a host name to all its IPv4 and IPv6 addresses. The resolver runs in a thread.

    Raises:
        DiscoveryError: the name does not resolve now.
    """
    with suppress(ConfigError):
        return [Address.make(host, port)]
    slots = _QUERY_SLOTS.get(trio.Semaphore(MAX_QUERIES))
    _QUERY_SLOTS.set(slots)
    result: Future[list[Address]] = Future()
    ended = trio.Event()

    async def query() -> None:
        try:
            result.set_result(await _getaddrinfo(host, port))
        except Exception as exc:  # noqa: BLE001 - raised in the caller
            result.set_exception(exc)
        slots.release()
        ended.set()

    await slots.acquire()
    # The thread outlives a cancelled caller, so the task that holds its slot must too.
    trio.lowlevel.spawn_system_task(query, context=contextvars.copy_context())
    await ended.wait()
    return result.result()


async def _getaddrinfo(host: str, port: int) -> list[Address]:
    try:
        found = await trio.socket.getaddrinfo(host, port, type=socket.SOCK_DGRAM)
        addresses = [Address.make(str(info[4][0]), port) for info in found]
    except OSError as exc:
        raise DiscoveryError(f"{host} does not resolve ({exc.strerror or exc})") from exc
    except (UnicodeError, ConfigError, RuntimeError) as exc:  # RuntimeError: no thread is available
        raise DiscoveryError(f"{host} does not resolve ({exc})") from exc
    return list(dict.fromkeys(addresses))


class NamedSeeds:
    """A seed source that resolves one host name, given by `--seed` or `--seed-dns`, without caching.

    A headless Service needs `publishNotReadyAddresses`, because a node must find its peers before it is
    ready.
    """

    def __init__(self, flag: str, host: str, port: int, *, lists_all_nodes: bool = False) -> None:
        host = in_cluster_domain(host)
        self.name = f"{flag} [{host}]:{port}" if ":" in host else f"{flag} {host}:{port}"
        self.lists_all_nodes = lists_all_nodes
        self._host = host
        self._port = port

    async def find(self) -> Sequence[Address]:
        return await resolve(self._host, self._port)


@dataclass(frozen=True, slots=True)
class SeedLookup:
    addresses: Sequence[Address]
    """The unique addresses of all sources, in source order."""

    is_complete: bool
    """False if a source that gave no addresses may know of further nodes."""


class Seeds:
    """Queries all seed sources concurrently. Failures are not fatal, because a node also works alone."""

    def __init__(
        self,
        sources: Sequence[SeedSource],
        *,
        hints: Sequence[Address] = (),
        on_listed: Callable[[Sequence[Address]], None] = lambda _addresses: None,
    ) -> None:
        """`hints` are addresses of nodes that may be gone, so no lookup returns them.

        `on_listed` is called with the result of each lookup that all sources have answered, if it names every
        node.
        """
        self._hints = tuple(hints)
        self._answers: dict[str, Sequence[Address]] = {}
        self._answered_at: dict[str, float] = {}
        self._sources = tuple(sources)
        self._failures: dict[str, str] = {}
        self._timeouts = dict.fromkeys((source.name for source in self._sources), INITIAL_TIMEOUT)
        self._on_listed = on_listed

    @property
    def failures(self) -> dict[str, str]:
        """The latest error message of each failing seed source, by source name."""
        return dict(self._failures)

    def known(self) -> Sequence[Address]:
        """Return each source's last answer and the hints, without waiting for any source."""
        return [*(address for answer in self._answers.values() for address in answer), *self._hints]

    async def __call__(self, *, within: float = inf) -> Sequence[Address]:
        """Return only the addresses that `look_up` finds."""
        return (await self.look_up(within=within)).addresses

    async def look_up(self, *, within: float = inf) -> SeedLookup:
        """Query all sources.

        Sources that take longer than `within` seconds are skipped, without counting as failed.
        """
        found: dict[str, Sequence[Address]] = {}
        with trio.move_on_after(within):
            async with trio.open_nursery() as nursery:
                for source in self._sources:
                    nursery.start_soon(self._query, source, found)
        addresses = [address for source in self._sources for address in found.get(source.name, ())]
        unique = tuple(dict.fromkeys(addresses))
        SEEDS.set(len(unique))
        # A source that works lists at least one node.
        working = [source for source in self._sources if found.get(source.name)]
        lists_all_nodes = any(source.lists_all_nodes for source in working)
        if lists_all_nodes and len(found) == len(self._timeouts):
            self._on_listed(unique)
        return SeedLookup(unique, is_complete=lists_all_nodes or len(working) == len(self._sources))

    async def _query(self, source: SeedSource, found: dict[str, Sequence[Address]]) -> None:
        timeout = self._timeouts[source.name]
        problem, started_at = "", trio.current_time()
        with trio.move_on_after(timeout) as scope:
            try:
                found[source.name] = self._answers[source.name] = await source.find()
                self._answered_at[source.name] = trio.current_time()
            except DiscoveryError as exc:
                problem = str(exc)
        if scope.cancelled_caught:
            problem = f"the seed lookup timed out after {timeout:g} s"
            self._timeouts[source.name] = min(2 * timeout, MAX_TIMEOUT)
        if problem and self._answered_at.get(source.name, -inf) > started_at:
            found[source.name] = self._answers[source.name]  # an overlapping query has succeeded
        elif problem:
            FAILURES.inc()
            if source.name not in self._failures:
                log.warning("seed discovery failed, retrying", source=source.name, problem=problem)
            self._failures[source.name] = problem
        elif self._failures.pop(source.name, None) is not None:
            log.info("seed discovery recovered", source=source.name)
